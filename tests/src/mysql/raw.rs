//! A raw MySQL client. It authenticates, sends exactly what it is given, and returns every packet unchanged.

use super::packet::{FULL, Packet, framed};
use crate::{Context, Result, wait};
use std::io::ErrorKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// The optional capabilities that the client announces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Capabilities {
    /// None.
    Old,
    /// CLIENT_DEPRECATE_EOF, session state tracking, and query attributes if the server has them.
    New,
}

/// An authenticated connection.
pub struct Raw {
    reader: BufReader<OwnedReadHalf>,
    writer: OwnedWriteHalf,
    /// The sequence number of the last packet received.
    last: u8,
    /// Rows end with OK.
    pub(super) deprecate_eof: bool,
    /// A query's text comes after its attributes.
    pub(super) attributes: bool,
    /// The server's greeting and OK packet, with per-connection values masked.
    pub greeting: Vec<Packet>,
}

impl Raw {
    /// Authenticates by password, without TLS.
    pub async fn connect(
        port: u16,
        user: (&str, &str),
        schema: &str,
        abilities: Capabilities,
    ) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.or_fail(format!("port {port}"))?;
        stream.set_nodelay(true).or_fail("a socket")?;
        let (reader, writer) = stream.into_split();
        let reader = BufReader::new(reader);
        let (last, greeting) = (0, Vec::new());
        let mut raw = Self { reader, writer, last, deprecate_eof: false, attributes: false, greeting };
        raw.authenticate(user, schema, abilities).await?;
        Ok(raw)
    }

    /// Sends a command. A closed connection shows only when the response is read.
    pub async fn command(&mut self, payload: &[u8]) -> Result<()> {
        match self.writer.write_all(&framed(0, payload)).await {
            Err(error) if gone(error.kind()) => Ok(()),
            result => result.or_fail("sending"),
        }
    }

    /// Sends a message within an exchange, with the next sequence number.
    pub async fn reply(&mut self, payload: &[u8]) -> Result<()> {
        self.last = self.last.wrapping_add(1);
        self.writer.write_all(&framed(self.last, payload)).await.or_fail("sending")
    }

    /// The packets of the server's next message, or none if the server closed the connection. Fails after
    /// `wait::TIMEOUT`.
    pub async fn message(&mut self) -> Result<Vec<Packet>> {
        let mut packets = Vec::new();
        loop {
            let packet = tokio::time::timeout(wait::TIMEOUT, self.packet()).await;
            let Some(packet) = packet.or_fail("no packet came")?? else { return Ok(packets) };
            let last = packet.body.len() < FULL;
            packets.push(packet);
            if last {
                return Ok(packets);
            }
        }
    }

    async fn packet(&mut self) -> Result<Option<Packet>> {
        let mut header = [0; 4];
        match self.reader.read_exact(&mut header).await {
            Err(error) if gone(error.kind()) => return Ok(None),
            result => result.or_fail("receiving")?,
        };
        let length = u32::from_le_bytes([header[0], header[1], header[2], 0]);
        let mut body = vec![0; usize::try_from(length).or_fail("a length")?];
        self.reader.read_exact(&mut body).await.or_fail("receiving")?;
        self.last = header[3];
        Ok(Some(Packet { number: header[3], body }))
    }

    /// All packets until the server closes the connection.
    pub async fn closed(&mut self) -> Result<Vec<Packet>> {
        let mut packets = Vec::new();
        loop {
            let message = self.message().await?;
            if message.is_empty() {
                return Ok(packets);
            }
            packets.extend(message);
        }
    }
}

fn gone(kind: ErrorKind) -> bool {
    [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset, ErrorKind::BrokenPipe].contains(&kind)
}

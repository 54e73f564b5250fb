//! Opens connections to a PostgreSQL server.

use crate::{
    net::{Packets, Stream, tls},
    wire::postgres::startup::TLS_REQUEST,
};
use atone_protocol::socket;
use std::io;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The server's address.
pub struct Connector {
    pub tls: TlsConnector,
    pub host: String,
    pub port: u16,
}

impl Connector {
    /// Connects. With `encrypt`, it uses TLS if the server offers it.
    pub async fn connect(&self, encrypt: bool) -> io::Result<Packets> {
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
        socket::configure(&stream);
        let mut database = Packets::new(Stream::Plain(stream));
        if !encrypt {
            return Ok(database);
        }
        database.write(&TLS_REQUEST).await?;
        database.fill_to(1).await?;
        match database.take(1)[0] {
            b'S' => {
                let stream =
                    database.into_stream().ok_or_else(|| invalid("bytes before the TLS handshake"))?;
                let Stream::Plain(stream) = stream else { return Err(invalid("TLS inside TLS")) };
                let stream = self.tls.connect(tls::server_name(&self.host), stream).await?;
                Ok(Packets::new(Stream::Database(Box::new(stream))))
            }
            b'N' => Ok(database),
            // An error such as too many connections. The server repeats it in full after a startup packet.
            _ => Box::pin(self.connect(false)).await,
        }
    }
}

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

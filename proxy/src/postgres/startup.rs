//! The start of a client's connection, before any server is involved: TLS, then a startup packet or a cancel request.

use crate::{
    net::{Packets, Stream, route::Route},
    txn::ClientError,
    wire::postgres::{
        startup,
        startup::{First, Startup},
    },
};
use std::io;
use tokio::net::TcpStream;

/// The first byte of a TLS handshake. A startup packet starts with the high byte of its length.
const HANDSHAKE: u8 = 0x16;

/// What a new connection asks for.
pub enum Request {
    /// To cancel the statement of the session with this key.
    Cancel(Vec<u8>),
    Session(Box<Applicant>),
}

/// A client that has sent its startup packet.
pub struct Applicant {
    pub(super) client: Packets,
    /// The startup packet, raw and parsed.
    pub(super) packet: Vec<u8>,
    pub(super) startup: Startup,
}

impl Applicant {
    /// The database that it names.
    pub fn database(&self) -> &str {
        self.startup.database()
    }

    /// Sends it an ErrorResponse, and closes the connection.
    pub(super) async fn refuse<T>(mut self, response: &[u8]) -> Option<T> {
        let _ = self.client.write(response).await;
        self.client.close().await;
        None
    }

    /// Tells it that its database is configured but not served yet.
    pub async fn refuse_as_unavailable(self) {
        self.refuse::<()>(&ClientError::unreachable("the proxy does not serve it yet").fatal_response())
            .await;
    }
}

/// Negotiates TLS and reads the request. `None`: the client has received an error.
pub async fn read(route: &Route, client: TcpStream) -> io::Result<Option<Request>> {
    let mut first = [0];
    client.peek(&mut first).await?;
    let mut client = match &route.client_tls {
        Some(tls) if first[0] == HANDSHAKE => tls.accept_postgres(client).await?,
        _ => Packets::new(Stream::Plain(client)),
    };
    let error = loop {
        let packet = client.startup(startup::LIMIT).await?;
        match (startup::read(&packet), &route.client_tls) {
            (None, _) => {
                break ClientError::protocol(
                    "unsupported startup packet: expected protocol version 3, or an SSL, GSS or cancel request",
                );
            }
            (Some(First::Tls), Some(tls)) if !client.is_tls() => {
                client.write(b"S").await?;
                client = tls.accept_postgres(client.into_tcp()?).await?;
            }
            (Some(First::Tls | First::Gss), _) => client.write(b"N").await?,
            (Some(First::Cancel), _) => return Ok(Some(Request::Cancel(packet[8..].to_vec()))),
            (Some(First::Session(startup)), _) => {
                let binds = |text: &str| text.to_ascii_lowercase().contains("atone.xid");
                if startup
                    .parameters
                    .iter()
                    .any(|(name, value)| binds(name) || name == "options" && binds(value))
                {
                    break ClientError::invalid_value(
                        "atone.xid cannot be a startup parameter; use SELECT atone_join('…') after connecting",
                    );
                }
                return Ok(Some(Request::Session(Box::new(Applicant { client, packet, startup }))));
            }
        }
    };
    client.write(&error.fatal_response()).await?;
    Ok(None)
}

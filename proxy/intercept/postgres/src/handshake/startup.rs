//! The start of a client's connection, before any server is involved: TLS, then a startup packet or a cancel request.

use crate::error;
use atone_protocol::dyn_future;
use atone_proxy_branch::ClientError;
use atone_proxy_io::{
    net::{Packets, Stream, route::Route},
    wire::postgres::startup::{self, First, Startup},
};
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use std::io;
use tokio::net::TcpStream;

/// The size limit for a handshake message.
pub(crate) const MESSAGE_LIMIT: usize = 1 << 20;

/// The first byte of a TLS handshake. No valid startup packet starts with it, because that starts with the high byte of its
/// length, which is 0.
const HANDSHAKE: u8 = 0x16;

/// What a new connection asks for.
pub enum Request {
    /// To cancel the statement of the session with this key. The client waits until its connection is closed.
    Cancel(Vec<u8>, Box<Packets>),
    Session(Box<Applicant>),
}

/// A client that has sent its startup packet.
pub struct Applicant {
    pub client: Packets,
    /// The startup packet, raw and parsed.
    pub(super) packet: Vec<u8>,
    pub(crate) startup: Startup,
}

impl Applicant {
    /// The database that it names.
    pub fn database(&self) -> &str {
        self.startup.database()
    }

    /// Sends the client an ErrorResponse, and closes the connection. The result is always `None`, so that a caller can return it.
    pub async fn refuse<T>(mut self, response: &[u8]) -> Option<T> {
        let _ = self.client.write(response).await;
        self.client.close().await;
        None
    }

    /// Tells it that its database is configured but not served yet.
    #[dyn_future]
    pub async fn refuse_as_unavailable(self) {
        self.refuse::<()>(&error::fatal_response(&error::unreachable(
            "the proxy does not serve it yet, or it does not exist",
        )))
        .await;
    }
}

/// Negotiates TLS and reads the request. `route` has the listener's TLS settings. `None` means that the client has received an
/// error.
pub(crate) async fn read_request(route: &Route, client: TcpStream) -> io::Result<Option<Request>> {
    // A client may begin the TLS handshake at once, or ask first with an SSLRequest. The answer to that is `S` for yes and `N`
    // for no. GSS encryption always gets `N`.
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
                break error::protocol(
                    "unsupported startup packet: expected protocol version 3, or an SSL, GSS or cancel request",
                );
            }
            (Some(First::Tls), Some(tls)) if !client.is_tls() => {
                client.write(b"S").await?;
                client = tls.accept_postgres(client.into_tcp()?).await?;
            }
            (Some(First::Tls | First::Gss), _) => client.write(b"N").await?,
            (Some(First::Cancel), _) => {
                // The cancel key follows the packet's length and request code, which take 8 bytes.
                return Ok(Some(Request::Cancel(packet[8..].to_vec(), Box::new(client))));
            }
            (Some(First::Session(startup)), _) => {
                // A startup parameter cannot join a global transaction, whether it is given by its name or inside `options`.
                // It is refused, because the session would otherwise write outside the transaction that its client has named.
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
    client.write(&error::fatal_response(&error)).await?;
    Ok(None)
}

/// A Terminate message.
pub(crate) fn terminate() -> BytesMut {
    let mut out = BytesMut::new();
    frontend::terminate(&mut out);
    out
}

/// The length of an SSLRequest or GSSENCRequest.
const ENCRYPTION_REQUEST: usize = 8;

/// Tells a client that no database is served yet. Clients do not show an error that comes before their startup packet. So this
/// declines each request for encryption with `N`, and then answers the startup packet.
#[dyn_future]
pub async fn refuse_unserved(client: TcpStream, cause: &str) {
    let mut client = Packets::new(Stream::Plain(client));
    while let Ok(packet) = client.startup(startup::LIMIT).await {
        // A failed write means that the client has left.
        if packet.len() > ENCRYPTION_REQUEST {
            let _ = client.write(&error::fatal_response(&error::unreachable(cause))).await;
            break;
        }
        // If the client has gone, the next read fails too.
        let _ = client.write(b"N").await;
    }
    client.close().await;
}

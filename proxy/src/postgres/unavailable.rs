//! The reply to a client whose database is not served yet.

use crate::{
    net::{Packets, Stream},
    txn::ClientError,
};
use tokio::net::TcpStream;

/// The size limit for a startup packet, as in the server.
const STARTUP_LIMIT: usize = 10_000;
/// The length of an SSLRequest or GSSENCRequest.
const ENCRYPTION_REQUEST: usize = 8;

/// Answers the startup packet with the error. Clients do not show one that comes earlier.
pub async fn refuse(client: TcpStream, cause: &str) {
    let mut client = Packets::new(Stream::Plain(client));
    while let Ok(packet) = client.startup(STARTUP_LIMIT).await {
        // A failed write means that the client has left.
        if packet.len() > ENCRYPTION_REQUEST {
            let _ = client.write(&ClientError::unreachable(cause).fatal_response()).await;
            break;
        }
        let _ = client.write(b"N").await;
    }
    client.close().await;
}

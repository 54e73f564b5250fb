//! The reply to a client whose database is not served yet.

use super::error;
use crate::net::{Packets, Stream};
use tokio::net::TcpStream;

/// Sends the error in place of the greeting.
pub async fn refuse(client: TcpStream, database: &str, cause: &str) {
    let mut client = Packets::new(Stream::Plain(client));
    // An error means that the client has left.
    let _ = client.send(&error::unreachable(database, cause), 0).await;
    client.close().await;
}

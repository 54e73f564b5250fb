//! The plaintext error for a client whose connection is refused. Otherwise it would see only a broken connection.
//!
//! The error is in the protocol of the port's `Audience`: gRPC for `Peers`, which are proxies and nodes, and HTTP for
//! `Operators`.

use super::Audience;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Maximum bytes read from the client before closing.
const MAX_DRAIN: u64 = 64 << 10;

const GRPC_MESSAGE: &str = "this coordinator requires TLS: a proxy needs [coordinator_tls], a node [tls]";
const HTTP_MESSAGE: &str =
    "this port requires TLS: use https:// (atone: --server https://… --authority FILE)";

/// Refuses a client that connects to a TLS port without TLS.
pub(super) async fn require_tls(socket: &mut TcpStream, audience: Audience) -> std::io::Result<()> {
    let why = match audience {
        Audience::Peers => GRPC_MESSAGE,
        Audience::Operators => HTTP_MESSAGE,
    };
    refuse(socket, audience, why).await
}

/// Sends the error and waits for the client to close. Closing with unread input would reset the connection
/// and discard the error.
pub(super) async fn refuse(socket: &mut TcpStream, audience: Audience, why: &str) -> std::io::Result<()> {
    let answer = match audience {
        Audience::Peers => go_away(why),
        Audience::Operators => bad_request(why),
    };
    socket.write_all(&answer).await?;
    socket.shutdown().await?;
    tokio::io::copy(&mut socket.take(MAX_DRAIN), &mut tokio::io::sink()).await?;
    Ok(())
}

/// HTTP/2: an empty SETTINGS, and GOAWAY with INADEQUATE_SECURITY and a reason (RFC 9113, 6.5 and 6.8).
fn go_away(why: &str) -> Vec<u8> {
    // A frame begins with its length (3 bytes), type (1), flags (1) and stream (4). SETTINGS has the type 4, and GOAWAY the type
    // 7. The payload of GOAWAY is the last stream (4), the error code 0xc (4), and the reason.
    let length = u32::try_from(8 + why.len()).unwrap_or_default().to_be_bytes();
    let mut frames = vec![0, 0, 0, 4, 0, 0, 0, 0, 0];
    frames.extend(&length[1..]);
    frames.extend([7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xc]);
    frames.extend(why.as_bytes());
    frames
}

fn bad_request(why: &str) -> Vec<u8> {
    let body = serde_json::json!({ "error": why }).to_string();
    let length = body.len();
    format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
    )
    .into_bytes()
}

//! Without tokens and certificates, a coordinator admits only its own user and root.
//!
//! Only root can act as several users. For others, the unit test of `peer_user` covers the lookup.

use crate::common::LONG;
use crate::common::process::Coordinator;
use std::os::unix::fs::{MetadataExt, chown, fchown};
use std::os::unix::process::CommandExt;
use std::process::Command;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

const ROOT: u32 = 0;
const OWN: u32 = 65_534;
const OTHER: u32 = 65_533;
/// The type of the HTTP/2 frame that ends a connection.
const GOAWAY: u8 = 7;
const PING: u8 = 6;

/// A coordinator of the user [`OWN`]. `None` if the tests do not run as root.
fn start(keys: &str) -> Option<(Coordinator, TempDir)> {
    let directory = tempfile::tempdir().unwrap();
    if directory.path().metadata().unwrap().uid() != ROOT {
        return None;
    }
    chown(directory.path(), Some(OWN), None).unwrap();
    // That user may have no access to the build directory.
    let program = directory.path().join("atone-tc");
    let mut install = Command::new("install");
    assert!(install.arg(env!("CARGO_BIN_EXE_atone-tc")).arg(&program).status().unwrap().success());
    let mut command = Command::new(program);
    command.uid(OWN).gid(OWN).current_dir(directory.path());
    Some((Coordinator::run(command, directory.path(), ("127.0.0.1:0", keys), ""), directory))
}

/// A connection whose socket belongs to this user.
async fn connect_as(user: u32, address: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    fchown(&socket, Some(user), None).unwrap();
    socket.connect(address.parse().unwrap()).await.unwrap()
}

/// The status code and the whole response.
async fn request_as(user: u32, node: &Coordinator, line: &str) -> (u16, String) {
    let mut socket = connect_as(user, &node.http).await;
    let request = format!("{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    tokio::time::timeout(LONG, socket.read_to_string(&mut response)).await.unwrap().unwrap();
    (response["HTTP/1.1 ".len()..][..3].parse().unwrap(), response)
}

/// Pings the gRPC port. The error is the reason with which it ends the connection.
async fn ping_as(user: u32, node: &Coordinator) -> Result<(), String> {
    let mut socket = connect_as(user, &node.grpc).await;
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let ping = [0, 0, 8, PING, 0, 0, 0, 0, 0];
    let preface = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &settings, &ping, &[0; 8]].concat();
    socket.write_all(&preface).await.unwrap();
    loop {
        let mut head = [0; 9];
        tokio::time::timeout(LONG, socket.read_exact(&mut head)).await.unwrap().unwrap();
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        socket.read_exact(&mut payload).await.unwrap();
        match head[3] {
            PING => return Ok(()),
            GOAWAY => return Err(String::from_utf8_lossy(&payload).into_owned()),
            _ => {}
        }
    }
}

#[tokio::test]
async fn another_user_gets_only_health_and_metrics() {
    let Some((node, _directory)) = start("") else { return };
    for user in [OWN, ROOT] {
        assert_eq!(request_as(user, &node, "GET /v1/transactions").await.0, 200);
        assert!(request_as(user, &node, "GET /v1/health").await.1.contains("proxies"));
        assert_eq!(ping_as(user, &node).await, Ok(()));
    }
    for line in ["GET /v1/transactions", "GET /v1/locks", "POST /v1/transactions"] {
        let (code, response) = request_as(OTHER, &node, line).await;
        assert_eq!(code, 403, "{line}");
        assert!(
            response.contains("this client has uid 65533") && response.contains("tokens_file"),
            "{response}"
        );
    }
    for line in ["GET /v1/health", "GET /v1/health/alive", "GET /metrics"] {
        assert_eq!(request_as(OTHER, &node, line).await.0, 200, "{line}");
    }
    assert!(!request_as(OTHER, &node, "GET /v1/health").await.1.contains("proxies"));
    let reason = ping_as(OTHER, &node).await.unwrap_err();
    assert!(reason.contains("this client has uid 65533") && reason.contains("atone certs"), "{reason}");
}

#[tokio::test]
async fn insecure_admits_every_user() {
    let Some((node, _directory)) = start("insecure = true") else { return };
    assert_eq!(request_as(OTHER, &node, "GET /v1/transactions").await.0, 200);
    assert_eq!(ping_as(OTHER, &node).await, Ok(()));
}

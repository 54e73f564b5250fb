//! Connections with the capability flags of common drivers. `mysql_async` cannot offer them all, so a relay adds them
//! to its handshake response. It ignores the session state that the server then appends to OK packets.

use crate::{Context, Result, sql};
use mysql_async::Conn;
use mysql_async::consts::CapabilityFlags as Flags;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// What Node's mysql2 and Django on mysqlclient both offer, beyond the flags of `mysql_async`.
const ADDED: Flags =
    Flags::CLIENT_SESSION_TRACK.union(Flags::CLIENT_FOUND_ROWS).union(Flags::CLIENT_LONG_FLAG);
const HEADER: usize = 4;

/// Connects to a loopback port. The relay ends with the connection.
pub async fn connect(port: u16, user: (&str, &str), schema: &str) -> Result<Conn> {
    let server = TcpStream::connect(("127.0.0.1", port)).await.or_fail(format!("port {port}"))?;
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.or_fail("starting a relay")?;
    let port = listener.local_addr().or_fail("starting a relay")?.port();
    tokio::spawn(relay(listener, server));
    sql::connect(port, user, Some(schema)).await
}

async fn relay(listener: TcpListener, mut server: TcpStream) -> io::Result<u64> {
    let (mut client, _) = listener.accept().await?;
    drop(listener);
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.split(), server.split());
    let requests = async {
        let mut start = [0; HEADER + size_of::<u32>()];
        from_client.read_exact(&mut start).await?;
        start[HEADER..].iter_mut().zip(ADDED.bits().to_le_bytes()).for_each(|(byte, added)| *byte |= added);
        to_server.write_all(&start).await?;
        tokio::io::copy(&mut from_client, &mut to_server).await
    };
    tokio::select! {
        ended = requests => ended,
        ended = tokio::io::copy(&mut from_server, &mut to_client) => ended,
    }
}

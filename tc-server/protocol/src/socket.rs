//! Socket options and the open-file limit, for both programs.

use socket2::{SockRef, TcpKeepalive};
use std::{io, net::SocketAddr, time::Duration};
use tokio::net::{TcpListener, TcpStream};

/// The most connections that wait to be accepted. Linux lowers it to `net.core.somaxconn`.
const BACKLOG: i32 = 4_096;

/// Binds a listener with room for whole pools that connect at once. With tokio's default of 128, Linux can drop a connection that
/// its client takes for established. A MySQL client then waits for the server's greeting forever.
pub async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address).await?;
    SockRef::from(&listener).listen(BACKLOG)?;
    Ok(listener)
}

/// Sets `TCP_NODELAY` and `SO_KEEPALIVE`. As in database servers, keepalive ends the session of a vanished
/// peer and so frees its row locks (on Linux after `net.ipv4.tcp_keepalive_time`). Errors are ignored: the
/// connection works without both.
pub fn configure(socket: &TcpStream) {
    let _ = socket.set_nodelay(true);
    let _ = SockRef::from(socket).set_keepalive(true);
}

/// Makes keepalive find a vanished peer after about 14 s, with the usual nine probes. A paused process still answers them.
pub fn shorten_keepalive(socket: &TcpStream) {
    let keepalive =
        TcpKeepalive::new().with_time(Duration::from_secs(5)).with_interval(Duration::from_secs(1));
    // On failure the system's times stay.
    let _ = SockRef::from(socket).set_tcp_keepalive(&keepalive);
}

/// Raises the soft limit of open files to the hard limit. Each connection uses a descriptor, and a process
/// without a free one cannot write its Raft log. Shells and containers often start with a low limit.
pub fn raise_open_file_limit() {
    if let Err(error) = rlimit::increase_nofile_limit(u64::MAX) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn a_burst_of_connections_waits_to_be_accepted() {
        let listener = listen(([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let connect = |_| std::net::TcpStream::connect_timeout(&address, Duration::from_secs(10));
        let clients: Vec<_> = (0..300).map(connect).collect::<Result<_, _>>().expect("the backlog has room");
        for _ in &clients {
            listener.accept().await.unwrap();
        }
    }
}

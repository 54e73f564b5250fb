//! Socket options and the open-file limit, for both programs.

use socket2::SockRef;
use tokio::net::TcpStream;

/// Sets `TCP_NODELAY` and `SO_KEEPALIVE`. As in database servers, keepalive ends the session of a vanished
/// peer and so frees its row locks (on Linux after `net.ipv4.tcp_keepalive_time`). Errors are ignored: the
/// connection works without both.
pub fn configure(socket: &TcpStream) {
    let _ = socket.set_nodelay(true);
    let _ = SockRef::from(socket).set_keepalive(true);
}

/// Raises the soft limit of open files to the hard limit. Each connection uses a descriptor, and a process
/// without a free one cannot write its Raft log. Shells and containers often start with a low limit.
pub fn raise_open_file_limit() {
    if let Err(error) = rlimit::increase_nofile_limit(u64::MAX) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
}

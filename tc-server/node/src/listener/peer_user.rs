//! Finds the operating system's user at the other end of a TCP connection within this machine.
//!
//! A port without authentication listens on loopback, which every user of the machine can reach. The kernel records who has opened
//! each socket, so such a port can still be limited to the process's own user and root.

#[cfg(target_os = "linux")]
mod sock_diag;

use procfs_core::net::TcpNetEntries;
use procfs_core::{ExplicitSystemInfo, FromReadSI, ProcError};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use tokio::net::TcpStream;

const ROOT: u32 = 0;

/// Why a client does not count as the process's own user or root.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Stranger {
    /// Another user has opened its socket.
    #[error(
        "only the coordinator's own user (uid {own}) and root are admitted, and this client has uid {peer}"
    )]
    OtherUser { own: u32, peer: u32 },
    /// No process of this machine has its socket open.
    #[error(
        "only the coordinator's own user and root are admitted, and this client's socket is closed or on another machine"
    )]
    NotFound,
    /// The operating system has not answered.
    #[error(
        "only the coordinator's own user and root are admitted, and this client's user cannot be checked ({0})"
    )]
    Unchecked(String),
}

/// The client's end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ClientSocket {
    from: SocketAddr,
    to: SocketAddr,
}

impl ClientSocket {
    /// An IPv6 socket that connects to an IPv4 address has both addresses in their mapped form.
    fn new(from: SocketAddr, to: SocketAddr) -> Self {
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        Self { from: canonical(from), to: canonical(to) }
    }
}

/// A socket as the kernel lists it.
struct ListedSocket {
    ends: ClientSocket,
    uid: u32,
    inode: u64,
}

impl ListedSocket {
    /// Its user, if it is the `wanted` socket. One that its process has closed has no inode, and is listed as root's.
    fn owner_if_is(&self, wanted: ClientSocket) -> Option<u32> {
        (self.ends == wanted && self.inode != 0).then_some(self.uid)
    }
}

/// Checks that the client of an accepted connection runs as the process's own user or as root.
pub(super) async fn check(accepted: &TcpStream, from: SocketAddr) -> Result<(), Stranger> {
    let unchecked = |error: io::Error| Stranger::Unchecked(error.to_string());
    let own = own_user(accepted).map_err(unchecked)?;
    let client = ClientSocket::new(from, accepted.local_addr().map_err(unchecked)?);
    match owner(client).await.map_err(unchecked)? {
        Some(peer) if peer == own || peer == ROOT => Ok(()),
        Some(peer) => Err(Stranger::OtherUser { own, peer }),
        None => Err(Stranger::NotFound),
    }
}

/// The user that owns this process's end of the connection.
fn own_user(accepted: &TcpStream) -> io::Result<u32> {
    Ok(File::from(accepted.as_fd().try_clone_to_owned()?).metadata()?.uid())
}

/// The user who has opened the client's socket. `None` if no process of this machine has it open. It first asks the kernel for
/// that one socket through netlink (`sock_diag`).
async fn owner(client: ClientSocket) -> io::Result<Option<u32>> {
    // A sandbox may forbid netlink, and a kernel without its module answers as if the socket did not exist. The lists in `/proc`
    // decide then.
    #[cfg(target_os = "linux")]
    if let Ok(listed) = sock_diag::find(client) {
        return Ok(listed.owner_if_is(client));
    }
    tokio::task::spawn_blocking(move || owner_in_tables(client)).await?
}

/// Searches the lists of all TCP sockets in `/proc`, which takes milliseconds.
fn owner_in_tables(client: ClientSocket) -> io::Result<Option<u32>> {
    // The parser reads only the byte order.
    let system = ExplicitSystemInfo {
        boot_time_secs: 0,
        ticks_per_second: 0,
        page_size: 0,
        is_little_endian: cfg!(target_endian = "little"),
    };
    for (path, is_optional) in [("/proc/self/net/tcp", false), ("/proc/self/net/tcp6", true)] {
        let entries = match TcpNetEntries::from_file(path, &system) {
            Ok(TcpNetEntries(entries)) => entries,
            // The kernel has no IPv6.
            Err(ProcError::NotFound(_)) if is_optional => continue,
            Err(error) => return Err(io::Error::other(error)),
        };
        for entry in entries {
            let ends = ClientSocket::new(entry.local_address, entry.remote_address);
            let listed = ListedSocket { ends, uid: entry.uid, inode: entry.inode };
            if let Some(uid) = listed.owner_if_is(client) {
                return Ok(Some(uid));
            }
        }
    }
    Ok(None)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn an_open_socket_has_its_user_and_a_closed_one_has_none() {
        let mut hosts = vec![("127.0.0.1", "127.0.0.1"), ("127.0.0.2", "127.0.0.2")];
        if TcpListener::bind("[::1]:0").await.is_ok() {
            // Java connects to IPv4 addresses with IPv6 sockets.
            hosts.extend([("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")]);
        }
        for (listen, connect) in hosts {
            let listener = TcpListener::bind((listen, 0)).await.unwrap();
            let address = listener.local_addr().unwrap();
            let client = TcpStream::connect((connect, address.port())).await.unwrap();
            let (accepted, from) = listener.accept().await.unwrap();
            let socket = ClientSocket::new(from, address);
            let own = Some(own_user(&accepted).unwrap());
            assert_eq!(check(&accepted, from).await, Ok(()), "{connect}");
            assert_eq!(sock_diag::find(socket).unwrap().owner_if_is(socket), own, "{connect}");
            assert_eq!(owner_in_tables(socket).unwrap(), own, "{connect}");

            drop(client);
            assert_eq!(check(&accepted, from).await, Err(Stranger::NotFound), "{connect}");
            assert_eq!(owner_in_tables(socket).unwrap(), None, "{connect}");
        }
    }
}

//! Asks Linux for one TCP socket by its addresses, as `ss` does. See sock_diag(7).
//!
//! The reply names the user who has opened the socket. With that, the parent module limits a loopback port to certain users.

use super::{ClientSocket, ListedSocket};
use netlink_packet_core::{NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use netlink_sys::Socket;
use std::io;
use std::net::SocketAddr;

/// `INET_DIAG_NOCOOKIE`: the addresses alone name the socket.
const NO_COOKIE: [u8; 8] = [0xff; 8];

/// The socket that would get this connection's packets. If the client's is gone, that may be a listener on its port.
///
/// The kernel queues its reply before `send` returns, so this does not block.
pub(super) fn find(client: ClientSocket) -> io::Result<ListedSocket> {
    let kernel = Socket::new(libc::NETLINK_SOCK_DIAG)?;
    kernel.set_nonblocking(true)?;
    kernel.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    kernel.send(&request(client), 0)?;
    let (reply, _) = kernel.recv_from_full()?;
    match NetlinkMessage::<SockDiagMessage>::deserialize(&reply).map_err(io::Error::other)?.payload {
        NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(response)) => {
            let header = response.header;
            let from = SocketAddr::new(header.socket_id.source_address, header.socket_id.source_port);
            let to = SocketAddr::new(header.socket_id.destination_address, header.socket_id.destination_port);
            Ok(ListedSocket {
                ends: ClientSocket::new(from, to),
                uid: header.uid,
                inode: header.inode.into(),
            })
        }
        NetlinkPayload::Error(error) => Err(error.to_io()),
        _ => Err(io::Error::other("unexpected reply from sock_diag")),
    }
}

fn request(ClientSocket { from, to }: ClientSocket) -> Vec<u8> {
    let request = InetRequest {
        family: if from.is_ipv4() { AF_INET } else { AF_INET6 },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::all(),
        socket_id: SocketId {
            source_address: from.ip(),
            source_port: from.port(),
            destination_address: to.ip(),
            destination_port: to.port(),
            interface_id: 0,
            cookie: NO_COOKIE,
        },
    };
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST;
    let mut message = NetlinkMessage::new(header, SockDiagMessage::InetRequest(request).into());
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

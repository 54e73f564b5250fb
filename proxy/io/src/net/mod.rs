//! Sockets: TCP, TLS or Unix, with one reused buffer per direction.

pub mod admission;
pub mod client_tls;
mod duplex;
mod packets;
pub mod password_key;
pub(crate) mod proxy_protocol;
pub mod route;
pub mod server_tls;
mod stream;
mod transport;

pub use duplex::{Event, duplex};
pub use packets::{ChargedMessage, Filter, Packet, Packets, WriteHook};
pub use stream::Stream;

/// How long a client may take to authenticate.
pub const HANDSHAKE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

//! A packet-level client for MySQL and MariaDB. `raw` is the connection, `auth` the handshake, `command` builds
//! requests, `response` finds the end of a response, and `script` runs scripted sessions and records the responses.

mod auth;
pub mod command;
pub mod driver_flags;
pub mod packet;
pub mod raw;
pub mod response;
pub mod script;

pub use raw::Raw;

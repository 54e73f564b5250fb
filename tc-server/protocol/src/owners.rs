//! Owners: a global transaction ends with the process that will decide it, as a local one ends with its connection.
//!
//! A transaction may name an *owner* at its begin. An application keeps a connection on which it has announced that id, and each
//! proxy tells the leader of the ids that its sessions have. Once the client has ended the last of them, the leader waits for
//! [`GRACE`], and rolls back the owner's transactions. This only makes a timeout earlier, so it cannot break atomicity.
//!
//! The *gateway* is the proxy's HTTP listener, which runs each request in a global transaction. It is an owner too.

use std::time::Duration;

/// How long an owner has to announce itself again.
pub const GRACE: Duration = Duration::from_secs(5);
/// The longest id of an application.
const MAX_LENGTH: usize = 96;
/// The start of a gateway's id. No application's id has a space.
const GATEWAY: &str = "gateway of ";

/// What one proxy knows of an owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// A session has announced it.
    Announced,
    /// The client has ended the last such session.
    ClientEnded,
    /// The proxy or the database has ended that session, so the owner may well be alive.
    Unknown,
}

/// Checks an id that an application has given.
pub fn check_id(id: &str) -> Result<&str, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@:".contains(&byte);
    if (1..=MAX_LENGTH).contains(&id.len()) && id.bytes().all(is_allowed) {
        return Ok(id);
    }
    Err(format!("an owner id must have 1 to {MAX_LENGTH} letters, digits or characters of ._-@:"))
}

/// The id of the gateways in one run of a proxy.
pub fn gateway_id(proxy: &str) -> String {
    format!("{GATEWAY}{proxy}:{:08x}", rand::random::<u32>())
}

/// Whether this owner runs inside a proxy, and so is gone when that proxy has no stream to the leader.
pub fn is_gateway(id: &str) -> bool {
    id.starts_with(GATEWAY)
}

/// The reason for the rollback of an owner's transactions.
pub fn rollback_reason(id: &str) -> String {
    format!("its owner {id} is gone")
}

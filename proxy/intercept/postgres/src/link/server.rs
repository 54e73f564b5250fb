//! A session's connection to the PostgreSQL server.

use super::{
    cancel::{Cancellable, Cancels},
    server_wait::Waits,
};
use atone_proxy_io::net::Packets;
use std::sync::Arc;

/// The connection, and what identifies it.
pub(crate) struct ServerConnection {
    pub packets: Packets,
    /// The backend's process id.
    pub id: u64,
    /// The server's *identity*: a text that changes whenever the server may have lost commits, as in a crash or a failover. It
    /// shows whether the session is on the primary. It is empty until the session first enters a global transaction, and is then
    /// derived from `reported_identity`.
    pub identity: Arc<str>,
    /// What the server has answered to the identity query at the start of the session. The answer has the time at which some
    /// statistics were last reset, because a crash resets them. If an administrator resets them, the answer changes and
    /// `identity` stays. Otherwise the two are equal.
    pub reported_identity: String,
    /// The session's entry among those that a cancel request can reach.
    pub cancellable: Cancellable,
    /// What the session needs in order to wait on the server for a global lock.
    pub waits: Waits,
}

impl ServerConnection {
    /// Registers the session for cancel requests under its `key`.
    pub(crate) fn new(
        packets: Packets,
        key: Vec<u8>,
        cancels: &Arc<Cancels>,
        reported_identity: String,
    ) -> Self {
        // A cancel key starts with the process id.
        let id = key.first_chunk::<4>().map_or(0, |id| u32::from_be_bytes(*id).into());
        Self {
            packets,
            id,
            identity: "".into(),
            reported_identity,
            cancellable: cancels.enter(key),
            waits: Waits::default(),
        }
    }
}

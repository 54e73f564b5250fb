//! A session's connection to the PostgreSQL server.

use super::cancel::Cancellable;
use crate::net::Packets;
use std::sync::Arc;

/// The connection, and what identifies it.
pub struct ServerConnection {
    pub packets: Packets,
    /// The backend's process id.
    pub id: u64,
    /// The server's identity. It is empty until the session first enters a global transaction.
    pub identity: Arc<str>,
    /// The result of the identity query, from the start of the session.
    pub reported_identity: String,
    pub cancellable: Cancellable,
    names_used: u64,
}

impl ServerConnection {
    pub fn new(packets: Packets, id: u64, cancellable: Cancellable, reported_identity: String) -> Self {
        Self { packets, id, identity: "".into(), reported_identity, cancellable, names_used: 0 }
    }

    /// A new name for one of the proxy's own statements or portals.
    pub fn own_name(&mut self) -> String {
        self.names_used += 1;
        format!("atone {}", self.names_used)
    }
}

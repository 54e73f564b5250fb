//! Reservations: a session waits for its keys at the leader before it takes their row locks.
//!
//! The undo of a global lock's holder needs the row lock. A session that waited with that row lock would block the undo.
//!
//! Safety does not depend on reservations, and they are lost with the leader or the stream. Only the registration of a branch, or
//! the lock check of a local write, decides whether a write may commit.

use crate::{LockKey, Xid};
use std::sync::Arc;
use std::time::Duration;

/// The longest wait of a session that does not hold the row locks of the keys that it waits for.
pub const MAX_WAIT: Duration = Duration::from_secs(600);
/// The longest wait of a session that holds those row locks. It is short, because the session keeps the holder of the global
/// locks from writing those rows again.
pub const MAX_WAIT_WITH_ROW_LOCKS: Duration = Duration::from_secs(3);

/// Identifies a reservation among those of its proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// A request for keys. If it is sent again, it keeps its place in the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reserve {
    /// Its id.
    pub ticket: Ticket,
    /// The session's global transaction, if any.
    pub xid: Option<Xid>,
    /// The resource name.
    pub resource: Arc<str>,
    /// The database's id of the session's connection.
    pub session: u64,
    /// The keys that the session wants exclusively, to write their rows.
    pub keys: Vec<LockKey>,
    /// The keys that the session wants in shared mode.
    pub shared: Vec<LockKey>,
    /// The rows that only the database will lock, to check foreign keys. They delay the request, but never fail it.
    pub parents: Vec<LockKey>,
    /// The request goes ahead of those that have not waited yet. It is set for a statement such as
    /// `… ORDER BY id LIMIT 1 FOR UPDATE` that has waited for a row which another session then took, and now asks for the next
    /// row. Otherwise it could be last in the queue of each next row.
    pub keeps_turn: bool,
    /// After this time it is refused if a global lock is in its way, and otherwise granted.
    pub wait: Duration,
}

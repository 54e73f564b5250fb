//! A branch as the lock view keeps it. The lock view is the proxy's copy of the global locks, and a `Moment` is a time on its
//! logical clock.

use super::Moment;
use atone_protocol::{BranchId, LockKey, TxStatus, UndoKey, Xid, undecided::TableColumns};
use std::time::Instant;

/// A branch with locks. Its keys are sorted, so those of one table are neighbors.
pub(super) struct Branch {
    pub xid: Xid,
    pub(super) id: BranchId,
    pub(super) status: TxStatus,
    /// The secret with which its undo record is signed.
    pub(super) undo_key: Option<UndoKey>,
    /// The keys that it has locked exclusively.
    pub(super) keys: Vec<LockKey>,
    /// The keys that it has locked in shared mode.
    pub(super) shared: Vec<LockKey>,
    /// The columns that it has overwritten. `None` until it has reported them.
    pub(super) changes: Option<Vec<TableColumns>>,
    /// The database's id of the connection that has written it, or 0 if that is not known.
    pub(super) session: u64,
    /// When the view learned of its registration.
    pub(super) registered_at: Moment,
    /// When the view learned of its `changes`, or [`Moment::FUTURE`] until then. A branch reports them only after its local
    /// commit, so it had committed by this moment.
    pub(super) reported_at: Moment,
    /// When this proxy first heard of it.
    pub(super) known_since: Instant,
    /// When it released its locks. [`Moment::FUTURE`] while it is undecided.
    pub ended_at: Moment,
}

impl Branch {
    pub(crate) fn written_tables(&self) -> impl Iterator<Item = &str> {
        tables_of(&self.keys)
    }

    pub(crate) fn key_count(&self) -> usize {
        self.keys.len() + self.shared.len()
    }
}

/// The keys of one table, out of sorted ones.
pub(super) fn keys_in<'k>(keys: &'k [LockKey], table: &str) -> &'k [LockKey] {
    let table = table.as_bytes();

    // The first part of a key's identity is its table.
    let start = keys.partition_point(|key| key.identity().0 < table);
    let length = keys[start..].partition_point(|key| key.identity().0 == table);
    &keys[start..start + length]
}

/// The tables of sorted keys, each once.
pub(super) fn tables_of(keys: &[LockKey]) -> impl Iterator<Item = &str> {
    keys.chunk_by(|one, next| one.identity().0 == next.identity().0).map(|keys| keys[0].table())
}

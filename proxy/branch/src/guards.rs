//! The global side of two locks by which applications guard a check and the write that follows it:
//!
//! * PostgreSQL's advisory locks, such as `pg_advisory_xact_lock`.
//! * `SELECT … FOR UPDATE` of a parent row, which keeps others from adding or removing its children.
//!
//! In one database both locks last until their transaction is decided. A branch releases its locks in the database at its local
//! commit, so the next holder must wait for the decision here. Like any lock wait, that can end in a deadlock or a timeout.
//!
//! The manual calls the statements that wait here *check-then-write statements*.
//!
//! This file calls either lock a *guard*. That is unrelated to the guard row of the undo log.

use crate::ClientError;
use atone_protocol::reservations::MAX_WAIT;
use atone_protocol::{LockKey, Xid};
use atone_proxy_database::Entry;
use atone_proxy_isolation::{
    lock_check::{CheckError, LockCheck},
    undecided::UndecidedRows,
    writer_wait::RowLocks,
};
use atone_undo_log::images::existence::existence_keys;
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// Names the guard of [`child_writers`] in errors.
pub const CHILD_ROW: &str = "a row that references the row to lock";

/// One of PostgreSQL's advisory locks that a session holds.
///
/// A branch registers it as a shared global lock, even if it is exclusive, so the registration never waits for it. The real mode
/// is part of the lock key, and the next session waits for the holders of `conflicting_keys` instead. That is safe because the
/// database's own lock lets only one session at a time look for the holders, and lasts until that session has registered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdvisoryLock {
    /// The lock's key as the application gives it: one number, or two with a comma.
    pub key: String,
    pub is_exclusive: bool,
}

impl AdvisoryLock {
    /// The table name in the global lock keys of advisory locks.
    pub const TABLE: &str = "pg_catalog.pg_advisory_xact_lock";

    fn key_in_mode(&self, is_exclusive: bool) -> LockKey {
        let mode = if is_exclusive { "exclusive" } else { "shared" };
        LockKey::new(Self::TABLE, mode, self.key.as_bytes(), &self.key)
    }

    /// The key that its holder registers.
    pub fn lock_key(&self) -> LockKey {
        self.key_in_mode(self.is_exclusive)
    }

    /// The keys whose holders it must wait for.
    pub fn conflicting_keys(&self) -> impl Iterator<Item = LockKey> {
        [self.key_in_mode(true)].into_iter().chain(self.is_exclusive.then(|| self.key_in_mode(false)))
    }
}

/// The transactions other than `xid` that have added or removed children of these rows, which a statement is about to lock FOR
/// UPDATE. In one database their foreign key checks would hold a lock on the parent. Only references to the row key are found, so
/// the statement does not wait for the writer of a child that references another unique key.
pub fn child_writers<'k>(
    undecided: &UndecidedRows,
    parent: &Entry,
    rows: impl Iterator<Item = &'k LockKey>,
    xid: Option<Xid>,
) -> BTreeSet<Xid> {
    let Ok(table) = &parent.table else { return BTreeSet::new() };

    // There is no such writer if no foreign key references the table, or if no other transaction has a global lock in it.
    if table.referenced.is_empty() || !undecided.has_holders(&parent.name, xid) {
        return BTreeSet::new();
    }

    // A branch that adds or removes a child takes a shared global lock on the *existence key* of its parent, which stands for the
    // referenced value. Derive those keys from the row keys, and look their holders up in the lock view.
    let mut keys = Vec::new();
    for row in rows.filter(|key| key.table() == parent.name && key.index() == table.key.name) {
        for (index, value) in existence_keys(table, row.value()) {
            keys.push(LockKey::new(&parent.name, index, &value, ""));
        }
    }
    undecided.view().peek(|view| view.holders_of_keys(&keys, xid)).unwrap_or_default()
}

/// Waits up to `limit` for the decisions of `holders`. Returns the client's error if one stays undecided, in which `what` names
/// the guard. `locks` says whether the session holds row locks. An undo may need those, so such a session waits at most
/// two seconds for a holder's undo.
///
/// A holder that is still rolling back at the end causes no error, because reads do not see its changes.
pub async fn await_holders(
    check: &mut LockCheck<'_>,
    what: &str,
    holders: BTreeSet<Xid>,
    locks: RowLocks,
    limit: Duration,
) -> Result<Option<ClientError>, CheckError> {
    let begun = Instant::now();

    // `before` tells the leader that a read follows the wait, and whether the session holds row locks meanwhile.
    let before = locks.next_step();
    let decisions = check.await_decisions(Vec::from_iter(holders), before, begun, limit).await?;
    // The leader waits for `limit`, but never longer than `MAX_WAIT`. If it answers sooner with an undecided holder, it has
    // found a cycle of waits.
    let is_deadlock = begun.elapsed() < limit.min(MAX_WAIT);
    Ok(decisions.undecided.first().map(|holder| ClientError::guard_held(what, *holder, is_deadlock)))
}

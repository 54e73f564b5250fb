//! Follows a session's statements for what they do to its transaction's [snapshot](atone_proxy_isolation::kept_snapshot).
//!
//! At REPEATABLE READ, a read must know when InnoDB took the snapshot, because that decides which undecided changes it holds. The
//! server does not report that, so the proxy infers it.
//!
//! `tx.snapshot` is a `KeptSnapshot`, which collects these hints. `may_begin` notes the earliest moment at which the snapshot may
//! have been taken. `may_have_ended` notes that the transaction may be another one by now. `KeptSnapshot::default()` stands for a
//! transaction without a snapshot.
//!
//! A plan's `Role` is its rough kind. `Write` includes whatever may write, such as CALL, while `plan.is_write()` holds only for a
//! text that starts with INSERT, UPDATE, DELETE or REPLACE. `Neutral` touches no protected row, `Excluded` writes only a table in
//! `exclude_tables`, and `Other` is DDL and the like.

use crate::{
    link::Link,
    plan::{Plan, Role},
    transaction::{OwnRows, Transaction},
};
use atone_proxy_isolation::kept_snapshot::KeptSnapshot;

/// Whether a statement may take InnoDB's snapshot. Writes and locking reads see the latest rows instead.
fn may_take_snapshot(plan: &Plan) -> bool {
    match plan.role() {
        // A locking read takes one only if it also reads tables that it does not lock.
        Role::Read if plan.may_read_table() => {
            !(plan.may_lock() && plan.facts().locks_rows) || plan.reads_more()
        }
        // A read without a table may call a stored function that reads one. Built-in and `atone` functions do not.
        Role::Read => plan.may_call() && !plan.names_atone() && !plan.calls_only_built_ins(),
        // START TRANSACTION WITH CONSISTENT SNAPSHOT.
        Role::Begin => plan.says(b"SNAPSHOT"),
        // This is a CALL, an EXECUTE or the like, which may run any read.
        Role::Write => !plan.is_write(),
        Role::Other => true,
        Role::Neutral | Role::Excluded | Role::Commit | Role::Rollback => false,
    }
}

/// A statement is about to run. `reads`: it, or code that it runs, reads rows without locking them.
pub(super) fn before_statement(link: &Link, tx: &mut Transaction, plan: &Plan, reads: bool) {
    // Status flags without a transaction mean that the old one has ended, with one exception. With `autocommit` off, a first
    // statement that has failed may have opened a transaction that no reply has shown. So the hints then stay. That case is
    // ruled out once a statement has certainly read from the snapshot (`is_taken`), since its reply has shown the transaction.
    let has_ended = !link.state.in_transaction() && (link.state.autocommit() || tx.snapshot.is_taken());

    // `is_first(true)` asks whether this is the first statement of an open transaction, and so directly follows its BEGIN.
    let follows_begin = link.transaction_start.is_first(true);
    if has_ended || follows_begin {
        // A new transaction has no snapshot yet.
        tx.snapshot = KeptSnapshot::default();
    } else if link.state.unverified_error().is_some_and(|code| ENDS_TRANSACTION.contains(&code)) {
        // No reply has shown yet whether the last statement's error has ended the transaction.
        tx.snapshot.may_have_ended();
    }
    match plan.role() {
        // These end the transaction, but not if they are killed. So that is certain only in `after_statement`.
        Role::Begin | Role::Commit | Role::Rollback => tx.snapshot.may_have_ended(),
        // A procedure may commit.
        Role::Write if !plan.is_write() => tx.snapshot.may_have_ended(),
        Role::Neutral | Role::Excluded | Role::Read | Role::Other | Role::Write => {}
    }
    if reads || may_take_snapshot(plan) {
        tx.snapshot.may_begin(&link.resource.undecided);
    }
}

/// Follows a statement that has run. After a BEGIN, COMMIT or ROLLBACK that has succeeded, the old snapshot is gone. That must be
/// noted here, because with AND CHAIN no reply shows that the transaction has ended.
pub(super) fn after_statement(link: &Link, tx: &mut Transaction, plan: &Plan) {
    if matches!(plan.role(), Role::Begin | Role::Commit | Role::Rollback)
        && link.state.unverified_error().is_none()
    {
        // START TRANSACTION WITH CONSISTENT SNAPSHOT has taken a new one. `snapshot_mark` is a moment known to lie before that.
        tx.snapshot = if may_take_snapshot(plan) {
            KeptSnapshot::unknown_since(tx.snapshot_mark)
        } else {
            KeptSnapshot::default()
        };
    }
}

/// The errors that may end the transaction: a deadlock, a full lock table, a lock wait timeout with `innodb_rollback_on_timeout`,
/// and a conflict with MariaDB's snapshot.
const ENDS_TRANSACTION: [u16; 4] = [1213, 1206, 1205, 1020];

/// Follows a write in a transaction. `recorded` is how many changes the transaction had recorded before it, so the later ones
/// give the keys of the write's rows. `changed` is the server's count of changed rows. If that equals the number of keys, the
/// write has changed each of those rows, and the snapshot shows the transaction's own version of them.
pub(super) fn after_write(tx: &mut Transaction, recorded: usize, changed: Option<u64>) {
    if let Some(keys) = OwnRows::of(tx, recorded).into_keys()
        && changed == Some(keys.len() as u64)
    {
        tx.snapshot.rows_changed(keys);
    }
}

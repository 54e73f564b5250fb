//! Which reservations outlast their statement: those of the rows that the transaction still has locked.
//!
//! A *reservation* is a statement's place in the queue for a global lock, taken before the row lock.
//!
//! The reservation of a written row stays until the local transaction ends, so that others queue at the coordinator and not
//! behind the row lock.
//!
//! `tx.reservations` has the keys that the running statement has reserved, as `expected`. Its `keep` holds the given keys until
//! the transaction ends, and releases the other expected ones. Its `release` gives up all keys.

use crate::{
    error::DEADLOCK,
    link::Link,
    plan::Scope,
    transaction::{Branch, Transaction},
};
use atone_proxy_branch::Change;
use atone_proxy_branch::locks_since;
use atone_proxy_isolation::{
    locks::{Locks, lock_key},
    reservations::MAX_KEYS,
    row_wait::LockMode,
};
use atone_undo_log::images::mysql::key_of_numbers;

/// Keeps the reservations of a write that has changed rows. `before` is the number of changes that the transaction had recorded
/// before it ([`Transaction::recorded`]). `met_duplicate` says that the write has failed with a duplicate key.
pub(crate) fn keep_written(link: &Link, tx: &mut Transaction, before: usize, met_duplicate: bool) {
    let mut locks = tx.reservations.expected().clone();

    // The write has changed nothing.
    if tx.recorded() <= before {
        // InnoDB keeps a shared lock on the row that an insert has met as a duplicate. So the reservations are kept as shared
        // ones.
        if met_duplicate && link.state.in_transaction() {
            // In a global transaction, reservations last only while there is a branch: see `release_if_ended`.
            if tx.scope() == Scope::Global {
                tx.branch.get_or_insert_with(|| Branch::new(atone_proxy_io::ids::branch()));
            }
            tx.reservations.keep(tx.xid(), LockMode::Shared.applied_to(locks));
        }
        return;
    }

    // Add the keys that the write has changed without a reservation, such as generated ones. Inserted rows may not have been read
    // yet, so their lock keys are known here only if they are plain integers.
    if let Some(branch) = &tx.branch {
        locks.extend(&locks_since(branch, before));
        for change in &branch.changes[before..] {
            let (Change::Inserted(at, keys), Some(table)) = (change, branch.description(change.table()))
            else {
                continue;
            };
            let keys = keys.iter().take(MAX_KEYS).filter_map(|key| key_of_numbers(table, key));
            locks.exclusive.extend(keys.map(|key| lock_key(&branch.tables[*at].name, &key)));
        }
    }
    tx.reservations.keep(tx.xid(), locks);
}

/// Releases what the last statement has not kept, and everything if the local transaction has ended.
pub(crate) fn release_if_ended(link: &Link, tx: &mut Transaction) {
    // The check for rows that undecided changes hide ends with its statement.
    tx.miss_check = None;

    // DDL waits for the transactions that have used its table, and may now go on.
    if !link.state.in_transaction() {
        tx.reservations.leave_tables();
    }

    // Global transactions are kept out of the tables of a LOCK TABLES until those are unlocked.
    if !link.state.tables_locked() {
        tx.table_lock = None;
    }

    // A session in a global transaction keeps its reservations only while it has a branch. Any other session keeps them while its
    // local transaction is open. If the last error was a deadlock, that transaction has ended, although no status flags show it
    // yet. `keep` without keys releases only the statement's expected ones.
    let continues = match tx.binding.is_bound() {
        true => tx.branch.is_some(),
        false => link.state.in_transaction() && link.state.unverified_error() != Some(DEADLOCK),
    };
    if continues { tx.reservations.keep(None, Locks::default()) } else { tx.reservations.release() }
}

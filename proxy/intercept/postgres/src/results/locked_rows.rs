//! Locking reads: SELECT … FOR UPDATE and FOR SHARE.
//!
//! In a global transaction they take global locks. Outside one they wait until their rows have none. Only
//! then does the client get the rows, so what it reads under a lock is never undone.
//!
//! This module checks the rows after the read has run, while its reply is still buffered. In a `Locking`, `skips` is `SKIP
//! LOCKED`, `waits` means neither that nor `NOWAIT`, and `weak` is `FOR KEY SHARE`.

use super::returned::{Returned, folds_of, keys_of};
use crate::{catalog::entry_of, link::Link, transaction::Transaction};
use atone_proxy_branch::{Change, ClientError, resource::Resource};
use atone_proxy_database::{Entry, Tables};
use atone_proxy_isolation::{
    lock_check::{HELD_ROWS_PER_ATTEMPT, LockRequest},
    locks::lock_key,
};
use atone_sql::{postgres::Locking, table::Captured};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// Rows of a read that other global transactions hold.
pub(crate) struct LockedRows {
    /// Each row with its table.
    pub rows: Vec<(Arc<Entry>, Captured)>,
    /// The client's error if they cannot be skipped.
    pub failure: ClientError,
}

/// Checks the rows that a read has locked, and in a global transaction adds them to the branch.
///
/// `rerun` is `Ok` if the read can run again, and otherwise has the reason why not. If it can, this may return `Ok(Some(…))` with
/// the rows that others hold, instead of waiting for them. The caller then takes the read back and runs it again. `Ok(None)`
/// means that the read's result stands.
pub(crate) async fn check_locked_rows(
    link: &mut Link,
    txn: &mut Transaction,
    locking: &Locking,
    returned: &Returned,
    rerun: Result<(), &'static str>,
) -> Result<Option<LockedRows>, ClientError> {
    // `overflow` has the tables with more rows than the proxy has kept.
    let is_in_global_transaction = txn.binding.is_bound();
    if is_in_global_transaction && !returned.overflow.is_empty() {
        let limit = link.resource.max_rows;
        return Err(ClientError::too_large(&format!("the read would lock over {limit} rows (max_rows)")));
    }

    // Build the request for the rows' keys, and for the tables in which they have none. FOR KEY SHARE asks for the rows' own keys
    // too, although its branch will lock only their referenced values: an undecided update of any column could be in its result.
    let resource = link.resource.clone();
    let RowsToCheck { keyed_rows, whole_tables } = find_keys(&resource, locking, returned).await?;
    let shared = !locking.exclusive;
    let mut wanted = LockRequest::tables(Tables::only(whole_tables));
    let keys: Vec<_> = keyed_rows.iter().map(|(entry, row)| lock_key(&entry.name, &row.key)).collect();
    let wanted_keys = if shared { &mut wanted.locks.shared } else { &mut wanted.locks.exclusive };
    wanted_keys.extend(keys.iter().cloned());
    if is_in_global_transaction {
        txn.writes.check_row_limit(&resource, keyed_rows.len())?;
    }

    // With SKIP LOCKED, or if the read can run again and all its rows have keys, only ask which rows others hold. The session
    // then does not wait for a global lock while it has the row locks.
    let only_asks = locking.skips || (rerun.is_ok() && wanted.tables.is_empty());
    if only_asks {
        // If the read cannot run again, one held row is enough to fail it.
        let limit = if rerun.is_ok() { HELD_ROWS_PER_ATTEMPT } else { 1 };
        let held = txn.lock_check(link).held_rows(wanted.clone(), keys, limit).await;
        if let Some(held) = held.map_err(|error| txn.lock_error(&error))? {
            let failure = txn.lock_error(&held.conflict);
            return match rerun {
                Ok(()) => Ok(Some(LockedRows {
                    rows: held.rows.iter().map(|at| keyed_rows[*at].clone()).collect(),
                    failure,
                })),
                Err(why) => Err(failure.because(why)),
            };
        }
    }

    // In a global transaction, add the rows to the branch, so that its registration takes their global locks.
    if is_in_global_transaction {
        add_to_branch(txn, locking, keyed_rows);

        // An autocommit read registers before the client gets any row, and that registration waits for the branch's locks. It
        // replaces the wait below if it asks for the same: the keys of the rows themselves, no whole table, and no NOWAIT.
        let registers_same_locks = !locking.weak && wanted.tables.is_empty() && locking.waits;
        if !link.block.is_explicit() && registers_same_locks {
            return Ok(None);
        }
    }

    // Wait until no other transaction holds the rows, unless `held_rows` has shown that. NOWAIT fails at once.
    if !only_asks {
        let wait = if locking.waits { link.lock_wait() } else { Duration::ZERO };
        txn.lock_check(link).await_free(wanted, wait).await.map_err(|error| txn.lock_error(&error))?;
    }
    Ok(None)
}

/// What a locking read must check for global locks.
struct RowsToCheck {
    /// The rows whose keys are known, each with its table.
    keyed_rows: Vec<(Arc<Entry>, Captured)>,
    /// The names of the tables that hold its other rows. They are checked as a whole.
    whole_tables: BTreeSet<String>,
}

/// Finds the key of each returned row.
///
/// A row's `target` is the OID of the table that the statement has named, and `found` is that of the table or partition which
/// stores the row. `requested` has the tables whose returned rows have only their key columns.
async fn find_keys(
    resource: &Resource,
    locking: &Locking,
    Returned { rows, overflow, requested, .. }: &Returned,
) -> Result<RowsToCheck, ClientError> {
    let mut whole_tables = BTreeSet::new();
    let mut keyed_rows = Vec::new();
    let table_oids = BTreeSet::from_iter(rows.iter().map(|row| row.target));
    for oid in table_oids.iter().chain(overflow.keys()) {
        // An unknown table is temporary, or new in this transaction. An unprotected one, such as an excluded table, has no
        // global locks.
        let entry = entry_of(resource, Some(*oid)).await?;
        let Some(entry) = entry.filter(|entry| !entry.is_unprotected(&resource.rules)) else { continue };

        // The whole table is checked if it has too many rows. The same holds for SKIP LOCKED on a table without a key, because a
        // row can be skipped only by its key.
        let skips_keyless_rows = locking.skips && entry.table.as_ref().is_ok_and(|table| table.is_keyless());
        let has_row_keys = entry.table.is_ok() && !overflow.contains_key(oid) && !skips_keyless_rows;
        let layout = if has_row_keys { entry.as_postgres().layout.as_ref() } else { None };
        let Some(layout) = layout else {
            whole_tables.insert(entry.name.clone());
            continue;
        };

        // `folds` has the lowercase forms of `citext` key values, which only the server can compute. Only written rows
        // need the values of expression indexes too.
        let with_index_values = false;
        let of_table = || rows.iter().filter(|row| row.target == *oid);
        let folds = folds_of(resource, requested, &entry, of_table(), with_index_values)
            .await
            .map_err(|e| ClientError::backend(&e))?;
        for row in of_table() {
            // An inheritance child has a key of its own, so it is checked as a whole.
            let is_in_child = row.found != row.target && !layout.partitioned;
            if !is_in_child && let Some(captured) = keys_of(requested, &entry, &row.row, &folds) {
                keyed_rows.push((entry.clone(), captured));
            } else if let Some(storing_table) = entry_of(resource, Some(row.found)).await? {
                whole_tables.insert(storing_table.name.clone());
            }
        }
    }
    Ok(RowsToCheck { keyed_rows, whole_tables })
}

/// Records the rows as locked by the transaction's branch.
fn add_to_branch(txn: &mut Transaction, locking: &Locking, rows: Vec<(Arc<Entry>, Captured)>) {
    let shared = !locking.exclusive;
    let branch = txn.writes.open_branch();
    for (entry, row) in rows {
        let at = branch.table(&entry);

        // FOR KEY SHARE lets others update the row, as a foreign key's check does. So only its referenced values are locked.
        let keys = if locking.weak { row.references.referenced } else { vec![row.key] };
        branch.changes.extend(keys.into_iter().map(|key| Change::Locked { table: at, key, shared }));
    }
}

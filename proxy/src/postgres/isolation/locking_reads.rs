//! Locking reads: SELECT … FOR UPDATE and FOR SHARE.
//!
//! In a global transaction they take global locks. Outside one they wait until their rows have none. Only
//! then does the client get the rows, so what it reads under a lock is never undone.

use super::{
    fenced::Fences,
    local_writes::{folds_of, keys_of},
    read_kind::{gives_rows, is_fetch},
    skip_locked::find_held,
};
use crate::{
    backend::{Entry, Reach, Tables},
    isolation::{
        lock_check::{CheckError, LockCheck, LockRequest},
        locks::lock_key,
        read_set::Writers,
    },
    postgres::{
        Connection, Transaction, capture::write::check_row_limit, prepared::Prepared, run_result::CapturedRow,
    },
    txn::{Binding, Change, ClientError},
};
use atone_undo_log::postgres::{Class, Counted, Locking};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// Whether a local statement may return locked rows that cannot be identified. Its reply is then buffered
/// and checked by table (see `read_committed`).
pub fn locks_opaquely(conn: &Connection, txn: &Transaction, fences: &Fences, prepared: &Prepared) -> bool {
    let locks = match prepared.class() {
        Class::Locking(_) => true,
        Class::Read => conn.statements.cursor_locks && is_fetch(prepared),
        Class::Counted(Counted::Execute(name)) => conn.statements.locks(name),
        _ => false,
    };
    // A procedure that commits has a fence instead, and could not commit after the proxy's query.
    let fenced = *prepared.class() == Class::Counted(Counted::Procedure)
        && !conn.state.block
        && !fences.standing.is_empty();
    txn.checks_local_writes(&conn.settings)
        && !conn.state.failed()
        && (prepared.locks_within() && !fenced || locks && gives_rows(prepared))
}

/// Checks the rows that a read has locked, and in a global transaction adds them to the branch.
pub async fn check_locked_rows(
    conn: &mut Connection,
    txn: &mut Transaction,
    locking: &Locking,
    rows: &[CapturedRow],
    overflow: &BTreeMap<u32, u64>,
    requested: &[Arc<Entry>],
) -> Result<(), ClientError> {
    let bound = txn.binding.is_bound();
    if bound && !overflow.is_empty() {
        let most = conn.resource.max_rows;
        return Err(ClientError::too_large(&format!("the read would lock over {most} rows (max_rows)")));
    }
    let resource = conn.resource.clone();
    let Some(backend) = resource.backend.postgres() else { return Ok(()) };
    let (mut tables, mut taken) = (BTreeSet::new(), Vec::new());
    let target: BTreeSet<u32> = rows.iter().map(|row| row.target).collect();
    for oid in target.iter().chain(overflow.keys()) {
        // An unknown table is temporary, or new in this transaction.
        let entry = backend.entry(*oid).await.map_err(|e| ClientError::backend(&e))?;
        let Some(entry) = entry.filter(|entry| !resource.rules.excludes(&entry.name)) else { continue };
        // A row can be skipped only by its key.
        let by_table =
            overflow.contains_key(oid) || locking.skips && entry.table.as_ref().is_ok_and(|t| t.is_keyless());
        let (Ok(_), Some(layout), false) = (&entry.table, &entry.postgres.layout, by_table) else {
            tables.insert(entry.name.clone());
            continue;
        };
        let of_table = || rows.iter().filter(|row| row.target == *oid);
        let folds = folds_of(&conn.resource, requested, &entry, of_table(), false)
            .await
            .map_err(|e| ClientError::backend(&e))?;
        for row in of_table() {
            let captured = match row.found != row.target && !layout.partitioned {
                // An inheritance child, with its own key.
                true => None,
                false => keys_of(requested, &entry, &row.row, &folds),
            };
            match captured {
                Some(captured) => taken.push((entry.clone(), captured)),
                None => {
                    let found = backend.entry(row.found).await.map_err(|e| ClientError::backend(&e))?;
                    tables.extend(found.map(|found| found.name.clone()));
                }
            }
        }
    }
    let shared = !locking.exclusive;
    let mut wanted = LockRequest::tables(Tables::only(tables));
    let keys = taken.iter().map(|(entry, row)| lock_key(&entry.name, &row.key));
    if shared {
        wanted.locks.shared.extend(keys)
    } else {
        wanted.locks.exclusive.extend(keys)
    }
    if bound {
        check_row_limit(&conn.resource, &txn.writes, taken.len())?;
    }
    let polls = txn.skip_locked.polls && txn.skip_locked.how.is_ok() && wanted.tables.is_empty();
    if (locking.skips || polls) && find_held(conn, txn, &wanted, &taken).await? {
        return Ok(());
    }
    if bound {
        let branch = txn.writes.open_branch();
        for (entry, row) in taken {
            let at = branch.table(&entry);
            // FOR KEY SHARE lets others update the row, as a foreign key's check does.
            let keys = if locking.weak { row.references.referenced } else { vec![row.key] };
            branch.changes.extend(keys.into_iter().map(|key| Change::Locked { table: at, key, shared }));
        }
        if !conn.state.block && !locking.weak && wanted.tables.is_empty() && locking.waits {
            // Register waits for these locks before the client gets any row.
            return Ok(());
        }
    }
    if locking.skips || polls {
        // The check above has covered them.
        return Ok(());
    }
    let wait = if locking.waits { conn.lock_wait() } else { Duration::ZERO };
    await_free(conn, &txn.binding, wanted, wait).await
}

/// Global lock checks for this session.
pub fn lock_check<'a>(conn: &'a mut Connection, binding: &Binding) -> LockCheck<'a> {
    conn.resource.lock_check(binding.xid(), conn.server.id, &mut conn.client)
}

/// Waits up to `wait` until no other global transaction holds anything in `wanted`.
pub async fn await_free(
    conn: &mut Connection,
    binding: &Binding,
    wanted: LockRequest,
    wait: Duration,
) -> Result<(), ClientError> {
    let checked = lock_check(conn, binding).await_free(wanted, wait).await;
    checked.map_err(|error| lock_error(binding, &error))
}

/// The client's error for a failed lock check.
pub fn lock_error(binding: &Binding, error: &CheckError) -> ClientError {
    ClientError::lock_check(binding.xid(), error)
}

/// Waits until the transactions that now hold rows of `tables` are decided.
///
/// Waiting for the tables to be free could starve: FOR UPDATE and foreign keys do not conflict with the table locks of CREATE
/// TRIGGER and CREATE INDEX. Rows that this session has locked cannot gain a new holder.
pub async fn await_holders(
    conn: &mut Connection,
    binding: &Binding,
    tables: Vec<String>,
    wait: Duration,
) -> Result<(), CheckError> {
    let (reach, since) = (Reach::only(tables.into_iter().collect()), conn.resource.marks.known());
    lock_check(conn, binding).await_holders(&reach, Writers::ANY, since, wait).await
}

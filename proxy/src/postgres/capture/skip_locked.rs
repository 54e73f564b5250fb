//! Makes SKIP LOCKED also skip rows that have only a global lock, which the database does not know.
//!
//! The session releases the row locks that it just took. The service account briefly locks the rows in
//! question, and the statement runs again. The database itself then skips them, so LIMIT, ORDER BY and joins
//! keep their meaning.
//!
//! In a block, the locks are released by rolling back to a savepoint set before the read. Outside one, the
//! read must be first in its implicit transaction, which is rolled back. Keeping the locks would block their
//! holders' undo for as long as the client likes.
//!
//! A read that polls an empty queue without SKIP LOCKED is repeated in the same way. It has reserved nothing, so it may
//! lock a job that has just arrived. It then waits for that job without the row lock.

use super::plan::Plan;
use crate::postgres::{
    link::{Link, Rewind, Stop},
    reserve::reserve,
    results::LockedRows,
    round_trip::{exchange, send},
    statement::Statement,
    transaction::{AFTER_ERROR, Transaction},
};
use crate::{
    backend::{Entry, Hold},
    isolation::{locks::lock_key, skip_locked::SkipAttempts},
    resource::Resource,
};
use atone_undo_log::{mysql::capture::keys_of, postgres::Class, table::Captured};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

const SAVEPOINT: &str = "atone skip locked";

/// The most runs of a polling read that are taken back.
const MAX_POLLS: usize = 4;

/// Runs a SKIP LOCKED read, together with the queued messages.
pub async fn run_skip_locked(link: &mut Link, txn: &mut Transaction, read: &Plan<'_>) -> Result<(), Stop> {
    let rewind = txn.rewind(link, &read.execution.statement, SAVEPOINT);
    read.queue(link, txn, rewind.ok(), rewind.map(drop));
    let (locked, Ok(rewind)) = (exchange(link, txn).await?.locked, rewind) else { return Ok(()) };
    let mut hold = None;
    let skipped = skip_locked_rows(link, txn, (read, rewind), locked, &mut hold).await;
    if let Some(hold) = hold {
        hold.end().await;
    }
    skipped?;
    link.proceed().map(|()| rewind.release(&mut link.pipeline))
}

/// Runs a read that polls an empty queue in a block.
pub async fn run_polling(link: &mut Link, txn: &mut Transaction, read: &Plan<'_>) -> Result<(), Stop> {
    if !txn.writes.running.is_empty() {
        // Taking this read back must not affect earlier ones.
        send(link, txn).await?;
        link.proceed()?;
    }
    for _ in 0..MAX_POLLS {
        let rewind = txn.rewind(link, &read.execution.statement, SAVEPOINT);
        let Ok(rewind @ Rewind::Savepoint(_)) = rewind else { break };
        read.queue(link, txn, Some(rewind), Ok(()));
        if exchange(link, txn).await?.locked.is_none() {
            return link.proceed().map(|()| rewind.release(&mut link.pipeline));
        }
        txn.take_back(link, rewind).await?;
        rewind.release(&mut link.pipeline);
        send(link, txn).await?;
        if !Box::pin(reserve(link, txn, read.execution)).await?.polls {
            break;
        }
    }
    read.queue(link, txn, None, Err(AFTER_ERROR));
    Ok(())
}

/// Repeats the read until none of its rows is locked globally.
async fn skip_locked_rows(
    link: &mut Link,
    txn: &mut Transaction,
    (read, rewind): (&Plan<'_>, Rewind),
    mut locked: Option<LockedRows>,
    hold: &mut Option<Hold>,
) -> Result<(), Stop> {
    let mut attempts = SkipAttempts::default();
    while let Some(LockedRows { rows, failure }) = locked {
        let impossible = |why: String| failure.clone().because(&why);
        attempts.with(rows.iter().map(|(entry, row)| lock_key(&entry.name, &row.key))).map_err(impossible)?;
        let take_back = async {
            txn.take_back(link, rewind).await?;
            // The Binds that follow the rollback of an implicit transaction wait for the next run.
            if rewind == Rewind::Transaction { Ok(()) } else { send(link, txn).await }
        };
        Hold::during(hold, Box::pin(take_back)).await?;
        link.proceed()?;
        hold_rows(&link.resource, &read.execution.statement, &rows, hold).await.map_err(impossible)?;
        link.portals.captured(&read.execution.bind.portal, Some(VecDeque::new()));
        read.queue(link, txn, None, Ok(()));
        locked = Hold::during(hold, Box::pin(exchange(link, txn))).await?.locked;
    }
    Ok(())
}

/// Has the service account lock those of the rows that are unlocked.
async fn hold_rows(
    resource: &Resource,
    statement: &Statement,
    rows: &[(Arc<Entry>, Captured)],
    hold: &mut Option<Hold>,
) -> Result<(), String> {
    let failed = |error| format!("SKIP LOCKED could not skip it: {error}");
    let weak = matches!(statement.class(), Class::Locking(Some(locking)) if locking.weak);
    let held = match hold {
        Some(held) => held,
        None => hold.insert(Hold::begin(&resource.backend).await.map_err(failed)?),
    };
    let mut by_table: BTreeMap<&str, (&Entry, Vec<&Captured>)> = BTreeMap::new();
    for (entry, row) in rows {
        by_table.entry(&entry.name).or_insert((entry, Vec::new())).1.push(row);
    }
    for (entry, rows) in by_table.into_values() {
        let Ok(table) = &entry.table else { continue };
        if rows.iter().any(|row| row.row.0.len() != table.columns.len()) {
            return Err(format!("Table {} was altered concurrently", entry.name));
        }
        let keys = keys_of(table, rows);
        if !held.take((entry, table), &keys, weak).await.map_err(failed)? {
            return Err("SKIP LOCKED timed out while skipping globally locked rows".to_owned());
        }
    }
    Ok(())
}

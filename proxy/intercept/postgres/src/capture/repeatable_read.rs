//! Locking reads that may have to be repeated, above all to make SKIP LOCKED also skip rows that have only a global lock. The
//! module has nothing to do with the isolation level REPEATABLE READ.
//!
//! If such a read returns rows with global locks of other transactions, the session releases the row locks that it just took. The
//! service account takes a *hold*: it briefly locks those rows in the database. Then the statement runs again. The database
//! itself skips those rows, so LIMIT, ORDER BY and joins keep their meaning.
//!
//! In a *block*, a transaction that began with BEGIN, the locks are released by rolling back to a savepoint set before the read.
//! Outside one, the read must be first in its implicit transaction, which is rolled back. A `Rewind` is one of these two ways to
//! *take a run back*. If the session kept the locks, it would block the undo of those rows for as long as the client likes.
//!
//! A *poll* may be taken back too. That is a locking read with LIMIT and without SKIP LOCKED, for which the proxy has just found
//! no matching row, and so has reserved no key. If an undecided job arrives before the read runs, the read locks it. The session
//! then takes the run back, waits for the job's global lock without holding its row lock, and runs the read again.

use super::rewritten::Rewritten;
use crate::{
    link::{End, Link, Rewind, Stop},
    reserve::reserve,
    results::LockedRows,
    round_trip::{exchange, send},
    statement::Statement,
    transaction::{AFTER_ERROR, Budget, RunVerdict, Transaction},
};
use atone_proxy_branch::resource::Resource;
use atone_proxy_database::{Entry, Hold};
use atone_proxy_isolation::locks::lock_key;
use atone_sql::{postgres::Class, table::Captured};
use atone_undo_log::images::mysql::keys_of;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

const SAVEPOINT: &str = "atone skip locked";

/// A locking read that has been queued, and is taken back if it locks a row with a global lock.
pub(crate) struct RepeatableRead<'a> {
    read: Rewritten<'a>,
    purpose: Purpose,
    /// How the current run can be taken back. `None`: it cannot.
    rewind: Option<Rewind>,
    /// The rows that the service account has locked, so that the database skips them.
    hold: Option<Hold>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The read has SKIP LOCKED.
    Skipping,
    /// The read polls a queue that was empty a moment ago.
    Polling,
}

impl<'a> RepeatableRead<'a> {
    /// Queues a SKIP LOCKED read.
    pub(super) fn skipping(link: &mut Link, txn: &mut Transaction, read: Rewritten<'a>) -> Self {
        let rewind = txn.rewind(link, &read.execution.statement, SAVEPOINT);

        // Without a way back the read cannot run again. If it then meets a global lock, the client gets the reason.
        let rerun = rewind.map(|_| ());
        read.queue(link, txn, rewind.ok(), rerun);
        Self { read, purpose: Purpose::Skipping, rewind: rewind.ok(), hold: None }
    }

    /// Queues a read that polls an empty queue. A poll is taken back only by a savepoint. `None`: it can have none, as outside a
    /// block. It is queued all the same, and runs once like any other read.
    pub(super) async fn polling(
        link: &mut Link,
        txn: &mut Transaction,
        read: Rewritten<'a>,
    ) -> Result<Option<Self>, Stop> {
        if !txn.writes.running.is_empty() {
            // Earlier writes or locking reads are still queued. They run first, so that taking this read back does not affect
            // them.
            send(link, txn).await?;
            link.proceed()?;
        }
        let rewind = txn.rewind(link, &read.execution.statement, SAVEPOINT).ok();
        let rewind = rewind.filter(|rewind| *rewind != Rewind::Transaction);
        let poll = Self { read, purpose: Purpose::Polling, rewind, hold: None };
        poll.queue_poll(link, txn);
        Ok(rewind.map(|_| poll))
    }

    /// Queues one run of a polling read. Only SKIP LOCKED shows a client why a read cannot run again, so `AFTER_ERROR` merely
    /// stands for any reason.
    fn queue_poll(&self, link: &mut Link, txn: &mut Transaction) {
        self.read.queue(link, txn, self.rewind, self.rewind.map(drop).ok_or(AFTER_ERROR));
    }

    /// Queues the next run, after [`RunVerdict::RunAgain`].
    pub(crate) fn queue_again(&self, link: &mut Link, txn: &mut Transaction) {
        // Discard the rows that the last run has left in the portal for a further Execute.
        link.portals.captured(&self.read.execution.bind.portal, Some(VecDeque::new()));
        match self.purpose {
            // Its savepoint is still there, so no new one is set. `Ok` says that it can run yet again.
            Purpose::Skipping => self.read.queue(link, txn, None, Ok(())),
            Purpose::Polling => self.queue_poll(link, txn),
        }
    }

    /// Runs the queue. If the read has locked rows that have global locks, it is taken back.
    pub(crate) async fn check(
        &mut self,
        link: &mut Link,
        txn: &mut Transaction,
        budget: &mut Budget,
    ) -> Result<RunVerdict, Stop> {
        // `locked` has the rows of the result that have global locks of other transactions, if there are any, and the `failure`
        // that the client gets if they cannot be skipped. `Hold::during` awaits a step, and releases the hold if the step
        // outlasts the hold's time limit.
        let locked = Hold::during(&mut self.hold, Box::pin(exchange(link, txn))).await?.locked;
        let Some(rewind) = self.rewind else { return Ok(RunVerdict::Passed) };
        let Some(LockedRows { rows, failure }) = locked else {
            link.proceed()?;

            // This run stands, so its savepoint is no longer needed.
            rewind.release(&mut link.pipeline);
            return Ok(RunVerdict::Passed);
        };

        // The budget ends the runs after too many, or if one row keeps coming back.
        let allowed =
            budget.spend_on_held_rows(rows.iter().map(|(entry, row)| lock_key(&entry.name, &row.key)));

        match self.purpose {
            Purpose::Skipping => {
                let cannot_skip = |why: String| failure.clone().because(&why);
                allowed.map_err(cannot_skip)?;
                Hold::during(&mut self.hold, Box::pin(free_row_locks(link, txn, rewind))).await?;
                link.proceed()?;

                // The service account locks the rows, so that the next run skips them.
                let statement = &self.read.execution.statement;
                hold_rows(&link.resource, statement, &rows, &mut self.hold).await.map_err(cannot_skip)?;
            }
            Purpose::Polling => {
                txn.take_back(link, rewind).await?;
                rewind.release(&mut link.pipeline);
                send(link, txn).await?;

                // Wait for the job without its row lock. The next run is the last, unless the queue is empty again.
                let is_empty_again = Box::pin(reserve(link, txn, self.read.execution)).await?.polls;
                if !is_empty_again || allowed.is_err() {
                    self.rewind = None;
                }
            }
        }
        Ok(RunVerdict::RunAgain)
    }

    /// Releases the rows that the service account has locked for it.
    pub(crate) async fn end(self) {
        if let Some(hold) = self.hold {
            hold.end().await;
        }
    }
}

/// Takes a run back, and waits until the server has done so.
async fn free_row_locks(link: &mut Link, txn: &mut Transaction, rewind: Rewind) -> Result<(), End> {
    txn.take_back(link, rewind).await?;

    // The rollback to a savepoint is only queued, so it must be sent. That of an implicit transaction has run already, and has
    // queued Binds that restore its portals. Those are sent with the next run.
    if rewind == Rewind::Transaction { Ok(()) } else { send(link, txn).await }
}

/// Adds the rows to the hold, which is begun if there is none. The service account locks those that have no row lock. `Err` is
/// the reason why the read cannot skip them.
async fn hold_rows(
    resource: &Resource,
    statement: &Statement,
    rows: &[(Arc<Entry>, Captured)],
    hold: &mut Option<Hold>,
) -> Result<(), String> {
    let failed = |error| format!("SKIP LOCKED could not skip it: {error}");

    // `weak` says that the read is FOR KEY SHARE. Only the strongest row lock makes that skip a row.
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

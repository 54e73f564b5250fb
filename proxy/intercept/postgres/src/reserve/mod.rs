//! Reserves the keys of a write or locking read, and waits for them before the statement is queued.
//!
//! A session that waited for a global lock while holding the row lock would keep the holder's undo from running. So it waits first,
//! at the coordinator, for the keys that the statement is expected to lock. A reservation is only a place in that queue. The commit
//! still checks the keys that were really written.
//!
//! A row is *hidden* if it met the statement's condition until an undecided change. A `MissCheck` looks for such rows once the
//! statement has run.
//!
//! For example, an undecided branch has changed an order from `open` to `cancelled`. `UPDATE orders … WHERE state = 'open'` does
//! not see that row, although it would match again after an undo. So the statement waits for it too.
//!
//! `Named` says how far the keys in the text identify the rows: `All` of their keys are given, another `UniqueKey` is, or
//! `Nothing`. `ExpectedRows` is what the text says of its rows, and `ExpectedKeys` adds the tables and the values of this run.
//!
//! A *counter update* only adds to declared columns, and takes a lock that other counter updates can share. An *unplanned* search
//! is one for which no keys can be reserved in advance, such as the UPDATE in a trigger (`unplanned`).

mod enlist;
mod keys;
mod snapshot;
mod unplanned;
mod waiting;

use super::{
    link::{Link, Stop},
    round_trip::Place,
    statement::{Execution, Statement, is_counter_update},
    transaction::Transaction,
};
use crate::error;
use atone_protocol::{TxStatus, Xid};
use atone_proxy_branch::ClientError;
use atone_proxy_config::Mode;
use atone_proxy_coordinator_client::CallError;
use atone_proxy_io::boxed::boxed;
use atone_proxy_isolation::{
    lock_check::{CheckError, LockRequest},
    locks::Locks,
    missed_rows::{MissCheck, named_rows},
    reservations::{MAX_KEYS, Reservations},
    row_wait::{LockMode, RowWait, Wait, Waiter},
    table_uses::TableUses,
};
use atone_sql::table::Intent;
use atone_undo_log::images::postgres::{ExpectedRows, ProposedRows};
pub(crate) use enlist::enlist_targets;
use keys::{ExpectedKeys, Named};
pub(crate) use keys::{compares_unreadable_column, find_table, resolve_name, rows_named_by, table_named};
use snapshot::check_old_snapshot;
pub(crate) use snapshot::renew_snapshot;
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};
use unplanned::{Searcher, TableCode};
pub(crate) use unplanned::{may_query_before, rows_read, search_path};
pub(crate) use waiting::{await_keys, timeouts};

/// What the wait has learned for the later stages.
#[derive(Default)]
pub(crate) struct Reserved {
    /// The statement is a read with a limit, and no row matched just now, as when a worker polls an empty job queue. A row that
    /// appears meanwhile has no reservation, so the caller may have to repeat the read.
    pub polls: bool,
    /// Whether the statement's table may run stored code, such as a trigger or a policy.
    table_code: TableCode,
    /// The rows that a write will store, such as those of an `INSERT … SELECT`, if the server has computed their keys in advance.
    pub selected: Option<Arc<ProposedRows>>,
    /// The check for rows that the statement itself misses.
    own_rows: Option<MissCheck>,
    /// The check for rows that its unplanned searches miss, such as those of routines and triggers.
    unplanned_rows: Option<Box<MissCheck>>,
}

impl Reserved {
    pub(crate) fn has_checks(&self) -> bool {
        self.own_rows.is_some() || self.unplanned_rows.is_some()
    }

    /// What must be checked once the statement has run.
    pub(crate) fn into_checks(self) -> impl Iterator<Item = MissCheck> {
        self.own_rows.into_iter().chain(self.unplanned_rows.map(|check| *check))
    }
}

/// A statement that waits for its rows.
struct Waiting<'a> {
    link: &'a mut Link,
    txn: &'a mut Transaction,
    /// The keys that the statement gives, and the query that finds the others.
    expected: &'a ExpectedKeys<'a>,
    /// When the wait began. Its timeout counts from then.
    begun: Instant,
    /// The statement has a LIMIT.
    has_limit: bool,
    /// The statement has a LIMIT, and the latest read of its keys found none.
    polls: bool,
}

/// Waits until the statement may run.
pub(crate) async fn reserve(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<Reserved, Stop> {
    let statement = &execution.statement;
    let mut reserved = Reserved::default();

    // Wait for the rows that the statement's own plan expects.
    let waits = waits_for_rows(link, txn, statement);
    if waits && let Some(rows) = statement.plan.expected_rows() {
        reserved = boxed(|| find_and_wait(link, txn, execution, rows)).await?;
    }

    // Wait for the hidden rows of its routines, triggers and views. The text of an EXECUTE shows no table, so the prepared
    // statement takes its place from here on, unless that has `SKIP LOCKED` and so must not wait.
    let prepared =
        link.executed_by(statement).filter(|prepared| prepared.statement.plan.skipped_tables().is_empty());
    let searcher = match &prepared {
        Some(prepared) => Searcher { execution: prepared, is_prepared: true },
        None => Searcher { execution, is_prepared: false },
    };
    if waits {
        reserved.unplanned_rows = wait_for_unplanned_rows(link, txn, searcher, reserved.table_code).await?;
    }

    // Above READ COMMITTED, a transaction block keeps its snapshot, and cannot see the rows that an undo has restored since
    // (`snapshot_mark`). If those may concern the statement, the snapshot is renewed, or else the statement may have to fail.
    for check in reserved.own_rows.iter_mut().chain(reserved.unplanned_rows.as_deref_mut()) {
        if link.block.is_explicit()
            && check.may_concern_undo_since(&link.resource.undecided, txn.snapshot_mark)
        {
            Box::pin(check_old_snapshot(link, txn, searcher.execution, check)).await?;
        }
    }
    link.proceed()?;
    Ok(reserved)
}

/// Whether the statement waits for any rows before it runs.
fn waits_for_rows(link: &Link, txn: &Transaction, statement: &Statement) -> bool {
    // No earlier error keeps the statement from running.
    link.can_run()
        // The session is in a global transaction, or its local writes are checked.
        && txn.captures(link)
        // In the mode XA the server's own row locks last until the decision, so the statement waits there.
        && link.resource.backend.mode() != Mode::Xa
        && statement.is_utf8()
        // A statement with `SKIP LOCKED` must not wait.
        && statement.plan.skipped_tables().is_empty()
        // This is false only in tests.
        && txn.reservations.are_possible()
}

/// Waits for the rows that are hidden from the statement's unplanned searches. Returns the check for them, if there are any.
async fn wait_for_unplanned_rows(
    link: &mut Link,
    txn: &mut Transaction,
    searcher: Searcher<'_>,
    table_code: TableCode,
) -> Result<Option<Box<MissCheck>>, Stop> {
    // The searches of the code that the statement runs always count. `OwnSearches` says whether those in its own text count too:
    // * `Wanted`: they do, because nothing was reserved for them, as for a MERGE.
    // * `Awaited`: they do not, because `find_and_wait` has covered them, as for an UPDATE of a table with a trigger.
    let Some(own_searches) = unplanned::own_searches(txn, searcher, table_code) else { return Ok(None) };
    let check = Box::pin(unplanned::wait(link, txn, searcher, own_searches)).await?;
    Ok(check.map(Box::new))
}

/// Finds the keys that the statement is expected to lock, and waits until they are reserved.
async fn find_and_wait(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    rows: &ExpectedRows,
) -> Result<Reserved, Stop> {
    // Find the keys that the statement gives, and those that only the server can compute.
    let begun = Instant::now();
    let xid = txn.binding.xid();
    let expected = ExpectedKeys::of(link, txn, execution, rows).await?;
    let (mut given, mut named) = expected.given();
    // The statement also reaches the tables that inherit from its own (`heirs`), and their rows have lock keys of their own.
    // The given keys then no longer identify all its rows, so it is treated as if it gave none.
    if rows.intent != Intent::Insert
        && expected.tables.only_entry().is_some_and(|entry| !entry.heirs().is_empty())
    {
        named = Named::Nothing;
    }

    // `further` collects the keys that the text does not give: unique values that the server computes, and the rows that
    // cascades would reach.
    let mut selected = None;
    let mut further = Locks::default();
    if let Some(proposed) = expected.proposed_rows(link, xid)
        && let Some(computed) = Box::pin(expected.computed(link, txn, proposed)).await?
    {
        // A local write with too many keys to reserve, such as a backfill, closes its tables to new global transactions instead.
        // This tests the `shared` keys, which are the parent values that the new rows reference. `RowWait` does the same for a
        // write that matches too many rows.
        if computed.shared.len() >= MAX_KEYS && xid.is_none() {
            txn.reservations.close_tables(computed.tables()).await;
        }
        further = computed;
        selected = Some(proposed.clone());
    }
    if let Some(write) = expected.cascading(xid) {
        further.extend(&Box::pin(expected.cascaded(link, txn, write)).await?);
    }

    // `named_keys` are the row keys by which the statement finds its rows, for the check after it. They are taken before
    // `further` is added, since the statement finds no rows by those keys.
    let table = expected.tables.only_entry().and_then(|entry| entry.table.as_ref().ok());
    let finds_rows_by_key = named == Named::All && rows.intent != Intent::Insert;
    let named_keys = match table {
        Some(table) if finds_rows_by_key => Some(named_rows(&given, table)),
        _ => None,
    };
    given.extend(&further);

    // Find the lock mode, which differs for a counter update, and whether a policy or trigger may search further rows. A
    // table is `self_contained` if it has no triggers, cascades or user functions.
    let entry = expected.tables.only_entry();
    let only_adds_to_counters =
        entry.is_some_and(|entry| is_counter_update(&link.resource.backend, entry, execution));
    let runs_code = if rows.is_read() {
        expected.tables.locked_rows().restricted().any(|table| table.entry.has_row_security())
    } else {
        entry.is_none_or(|entry| !entry.as_postgres().self_contained)
    };
    let table_code = if runs_code { TableCode::Possible } else { TableCode::None };
    let mode = LockMode::of(rows.intent, only_adds_to_counters);
    let is_nowait = rows.is_nowait();
    let mut waiting = Waiting { link, txn, expected: &expected, begun, has_limit: false, polls: false };

    // If the given keys are all its keys, one reservation usually suffices. Two kinds of statement go on to `RowWait` instead:
    // * One with `NOWAIT`. A reservation would wait, so it makes none.
    // * One that wants an exclusive lock on a row with counters, such as `DELETE … WHERE id = 7 AND n = 0`. It first reads
    //   whether the row matches. Two transactions that share the row's counter lock would otherwise deadlock, even if neither
    //   deletes the row.
    let may_spare_counter =
        mode.may_spare_counter(rows.intent) && waiting.txn.reservations.may_be_counter(&given);
    let is_one_reservation_enough = named == Named::All && !is_nowait && !may_spare_counter;
    if is_one_reservation_enough {
        let has_waited = waiting.reserve(mode.applied_to(given), Wait::Visible).await?;
        if has_waited {
            let holders_of_hidden_rows = BTreeSet::new();
            Box::pin(waiting.before_next_round(&holders_of_hidden_rows)).await?;
        }
        let own_rows = named_keys.map(|keys| MissCheck::of_named_rows(&link.resource.undecided, xid, keys));
        return Ok(Reserved { own_rows, table_code, selected, ..Reserved::default() });
    }

    // Otherwise `RowWait` reads the other keys, and searches for the rows that are hidden from `conditions`. The reservation of a
    // given key waits for that key's holder even if the row is hidden, which makes the search unnecessary. With `NOWAIT` nothing
    // is reserved, so only the search can find such a row.
    let reserves_given_key = named != Named::Nothing && !is_nowait;
    let conditions =
        if reserves_given_key { TableUses::default() } else { expected.tables.locked_rows().clone() };
    waiting.has_limit = conditions.has_limit();
    let resource = waiting.link.resource.clone();
    let wait = RowWait {
        undecided: &resource.undecided,
        xid,
        given,
        names_all_rows: named == Named::All,
        conditions,
        constants: execution,
        intent: rows.intent,
        mode,
        is_nowait,
    };
    let own_rows = boxed(|| wait.run(&mut waiting)).await?;

    Ok(Reserved { polls: waiting.polls, own_rows, table_code, selected, unplanned_rows: None })
}

// `RowWait` reads the matching rows and reserves them, in rounds. These are the steps that it needs from the session.
impl Waiter for Waiting<'_> {
    type Stop = Stop;

    fn reservations(&mut self) -> &mut Reservations {
        &mut self.txn.reservations
    }

    /// Queries the keys of the rows that match now.
    async fn read_keys(&mut self) -> Result<Option<Locks>, Stop> {
        let keys = self.expected.read(self.link, self.txn).await?;
        self.polls = self.has_limit && keys.as_ref().is_none_or(Locks::is_empty);
        Ok(keys)
    }

    /// The error if the coordinator has no leader that can say which rows are hidden.
    fn unavailable(&self, error: &CallError) -> Stop {
        ClientError::before_statement(self.txn.binding.xid(), error).into()
    }

    /// For `NOWAIT`: fails if one of these keys has a global lock, without waiting. Only the coordinator's refusal counts as a
    /// failure here.
    async fn check(&mut self, locks: Locks) -> Result<(), Stop> {
        let wanted = LockRequest { locks, ..LockRequest::default() };
        let checked = self.txn.lock_check(self.link).await_free(wanted, Duration::ZERO).await;
        // Any other failure, such as an outage, comes again at the check after the statement.
        match checked.err().and_then(CheckError::into_refusal) {
            Some(refusal) => Err(ClientError::reservation(self.txn.binding.xid(), &refusal).into()),
            None => Ok(()),
        }
    }

    /// Reserves keys, and returns whether it had to wait.
    async fn reserve(&mut self, locks: Locks, kind: Wait) -> Result<bool, Stop> {
        let xid = self.txn.binding.xid();

        // The wait may have to query the session's timeouts. `place` is the server's transaction state for that query.
        let place = Place::before_statement(self.link);
        let limit = |timeout| kind.limit(timeout);
        await_keys(self.link, self.txn, xid, locks, self.begun, limit, place).await
    }

    /// Renews the snapshot after a wait, if possible. `holders` are the transactions that had hidden matching rows. A transaction
    /// that keeps its snapshot cannot see a row that an undo has brought back, so it fails unless they have all committed.
    async fn before_next_round(&mut self, holders: &BTreeSet<Xid>) -> Result<(), Stop> {
        // A kept snapshot is renewed by beginning the block again, which is possible only before its first statement. Later,
        // `renew_snapshot` could only tell whether the snapshot is kept, and that matters only for hidden rows. If a visible row
        // has been undone, the server itself fails the statement with a serialization error.
        if holders.is_empty() && !self.txn.is_at_start(self.link) {
            return Ok(());
        }
        let will_see_all_commits = renew_snapshot(self.link, self.txn).await?;
        if will_see_all_commits {
            return Ok(());
        }
        for holder in holders {
            let status = self.link.resource.coordinator.status(*holder).await;
            if !matches!(status, Ok(Some((TxStatus::Committed, _)))) {
                return Err(error::undone_after_snapshot().into());
            }
        }
        Ok(())
    }
}

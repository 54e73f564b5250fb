//! Reserves the rows of a write or locking read.
//!
//! A *reservation* is a place in the queue for a global lock. The statement takes it before any row lock, so that it does not
//! block the holder's undo while it waits. If the statement does not give all its keys, `atone_proxy_isolation::row_wait` finds
//! them.
//!
//! `Expected` is one run of the statement, with its values (`super::keys`). Its `Intent` is to insert, update, delete or share
//! its rows. A row is *hidden* if it met the condition until an undecided change. The wait ends with a `MissCheck`, by which the
//! session looks for such rows once the statement has run.

use super::{
    keys::{Expected, Given},
    wait::{KeyWait, WaitError, fail_wait, may_reserve, timeouts},
};
use crate::{
    link::{End, Link},
    plan::{Plan, Reservation, Values, is_counter_update},
    settings::Settings,
    transaction::{Transaction, renew_sources},
};
use atone_protocol::LockKey;
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::CallError;
use atone_proxy_io::boxed::boxed;
use atone_proxy_isolation::{
    lock_check::LockRequest,
    locks::Locks,
    missed_rows::{MissCheck, named_rows},
    reservations::Reservations,
    row_wait::{LockMode, RowWait, Wait, Waiter},
    table_uses::TableUses,
};
use atone_sql::table::Intent;
use std::time::{Duration, Instant};

/// How the wait for a statement's rows has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reserved {
    /// The statement has not had to wait, or reserves nothing.
    AtOnce,
    /// The statement has waited. Other sessions may have waited for the same transaction, and may now change rows so that they
    /// match its condition.
    AfterWait,
    /// The wait has failed, and the client has got its error.
    Refused,
}

/// A statement that waits for its rows. As a `Waiter`, it does the steps that `RowWait` needs from the session.
struct Waiting<'a> {
    link: &'a mut Link,
    tx: &'a mut Transaction,
    expected: &'a Expected<'a>,
    /// The keys of the *parent* rows, which its new values reference by foreign keys.
    parents: Vec<LockKey>,
    /// The statement's condition gives a unique key.
    names_rows: bool,
    /// When the wait began. The time limit counts from here.
    begun: Instant,
    has_waited: bool,
}

/// Waits for the rows of a write, before each of its runs.
pub(crate) async fn reserve_write(
    link: &mut Link,
    tx: &mut Transaction,
    plan: &Plan,
    values: &Values,
    settings: &Settings,
) -> Result<Reserved, End> {
    // A write with SKIP LOCKED must not wait, and the server refuses any write in a read-only transaction. `may_reserve` is false
    // under LOCK TABLES, for example.
    if plan.has_skip_locked() || !may_reserve(link, tx) || link.state.read_only() {
        return Ok(Reserved::AtOnce);
    }

    // The `Reservation` is the part of the plan that says where the statement has its keys. Each of its `tables` is a catalog
    // entry with the definition of the table's keys.
    let reservation = link.frontend.planner(settings, tx.scope()).reservation(plan).await;
    let (Some(reservation), Ok(sql)) = (&reservation, plan.sql()) else { return Ok(Reserved::AtOnce) };
    let (first_entry, _) = &reservation.tables[0];
    let is_counter_update = is_counter_update(&link.resource.backend, first_entry, plan, values);
    let expected = Expected { reservation, sql, values, settings, is_counter_update, is_nowait: false };
    reserve_expected(link, tx, expected).await
}

/// Waits for the rows that a statement is expected to lock.
pub(crate) async fn reserve_expected(
    link: &mut Link,
    tx: &mut Transaction,
    mut expected: Expected<'_>,
) -> Result<Reserved, End> {
    let Reservation { tables, rows, .. } = expected.reservation;
    let given_rows = expected.given_rows();

    // `gives_all_keys` says that the statement's values name all rows that it can lock.
    let (_, first_table) = &tables[0];
    let gives_all_keys = rows.is_complete(first_table, &given_rows);

    // A lock wait of zero counts as NOWAIT.
    expected.is_nowait |= expected.settings.lock_wait == Some(Duration::ZERO);

    // Tables in `exclude_tables` have no global locks. Under settings that the proxy does not support, such as `sql_mode =
    // ORACLE`, it may misread the statement.
    let is_excluded = tables.iter().all(|(entry, _)| link.resource.rules.excludes(&entry.name));
    if is_excluded || expected.settings.unreadable.is_some() {
        return Ok(Reserved::AtOnce);
    }
    let begun = Instant::now();

    // InnoDB locks a new row's parents until the local commit. If a later statement of the transaction had to wait, those locks
    // would hold up the parents' undo all that time. So the parents are reserved too, unless the statement autocommits.
    let with_parents = !link.state.autocommits() && !expected.is_nowait;

    // `locks` are the keys that the statement gives, and `names_rows` says that its condition gives a unique key.
    let Given { locks, parents, names_rows } = expected.given(link, &given_rows, with_parents).await;
    // Some keys need a query to the server. If that has failed, `names_rows` is false, and the rows are found as if the statement
    // gave no key.
    let is_complete = gives_all_keys && (names_rows || rows.intent == Intent::Insert);

    // The further keys are unique values that only the server can compute, and the rows that cascades would reach.
    let mut further = Locks::default();
    if expected.may_have_further_keys() && !expected.is_nowait {
        further = Box::pin(expected.further(link, tx.xid())).await?;
    }

    // Wait for the keys.
    let mut waiting =
        Waiting { link, tx, expected: &expected, parents, names_rows, begun, has_waited: false };
    let check = match waiting.run(locks, &further, is_complete).await {
        Ok(check) => check,
        Err(error) => return Box::pin(fail_wait(link, tx, error)).await.map(|()| Reserved::Refused),
    };
    let has_waited = waiting.has_waited;
    if link.transaction_start.is_first(link.state.in_transaction()) {
        // No statement has reached the server yet, so the transaction's snapshot comes after this wait. `snapshot_mark` is a
        // moment that precedes the snapshot, and can move up to now.
        tx.snapshot_mark = link.resource.undecided.mark();
    }

    // Keep the check for hidden rows, which follows the statement.
    tx.miss_check = check.map(|check| (check, expected.values.constants().clone()));
    if !has_waited {
        return Ok(Reserved::AtOnce);
    }

    // The write's *sources*, which are the other rows that it reads, may have changed during the wait. So their check starts
    // anew. Its verdict is dropped, because a failure comes again when they are checked after the write.
    Box::pin(renew_sources(link, tx)).await.map(|_| Reserved::AfterWait)
}

impl Waiting<'_> {
    /// Waits for the statement's rows, and returns what must be checked once it has run.
    ///
    /// `given` are the keys whose values it gives, and `is_complete` says that it can match no other rows. It needs the `further`
    /// keys too, but finds no rows by them.
    async fn run(
        &mut self,
        mut given: Locks,
        further: &Locks,
        is_complete: bool,
    ) -> Result<Option<MissCheck>, WaitError> {
        let Expected { reservation, sql, values, settings, is_nowait, .. } = *self.expected;
        let rows = &reservation.rows;
        let mode = LockMode::of(rows.intent, self.expected.is_counter_update);
        let xid = self.tx.xid();
        let is_insert = rows.intent == Intent::Insert;

        // A statement that gives all its keys need not look for its rows. But it does look if it wants an exclusive lock on a row
        // with counters. Such a row may have many undecided updates, and if it does not match, the statement is spared that wait.
        let may_spare_counter =
            mode.may_spare_counter(rows.intent) && self.tx.reservations.may_be_counter(&given);
        if is_complete && (is_nowait || !may_spare_counter) {
            return self.reserve_given(given, further, mode).await;
        }

        // An INSERT counts as NOWAIT if the lock wait is zero. It then needs nothing: NOWAIT reserves no keys, and an INSERT has
        // no condition from which a row could be hidden.
        if is_nowait && is_insert {
            return Ok(None);
        }
        given.extend(further);

        // An undecided change cannot hide a row from a statement that has reserved a unique key of it.
        let reserves_unique_key = !is_nowait && (is_complete || self.names_rows);
        let conditions = if is_insert || reserves_unique_key {
            TableUses::default()
        } else {
            reservation.conditions(sql, settings.mode).clone()
        };
        let resource = self.link.resource.clone();

        // `RowWait` reads the matching rows and reserves them, in rounds. It uses the `conditions` to find the hidden ones.
        let wait = RowWait {
            undecided: &resource.undecided,
            xid,
            given,
            names_all_rows: is_complete,
            conditions,
            constants: values.constants(),
            intent: rows.intent,
            mode,
            is_nowait,
        };
        boxed(|| wait.run(self)).await
    }

    /// Like [`Self::run`], for a statement that gives all its keys. That takes one request, or none with NOWAIT.
    async fn reserve_given(
        &mut self,
        given: Locks,
        further: &Locks,
        mode: LockMode,
    ) -> Result<Option<MissCheck>, WaitError> {
        let reservation = self.expected.reservation;
        let xid = self.tx.xid();

        // An UPDATE, DELETE or locking read may still miss one of the rows that it names, so those are checked after it.
        let (_, table) = &reservation.tables[0];
        let is_insert = reservation.rows.intent == Intent::Insert;
        let keys = if is_insert { None } else { Some(named_rows(&given, table)) };

        // The wait is `Visible` because it is for rows that the statement will lock, and not for hidden ones.
        if !self.expected.is_nowait {
            let mut locks = mode.applied_to(given);
            locks.extend(further);
            self.reserve(locks, Wait::Visible).await?;
        }
        Ok(keys.map(|keys| MissCheck::of_named_rows(&self.link.resource.undecided, xid, keys)))
    }
}

impl Waiter for Waiting<'_> {
    type Stop = WaitError;

    fn reservations(&mut self) -> &mut Reservations {
        &mut self.tx.reservations
    }

    /// The keys of the rows that match now. `None` if they cannot be read before the statement.
    async fn read_keys(&mut self) -> Result<Option<Locks>, WaitError> {
        Ok(self.expected.read(self.link, self.names_rows).await?)
    }

    /// The statement's error if no leader can say which rows are hidden.
    fn unavailable(&self, error: &CallError) -> WaitError {
        WaitError::Stopped(ClientError::before_statement(self.tx.xid(), error))
    }

    /// Checks the keys of hidden rows for global locks, in place of `reserve`, if the statement has NOWAIT. It fails only if the
    /// coordinator refuses the keys.
    async fn check(&mut self, locks: Locks) -> Result<(), WaitError> {
        let wanted = LockRequest { locks, ..LockRequest::default() };
        match self.link.lock_check(self.tx.xid()).await_free(wanted, Duration::ZERO).await {
            // A refusal is reported only if the account may read the tables, which `timeouts` checks. Otherwise it would reveal a
            // row.
            Err(error) => {
                match (error.into_refusal(), timeouts(self.link, &self.expected.reservation.tables).await?) {
                    (Some(refusal), Some(_)) => Err(WaitError::Refused(refusal)),
                    // Any other failure comes again at the check after the statement.
                    _ => Ok(()),
                }
            }
            Ok(()) => Ok(()),
        }
    }

    /// Reserves these keys, and waits until they are free. Returns whether it has had to wait.
    async fn reserve(&mut self, locks: Locks, kind: Wait) -> Result<bool, WaitError> {
        let wait = KeyWait {
            xid: self.tx.xid(),
            parents: &self.parents,
            tables: &self.expected.reservation.tables,
            begun: self.begun,
            kind,
        };
        let waited = wait.run(self.link, self.tx, locks).await?;
        self.has_waited |= waited;
        Ok(waited)
    }
}

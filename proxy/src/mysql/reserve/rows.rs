//! Reserves the rows of a write or locking read.

use super::{
    keys::{Expected, Given},
    wait::{WaitError, fail_wait, may_reserve, wait_for_keys, wait_limit},
};
use crate::{
    isolation::{
        hidden_rows::Chosen,
        lock_check::LockRequest,
        locks::Locks,
        matching::{Evaluator, Restricted},
        reservations::Reservations,
        row_wait::{LockMode, RowWait, Wait, Waiter},
    },
    mysql::{
        link::{End, Link},
        plan::{Plan, Reservation, Values, is_counter_update},
        service_reads::ImageReads,
        settings::Settings,
        transaction::{Transaction, renew_sources},
    },
    txn::ClientError,
};
use atone_protocol::LockKey;
use atone_undo_log::table::{Intent, Row};
use std::time::{Duration, Instant};

/// How the wait for a statement's rows has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reserved {
    AtOnce,
    /// Others may have woken with it, and may change rows so that they match.
    AfterWait,
    /// The client has its error.
    Refused,
}

/// A statement that waits for its rows.
struct Waiting<'a> {
    link: &'a mut Link,
    tx: &'a mut Transaction,
    expected: &'a Expected<'a>,
    /// The rows that its new values reference.
    parents: Vec<LockKey>,
    /// Its condition gives a unique key.
    names_rows: bool,
    begun: Instant,
    has_waited: bool,
}

/// Waits for the rows of a write, before each of its runs.
pub async fn reserve_write(
    link: &mut Link,
    tx: &mut Transaction,
    plan: &Plan,
    values: &Values,
    settings: &Settings,
) -> Result<Reserved, End> {
    if plan.has_skip_locked() || !may_reserve(link, tx) || link.state.read_only() {
        return Ok(Reserved::AtOnce);
    }
    let reservation = link.frontend.planner(settings, tx.scope()).reservation(plan).await;
    let (Some(reservation), Ok(sql)) = (&reservation, plan.sql()) else { return Ok(Reserved::AtOnce) };
    let is_counter_update = is_counter_update(&link.resource.backend, &reservation.tables[0].0, plan, values);
    let expected = Expected { reservation, sql, values, settings, is_counter_update, is_nowait: false };
    reserve_expected(link, tx, expected).await
}

/// Waits for the rows that a statement is expected to lock.
pub async fn reserve_expected(
    link: &mut Link,
    tx: &mut Transaction,
    mut expected: Expected<'_>,
) -> Result<Reserved, End> {
    let Reservation { tables, rows, .. } = expected.reservation;
    let given_rows = expected.given_rows();
    let is_complete = rows.is_complete(&tables[0].1, &given_rows);
    let is_excluded = tables.iter().all(|(entry, _)| link.resource.rules.excludes(&entry.name));
    expected.is_nowait |= expected.settings.lock_wait == Some(Duration::ZERO);
    if is_excluded || expected.is_nowait && is_complete || expected.settings.unreadable.is_some() {
        return Ok(Reserved::AtOnce);
    }
    let begun = Instant::now();
    let xid = tx.xid();
    // InnoDB locks a new row's parents until the local commit. During a later wait, that would hold up their undo.
    let with_parents = xid.is_some() && !link.state.autocommits() && !expected.is_nowait;
    let Given { locks, parents, names_rows } = expected.given(link, &given_rows, with_parents).await;
    let mut waiting =
        Waiting { link, tx, expected: &expected, parents, names_rows, begun, has_waited: false };
    match waiting.run(locks, is_complete).await {
        Ok(()) if waiting.has_waited => Box::pin(renew_sources(link, tx)).await.map(|_| Reserved::AfterWait),
        Ok(()) => Ok(Reserved::AtOnce),
        Err(WaitError::Refused(refusal)) => {
            fail_wait(link, tx, ClientError::reservation(xid, &refusal)).await.map(|()| Reserved::Refused)
        }
        Err(WaitError::End(end)) => Err(end),
    }
}

impl Waiting<'_> {
    /// `given` are the keys whose values it gives. `is_complete`: it can match no other rows.
    async fn run(&mut self, given: Locks, is_complete: bool) -> Result<(), WaitError> {
        let Expected { reservation, sql, values, settings, .. } = *self.expected;
        let rows = &reservation.rows;
        let mode = LockMode::of(rows.intent, self.expected.is_counter_update);
        if is_complete
            && !(mode.may_spare_counter(rows.intent) && self.tx.reservations.may_be_counter(&given))
        {
            return self.reserve(mode.applied_to(given), Wait::Visible).await.map(drop);
        }
        // An undecided change can hide a row only from a condition that is not on a unique key.
        let conditions = if is_complete || self.names_rows || rows.intent == Intent::Insert {
            Chosen::default()
        } else {
            reservation.conditions(sql, settings.mode, values)
        };
        let (resource, xid, is_nowait) = (self.link.resource.clone(), self.tx.xid(), self.expected.is_nowait);
        let wait = RowWait {
            undecided: &resource.undecided,
            xid,
            given,
            conditions,
            intent: rows.intent,
            mode,
            is_nowait,
        };
        Box::pin(wait.run(self)).await
    }
}

impl Evaluator for Waiting<'_> {
    type Stop = WaitError;

    async fn choose(&mut self, table: &Restricted, images: &[Row]) -> Result<Option<Vec<usize>>, WaitError> {
        let mut reads = ImageReads::new(self.link, self.expected.settings);
        if !reads.admit(self.link, self.expected.settings, table).await? {
            return Ok(None);
        }
        let Ok(chosen) = reads.choose(table, images).await;
        Ok(chosen)
    }
}

impl Waiter for Waiting<'_> {
    fn reservations(&mut self) -> &mut Reservations {
        &mut self.tx.reservations
    }

    async fn read_keys(&mut self) -> Result<Locks, WaitError> {
        Ok(self.expected.read(self.link, self.names_rows).await?)
    }

    async fn check(&mut self, locks: Locks) -> Result<(), WaitError> {
        let wanted = LockRequest { locks, ..LockRequest::default() };
        match self.link.lock_check(self.tx.xid()).await_free(wanted, Duration::ZERO).await {
            // Without a right on the table, the client learns nothing of its rows.
            Err(error) => {
                match (error.into_refusal(), wait_limit(self.link, &self.expected.reservation.tables).await?)
                {
                    (Some(refusal), Some(_)) => Err(WaitError::Refused(refusal)),
                    _ => Ok(()),
                }
            }
            Ok(()) => Ok(()),
        }
    }

    async fn reserve(&mut self, locks: Locks, kind: Wait) -> Result<bool, WaitError> {
        let (xid, keys) = (self.tx.xid(), (locks, &self.parents[..]));
        let limit = (self.begun, |timeout| kind.limit(timeout));
        let waited =
            wait_for_keys(self.link, self.tx, xid, keys, limit, &self.expected.reservation.tables).await?;
        self.has_waited |= waited;
        Ok(waited)
    }
}

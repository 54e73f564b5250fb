//! Reserves the keys of a write or locking read, and waits for them before the statement is queued.
//!
//! A session that waited for a global lock while holding the row lock would keep the holder's undo from running. So it waits first,
//! at the coordinator, for the keys that the statement is expected to lock. A reservation is only a place in that queue. The commit
//! still checks the keys that were really written.

mod enlist;
mod keys;
mod snapshot;
mod unplanned;
mod waiting;

use super::{
    link::{Link, Stop},
    round_trip::{InSession, Place},
    statement::{Execution, is_counter_update},
    transaction::Transaction,
};
use crate::{
    config::Mode,
    isolation::{
        hidden_rows::Chosen,
        lock_check::{CheckError, LockRequest},
        locks::Locks,
        matching::{Evaluator, Restricted},
        reservations::{MAX_KEYS, Reservations},
        row_wait::{LockMode, RowWait, Wait, Waiter},
        unreserved::Unreserved,
    },
    txn::ClientError,
};
use atone_protocol::{TxStatus, Xid};
use atone_undo_log::{
    postgres::ExpectedRows,
    table::{Intent, Row},
};
pub use enlist::enlist_targets;
use keys::{ExpectedKeys, Named};
pub use keys::{resolve_name, table_named};
pub use snapshot::renew_snapshot;
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};
use unplanned::Unplanned;
pub use waiting::{await_keys, timeouts};

/// What the wait has learned for the later stages.
#[derive(Default)]
pub struct Reserved {
    /// It is a read with a limit, and no row matched just now.
    pub polls: bool,
    /// The hidden rows of the writes that have no reservations.
    pub unreserved: Option<Box<Unreserved>>,
}

/// A statement that waits for its rows.
struct Waiting<'a> {
    link: &'a mut Link,
    txn: &'a mut Transaction,
    expected: &'a ExpectedKeys<'a>,
    begun: Instant,
    has_limit: bool,
    polls: bool,
}

/// Waits until the statement may run.
pub async fn reserve(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<Reserved, Stop> {
    let (statement, mut reserved) = (&execution.statement, Reserved::default());
    let waits = link.can_run()
        && txn.captures(link)
        && link.resource.backend.mode() != Mode::Xa
        && statement.is_utf8()
        && statement.plan.skipped_tables().is_empty()
        && txn.reservations.are_possible();
    if waits && let Some(unplanned) = Unplanned::of(link, statement) {
        reserved.unreserved = Some(Box::new(Box::pin(unplanned.wait(link, txn, execution)).await?));
    }
    if waits && let Some(rows) = statement.plan.expected_rows() {
        reserved.polls = Box::pin(find_and_wait(link, txn, execution, rows)).await?;
    }
    link.proceed().map(|()| reserved)
}

/// Returns whether the statement polls.
async fn find_and_wait(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    rows: &ExpectedRows,
) -> Result<bool, Stop> {
    let begun = Instant::now();
    let expected = ExpectedKeys::of(link, txn, execution, rows).await?;
    let (mut given, named) = expected.given();
    if given.is_empty() && rows.intent == Intent::Insert {
        given = Box::pin(expected.selected(link, txn)).await?;
        if given.shared.len() >= MAX_KEYS && !txn.binding.is_bound() {
            Box::pin(txn.reservations.close_tables(given.tables())).await;
        }
    }
    let adds = expected
        .tables
        .only_entry()
        .is_some_and(|entry| is_counter_update(&link.resource.backend, entry, execution));
    let (mode, is_nowait) = (LockMode::of(rows.intent, adds), rows.is_nowait());
    let (resource, xid) = (link.resource.clone(), txn.binding.xid());
    let mut waiting = Waiting { link, txn, expected: &expected, begun, has_limit: false, polls: false };
    let conditions = match named {
        Named::All | Named::UniqueKey if is_nowait => return Ok(false),
        Named::All
            if !(mode.may_spare_counter(rows.intent) && waiting.txn.reservations.may_be_counter(&given)) =>
        {
            if waiting.reserve(mode.applied_to(given), Wait::Visible).await? {
                Box::pin(waiting.before_next_round(&BTreeSet::new())).await?;
            }
            return Ok(false);
        }
        Named::All | Named::UniqueKey => Chosen::default(),
        Named::Nothing => expected.tables.chosen().clone(),
    };
    waiting.has_limit = conditions.has_limit();
    Box::pin(
        RowWait {
            undecided: &resource.undecided,
            xid,
            given,
            conditions,
            intent: rows.intent,
            mode,
            is_nowait,
        }
        .run(&mut waiting),
    )
    .await?;
    Ok(waiting.polls)
}

impl Evaluator for Waiting<'_> {
    type Stop = Stop;

    async fn choose(&mut self, table: &Restricted, rows: &[Row]) -> Result<Option<Vec<usize>>, Stop> {
        let (place, execution) = (Place::before_statement(self.link), self.expected.execution);
        if place == Place::Implicit {
            return Ok(None);
        }
        InSession { link: self.link, txn: self.txn, execution, place }.choose(table, rows).await
    }
}

impl Waiter for Waiting<'_> {
    fn reservations(&mut self) -> &mut Reservations {
        &mut self.txn.reservations
    }

    async fn read_keys(&mut self) -> Result<Locks, Stop> {
        let keys = self.expected.read(self.link, self.txn).await?;
        self.polls = self.has_limit && keys.is_empty();
        Ok(keys)
    }

    async fn check(&mut self, locks: Locks) -> Result<(), Stop> {
        let wanted = LockRequest { locks, ..LockRequest::default() };
        let checked = self.txn.lock_check(self.link).await_free(wanted, Duration::ZERO).await;
        let refusal = checked.err().and_then(CheckError::into_refusal);
        refusal
            .map_or(Ok(()), |refusal| Err(ClientError::reservation(self.txn.binding.xid(), &refusal).into()))
    }

    async fn reserve(&mut self, locks: Locks, kind: Wait) -> Result<bool, Stop> {
        let (xid, place) = (self.txn.binding.xid(), Place::before_statement(self.link));
        let limit = |timeout| kind.limit(timeout);
        await_keys(self.link, self.txn, xid, locks, (self.begun, limit), place).await
    }

    /// If the transaction keeps its snapshot, it cannot see a row that an undo has brought back.
    async fn before_next_round(&mut self, holders: &BTreeSet<Xid>) -> Result<(), Stop> {
        if holders.is_empty() && !self.txn.is_at_start(self.link)
            || renew_snapshot(self.link, self.txn).await?
        {
            return Ok(());
        }
        for holder in holders {
            if !matches!(
                self.link.resource.coordinator.status(*holder).await,
                Ok(Some((TxStatus::Committed, _)))
            ) {
                return Err(ClientError::undone_after_snapshot().into());
            }
        }
        Ok(())
    }
}

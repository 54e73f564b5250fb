//! Reads whose reply is buffered until a check has passed.
//!
//! Under `read_committed` the coordinator must confirm that none of the rows' writers is undecided, and the read is repeated if one
//! was undone meanwhile. Local locking reads whose rows cannot be identified (subqueries, views, cursors, EXECUTE, COPY) are buffered
//! under any setting, until the current lock holders of their tables are decided.
//!
//! One round trip carries a query for the settings, the read, and a query for the tables that it has accessed.

use super::{
    read_committed::{Reads, has_snapshot_per_statement, settings_query},
    rows_read::RowsRead,
    tables_read::{TOUCHED, Touched},
};
use crate::{
    error,
    link::{Expected, Held, Link, ReplyAction, Stop},
    reserve::rows_named_by,
    round_trip::{Place, exchange},
    statement::{Execution, ISOLATION, ReadCheckKind},
    transaction::{Budget, RunVerdict, Transaction},
};
use atone_protocol::view::Moment;
use atone_proxy_io::{config::Isolation, wire::postgres::text_at};
use atone_proxy_txn::{ClientError, isolation::lock_check::LockRequest};
use std::{sync::Arc, time::Duration};

/// Like [`READING`], but its first column always makes the pipeline buffer the reply.
pub(crate) const LOCKING: &str = "SELECT 'read_committed', \
    pg_catalog.current_setting('atone.lock_wait', true), pg_catalog.current_setting('transaction_isolation'), \
    pg_catalog.current_setting('atone.isolation', true)";

pub(crate) struct CheckedRead {
    /// `None`: a portal that only the server knows, such as an SQL cursor.
    execution: Option<Execution>,
    kind: ReadCheckKind,
    /// The moment before its snapshot.
    since: Moment,
    /// The read can be bound again.
    may_repeat: bool,
}

/// A read whose rows may have been undone.
struct Undone {
    mark: Moment,
    /// The read may be repeated in the same transaction.
    repeats: bool,
}

impl CheckedRead {
    /// Queues what precedes the Execute of a read.
    pub(crate) fn begin(link: &mut Link, kind: ReadCheckKind, execution: &Execution) -> Self {
        let mut execution = execution.clone();
        let (since, may_repeat) = match link.portals.read(&execution.bind.portal) {
            Some((since, is_first)) => {
                (since, is_first && link.statements.is_current(&execution.bind, &execution.statement))
            }
            None => (link.resource.undecided.mark(), true),
        };
        if execution.is_simple() && link.portals.fetches_binary(&execution.statement) {
            Arc::make_mut(&mut execution.bind).results = vec![1];
        }
        link.open(&execution);
        Self { execution: Some(execution), since, may_repeat, ..Self::of_cursor(link, kind) }
    }

    /// Like [`Self::begin`], for a portal that only the server knows.
    pub(crate) fn of_cursor(link: &mut Link, kind: ReadCheckKind) -> Self {
        let read = Self { execution: None, kind, since: Moment::default(), may_repeat: false };
        read.queue_gate(link);
        read
    }

    fn queue_gate(&self, link: &mut Link) {
        link.queue_prepared(
            if self.kind == ReadCheckKind::Holders { LOCKING } else { settings_query(link) },
            Vec::new(),
            ReplyAction::Gate,
        );
    }

    /// Has the reply to the Execute that was queued last buffered. `None`: the read has been answered in another way.
    pub(crate) fn buffered(self, link: &mut Link) -> Option<Self> {
        (!link.skips() && link.pipeline.hold_last()).then_some(self)
    }

    /// Runs the queue, which ends with the read's Execute. If its rows pass the check, the client gets them.
    pub(crate) async fn check(
        &mut self,
        link: &mut Link,
        txn: &mut Transaction,
        reads: &Reads,
        budget: &mut Budget,
    ) -> Result<RunVerdict, Stop> {
        link.queue_prepared(TOUCHED, Vec::new(), ReplyAction::KeepWithHeld);
        let held = exchange(link, txn).await?.held;
        if link.skips() {
            return Ok(RunVerdict::Passed);
        }
        // In `LOCKING` the real setting is the last column.
        let settings = held.query_results.first().and_then(|rows| rows.first());
        let setting =
            settings.and_then(|row| text_at(row, if self.kind == ReadCheckKind::Holders { 3 } else { 0 }));
        txn.reads.isolation_read(link.resource.rules.isolation, setting)?;
        if held.passed {
            return Ok(RunVerdict::Passed);
        }
        let Some(undone) = Box::pin(self.check_reply(link, txn, reads, &held)).await? else {
            link.reply.complete = held.complete.map(|at| link.reply.bytes.len() + at).or(link.reply.complete);
            link.reply.bytes.extend(held.frames);
            return Ok(RunVerdict::Passed);
        };
        if !(self.may_repeat && undone.repeats && budget.spend_on_undone_read()) {
            return Err(ClientError::undone(ISOLATION, undone.repeats).into());
        }
        self.since = undone.mark;
        Ok(RunVerdict::RunAgain)
    }

    /// Queues the next run, after [`RunVerdict::RunAgain`].
    pub(crate) fn queue_again(&self, link: &mut Link) {
        // Only a read whose portal the proxy knows gets that verdict.
        let Some(execution) = &self.execution else { return };
        link.portals.reread(&execution.bind.portal, self.since);
        link.pipeline.rebind(&execution.bind);
        if execution.is_simple() && execution.statement.runs_before_describing() {
            link.pipeline.describe("", ReplyAction::Withhold);
        }
        self.queue_gate(link);
        link.pipeline.pass_with(execution.frame(), Expected::Execute, ReplyAction::Hold);
    }

    /// Waits for the holders of the rows that the read names, or else for those of all tables in which rows are locked.
    async fn await_locked_rows(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        mut touched: Touched,
        wait: Duration,
    ) -> Result<(), Stop> {
        if let Some(execution) = &self.execution
            && let Some(named) = rows_named_by(link, txn, execution).await?
            && touched.locked.contains(&named.table.name)
        {
            // Earlier statements have locked the other tables, unless those may inherit from this one.
            touched
                .locked
                .retain(|table| *table != named.table.name && !named.table.as_postgres().self_contained);
            let wanted = LockRequest { locks: named.locks, ..LockRequest::default() };
            txn.lock_check(link)
                .await_free(wanted, wait)
                .await
                .map_err(|error| txn.retryable_lock_error(&error))?;
        }
        Ok(txn
            .await_tables(link, touched.locked, wait)
            .await
            .map_err(|error| txn.retryable_lock_error(&error))?)
    }

    /// Checks the buffered reply. `None`: it may be sent.
    async fn check_reply(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        reads: &Reads,
        held: &Held,
    ) -> Result<Option<Undone>, Stop> {
        let results = held
            .query_results
            .first_chunk()
            .and_then(|[before, after]| before.first().zip(Touched::read(after)));
        let (settings, touched) = results
            .ok_or_else(|| ClientError::internal("an internal query of the proxy returned no result"))?;
        let is_isolated = txn.reads.isolation() == Isolation::ReadCommitted;
        link.settings.fit.as_ref().map_err(|why| error::unchecked_read(why))?;
        link.settings.lock_wait_read(text_at(settings, 1))?;
        if let Some(overflow) = held.overflow {
            return Err(ClientError::result_too_large(overflow, is_isolated.then_some(ISOLATION)).into());
        }
        let traits = self.execution.as_ref().map(|execution| &execution.statement.plan.traits);
        if !is_isolated {
            let wait =
                if traits.is_some_and(|traits| traits.is_nowait) { Duration::ZERO } else { link.lock_wait() };
            self.await_locked_rows(link, txn, touched, wait).await?;
            return Ok(None);
        }
        // A cursor's snapshot is older than the statement that fetches from it.
        let execution =
            self.execution.as_ref().filter(|execution| !execution.statement.starts_with(&["FETCH"]));
        let is_cursor = execution.is_none();
        if let Some(what) = &touched.unclear {
            return Err(error::unchecked_read(what).into());
        } else if is_cursor && touched.has_holdable_cursor {
            return Err(error::unchecked_read("a cursor while a cursor WITH HOLD exists").into());
        }
        let rows = touched.table_uses(link, execution.map(|execution| &*execution.statement)).await;
        if rows.is_empty() && !is_cursor {
            return Ok(None);
        }
        let is_fresh = text_at(settings, 2).is_some_and(has_snapshot_per_statement);
        let since = match is_cursor {
            true if link.block.is_explicit() => reads.since(),
            true => Moment::default(),
            false => reads.mark_of_snapshot(self.since, is_fresh),
        };
        let check = RowsRead {
            rows: &rows,
            execution,
            place: Place::after_statement(link),
            since,
            holds_rows: touched.has_written,
        };
        // Some functions have effects although they write no rows.
        let has_effects =
            traits.is_some_and(|traits| traits.takes_advisory_locks || traits.changes_session_state);
        let repeats = is_fresh && !touched.has_written && !is_cursor && !has_effects;
        Ok(check.await_writers(link, txn).await?.map(|mark| Undone { mark, repeats }))
    }
}

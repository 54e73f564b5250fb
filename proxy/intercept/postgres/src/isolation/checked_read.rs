//! Reads whose reply is buffered until a check has passed. There are two kinds (`ReadCheckKind`):
//!
//! * `Writers`: under `read_committed`, none of the writers of the read's rows may be undecided. The read is repeated if one was
//!   undone meanwhile.
//! * `Holders`: a local locking read whose rows cannot be identified (subqueries, views, cursors, EXECUTE, COPY). It is buffered
//!   under any setting, until the current lock holders of its tables are decided.
//!
//! The session calls `begin`, queues the read's Execute, and calls `buffered` and `check`. If the verdict is to run again, it
//! calls `queue_again` and `check` once more. The check takes the cheapest way that suffices:
//!
//! 1. Usually the read's tables are *quiet*: no undecided or newly undone change has touched them since its snapshot. The read
//!    goes to the server with its Sync, and a long result [streams](StreamCheck).
//! 2. Otherwise the read's conditions may prove that no such change concerns its rows (`is_clear`).
//! 3. Only then does the proxy ask the session for its settings, and for the tables that it has accessed (`TOUCHED`). It waits
//!    briefly for the writers and answers from before images, or else waits for their decision (`check_reply`).
//!
//! Terms:
//!
//! * A `Moment`, or *mark*, is a point in the order in which this proxy has learned of registrations and undos. An undo after the
//!   mark of a snapshot may have removed rows that the snapshot still shows.
//! * `TableUses` describes the rows and columns that a statement reads. `RowsRead` is the check of those rows.
//! * A row is *stale* for a reader that has been given its before image. Reading it again ends that state, so such a reader's
//!   rows must be looked at even if the tables are quiet.
//! * The *row counters* are the server's counts of changed rows for each table. `expects_counts` says that they are in use.
//! * The proxy resolves table names from a cache, and *may be mistaken* if another schema has a changed table of the same name.
//!   It then has the server confirm the names.
//! * A *gate* is a query for `atone.isolation` that precedes the read. Its result decides whether the reply is buffered.

use super::{before_images::answer_from_images, tables_read::is_plain_read, views::expand_views};
use super::{
    read_committed::{Reads, earliest_snapshot, has_snapshot_per_statement, settings_query},
    read_scope::{
        confirms_names, executed_with_all_reads, may_be_mistaken, may_have_read_namesake, may_read_tables,
        seems_quiet, table_names, uses_of_query, was_quiet,
    },
    rows_read::RowsRead,
    tables_read::{TOUCHED, Touched},
};
use crate::round_trip::Place;
use crate::stand_in::StandIn;
use crate::{
    catalog::backend_of,
    commit::queue_proof,
    error,
    link::{Expected, Held, Link, ReplyAction, Stop, StreamCheck},
    reserve::{renew_snapshot, rows_named_by},
    results::record_results,
    round_trip::{begin_counting, exchange, expects_counts, send},
    statement::{Execution, ISOLATION, ReadCheckKind, Statement},
    transaction::{Budget, RunVerdict, Transaction},
};
use atone_proxy_branch::ClientError;
use atone_proxy_branch::ErrorKind;
use atone_proxy_config::Isolation;
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_database::Reach;
use atone_proxy_io::wire::postgres::{Fault, Message, text_at};
use atone_proxy_isolation::lock_check::LockRequest;
use atone_proxy_isolation::{
    before_images::NoImages,
    read_errors::may_depend_on_rows,
    stale_rows::Reader,
    table_uses::{TableUses, any_table},
    writer_wait::RowLocks,
};
use atone_sql::postgres::{Class, Counted};
use std::{sync::Arc, time::Duration};

/// The gate of a `Holders` read. It returns the same settings as [`READING`], the ordinary gate. But its first column is always
/// `read_committed`, which makes the pipeline buffer the reply. The real `atone.isolation` comes last.
pub(crate) const LOCKING: &str = "SELECT 'read_committed', \
    pg_catalog.current_setting('atone.lock_wait', true), pg_catalog.current_setting('transaction_isolation'), \
    pg_catalog.current_setting('atone.isolation', true)";

/// The state of one checked read, from one run to the next.
pub(crate) struct CheckedRead {
    /// `None`: a portal that only the server knows, such as an SQL cursor.
    execution: Option<Execution>,
    kind: ReadCheckKind,
    /// The moment before its snapshot.
    since: Moment,
    /// The read can be bound again.
    may_repeat: bool,
    /// The state of the transaction before the read: idle, in a block that began with `BEGIN`, or in an implicit transaction.
    place: Place,
    /// A gate precedes the read.
    has_gate: bool,
    /// The rows that it reads, if they have been looked up.
    uses: Option<Arc<TableUses>>,
    /// The read may go with the Sync that follows it.
    may_sync: bool,
    /// The server has confirmed what its names mean.
    are_names_confirmed: bool,
    /// A statement without the tag that stays prepared (`crate::stand_in`). The first run uses it in place of the client's.
    stand_in: Option<StandIn>,
}

/// What the check of a buffered reply has found.
enum Checked {
    /// The reply may be sent.
    Stands,
    /// The client has got the result from before images instead.
    Replaced,
    /// The reply must not be sent. Its rows may have been undone, or the read must run again so that it can be checked or
    /// streamed.
    Undone {
        /// The moment before the snapshot of the next run.
        mark: Moment,
        /// The read may be repeated in the same transaction.
        can_repeat: bool,
    },
}

/// The result of one run of the read.
struct FinishedRun {
    /// The reply that is held back.
    held: Held,
    /// The client's Sync has gone to the server with the read.
    is_synced: bool,
}

/// What a brief wait for the read's writers has led to.
enum BriefWait {
    /// All writers have committed, so the buffered reply may be sent.
    WritersCommitted,
    /// The client has got the result from before images.
    AnsweredFromImages,
    /// Before images cannot answer the read, for this reason. The client has got nothing.
    Unanswered(NoImages),
}

/// What is known of a further run of the read.
#[derive(Clone, Copy)]
struct NextRun {
    /// The first run has had no effect, and the client has got none of its rows.
    is_possible: bool,
    /// Each statement takes its own snapshot, as at READ COMMITTED. Otherwise the transaction must begin again first.
    has_own_snapshot: bool,
}

/// The result for a reply that no undecided change concerns. It is an error if the reply was discarded for its size.
fn stands_unless_too_large(held: &Held, is_read_committed: bool) -> Result<Checked, ClientError> {
    match held.overflow {
        Some(overflow) => {
            Err(ClientError::result_too_large(overflow, is_read_committed.then_some(ISOLATION)))
        }
        None => Ok(Checked::Stands),
    }
}

/// Whether an Execute may return table rows that no earlier check has covered. `is_first`: it is its portal's first Execute.
///
/// The rows of a portal or cursor are checked when it is opened. But a routine may read further rows during a later fetch, in a
/// later snapshot (`has_later_snapshots`).
fn has_unchecked_rows(link: &Link, statement: &Statement, is_first: bool, has_later_snapshots: bool) -> bool {
    if statement.starts_with(&["FETCH"]) {
        return link.portals.has_late_cursor();
    }
    if !is_first && !has_later_snapshots {
        return false;
    }

    // Other classes of statements, such as CALL or EXECUTE, may read tables that their text does not show.
    let has_known_reads = matches!(statement.class(), Class::Read | Class::Counted(Counted::Plain));
    may_read_tables(link, statement) || !has_known_reads
}

/// Whether the statement is an EXECUTE that is known to run no routine which reads rows. An EXECUTE always has
/// `has_later_snapshots`, because its text does not show what it reads, so the prepared statement decides.
fn executes_no_routine(link: &Link, statement: &Statement) -> bool {
    // One parenthesis opens the arguments, so a second one may be a call, as in `EXECUTE p(f())`.
    if statement.plan.traits.has_second_parenthesis {
        return false;
    }
    let Some(executed) = link.executed_by(statement) else { return false };
    !executed.statement.plan.reads(backend_of(&link.resource)).has_later_snapshots
}

/// Whether the statement may call a function that has an effect although it writes no rows, such as `nextval`.
fn has_effects_beyond_rows(statement: &Statement) -> bool {
    let traits = &statement.plan.traits;
    traits.takes_advisory_locks || traits.changes_session_state
}

impl CheckedRead {
    /// Queues what precedes the Execute of a read: its gate if it needs one, and by `link.open` its Parse, Bind and Describe as
    /// far as the server lacks them. `None`: the read needs no check. Nothing is queued then, so the caller must call
    /// `link.open`.
    pub(crate) async fn begin(
        link: &mut Link,
        txn: &mut Transaction,
        reads: &Reads,
        kind: ReadCheckKind,
        execution: &Execution,
    ) -> Result<Option<Self>, Stop> {
        let statement = &execution.statement;

        // `is_first`: this is the portal's first Execute. A later one only fetches further rows.
        let (since, is_first) =
            link.portals.read(&execution.bind.portal).unwrap_or((link.resource.undecided.mark(), true));

        // `has_later_snapshots` says that a routine reads some of the rows, perhaps in a later snapshot than the statement's.
        let has_later_snapshots = statement.plan.reads(backend_of(&link.resource)).has_later_snapshots;
        let has_unchecked_rows = has_unchecked_rows(link, statement, is_first, has_later_snapshots);
        if kind == ReadCheckKind::Writers && !has_unchecked_rows {
            return Ok(None);
        }

        // The routine may open a cursor, so a later FETCH in this block must be checked.
        if has_later_snapshots && link.block.is_open() && !executes_no_routine(link, statement) {
            link.portals.routine_has_read();
        }

        // Look up the rows that it reads, but only if an undecided change may concern them.
        let mut uses = None;
        let mut are_names_confirmed = false;
        let reader = Reader { connection: link.server.id, xid: txn.binding.reads_as() };
        if kind == ReadCheckKind::Writers
            && (link.resource.undecided.stale_rows().has_any(reader)
                || !seems_quiet(link, txn, statement, earliest_snapshot(txn, since)).await)
        {
            uses = Box::pin(uses_of_query(link, txn, execution)).await?;
            if let Some(uses) = &uses
                && may_be_mistaken(link, statement, uses, since)
            {
                are_names_confirmed = Box::pin(confirms_names(link, txn, statement, uses)).await?;
            }
            link.proceed()?;
        }

        // A second run starts from the first row, and needs the statement that the portal was bound to.
        let is_current = execution.is_simple() || link.statements.is_current(&execution.bind, statement);
        let may_repeat = is_first && is_current;

        // A Sync may commit before the check, so only a read without effects and with one snapshot goes with it.
        let has_effects = *statement.class() != Class::Read || has_effects_beyond_rows(statement);
        let may_sync = kind == ReadCheckKind::Writers && may_repeat && !has_effects && !has_later_snapshots;

        let mut execution = execution.clone();

        // A simple `FETCH` from a `BINARY` cursor returns binary rows, which a Bind must request with format 1.
        if execution.is_simple() && link.portals.fetches_binary(&execution.statement) {
            Arc::make_mut(&mut execution.bind).results = vec![1];
        }

        // `may_have_set` says that the session may have changed `atone.isolation`. The read then needs a gate, whose result only
        // the ordinary run evaluates, so it gets no stand-in.
        let may_stand_in = may_sync && !reads.may_have_set();
        let stand_in = if may_stand_in { StandIn::open(link, txn, &execution) } else { None };
        link.open(&execution);
        Ok(Some(Self {
            execution: Some(execution),
            since,
            may_repeat,
            uses,
            may_sync,
            are_names_confirmed,
            stand_in,
            ..Self::of_cursor(link, reads, kind)
        }))
    }

    /// Queues the gate, and returns the check of a portal that only the server knows. [`Self::begin`] calls this too, and then
    /// fills in what it knows of its statement.
    pub(crate) fn of_cursor(link: &mut Link, reads: &Reads, kind: ReadCheckKind) -> Self {
        let read = Self {
            execution: None,
            kind,
            since: Moment::default(),
            may_repeat: false,
            place: Place::before_statement(link),
            has_gate: kind == ReadCheckKind::Holders || reads.may_have_set(),
            uses: None,
            may_sync: false,
            are_names_confirmed: false,
            stand_in: None,
        };
        read.queue_gate(link);
        read
    }

    fn queue_gate(&self, link: &mut Link) {
        if self.has_gate {
            let query = if self.kind == ReadCheckKind::Holders { LOCKING } else { settings_query(link) };
            link.queue_prepared(query, Vec::new(), ReplyAction::Gate);
        }
    }

    /// Tells the pipeline to buffer the reply to the Execute that was queued last. `None`: the read has been answered in another
    /// way.
    pub(crate) fn buffered(self, link: &mut Link) -> Option<Self> {
        if link.skips() {
            return None;
        }
        let is_held = link.pipeline.hold_last();
        is_held.then_some(self)
    }

    /// The execution of a `Writers` read. `None` for a `Holders` read, and for a portal that only the server knows.
    fn writers_execution(&self) -> Option<&Execution> {
        match self.kind {
            ReadCheckKind::Writers => self.execution.as_ref(),
            ReadCheckKind::Holders => None,
        }
    }

    /// Runs the queue, which ends with the read's Execute. If its rows pass the check, the client gets them.
    pub(crate) async fn check(
        &mut self,
        link: &mut Link,
        txn: &mut Transaction,
        budget: &mut Budget,
    ) -> Result<RunVerdict, Stop> {
        if self.stand_in.is_some() && Box::pin(self.answer_by_stand_in(link, txn)).await? {
            return Ok(RunVerdict::Passed);
        }

        let FinishedRun { mut held, is_synced } = self.run(link, txn).await?;
        if link.skips() {
            // A message has failed, so there are no rows to check.
            return Ok(RunVerdict::Passed);
        }
        if self.has_gate {
            // In `LOCKING` the real setting is the last column.
            let isolation_column = if self.kind == ReadCheckKind::Holders { 3 } else { 0 };
            let gate_row = held.query_results.first().and_then(|rows| rows.first());
            let setting = gate_row.and_then(|row| text_at(row, isolation_column));

            // Record the session's `atone.isolation`. If it is unset, the database's configured level applies.
            txn.reads.isolation_read(link.resource.rules.isolation, setting)?;
        }

        // The gate has shown that no check is needed, or the reply has had its check while it streamed.
        if held.passed {
            return Ok(RunVerdict::Passed);
        }

        // Check the buffered reply, without a query if that is possible. `overflow` is set if the reply did not fit into the
        // buffer, and has been discarded.
        let checked = if held.overflow.is_none() && self.is_clear(link, txn).await {
            Checked::Stands
        } else {
            // The proxy's further queries need another Sync, so `None` notes that the client's must still be sent. If a Sync has
            // gone with a read outside a transaction, it has ended the read's implicit transaction.
            link.batch.sync_answered(None);
            let has_ended = is_synced && self.place == Place::Idle;
            if has_ended && expects_counts(link, txn) {
                // The server may have reset its counters with that Sync.
                txn.writes.counters.forget();
                begin_counting(link, txn);
            }
            Box::pin(self.check_reply(link, txn, &mut held, has_ended)).await?
        };
        match checked {
            Checked::Stands => {
                // Move the buffered reply into the client's. `complete` is the offset of the last CommandComplete in each.
                link.reply.complete =
                    held.complete.map(|at| link.reply.bytes.len() + at).or(link.reply.complete);
                link.reply.bytes.extend(held.frames);
                Ok(RunVerdict::Passed)
            }
            Checked::Replaced => Ok(RunVerdict::Passed),
            Checked::Undone { mark, can_repeat } => {
                // If the read cannot run again, the client gets an error that names the setting `atone.isolation`.
                let runs_again = self.may_repeat && can_repeat && budget.spend_on_undone_read();
                if !runs_again {
                    return Err(ClientError::undone(ISOLATION, can_repeat).into());
                }
                self.since = mark;
                self.may_sync = false;
                Ok(RunVerdict::RunAgain)
            }
        }
    }

    /// Runs the stand-in. Returns whether the client has got its rows. Otherwise the client's own statement is queued.
    async fn answer_by_stand_in(&mut self, link: &mut Link, txn: &mut Transaction) -> Result<bool, Stop> {
        let (Some(stand_in), Some(execution)) = (self.stand_in.take(), &self.execution) else {
            return Ok(false);
        };
        let (rows, fallback) = stand_in.fetch(link, txn, execution).await?;
        if let Some(rows) = rows
            && self.is_clear(link, txn).await
        {
            link.reply.bytes.extend(rows);
            return Ok(true);
        }
        fallback.queue(link, execution, ReplyAction::Hold);
        self.may_sync = false;
        Ok(false)
    }

    /// Runs the queue, and holds the read's reply back.
    async fn run(&self, link: &mut Link, txn: &mut Transaction) -> Result<FinishedRun, Stop> {
        if let Some(execution) = self.writers_execution() {
            link.pipeline.stream_check = Some(Box::new(self.stream_check(link, txn, execution).await));
        } else if self.kind == ReadCheckKind::Holders {
            link.queue_prepared(TOUCHED, Vec::new(), ReplyAction::KeepWithHeld);
        }

        // Send the client's Sync along if that commits nothing unchecked. In a block it commits nothing. When idle it commits
        // only this read, and if the row counters are in use, they must first prove that the read has not written.
        let syncs = self.may_sync
            && match self.place {
                Place::Block => link.may_sync_early(),
                Place::Idle => {
                    link.batch.sync_follows()
                        && !link.block.is_open()
                        && (!expects_counts(link, txn) || queue_proof(link, txn))
                }
                Place::Implicit => false,
            };
        if syncs {
            link.pipeline.sync();
        }
        let ran = txn.run_pipeline(link).await?;
        if syncs {
            link.batch.sync_answered(ran.ready);
        }

        // An error that the read has raised while it ran may be due to an undecided row, so it is checked too.
        let error = ran.error.as_ref().filter(|_| ran.held.has_failed).map(|error| error.message.clone());
        let held = record_results(link, txn, ran).await?.held;
        if let Some(error) = error {
            Box::pin(self.check_error(link, txn, &error)).await?;
        }
        Ok(FinishedRun { held, is_synced: syncs })
    }

    /// The check by which the pipeline lets a long result pass in parts.
    async fn stream_check(&self, link: &Link, txn: &Transaction, execution: &Execution) -> StreamCheck {
        let since = self.earliest_snapshot(txn);
        let statement = &execution.statement;
        let is_quiet = link.resource.undecided.seems_quiet(since, txn.binding.reads_as(), any_table());

        // While no table at all has an undecided change, the read passes whichever tables it uses. So if the catalog has not yet
        // been refreshed for this statement (`is_code_confirmed`), the check assumes that it uses all tables, which saves that
        // refresh.
        let names = if is_quiet && !txn.targets.is_code_confirmed(&link.resource, statement) {
            any_table().to_vec()
        } else {
            table_names(link, txn, statement).await
        };
        StreamCheck {
            resource: link.resource.clone(),
            execution: execution.clone(),
            xid: txn.binding.reads_as(),
            since,
            kept_until: txn.kept_until(),
            names,
            uses: self.uses.clone(),
            are_names_confirmed: self.are_names_confirmed,
            has_one_snapshot: *statement.class() == Class::Read
                && !statement.plan.reads(backend_of(&link.resource)).has_later_snapshots,
        }
    }

    /// Waits for the writers of the rows that may have caused the read's error. Unless they commit, the client gets a retryable error
    /// in its place. The read cannot run again, because its transaction has failed.
    ///
    /// For example, a division by zero or a failed cast may be due to a value that an undo will remove.
    async fn check_error(&self, link: &mut Link, txn: &mut Transaction, error: &Message) -> Result<(), Stop> {
        let Some(execution) = self.writers_execution() else {
            return Ok(());
        };
        let since = self.earliest_snapshot(txn);
        let statement = &execution.statement;
        if !may_depend_on_rows(Fault::read(error.body()).state.as_bytes())
            || was_quiet(link, txn, statement, since).await
        {
            return Ok(());
        }

        // The session can no longer tell which tables it has read.
        let any_row = TableUses::whole(&Reach::Everything);
        let is_certain =
            |rows: &&TableUses| self.are_names_confirmed || !may_be_mistaken(link, statement, rows, since);
        let rows = self.uses.as_deref().filter(is_certain).unwrap_or(&any_row);
        // `Held` ends the wait as soon as a writer's rollback is decided. The read cannot run again, so the undo is not worth
        // awaiting.
        let check =
            RowsRead { rows, execution: Some(execution), since, kept_until: None, locks: RowLocks::Held };
        let failure = match check.await_writers(link, txn).await {
            Ok(None) => return Ok(()),
            // A writer was undone. `false` says that the read could not be repeated.
            Ok(Some(_)) => ClientError::undone(ISOLATION, false),
            Err(Stop::Refused(failure)) => failure,
            Err(stop) => return Err(stop),
        };
        if let Some(start) = memchr::memmem::rfind(&link.reply.bytes, &error.frame) {
            let response = link.error_response(&failure.because(&NoImages::FAILED.explanation()));
            link.reply.bytes.splice(start..start + error.frame.len(), response);
        }
        Ok(())
    }

    /// The moment before the snapshot of its rows, at any isolation level.
    fn earliest_snapshot(&self, txn: &Transaction) -> Moment {
        match &self.execution {
            Some(execution) if !execution.statement.starts_with(&["FETCH"]) => {
                earliest_snapshot(txn, self.since)
            }
            // A cursor took its snapshot at some earlier point of the block.
            Some(_) | None => txn.snapshot_mark,
        }
    }

    /// Whether it is known without a query that no undecided change concerns the read, which has run.
    async fn is_clear(&self, link: &mut Link, txn: &mut Transaction) -> bool {
        let Some(execution) = self.writers_execution() else {
            return false;
        };
        let since = self.earliest_snapshot(txn);
        let statement = &execution.statement;
        let reader = Reader { connection: link.server.id, xid: txn.binding.reads_as() };

        if self.place != Place::Idle {
            txn.snapshot_was_taken(&link.resource);
        }

        // Quiet tables suffice, unless the reader has stale rows.
        if !link.resource.undecided.stale_rows().has_any(reader)
            && was_quiet(link, txn, statement, since).await
        {
            link.resource.backend.metrics().relayed_reads.inc();
            return true;
        }
        let Some(rows) = &self.uses else { return false };
        let check = RowsRead {
            rows,
            execution: Some(execution),
            since,
            kept_until: txn.kept_until(),
            locks: RowLocks::None,
        };
        if !Box::pin(check.is_clear(link, txn)).await {
            return false;
        }
        self.are_names_confirmed || !may_be_mistaken(link, statement, rows, since)
    }

    /// Queues the next run, after [`RunVerdict::RunAgain`].
    pub(crate) fn queue_again(&self, link: &mut Link) {
        // Only a read whose portal the proxy knows gets that verdict.
        let Some(execution) = &self.execution else { return };

        // Bind the portal anew. A simple Query expects a RowDescription, which `Withhold` forwards only once there is a result.
        link.portals.reread(&execution.bind.portal, self.since);
        link.rebind(&execution.bind);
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
            // The read names its rows in this table, so wait only for their keys.
            if named.table.as_postgres().self_contained {
                // The table leads to no other. So the other tables were locked by earlier statements, and need no wait.
                touched.locked.clear();
            } else {
                // The other tables may inherit from this one, so they are awaited as a whole.
                touched.locked.retain(|table| *table != named.table.name);
            }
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

    /// Discards the rows that were looked up if a name may have meant another table, among those that the session
    /// `may_have_accessed`.
    fn discard_mistaken_uses(
        &mut self,
        link: &Link,
        since: Moment,
        may_have_accessed: impl Fn(&str) -> bool,
    ) {
        if self.are_names_confirmed {
            return;
        }
        let statement = self.execution.as_ref().map(|execution| &execution.statement);
        self.uses.take_if(|rows| {
            statement.is_none_or(|statement| {
                may_have_read_namesake(link, statement, rows, since, may_have_accessed)
            })
        });
    }

    /// Checks the buffered reply. `has_ended`: its implicit transaction has ended.
    async fn check_reply(
        &mut self,
        link: &mut Link,
        txn: &mut Transaction,
        held: &mut Held,
        has_ended: bool,
    ) -> Result<Checked, Stop> {
        // Without the transaction's table locks, nothing shows which of several namesakes the read has used.
        let since = self.earliest_snapshot(txn);
        if has_ended {
            self.discard_mistaken_uses(link, since, |_| true);
        }

        // Once the transaction has ended, the session's locks no longer show which tables it has read, and its snapshot is gone.
        // If the check needs either, the read runs again in a transaction that stays open. That is not possible once the client
        // has got a part of the reply (`has_begun`).
        let needs_open_transaction = || self.uses.is_none() || txn.reads.may_keep_snapshot();
        if has_ended && !held.has_begun && needs_open_transaction() {
            txn.snapshot_begins(&link.resource);
            return Ok(Checked::Undone { mark: link.resource.undecided.mark(), can_repeat: true });
        }

        // The Sync has also dropped the portal.
        if has_ended && let Some(execution) = &self.execution {
            link.rebind(&execution.bind);
        }

        // Query the session's settings, and the tables that it has accessed. A `Holders` read has sent both queries with its run.
        if self.kind == ReadCheckKind::Writers {
            link.queue_prepared(settings_query(link), Vec::new(), ReplyAction::KeepWithHeld);
            link.queue_prepared(TOUCHED, Vec::new(), ReplyAction::KeepWithHeld);
            held.query_results = exchange(link, txn).await?.held.query_results;
            link.proceed()?;
        }
        let results = held
            .query_results
            .first_chunk()
            .and_then(|[settings_rows, touched_rows]| settings_rows.first().zip(Touched::read(touched_rows)));
        let (settings, touched) = results
            .ok_or_else(|| ClientError::internal("an internal query of the proxy returned no result"))?;
        if !has_ended {
            self.discard_mistaken_uses(link, since, |table| touched.may_include(table));
        }
        let is_read_committed = txn.reads.isolation() == Isolation::ReadCommitted;

        // `fit` is an error if the session may not enter global transactions: it is on another database than the protected one,
        // or is a replication connection. A plain read of such a session passes. Any other checked read fails.
        if is_read_committed
            && link.settings.fit.is_err()
            && held.overflow.is_none()
            && self.kind == ReadCheckKind::Writers
        {
            return Ok(Checked::Stands);
        }
        link.settings.fit.as_ref().map_err(|why| error::unchecked_read(why))?;

        // The columns of `settings` are `atone.isolation`, `atone.lock_wait` and `transaction_isolation`.
        link.settings.lock_wait_read(text_at(settings, 1))?;
        if is_read_committed {
            let has_own_snapshot = text_at(settings, 2).is_some_and(has_snapshot_per_statement);
            return self.check_writers(link, txn, held, &touched, since, has_own_snapshot).await;
        }

        // Without `read_committed`, a locking read only waits for the holders of its rows.
        stands_unless_too_large(held, is_read_committed)?;
        let is_nowait =
            self.execution.as_ref().is_some_and(|execution| execution.statement.plan.traits.is_nowait);
        let wait = if is_nowait { Duration::ZERO } else { link.lock_wait() };
        self.await_locked_rows(link, txn, touched, wait).await?;
        Ok(Checked::Stands)
    }

    /// Checks the buffered reply under `read_committed`. `since` precedes the read's snapshot at any isolation level.
    /// `has_own_snapshot`: each statement takes its own snapshot.
    async fn check_writers(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        held: &Held,
        touched: &Touched,
        since: Moment,
        has_own_snapshot: bool,
    ) -> Result<Checked, Stop> {
        // Find the rows that it has read. The text of a FETCH does not show them, so it counts as a cursor without a statement.
        let execution =
            self.execution.as_ref().filter(|execution| !execution.statement.starts_with(&["FETCH"]));
        let is_cursor = execution.is_none();
        // For an EXECUTE, the prepared text and its arguments say which rows it has read.
        let executed = match execution {
            Some(execution) => Box::pin(executed_with_all_reads(link, txn, &execution.statement)).await,
            None => None,
        };
        let effective_execution = executed.as_ref().or(execution);
        let rows = match &self.uses {
            Some(uses) if executed.is_none() => uses.clone(),
            _ => {
                let statement = effective_execution.map(|execution| &*execution.statement);
                Arc::new(touched.table_uses(link, statement).await)
            }
        };
        if rows.is_empty() {
            let is_read_committed = true;
            return Ok(stands_unless_too_large(held, is_read_committed)?);
        }

        // If each statement takes its own snapshot, only undos since this read's start matter. A cursor's snapshot is older than
        // the statement that fetches from it.
        let since = if has_own_snapshot && !is_cursor { self.since } else { since };
        let has_effects =
            self.execution.as_ref().is_some_and(|execution| has_effects_beyond_rows(&execution.statement));
        let only_reads = execution.is_some_and(|execution| *execution.statement.class() == Class::Read);
        let can_run_again =
            (only_reads || !touched.has_written) && !is_cursor && !has_effects && !held.has_begun;
        let locks = RowLocks::of_read(touched.has_written, can_run_again && has_own_snapshot);
        let kept_until = txn.kept_until().filter(|_| !has_own_snapshot);
        let check = RowsRead { rows: &rows, execution: effective_execution, since, kept_until, locks };

        // A read waits only briefly, if before images can answer it. That answer streams, so it also serves a result of any size.
        let no_images = match self.for_images(link, execution, has_own_snapshot, has_effects).await {
            _ if held.has_begun => NoImages("a change arrived after its first rows had been sent"),
            Err(why) => why,
            Ok(execution) => {
                match Box::pin(self.wait_briefly(link, txn, &check, execution, held, &touched.written))
                    .await?
                {
                    BriefWait::WritersCommitted => return Ok(Checked::Stands),
                    BriefWait::AnsweredFromImages => return Ok(Checked::Replaced),
                    BriefWait::Unanswered(why) => why,
                }
            }
        };

        tracing::debug!(reason = no_images.0, "a read cannot use before images");
        let next_run = NextRun { is_possible: can_run_again, has_own_snapshot };
        self.await_decision(link, txn, &check, held, next_run, no_images).await
    }

    /// Waits until the read's writers are decided. If that takes too long, the error explains with `no_images` why the read had
    /// to wait.
    async fn await_decision(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        check: &RowsRead<'_>,
        held: &Held,
        next_run: NextRun,
        no_images: NoImages,
    ) -> Result<Checked, Stop> {
        // A result that was too large to buffer is lost. But once its writers have committed, a further run can stream it.
        let streams_in_next_run =
            held.overflow.is_some() && next_run.is_possible && next_run.has_own_snapshot;
        match check.await_writers(link, txn).await {
            // All writers have committed, so the buffered reply is right.
            Ok(None) if !streams_in_next_run => {
                let is_read_committed = true;
                Ok(stands_unless_too_large(held, is_read_committed)?)
            }
            // A writer was undone (`Some`), or the result will stream. The next run needs a new snapshot.
            Ok(mark) => {
                let can_repeat = next_run.is_possible
                    && (next_run.has_own_snapshot || Box::pin(self.restart_transaction(link, txn)).await?);
                let mark = mark.unwrap_or_else(|| link.resource.undecided.mark());
                Ok(Checked::Undone { mark, can_repeat })
            }
            Err(Stop::Refused(failure))
                if matches!(failure.kind(), ErrorKind::LockTimeout | ErrorKind::Deadlock) =>
            {
                Err(failure.because(&no_images.explanation()).into())
            }
            Err(stop) => Err(stop),
        }
    }

    /// Waits for the writers that have just begun, and then answers the read from before images, unless all its writers have
    /// committed. `written` has the tables that its local transaction has written.
    async fn wait_briefly(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        first_run: &RowsRead<'_>,
        execution: &Execution,
        held: &Held,
        written: &[String],
    ) -> Result<BriefWait, Stop> {
        // Only tables that the text names can be replaced by images, so views are first replaced by their definitions.
        let mut expanded = None;
        if !first_run.rows.are_all_named() {
            expanded = expand_views(link, txn, execution).await?;
            link.proceed()?;
            let Some((read, rows)) = &expanded else {
                return Ok(BriefWait::Unanswered(NoImages::OTHER_TABLES));
            };
            if may_be_mistaken(link, &read.statement, rows, first_run.since)
                && !confirms_names(link, txn, &read.statement, rows).await?
            {
                return Ok(BriefWait::Unanswered(NoImages::OTHER_TABLES));
            }
        }
        let (execution, rows) =
            expanded.as_ref().map_or((execution, first_run.rows), |(read, rows)| (read, rows));
        let check = RowsRead { rows, execution: Some(execution), ..*first_run };
        if check.await_writers_briefly(link, txn).await?.is_none() && held.overflow.is_none() {
            return Ok(BriefWait::WritersCommitted);
        }
        match answer_from_images(link, txn, &check, execution, self.place, written).await? {
            Ok(()) => Ok(BriefWait::AnsweredFromImages),
            Err(why) => Ok(BriefWait::Unanswered(why)),
        }
    }

    /// Restarts a transaction that has only run the read, so that the next run has a new snapshot. Returns whether it has.
    ///
    /// A Sync ends an implicit transaction. That is ruled out while the row counters are in use, because the Sync would commit
    /// before they have shown that the read has not written. A block begins again only if the read was its first statement.
    async fn restart_transaction(&self, link: &mut Link, txn: &mut Transaction) -> Result<bool, Stop> {
        let only_reads =
            self.execution.as_ref().is_some_and(|execution| *execution.statement.class() == Class::Read);
        if !only_reads {
            return Ok(false);
        }
        match self.place {
            Place::Idle if !link.block.is_open() && !expects_counts(link, txn) => {
                link.pipeline.sync();
                send(link, txn).await?;
                txn.snapshot_begins(&link.resource);
                Ok(true)
            }
            Place::Block => renew_snapshot(link, txn).await,
            Place::Idle | Place::Implicit => Ok(false),
        }
    }

    /// The read, if it may be answered from before images as far as its text and its session tell.
    async fn for_images<'e>(
        &self,
        link: &Link,
        execution: Option<&'e Execution>,
        has_own_snapshot: bool,
        has_effects: bool,
    ) -> Result<&'e Execution, NoImages> {
        // A `limit` of 0 says that the Execute asks for all rows.
        let execution = execution.filter(|execution| execution.limit == 0 && self.may_repeat);
        let execution = execution.ok_or(NoImages("it uses a cursor, or its driver limits its rows"))?;
        let statement = &execution.statement;
        if !has_own_snapshot {
            Err(NoImages("its transaction is not at READ COMMITTED"))
        } else if self.place == Place::Implicit {
            Err(NoImages("it follows another statement in an implicit transaction"))
        } else if has_effects || !link.uses_utf8() || statement.runs_before_describing() {
            Err(NoImages::FORM)
        } else if !is_plain_read(link, statement).await {
            Err(NoImages::OTHER_TABLES)
        } else {
            Ok(execution)
        }
    }
}

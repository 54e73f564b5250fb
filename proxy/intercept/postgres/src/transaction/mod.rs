//! The session's local transaction: which global transaction it belongs to, and what it has written and reserved.
//!
//! Three sources make up the [`WriteSet`]: the rows that rewritten statements return, the server's row counters, and the statements
//! that are still queued. In a global transaction it becomes a branch. Outside one only its keys are kept, for the lock check.
//!
//! The *row counters* are the server's counts of changed rows for each table (`transaction::counters`). A *block* is a
//! transaction between BEGIN and COMMIT. The proxy opens an *internal* one where the client has none.
//!
//! A *batch* is the client's messages up to a Sync. Outside a block, its statements form an *implicit* transaction. Messages that
//! need nothing pass through the *relay*, which calls `relayed_ready` for each ReadyForQuery. A batch that the proxy has handled
//! ends in `synchronized`. To *take back* a statement is to roll back that statement alone, so that it can run again.

mod branch;
mod budget;
mod counted_writes;
mod counters;
pub(crate) mod large_objects;
mod marks;
mod name_cache;
mod name_changes;
mod named_rows;
mod read_settings;
mod targets;
mod unchecked;
mod versions;
mod write_set;

use super::{
    link::{End, FAILED, Link, ReplyAction, Rewind, RunResult},
    statement::{Scope, Statement},
};
use crate::{error, statement::BlockRole};
use atone_protocol::Xid;
use atone_proxy_branch::{Binding, ClientError, resource::Resource};
use atone_proxy_coordinator_client::{client::ReadEnd, view::Moment};
use atone_proxy_database::Reach;
use atone_proxy_io::net::Packets;
use atone_proxy_isolation::{
    lock_check::{CheckError, LockCheck},
    reservations::Reservations,
    table_uses::TableUses,
    writer_wait::{Finding, MissError},
};
pub(crate) use branch::{Branch, PostgresBranch, RowImages, add_returned_rows, may_need_search};
pub(crate) use budget::{Budget, RunVerdict};
pub(crate) use counted_writes::{LargeObjectWrites, RowVersions};
pub(crate) use counters::{
    BASELINE, BASELINE_OF_SOME, BaselineRequest, COUNTS, COUNTS_OF_SOME, CountedTables, Counters, Counts,
    PROOF, UncapturedChange, disproved, says_uncounted,
};
pub(crate) use marks::{MARK, MARK_BASELINE, Marks, mark_class};
pub(crate) use name_cache::NameCache;
pub(crate) use named_rows::NamedRows;
pub(crate) use read_settings::ReadSettings;
use std::time::Duration;
pub(crate) use targets::{NameGuess, PredictedTable, Prediction, SearchPath, Target, Targets, may_be_plain};
pub(crate) use unchecked::UncheckedWrites;
pub(crate) use versions::Analysed;
pub(crate) use write_set::{
    Confirmation, ConfirmedBy, KeysToReserve, MissedRows, PendingCheck, Running, WriteSet,
};

/// This text and the next two say why a statement cannot be taken back. The client sees one only if a read with SKIP LOCKED meets
/// a row with a global lock, and would have to run again to skip it.
pub(crate) const AFTER_ERROR: &str = "SKIP LOCKED cannot skip it after an error";
const BEHIND_OTHERS: &str = "SKIP LOCKED cannot skip it after other statements of a pipeline or multi-statement query: put them \
     between BEGIN and COMMIT, or run the read first";

/// A second run would take the advisory locks again.
const ADVISORY: &str =
    "SKIP LOCKED cannot skip it in a read that takes advisory locks: take them in another statement";

pub(super) use targets::{plain, readable};

/// The state of the session's open local transaction, and what the session keeps from one to the next.
pub(crate) struct Transaction {
    /// The global transaction that the session has joined, if any.
    pub binding: Binding,
    pub writes: WriteSet,
    /// Its places in the coordinator's lock queues.
    pub reservations: Reservations,
    /// What the table names in writes resolve to.
    pub targets: Targets,
    /// Its writes that have run without a lock check.
    pub unchecked: UncheckedWrites,
    /// The session's `atone.isolation`, and whether its transactions may keep a snapshot or it may hold advisory locks.
    pub reads: ReadSettings,
    /// A moment before the snapshot of the client's transaction, in the order in which this proxy learns of registrations and
    /// undos. It matters at REPEATABLE READ and SERIALIZABLE, where a block keeps its snapshot, and so does a batch outside one.
    pub snapshot_mark: Moment,
    /// A moment after that snapshot, with the `snapshot_mark` to which it belongs.
    pub snapshot_end: Option<(Moment, ReadEnd)>,
}

impl Transaction {
    /// Whether the session's writes belong to a global transaction, are checked for global locks, or neither.
    pub(crate) fn scope(&self, link: &Link) -> Scope {
        // `is_bound`: the session or its local transaction is in a global transaction. `checks_writes`: the configuration has
        // the session's local writes checked.
        match (self.binding.is_bound(), link.settings.checks_writes) {
            (true, _) => Scope::Global,
            (false, true) => Scope::Local,
            (false, false) => Scope::Unchecked,
        }
    }

    /// Whether the session is outside a global transaction and its writes are checked.
    pub(crate) fn checks_local_writes(&self, link: &Link) -> bool {
        self.scope(link) == Scope::Local
    }

    /// Whether writes are captured, for a branch or for the lock check.
    pub(crate) fn captures(&self, link: &Link) -> bool {
        self.scope(link) != Scope::Unchecked
    }

    /// Whether the next statement is the first of the client's block, which could then begin anew unnoticed.
    pub(crate) fn is_at_start(&self, link: &Link) -> bool {
        link.block.is_at_start() && !self.writes.may_have_written()
    }

    /// Sets `snapshot_mark` if this statement may take the block's snapshot. `role` says whether it is a BEGIN, sets the
    /// isolation level, or is something else. Call it after `link.block` has learned of the statement, and before the server gets
    /// it.
    pub(crate) fn note_snapshot(&mut self, link: &Link, role: BlockRole) {
        if link.block.may_take_snapshot(role) {
            self.snapshot_begins(&link.resource);
        }
    }

    /// Sets `snapshot_mark` if the client's next message begins an implicit transaction. Even a Parse takes that transaction's
    /// snapshot. Call it only when the server has answered all earlier messages.
    pub(crate) fn note_batch_start(&mut self, link: &Link) {
        if self.reads.may_keep_snapshot()
            && link.block.is_idle()
            && !link.block.is_open()
            && !link.batch.has_begun()
        {
            self.snapshot_begins(&link.resource);
        }
    }

    /// The server has answered a read, so the transaction has its snapshot by now.
    pub(crate) fn snapshot_was_taken(&mut self, resource: &Resource) {
        let is_known = self.snapshot_end.as_ref().is_some_and(|(mark, _)| *mark == self.snapshot_mark);
        if self.reads.may_keep_snapshot() && !is_known {
            resource.undecided.note_kept_snapshot();
            self.snapshot_end =
                Some((self.snapshot_mark, resource.undecided.view().after_read(|_| false).end));
        }
    }

    /// A moment after the snapshot, if the transaction may keep that for several statements. See `Window::kept_until`.
    pub(crate) fn kept_until(&self) -> Option<Moment> {
        let end = self.snapshot_end.as_ref().filter(|(mark, _)| *mark == self.snapshot_mark);
        self.reads.may_keep_snapshot().then(|| end.map_or(Moment::FUTURE, |(_, end)| end.moment()))
    }

    /// The server's next message may take the snapshot of the client's transaction.
    pub(crate) fn snapshot_begins(&mut self, resource: &Resource) {
        self.snapshot_mark = resource.undecided.mark();
        self.snapshot_end = None;
    }

    /// Tells the `write_log` that a statement has arrived. That log reports failed and committed writes to the coordinator.
    /// `tagged` is the xid in the statement's tag.
    pub(crate) fn statement_begun(&self, statement: &Statement, tagged: Option<Xid>) {
        self.binding.write_log.statement_begun(self.binding.joined().or(tagged), statement.plan.clone());
    }

    /// Notes a write or locking read in the `write_log`, and shows it to operators.
    ///
    /// The first part affects the global commit. If Atone fails a noted write, a strict global transaction cannot commit until
    /// the application has repeated that write and committed it.
    pub(crate) fn show_statement(&self, statement: &Statement) {
        // `is_new` is false if the branch has had the same statement before, apart from its values.
        let is_new = self.binding.write_log.note_write(self.binding.is_bound());
        if let Some(xid) = self.binding.xid() {
            let activity = self.binding.activity();
            if let Some(trace) = statement.traceparent() {
                activity.note_trace(trace);
            }
            activity.note_statement(xid, is_new.then(|| statement.redacted()).as_deref());
        }
    }

    /// Makes a global commit wait for this local transaction, if it has written or has queued a write, or is about to write. To
    /// that end the proxy *announces* the open branch to the coordinator, and holds back the replies to the client until that has
    /// succeeded. If it fails, the client gets a fatal error.
    pub(crate) fn announce_branch(&mut self, client: &mut Packets, is_about_to_write: bool) {
        if let Some(xid) = self.binding.xid()
            && (is_about_to_write
                || self.binding.open_branch.has_written
                || self.writes.may_have_changed_rows())
        {
            self.binding.open_branch.open(xid, client, error::fatal_response);
        }
    }

    /// Call it before the commit. In a global transaction, the branch takes over what was done to large objects.
    pub(crate) fn add_large_objects_to_branch(&mut self) {
        if self.writes.large_objects.any() {
            let writes = std::mem::take(&mut self.writes.large_objects);
            if self.binding.is_bound() {
                self.writes.open_branch().specific.large_object_writes = Some(Box::new(writes));
            }
        }
    }

    /// Global lock checks for this session.
    pub(crate) fn lock_check<'a>(&self, link: &'a mut Link) -> LockCheck<'a> {
        link.resource.lock_check(
            self.binding.xid(),
            link.server.id,
            &mut link.client,
            &mut link.server,
            &mut link.turn,
        )
    }

    /// The client's error for a failed lock check.
    pub(crate) fn lock_error(&self, error: &CheckError) -> ClientError {
        ClientError::lock_check(self.binding.xid(), error)
    }

    /// Like [`Self::lock_error`], but it also records the cause. If the holder is rolling back, an autocommit write may then run
    /// again instead of failing.
    pub(crate) fn retryable_lock_error(&mut self, error: &CheckError) -> ClientError {
        if let CheckError::Call(call) = error {
            self.binding.retry.note_call(call);
        }
        self.lock_error(error)
    }

    /// Waits until the transactions that now hold rows of `tables` are decided.
    ///
    /// It does not wait until the tables have no holders at all, which might never happen. New ones can arrive even while CREATE
    /// TRIGGER or CREATE INDEX has a table locked, because FOR UPDATE and foreign keys do not conflict with those table locks.
    /// The present holders suffice, because the caller cares only about the rows that this session has locked. A branch takes a
    /// row's global lock only while it has the row lock, so those rows cannot gain a new holder.
    pub(crate) async fn await_tables(
        &self,
        link: &mut Link,
        tables: Vec<String>,
        wait: Duration,
    ) -> Result<(), CheckError> {
        let uses = TableUses::whole(&Reach::only(tables.into_iter().collect()));
        let holders = Finding::of_holders(&link.resource.undecided, &uses, self.binding.xid()).await;
        match Box::pin(self.lock_check(link).await_writers(holders, wait)).await {
            Err(MissError::Lock(error)) => Err(error),
            // An undo ends a holder's locks as a commit does.
            Ok(()) | Err(MissError::Undone) => Ok(()),
        }
    }

    /// Sends the queued messages and reads their replies. It does not add the returned rows to the write set.
    pub(crate) async fn run_pipeline(&mut self, link: &mut Link) -> std::io::Result<RunResult> {
        if link.block.is_explicit() {
            // Only the earlier and the queued writes count.
            let is_about_to_write = false;
            self.announce_branch(&mut link.client, is_about_to_write);
        }
        link.pipeline.run(&mut link.server, &mut link.client, &mut link.reply.bytes).await
    }

    /// Replaces the reply from offset `at` on with an error, and makes the server's transaction fail as a server error would.
    /// An offset beyond the end appends the error.
    pub(crate) async fn fail_at(&mut self, link: &mut Link, at: usize, response: &[u8]) -> Result<(), End> {
        link.reply.bytes.truncate(at);
        link.reply.bytes.extend(response);

        // `poison` binds a statement that does not exist, so the server raises an error. The queued statements in `running` will
        // then return no rows.
        link.pipeline.poison();
        let ran = link.run_internal().await?;
        debug_assert!(ran.error.is_some());
        link.recovery.poisoned();
        self.writes.running.clear();
        Ok(())
    }

    /// How a statement that has not run yet could be taken back, or why it could not. Inside a block that needs the proxy's
    /// savepoint of the name `savepoint`.
    pub(crate) fn rewind(
        &self,
        link: &Link,
        statement: &Statement,
        savepoint: &'static str,
    ) -> Result<Rewind, &'static str> {
        if link.block.has_failed() {
            Err(AFTER_ERROR)
        } else if statement.plan.traits.takes_advisory_locks {
            Err(ADVISORY)
        } else if link.block.is_open() {
            Ok(Rewind::Savepoint(savepoint))
        } else if self.may_restart(link) {
            Ok(Rewind::Transaction)
        } else {
            Err(BEHIND_OTHERS)
        }
    }

    /// Whether the implicit transaction will hold only the next statement, and all portals can be bound again after its rollback.
    pub(crate) fn may_restart(&self, link: &Link) -> bool {
        link.batch.is_first() && !self.writes.may_have_written() && link.binds().is_some()
    }

    /// Takes the last statement back, which frees its row locks. The rollback to a savepoint, and the Binds after the rollback of
    /// a transaction, are only queued.
    pub(crate) async fn take_back(&mut self, link: &mut Link, rewind: Rewind) -> Result<(), End> {
        rewind.roll_back(&mut link.pipeline);
        if rewind == Rewind::Transaction {
            let binds = link.binds().unwrap_or_default();
            let mut ran = self.run_pipeline(link).await?;
            link.observe(&mut ran);
            // The first reading of the row counters, with which later ones are compared, belonged to that transaction.
            self.writes.counters.forget();
            binds.iter().for_each(|bind| link.bind(bind, ReplyAction::Drop));
        }
        Ok(())
    }

    /// Gives up the reservations and the writes of a local transaction that is being rolled back. A global commit no longer waits
    /// for it.
    pub(crate) fn discard(&mut self, link: &mut Link) {
        self.binding.open_branch.roll_back(&mut link.client);
        self.reservations.release();
        self.writes.discard();
    }

    /// Follows a ReadyForQuery that the relay has passed on, whose status may say that the transaction has failed or ended.
    pub(crate) fn relayed_ready(&mut self, link: &Link) {
        self.unchecked.ready(link.block.is_idle());
        if link.block.status() == FAILED {
            // The error has freed row locks.
            self.writes.row_locks_freed();
            self.reservations.release();
        } else if link.block.is_idle() {
            self.binding.forget_tag();
            self.writes.large_objects = Default::default();
            self.targets.ended(&link.resource);
        }
    }

    /// Resets the state of the batch, once the client's Sync has been answered. If no block is open, it resets that of the
    /// transaction too.
    pub(crate) fn synchronized(&mut self, link: &mut Link) {
        self.unchecked.synchronized();

        // The reservations are left as they are while a failed batch waits to run again.
        if !link.replay.is_pending() {
            self.keep_locked(link);
        }

        // The proxy may have predicted which table a write's name means. A prediction that is still open here was never
        // confirmed, so the session forgets what its names mean, as after an error.
        let forgets_names = true;
        self.targets.take_prediction(forgets_names);
        self.writes.running.clear();
        self.writes.to_check.clear();
        self.writes.before_queue = None;
        let is_open = link.block.is_open();
        self.binding.open_branch.after_statement(
            is_open,
            self.writes.may_have_changed_rows(),
            &mut link.client,
        );
        if !is_open {
            self.targets.ended(&link.resource);
            self.targets.became_idle();
            self.writes.marks = Marks::default();
            self.writes.discard();
        }
    }

    /// Keeps the reservations of the rows that the local transaction has locked, and no others.
    fn keep_locked(&mut self, link: &Link) {
        let xid = self.binding.xid();
        let reservations = &mut self.reservations;
        if !link.block.is_open() {
            // Give up the reservations on whole tables too. The transaction has those for the tables that it uses while DDL is
            // waiting for them.
            reservations.leave_tables();
        }
        // An error frees the row locks since the last savepoint. All reservations are released then. If the client goes on with
        // ROLLBACK TO, a later call reserves the keys of the remaining writes again.
        if !link.block.is_open() || link.block.has_failed() {
            self.writes.row_locks_freed();
            return reservations.release();
        }

        match self.writes.newly_locked() {
            Some(KeysToReserve::Added(locks)) => reservations.keep(xid, locks),
            Some(KeysToReserve::All(locks)) => reservations.keep_only(xid, locks),
            None => reservations.release(),
        }
    }
}

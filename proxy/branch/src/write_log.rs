//! Reports a session's failed and committed writes to the coordinator, so that an application cannot swallow one of Atone's errors
//! and commit without that write.
//!
//! Global transactions are *strict* by default. A strict transaction cannot commit after Atone has failed one of its writes,
//! until the application has *repeated* that write and committed it. That *withdraws* the failure. A repetition is recognized by
//! its *shape*, which is the statement without its values. A *refusal* is an error that the same statement would get again, such
//! as unsupported SQL. After one, the repetition must have the same *exact id*, a hash of the shape and the values.
//!
//! For example, `UPDATE stock SET n = 4 WHERE id = 7` times out on a global lock. A committed `UPDATE stock SET n = 3 WHERE id =
//! 7` withdraws that failure. It would not withdraw a refusal, because its values differ.
//!
//! An error may cost the local transaction its earlier writes too, so they are reported with it. If they survive, their
//! commit withdraws them again.
//!
//! A plain read with a lock error is reported too, because an application may take that error for an empty result. Its
//! repetition must have the same exact id.
//!
//! A session calls the log in this order:
//!
//! 1. `statement_begun` and `before_run` for each statement, and `note_write` if the statement will write or lock rows.
//! 2. `note_error` if Atone fails the statement. That only prepares the report. The client's socket sends it through `WriteHook`,
//!    and holds the error back meanwhile. `retrying` cancels the report.
//! 3. `after_run` and `statement_ended`.
//! 4. `note_commit` or `rolled_back` when the local transaction ends.

use crate::logged_writes::{LoggedWrites, Write, exact_id};
use crate::resource::Resource;
use crate::{ClientError, ErrorKind, counter_updates::COUNTER_MARK, untagged::count_untagged};
use atone_protocol::{
    BranchId, LockKey, Xid,
    activity::truncate,
    enlistment::enlisted_name,
    failed_writes::{Cause, FailedWrite, WriteId, WritesCommitted, WritesFailed},
};
use atone_proxy_io::{activity::Activity, net::WriteHook, tasks, write_counts::Counted};
use atone_sql::shape::Shape;
use futures_util::future::BoxFuture;
use std::{
    hash::Hash,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::sync::oneshot;

/// How long the error of a failed branch waits for the coordinator, so that a repetition does not overtake the report.
const REPORT_WAIT: Duration = Duration::from_secs(1);

/// A client's statement, as far as the log needs it. Each protocol's plan keeps its shape, so that it is worked out once.
pub trait HasShape: Send + Sync {
    fn shape(&self) -> &Arc<Shape>;
}

/// Shared by the parts of one session.
pub struct WriteLog {
    resource: Arc<Resource>,
    activity: Arc<Activity>,
    state: Mutex<State>,
}

/// The log's state. `running`, `exact_id`, `writing`, `read` and `has_failed` describe the current statement, and
/// `statement_begun` resets them. `writes` lasts for the local transaction. A rollback only sets `is_rolled_back`, and leaves it
/// to the next statement to clear `writes`. So an error that follows the rollback can still report them.
#[derive(Default)]
struct State {
    xid: Option<Xid>,
    /// Set when the proxy is about to refuse a write that has no tag, but evidently belongs to this transaction
    /// (`crate::lost_tags`). The next error counts as a failed write of it.
    lost_tag: Option<Xid>,
    /// The client's current statement.
    running: Option<Arc<dyn HasShape>>,
    /// The statement's exact id, if it is a write of a strict transaction whose values are known.
    exact_id: Option<WriteId>,
    /// The statement's shape, if it has begun to write in a global transaction.
    writing: Option<Arc<Shape>>,
    read: Read,
    /// Atone has failed the current statement.
    has_failed: bool,
    /// What the coordinator must know before the client gets its error.
    unreported: Option<WritesFailed>,
    /// The writes and locking reads of the local transaction.
    writes: LoggedWrites,
    /// The local transaction was rolled back. The proxy may still run its current statement again.
    is_rolled_back: bool,
}

/// Whether the current statement is a plain read of a strict transaction, with that transaction and the read's exact id.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Read {
    #[default]
    None,
    Running(Xid, WriteId),
    Failed(Xid, WriteId),
}

impl State {
    /// The id that a repetition must have to withdraw the failure of the current statement, which has this shape.
    fn id_of_failure(&self, shape: &Shape, cause: Cause) -> WriteId {
        if cause == Cause::Refused {
            // A refused statement whose values are not known must never count as repeated. So it gets an id that no write
            // reports: the bitwise complement of its shape's id.
            self.exact_id.unwrap_or(!shape.id)
        } else if let Read::Failed(_, exact_id) = self.read {
            exact_id
        } else {
            shape.id
        }
    }

    /// Adds the current statement to the local transaction's writes, if it has begun to write in a global transaction.
    fn add_running(&mut self) {
        if let Some(shape) = &self.writing {
            self.writes.add(shape, self.exact_id);
        }
    }

    /// The reverse of [`Self::add_running`].
    fn remove_running(&mut self) {
        if let Some(shape) = &self.writing {
            self.writes.remove(shape, self.exact_id);
        }
    }
}

/// What a failed write is recorded with. `None`: the client has caused the error, or the coordinator resolves the branch.
fn cause_of(kind: ErrorKind) -> Option<Cause> {
    match kind {
        ErrorKind::Deadlock => Some(Cause::Deadlock),
        ErrorKind::LockTimeout => Some(Cause::LockTimeout),
        ErrorKind::Retry | ErrorKind::TableChanged => Some(Cause::Conflict),
        ErrorKind::Unsupported
        | ErrorKind::TransactionTooLarge
        | ErrorKind::ResultTooLarge
        | ErrorKind::AccessDenied
        | ErrorKind::InvalidState
        | ErrorKind::InvalidValue => Some(Cause::Refused),
        ErrorKind::Finished
        | ErrorKind::Unavailable
        | ErrorKind::NotPrimary
        | ErrorKind::OutOfMemory
        | ErrorKind::Server(_)
        | ErrorKind::Internal => Some(Cause::Error),
        ErrorKind::Cancelled
        | ErrorKind::StatementTimeout(_)
        | ErrorKind::InDoubt
        | ErrorKind::Authentication
        | ErrorKind::Shutdown
        | ErrorKind::Protocol => None,
    }
}

/// Whether a repetition of the write will lock this key, unless it writes other rows. That holds for a row of the write's own
/// table. It does not for a fence, which stands for a whole table, or for the key by which another branch marks its counter
/// updates. `enlisted_name` spells the key's table as a shape does: in lower case, and without its schema.
///
/// Such a key is reported with the failure, and only a repetition that locks it withdraws that. A loop sends one shape for many
/// rows, so the shape alone would let the next row's write pass for the repetition.
fn is_own_row(key: &LockKey, shape: &Shape) -> bool {
    !key.is_fence() && key.index() != COUNTER_MARK && enlisted_name(key.table()) == shape.table
}

impl WriteLog {
    pub(crate) fn new(resource: Arc<Resource>, activity: Arc<Activity>) -> Arc<Self> {
        Arc::new(Self { resource, activity, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the transaction is strict. Its xid says so, unless it has left the choice to this database's setting. One that
    /// began over the HTTP API may have done that.
    fn is_strict(&self, xid: Xid) -> bool {
        xid.strict_option().unwrap_or(self.resource.rules.is_strict_by_default)
    }

    /// The xid, if there is one and its transaction is strict.
    fn if_strict(&self, xid: Option<Xid>) -> Option<Xid> {
        xid.filter(|xid| self.is_strict(*xid))
    }

    /// A statement has arrived, with this xid in its tag or its session.
    pub fn statement_begun(&self, xid: Option<Xid>, statement: Arc<dyn HasShape>) {
        let mut state = self.state();
        if std::mem::take(&mut state.is_rolled_back) || state.xid != xid {
            state.writes.clear();
        }
        state.xid = xid;
        state.running = Some(statement);
        state.exact_id = None;
        state.writing = None;
        state.read = Read::None;
        state.has_failed = false;
    }

    /// The current statement is about to run. If it repeats a failed read with the same `values`, that failure is withdrawn. A second
    /// failure is reported anew.
    pub fn before_run<V: Hash>(&self, values: impl FnOnce() -> V) {
        let mut state = self.state();
        let Some(xid) = self.if_strict(state.xid) else { return };
        let Some(running) = &state.running else { return };
        let shape = running.shape();

        // `writes` means that the statement may write or lock rows, and `reads` that it is a query which the server runs.
        if shape.writes {
            state.exact_id = Some(exact_id(shape, values()));
            return;
        } else if !shape.reads {
            return;
        }
        let id = exact_id(shape, values());
        state.read = Read::Running(xid, id);

        // The coordinator withdraws a failure when its id is reported as committed.
        if self.resource.failed_reads.remove(xid, id) {
            let resource = self.resource.backend.name().to_owned();
            self.resource.coordinator.report_writes(WritesCommitted {
                xid,
                branch: None,
                resource,
                writes: vec![id],
            });
        }
    }

    /// The current statement has run. If it is a read that has failed, it is remembered for [`Self::before_run`].
    pub fn after_run(&self) {
        let read = std::mem::take(&mut self.state().read);
        if let Read::Failed(xid, id) = read {
            self.resource.failed_reads.add(xid, id);
        }
    }

    /// The proxy has analysed the current statement again, because it has learnt the session's settings.
    pub fn statement_read_again(&self, statement: Arc<dyn HasShape>) {
        self.state().running = Some(statement);
    }

    /// The client has its reply, so the text is no longer needed.
    pub fn statement_ended(&self) {
        let mut state = self.state();
        state.running = None;
        state.writing = None;
    }

    /// The statement is about to write or lock rows, in a global transaction or not. This logs it if it is global. It also counts
    /// it for `atone coverage`, the report on writes with and without an xid. Returns false if the branch has had a statement of
    /// the same shape, so that the caller need not record its text again.
    pub fn note_write(&self, is_global: bool) -> bool {
        let mut state = self.state();
        if state.writing.is_some() {
            return true;
        }
        let Some(running) = &state.running else { return true };
        let shape = running.shape().clone();
        if !shape.table.is_empty() {
            if is_global {
                self.resource.backend.write_counts().count(&self.activity.account(), &shape, Counted::Tagged);
            } else {
                count_untagged(&self.resource, &self.activity, &shape);
            }
        }
        let is_new = !state.writes.has(&shape);
        if is_global {
            state.writing = Some(shape);
            state.add_running();
        }
        is_new
    }

    /// The local transaction has committed, as this branch if it has one.
    pub fn note_commit(&self, branch: Option<BranchId>) {
        let mut state = self.state();
        // After a rollback, only the statement that the proxy has run again has committed.
        let was_rolled_back = std::mem::take(&mut state.is_rolled_back);
        let is_running = |shape: &Shape| state.writing.as_ref().is_some_and(|running| running.id == shape.id);
        let writes = state.writes.ids(|shape| !was_rolled_back || is_running(shape));
        state.writes.clear();
        if let Some(xid) = state.xid
            && !writes.is_empty()
        {
            let resource = self.resource.backend.name().to_owned();
            self.resource.coordinator.report_writes(WritesCommitted { xid, branch, resource, writes });
        }
    }

    /// PostgreSQL: this statement has changed a row in the local transaction. Such statements are *effective*, and
    /// `commit_became_rollback` reports only those.
    pub fn changed_rows(&self, statement: &dyn HasShape) {
        self.state().writes.add_effective(statement.shape());
    }

    /// The current statement has published a message, which is stored with the local transaction and delivered after the commit.
    /// It counts as effective, like a change of a row.
    pub(crate) fn published(&self) {
        let State { running, writes, .. } = &mut *self.state();
        if let Some(running) = running {
            writes.add_effective(running.shape());
        }
    }

    /// PostgreSQL has answered a COMMIT with ROLLBACK, which drivers take for success. What the local transaction had changed before
    /// its error counts as failed.
    pub fn commit_became_rollback(&self) {
        let mut state = self.state();
        let lost = state.writes.effective.iter().map(|write| self.failed_write(write, Cause::CommitFailed));
        let writes = Vec::from_iter(lost);
        if let Some(xid) = self.if_strict(state.xid)
            && !writes.is_empty()
        {
            state.unreported.get_or_insert(WritesFailed { xid, branch: None, writes });
        }
    }

    /// The local transaction has rolled back, or is about to.
    pub fn rolled_back(&self) {
        self.state().is_rolled_back = true;
    }

    /// The commit has failed, but the client is told that it succeeded. The application will not repeat the writes, so a later
    /// write of the same shape must not withdraw their failure. They are therefore forgotten. A branch that is reported as failed
    /// without any writes keeps its global transaction from ever committing.
    pub fn note_unnoticed_commit_failure(&self) {
        self.state().writes.clear();
    }

    /// The statement that is refused next belongs to this transaction, although it does not carry its xid.
    pub(crate) fn lost_its_tag(&self, xid: Xid) {
        self.state().lost_tag = Some(xid);
    }

    /// The client is to get this error. It gets nothing more before the coordinator knows.
    pub fn note_error(&self, error: &ClientError) {
        let metrics = self.resource.backend.metrics();
        metrics.deadlocks.inc_by(u64::from(error.counted_as() == Some(ErrorKind::Deadlock)));
        metrics.lock_timeouts.inc_by(u64::from(error.counted_as() == Some(ErrorKind::LockTimeout)));

        // Only errors that Atone itself causes are reported.
        let Some(cause) = cause_of(error.kind()) else { return };
        let mut state = self.state();
        state.has_failed = true;
        let xid = state.lost_tag.take().or(state.xid);

        // A plain read counts as failed only if other transactions or an outage have caused the error.
        if let Read::Running(xid, id) = state.read
            && (cause.is_contention() || error.kind() == ErrorKind::Unavailable)
        {
            state.read = Read::Failed(xid, id);
        }
        let is_failed_read = matches!(state.read, Read::Failed(..));
        let is_refusal = cause == Cause::Refused;

        // Find the failed statement. It counts if it is a write or a failed read. It also counts if it is unsupported, because a
        // read is refused that way only if it may write.
        let counts =
            |shape: &Arc<Shape>| shape.writes || is_failed_read || error.kind() == ErrorKind::Unsupported;
        let shape = state.running.as_ref().map(|running| running.shape().clone()).filter(counts);
        if let Some(shape) = &shape {
            // Remove it from the writes. Otherwise the commit of this local transaction would count as its repetition.
            let exact_id = state.exact_id;
            state.writes.remove(shape, exact_id);
            if is_refusal {
                self.resource.backend.metrics().refused_statements.inc();
                self.resource.backend.write_counts().count(&self.activity.account(), shape, Counted::Refused);
            }
        }

        // A NOWAIT statement has asked for its lock error, so only a refusal of it is reported.
        if !is_refusal && shape.as_ref().is_some_and(|shape| shape.is_nowait) {
            return;
        }
        let Some(xid) = self.if_strict(xid) else { return };
        let failed_statement = shape.map(|shape| {
            let key = error.key().filter(|key| is_own_row(key, &shape)).cloned();
            let id = state.id_of_failure(&shape, cause);
            FailedWrite { key, ..self.failed_write(&Write { shape, id }, cause) }
        });

        // The earlier writes of the local transaction may be lost with it, so they are reported too: by their exact ids after a
        // refusal, and otherwise by their shapes.
        let earlier = if is_refusal { &state.writes.exact } else { &state.writes.shapes };
        let earlier = earlier.iter().map(|write| self.failed_write(write, cause));
        let writes = Vec::from_iter(failed_statement.into_iter().chain(earlier));
        if !writes.is_empty() {
            state.unreported.get_or_insert(WritesFailed { xid, branch: None, writes });
        }
    }

    /// Whether the current statement has an error that neither the client nor the server has caused.
    pub(crate) fn has_failed(&self) -> bool {
        self.state().has_failed
    }

    /// The proxy runs the statement again, and the client does not get its error.
    pub fn retrying(&self) {
        let mut state = self.state();
        state.unreported = None;
        if let Read::Failed(xid, id) = state.read {
            state.read = Read::Running(xid, id);
        }
        state.add_running();
    }

    /// Reports a registered branch that will never commit. If the report is lost, the insert of a guard row into the undo table
    /// later shows that the branch has not committed.
    pub(crate) async fn branch_failed(&self, xid: Xid, branch: BranchId) {
        let writes = {
            let mut state = self.state();
            state.is_rolled_back = true;
            let lost = state.writes.shapes.iter().map(|write| self.failed_write(write, Cause::CommitFailed));
            let lost = lost.collect();

            // An autocommit write ends with `note_commit` even so, and must not count as its own repetition. If the proxy runs
            // it again, `retrying` adds it back.
            state.remove_running();
            lost
        };
        let coordinator = self.resource.coordinator.clone();
        let (done, reported) = oneshot::channel();
        tasks::spawn("report a failed branch", async move {
            coordinator.writes_failed(WritesFailed { xid, branch: Some(branch), writes }).await;
            // Nobody listens after the wait.
            let _ = done.send(());
        });
        if self.resource.coordinator.connected() {
            let _ = tokio::time::timeout(REPORT_WAIT, reported).await;
        }
    }

    fn failed_write(&self, write: &Write, cause: Cause) -> FailedWrite {
        let resource = self.resource.backend.name().to_owned();
        FailedWrite {
            resource,
            id: write.id,
            statement: truncate(write.shape.text.clone()),
            key: None,
            cause,
        }
    }
}

impl WriteHook for WriteLog {
    fn take_pending(&self) -> Option<BoxFuture<'static, ()>> {
        let failed = self.state().unreported.take()?;
        let coordinator = self.resource.coordinator.clone();
        Some(Box::pin(async move { coordinator.writes_failed(failed).await }))
    }
}

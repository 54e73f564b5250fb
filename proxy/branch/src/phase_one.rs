//! Phase one: the local commit of a branch.
//!
//! The steps must keep this order:
//!
//! 1. Read the after images, while the local transaction still holds its row locks.
//! 2. Register the branch with the coordinator, which gives it the rows' global locks. This runs beside step 1 if the keys are known.
//! 3. Insert the undo record in the same local transaction, and commit that.
//! 4. Report the outcome to the coordinator. If the report is lost, phase two finds the outcome in the undo table.
//!
//! So no change is visible without both its global locks and its undo record.
//!
//! A *guard insert* puts a row under the undo record's key. It fails if the branch has committed, and otherwise keeps the branch
//! from ever committing. A rollback uses it, and so does a session that has lost the reply to its `COMMIT`.
//!
//! There are two other ways to end. A branch whose writes cannot be captured may become an *XA branch*, which the database keeps
//! prepared until the decision: see `crate::xa`. A *late write* belongs to a global transaction that has committed already, and
//! has that xid only from a *trace*: the tracing headers that a request passes on, also to its background jobs. It commits as a
//! *local write*, one outside any global transaction, and so without an undo record.

use crate::branch::DialectBranch;
use crate::changed_rows;
use crate::commit_error::{CommitError, DUPLICATE_KEY, ServerError};
use crate::counter_updates::mark_counter_tables;
use crate::locks::locks_of;
use crate::undo_record::overwritten_tables;
use crate::{AfterImages, WriteLog, branch::Branch, undo_record::record};
use atone_protocol::{
    BranchId, Refusal, Register, TxStatus, UndoKey, Xid, failpoint, undecided::BranchChanges,
};
use atone_proxy_config::WriteRules;
use atone_proxy_coordinator_client::{CallError, Client};
use atone_proxy_database::{Backend, BackendError, Signer, SigningKey, XaName};
use atone_proxy_io::{activity::Activity, metrics::database::BranchOutcome};
use atone_proxy_isolation::server_wait::Waiter;
use atone_proxy_isolation::undecided::UndecidedRows;
use atone_proxy_isolation::{lock_check::LockRequest, locks::Locks};
use atone_proxy_phase_two::{Probe, resolve, xa};
use atone_sql::table::Row;
use atone_undo_log::record::UndoRecord;
use bytes::Bytes;
use std::sync::Arc;
use std::{
    io,
    pin::pin,
    time::{Duration, Instant},
};

/// How long to resolve a lost COMMIT before telling the client that it is in doubt.
const IN_DOUBT_LIMIT: Duration = Duration::from_secs(10);
/// The maximum size of one part of an undo record.
const PART_LIMIT: usize = 4 << 20;
/// The maximum number of parts.
const PARTS_LIMIT: usize = u16::MAX as usize;

/// A successful local commit.
#[derive(Debug)]
pub enum CommitOutcome {
    /// Holds the server's reply to COMMIT.
    Committed(Bytes),
    /// The connection was lost before the reply arrived.
    CommittedWithoutReply,
}

/// The dialect-specific steps of phase one.
pub trait Local {
    /// The dialect's part of a branch.
    type Specific: DialectBranch;

    /// Whether the lock keys are known without reading any image.
    fn keys_are_known(&self, branch: &Branch<Self::Specific>) -> bool;

    /// Reads the missing images. Afterwards the branch holds every before image, and the result every after
    /// image.
    fn images(
        &mut self,
        branch: &mut Branch<Self::Specific>,
    ) -> impl Future<Output = Result<AfterImages, CommitError>> + Send;

    /// The name of a table whose columns, triggers or foreign keys have changed since it was first written, if any. The
    /// transaction has held the locks of its tables since `locked`, if not longer, so no DDL can have changed them after that. A
    /// definition that the proxy has read since then is therefore still current.
    fn changed_table(
        &mut self,
        branch: &Branch<Self::Specific>,
        locked: Instant,
    ) -> impl Future<Output = Result<Option<String>, BackendError>> + Send;

    /// Called if [`Self::changed_table`] has found a table. DDL has then run just before the first write, whose rows were
    /// captured by the old, cached definition. This converts them to the new one, and returns the after images. `None` if they
    /// cannot be converted.
    fn recapture(
        &mut self,
        _: &mut Branch<Self::Specific>,
    ) -> impl Future<Output = Result<Option<AfterImages>, CommitError>> + Send {
        async { Ok(None) }
    }

    /// The largest row that one reverse statement can write back.
    fn row_limit(&self) -> usize;

    /// The largest part of an undo record that fits into one row of the undo table.
    fn part_limit(&self) -> usize;

    /// Whether the transaction can still become an XA branch.
    fn can_prepare(&self) -> bool;

    /// Fails if the service account could not finish the transaction once it is prepared.
    fn check_finishable(&mut self) -> impl Future<Output = Result<(), CommitError>> + Send {
        async { Ok(()) }
    }

    /// Inserts the undo record and commits, or prepares. If an insert fails, neither is run. `Err`: the connection was
    /// lost.
    fn commit(&mut self, undo: &UndoRows<'_>) -> impl Future<Output = io::Result<CommitAttempt>> + Send;

    /// The session's connections. Through them, a wait at the coordinator notices a cancel request, a timeout or a disconnect.
    fn waiter(&mut self) -> Waiter<'_>;

    /// Rolls back, if the connection is still open.
    fn roll_back_local_transaction(&mut self) -> impl Future<Output = ()> + Send;
}

/// An undo record to insert. A guard insert competes for part 0, so that part is inserted last, together with
/// COMMIT.
pub struct UndoRows<'a> {
    pub xid: Xid,
    pub branch: BranchId,
    pub parts: Vec<&'a [u8]>,
    /// For an XA branch: the transaction is prepared under this name, and not committed.
    pub prepare: Option<XaName>,
}

/// The result of inserting the undo record and committing.
#[derive(Debug)]
pub enum CommitAttempt {
    /// Committed, with the server's reply.
    Done(Bytes),
    /// Committed, but the wait for a synchronous replica was cancelled, so a failover may lose it.
    Unconfirmed(Bytes),
    /// Definitely not committed.
    Refused(ServerError),
    /// The connection was lost before COMMIT was sent.
    LostBefore,
    /// Only the undo table can tell.
    InDoubt,
}

/// What the coordinator may know of a branch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Registration {
    /// It was not requested, or was refused.
    Absent,
    /// It was requested, and has succeeded or got no reply. If the branch then fails, that must be reported.
    Possible,
}

impl Registration {
    /// After a refusal nothing is registered. Without a reply the branch may be.
    pub(crate) fn after(error: &CallError) -> Self {
        if matches!(error, CallError::Unavailable(_)) { Self::Possible } else { Self::Absent }
    }
}

/// Why a branch has not got as far as its local commit.
pub(crate) struct Failure {
    pub error: CommitError,
    pub registration: Registration,
}

impl Failure {
    /// A failure before the request to register.
    pub(crate) fn unregistered(error: impl Into<CommitError>) -> Self {
        Self { error: error.into(), registration: Registration::Absent }
    }

    /// A failure while or after the branch was registered.
    fn registered(error: impl Into<CommitError>) -> Self {
        Self { error: error.into(), registration: Registration::Possible }
    }

    /// A failure of the request to register itself.
    pub(crate) fn of_request(error: CallError) -> Self {
        Self { registration: Registration::after(&error), error: CommitError::Call(Box::new(error)) }
    }
}

/// Runs phase one for one branch.
pub struct PhaseOne<'a, L> {
    pub local: &'a mut L,
    pub backend: &'a Backend,
    pub coordinator: &'a Client,
    /// What this proxy's reads know of undecided rows. It gets the new undo record.
    pub undecided: &'a UndecidedRows,
    pub rules: &'a WriteRules,
    /// The identity of the server that the session is connected to.
    pub primary: &'a str,
    pub xid: Xid,
    /// The xid came only with a trace, so this may be a late write.
    pub inherited: bool,
    pub lock_wait: Duration,
    /// The database's id of the session's connection.
    pub session: u64,
    /// What operators are shown of the session, such as its statements.
    pub activity: &'a Activity,
    /// Tells the coordinator which of the session's writes have failed or committed, because a failed write may forbid the global
    /// commit.
    pub write_log: &'a WriteLog,
}

impl<'a, L: Local> PhaseOne<'a, L> {
    /// Commits the branch. After an error the local transaction is rolled back, unless the connection was
    /// lost.
    pub async fn commit_branch(&mut self, branch: Branch<L::Specific>) -> Result<CommitOutcome, CommitError> {
        let begun = Instant::now();
        let result = self.attempt(branch).await;
        let outcome = match &result {
            Ok(_) => BranchOutcome::Committed,
            Err(error) => BranchOutcome::from(error),
        };
        self.backend.metrics().ended(outcome, begun);
        result
    }

    /// Runs the steps of phase one. `commit_branch` adds the metrics.
    async fn attempt(&mut self, mut branch: Branch<L::Specific>) -> Result<CommitOutcome, CommitError> {
        // An undo must be possible later: on this server, and by the service account.
        if *self.backend.primary_info().primary != *self.primary {
            self.local.roll_back_local_transaction().await;
            return Err(CommitError::NotPrimary);
        }
        if let Err(error) = self.backend.check_login() {
            self.local.roll_back_local_transaction().await;
            return Err(CommitError::Backend(error));
        }

        // Note the rows in which only a declared counter was updated, because several transactions may share their locks. Then
        // drop the changes of the tables in `exclude_tables`.
        branch.find_counter_rows();
        branch.exclude(|table| self.rules.excludes(table));

        // `xa` is set if the branch has writes that were not captured. It cannot be undone, so it is prepared instead.
        if branch.xa.is_some() {
            let can_check_by_key = true;
            return Box::pin(self.prepare_xa(branch, can_check_by_key)).await;
        }

        // Find the lock keys. If only the after images give them, those are read first. They also come first if a table's own
        // expressions may give other results in another session, such as the undo's. Reading them may then fail, and only a
        // branch that is not registered yet can fall back to XA.
        let keys_are_known = self.local.keys_are_known(&branch) && branch.session_dependent_table().is_none();
        let mut after = None;
        if !keys_are_known {
            match self.local.images(&mut branch).await {
                Ok(images) => after = Some(images),
                Err(error) => return Box::pin(self.give_up(branch, Failure::unregistered(error))).await,
            }
        }
        let locks = locks_of(&branch, after.as_ref());

        // Keep the locks for `commit_late`, in case Register answers that the transaction has committed.
        let late_locks = self.inherited.then(|| locks.clone());

        // Register the branch, and commit it with its undo record.
        let key = atone_proxy_io::ids::undo_key();
        let failure = match self.register(&mut branch, key, locks, after).await {
            Ok(record) => {
                let record = Arc::new(record);

                // Cache the record, so that this proxy's reads need not fetch it from the database.
                self.undecided.remember(self.xid, branch.id, record.clone());
                return self.commit(&branch, key, &record).await;
            }
            Err(failure) => failure,
        };
        match late_locks.filter(|locks| self.may_commit_late(&failure.error, locks)) {
            Some(locks) => Box::pin(self.commit_late(branch.id, locks)).await,
            None => Box::pin(self.give_up(branch, failure)).await,
        }
    }

    /// Ends a branch that cannot commit with an undo record. It becomes an XA branch if that helps, and is otherwise rolled back.
    async fn give_up(
        &mut self,
        branch: Branch<L::Specific>,
        failure: Failure,
    ) -> Result<CommitOutcome, CommitError> {
        // XA helps if the coordinator does not know the branch yet, only the capture has failed, and the server can still prepare
        // the local transaction.
        if failure.registration == Registration::Absent
            && failure.error.is_uncapturable()
            && self.local.can_prepare()
        {
            // Without the images, the written tables are checked for global locks as a whole.
            let can_check_by_key = false;
            return Box::pin(self.prepare_xa(branch, can_check_by_key)).await;
        }
        Err(self.roll_back(branch.id, failure).await)
    }

    /// Rolls the local transaction back, and tells the coordinator if it may know the branch.
    pub(crate) async fn roll_back(&mut self, id: BranchId, failure: Failure) -> CommitError {
        self.local.roll_back_local_transaction().await;
        if failure.registration == Registration::Possible {
            self.report_failed(id).await;
        }
        failure.error
    }

    /// Whether a branch whose xid came only with a trace may commit as a late write. `error` must be the coordinator's answer
    /// that the global transaction has committed already.
    ///
    /// That is not allowed if the setting `require_xid` names one of the written tables.
    fn may_commit_late(&self, error: &CommitError, locks: &Locks) -> bool {
        let CommitError::Call(error) = error else { return false };
        matches!(**error, CallError::Refused(Refusal::Finished { status: TxStatus::Committed, .. }))
            && !locks.tables().into_iter().any(|table| self.rules.may_require_xid_in(table))
    }

    /// Commits a late write, without an undo record. The global transaction has committed since the session was bound to it.
    async fn commit_late(&mut self, branch: BranchId, locks: Locks) -> Result<CommitOutcome, CommitError> {
        // Like any local write, it must wait until its rows have no global lock. It has no xid.
        let check = LockRequest { locks, ..LockRequest::default() }.into_request(
            self.backend,
            None,
            self.session,
            self.lock_wait,
        );
        let checked = self.local.waiter().wait_unless_brief(self.coordinator.check(check)).await;

        // The outer error means that the session has stopped waiting. The inner one comes from the coordinator.
        let error = match checked {
            Err(stopped) => stopped.into(),
            Ok(Err(error)) => CommitError::Call(Box::new(error)),
            Ok(Ok(())) => match self
                .local
                .commit(&UndoRows { xid: self.xid, branch, parts: Vec::new(), prepare: None })
                .await
            {
                Ok(CommitAttempt::Done(reply) | CommitAttempt::Unconfirmed(reply)) => {
                    self.backend.metrics().late_writes.inc();
                    return Ok(CommitOutcome::Committed(reply));
                }
                Ok(CommitAttempt::Refused(error)) => CommitError::Database(error),
                Ok(CommitAttempt::LostBefore) => CommitError::Lost,
                Ok(CommitAttempt::InDoubt) | Err(_) => CommitError::InDoubt,
            },
        };
        self.local.roll_back_local_transaction().await;
        Err(error)
    }

    pub(crate) fn report_failed(&self, id: BranchId) -> impl Future<Output = ()> + Send + use<'a, L> {
        Box::pin(self.write_log.branch_failed(self.xid, id))
    }

    /// Registers the branch with these locks, and builds its undo record. Unless `after` has the after images, they are read
    /// meanwhile. `key` is the secret that will sign the record, and the coordinator keeps it for the undo.
    async fn register(
        &mut self,
        branch: &mut Branch<L::Specific>,
        key: UndoKey,
        locks: Locks,
        after: Option<AfterImages>,
    ) -> Result<UndoRecord, Failure> {
        // List the tables in `atone.enlisted` first. Without a coordinator, a local write learns there that a table may have
        // global locks.
        for table in locks.tables() {
            let recorded = self.backend.record_enlisted(table, self.primary).await;
            recorded.map_err(|error| Failure::unregistered(CommitError::Backend(error)))?;
        }

        // Send the request. Meanwhile read the after images, and check that the tables' definitions have not changed.
        failpoint::reach("proxy.before_register").await;
        let request = self.request(branch.id, key, locks);
        let coordinator = self.coordinator;
        let metrics = self.backend.metrics();
        let mut register = pin!(async {
            let begun = Instant::now();
            let answer = coordinator.register(request).await;
            metrics.register.observe(begun.elapsed());
            answer
        });
        let read_database = async {
            let locked = Instant::now();
            let after = match after {
                Some(after) => Ok(after),
                None => self.local.images(branch).await,
            };
            (after, self.local.changed_table(branch, locked).await)
        };
        let mut early_answer = None;
        let (after, changed_table) = {
            let mut read_database = pin!(read_database);
            loop {
                tokio::select! {
                    answer = &mut register, if early_answer.is_none() => early_answer = Some(answer),
                    results = &mut read_database => break results,
                }
            }
        };

        // Wait for the coordinator's answer.
        let answer = match early_answer {
            Some(answer) => answer,
            // Register is waiting for locks. A client that disconnects leaves the queue.
            None => self.local.waiter().wait_unless_brief(register).await.map_err(Failure::registered)?,
        };
        answer.map_err(Failure::of_request)?;
        failpoint::reach("proxy.after_register").await;

        self.undo_record(branch, after, changed_table).await.map_err(Failure::registered)
    }

    /// Builds the undo record. If a table was altered, its images must first be read again.
    async fn undo_record(
        &mut self,
        branch: &mut Branch<L::Specific>,
        after: Result<AfterImages, CommitError>,
        changed_table: Result<Option<String>, BackendError>,
    ) -> Result<UndoRecord, CommitError> {
        let after = match changed_table.map_err(CommitError::Backend)? {
            None => after?,
            // The changed definition probably explains why the images could not be read.
            Some(table) if after.is_err() => return Err(CommitError::Changed(table)),
            Some(table) => {
                Box::pin(self.local.recapture(branch)).await?.ok_or(CommitError::Changed(table))?
            }
        };

        // Fail if a statement has changed a row that the branch does not have.
        changed_rows::confirm(branch, &after)?;
        record(branch, after, self.backend.counters())
    }

    /// Builds the Register request for these locks.
    fn request(&self, branch: BranchId, key: UndoKey, mut locks: Locks) -> Register {
        // A counter update takes only a shared lock, but a read finds a table's writers by their exclusive keys. So each table
        // with such locks also gets an invented exclusive key, which conflicts with no other branch.
        mark_counter_tables(&mut locks, branch);
        let [keys, shared] = locks.into_keys(self.backend.counters());
        Register {
            xid: self.xid,
            branch,
            resource: self.backend.name().to_owned(),
            // The *lineage* is a random id that tells this database from others of the same name.
            lineage: Some(self.backend.lineage()),
            undo_key: Some(key),
            keys,
            shared,
            wait: self.lock_wait,
            session: self.session,
        }
    }

    /// Signs the undo record, inserts it in parts that fit the server's limits, and commits.
    async fn commit(
        &mut self,
        branch: &Branch<L::Specific>,
        key: UndoKey,
        record: &UndoRecord,
    ) -> Result<CommitOutcome, CommitError> {
        // `environment` has what the undo needs to know of the writer's session.
        let Branch { id, environment, .. } = branch;
        let id = *id;
        let largest_row =
            record.changes.iter().filter_map(|c| c.before.as_ref()).map(Row::size).max().unwrap_or(0);
        let signer =
            Signer { xid: self.xid, branch: id, resource: self.backend.name(), key: SigningKey::Known(key) };
        let bytes = signer.sign(record.encode_with(environment));
        let parts: Vec<&[u8]> = bytes.chunks(self.local.part_limit().clamp(1024, PART_LIMIT)).collect();
        if largest_row > self.local.row_limit() || parts.len() > PARTS_LIMIT {
            return Err(self.roll_back(id, Failure::registered(CommitError::TooLarge)).await);
        }
        let outcome = self.end(UndoRows { xid: self.xid, branch: id, parts, prepare: None }).await?;

        // Report the changed columns, so that statements on other columns can ignore this branch. This travels in the same frame
        // as the report of the commit, which `end` has queued.
        let tables = overwritten_tables(record, &branch.tables);
        self.coordinator.report_changes(BranchChanges { xid: self.xid, branch: id, tables });
        Ok(outcome)
    }

    /// Commits or prepares a registered branch, and reports the outcome.
    pub(crate) async fn end(&mut self, undo: UndoRows<'_>) -> Result<CommitOutcome, CommitError> {
        let id = undo.branch;
        failpoint::reach("proxy.before_local_commit").await;
        let begun = Instant::now();
        let committing = self.local.commit(&undo).await;
        self.backend.metrics().commit.observe(begun.elapsed());
        failpoint::reach("proxy.after_local_commit").await;

        // Describe the branch for operators. This travels in one frame with the report of its outcome, and is not awaited.
        self.coordinator.report_details(self.activity.describe_branch(self.xid, id));
        match committing {
            Ok(CommitAttempt::Done(answer)) => {
                self.report_committed(id, self.primary);
                Ok(CommitOutcome::Committed(answer))
            }
            Ok(CommitAttempt::Unconfirmed(answer)) => {
                self.write_log.note_commit(Some(id));

                // The commit may yet be lost, so it is not reported. The coordinator must find the outcome by a guard insert.
                self.coordinator.report_unconfirmed(self.xid, id);
                Ok(CommitOutcome::Committed(answer))
            }
            Ok(CommitAttempt::Refused(error)) => {
                self.local.roll_back_local_transaction().await;
                self.report_failed(id).await;
                Err(Box::pin(self.explain(error)).await)
            }
            Ok(CommitAttempt::LostBefore) => {
                self.report_failed(id).await;
                Err(CommitError::Lost)
            }
            Ok(CommitAttempt::InDoubt) | Err(_) => {
                self.coordinator.report_unconfirmed(self.xid, id);
                self.resolve_in_doubt(id, undo.prepare.is_some()).await
            }
        }
    }

    /// The error for a refused local commit. A duplicate key in the undo log means that a global rollback has placed the guard
    /// row first.
    async fn explain(&mut self, error: ServerError) -> CommitError {
        let is_duplicate_key = error.code == DUPLICATE_KEY || error.message().contains("undo_log_pkey");
        if is_duplicate_key
            && let Ok(Some((status, reason))) = self.coordinator.status(self.xid).await
            && status != TxStatus::Active
        {
            return CommitError::Call(Box::new(CallError::Refused(Refusal::Finished { status, reason })));
        }
        CommitError::Database(error)
    }

    /// Tells the coordinator that the branch has committed locally. The report is valid only for `primary`, the server that
    /// acknowledged the COMMIT.
    fn report_committed(&self, id: BranchId, primary: &str) {
        self.write_log.note_commit(Some(id));
        self.coordinator.report_committed(self.xid, id, self.backend.name(), primary);
    }

    /// The reply to COMMIT was lost. The guard insert reveals the outcome, or decides it.
    async fn resolve_in_doubt(&mut self, id: BranchId, is_xa: bool) -> Result<CommitOutcome, CommitError> {
        let xid = self.xid;
        let asked = Instant::now();
        tracing::warn!(%xid, branch = %id, resource = self.backend.name(), "the reply to a local COMMIT was lost; resolving the in-doubt branch");
        while asked.elapsed() < IN_DOUBT_LIMIT {
            // `probe` finds the current primary first. After a failover the old server must not be asked, even if it still
            // replies.
            let resolved = async {
                self.backend.probe().await?;
                match is_xa {
                    true => Box::pin(xa::resolve(self.backend, xid, id)).await,
                    false => resolve(self.backend, xid, id).await,
                }
            };
            match tokio::time::timeout(IN_DOUBT_LIMIT, resolved).await {
                Ok(Ok((Probe::Committed, primary))) => {
                    self.report_committed(id, &primary);
                    return Ok(CommitOutcome::CommittedWithoutReply);
                }
                // A guard row is in place, or the branch has been undone. Either way its changes are not in the database.
                Ok(Ok((Probe::Guarded | Probe::Undone, primary))) => {
                    // The global transaction may have committed meanwhile, which deletes the undo record. The leader commits it
                    // only after every registered branch has committed locally, so this branch has then committed too.
                    match self.coordinator.status(xid).await {
                        Ok(Some((TxStatus::Committed, _))) => {
                            return Ok(CommitOutcome::CommittedWithoutReply);
                        }
                        Ok(_) => {}
                        Err(_) => {
                            tokio::time::sleep(atone_proxy_database::RETRY_PAUSE).await;
                            continue;
                        }
                    }
                    // If the primary has changed, the coordinator resolves the branch there itself.
                    if *primary == *self.primary {
                        self.report_failed(id).await;
                    }
                    return Err(CommitError::LostUncommitted);
                }
                Ok(Err(error)) => {
                    tracing::debug!(%xid, branch = %id, %error, "the branch is still in doubt");
                    tokio::time::sleep(atone_proxy_database::RETRY_PAUSE).await;
                }
                Err(_) => break,
            }
        }
        Err(CommitError::InDoubt)
    }
}

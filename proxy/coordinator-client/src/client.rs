//! The proxy's client for the coordinator: requests, branch reports and phase-two tasks.
//!
//! All calls share one stream, and calls that are ready together travel in one frame. Every request is
//! idempotent, so after a broken connection it is sent again under the same id to the current leader. The
//! proxy, not this module, decides what an outcome means to a session. A coordinator in the same process is
//! called directly: see `embedded`.
//!
//! A *resource* is a database under its configured name. The *lock view* is this proxy's copy of the global locks, which the
//! leader keeps up to date over the same stream. Before a leader's stream is used, the *verifier* checks against the databases
//! that its Raft log has not lost entries.

mod call;
mod closed_tables;
mod cluster;
mod connection;
mod decisions;
mod embedded;
mod enlistment;
mod failed_writes;
mod holds;
mod open_branches;
mod outgoing;
mod owners;
mod primaries;
mod probe;
mod pushed;
mod reservations;
mod targets;
mod undecided;
mod view;

use atone_protocol::activity::{Details, SessionInfo, SessionRequest};
use atone_protocol::coverage::CoverageEntry;
use atone_protocol::embedded::Embedded;
use atone_protocol::log_position::{LogPosition, LogVerifier};
use atone_protocol::reservations::MAX_WAIT_WITH_ROW_LOCKS;
use atone_protocol::tls::Tls;
use atone_protocol::{
    Bound, CancelledSession, Check, CheckRead, DeadlockRequest, Register, Resource, RowLockWait, Task,
    TaskId, TaskOutcome,
    messages::{Answer, FromProxy, Request},
};
use atone_protocol::{BranchId, Refusal, TxStatus, Xid};
pub use call::Call;
pub use closed_tables::ClosedTables;
use connection::Connection;
use outgoing::Outgoing;
use primaries::Primaries;
pub use probe::{Probed, accepts, probe};
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::Instant;
pub use view::{AfterRead, DatabaseView, EndingBranch, ReadEnd, Reserving};

/// Maximum concurrent calls. Further calls wait for a slot within their own timeout.
const CALLS: usize = 8192;
/// Capacity of the queue to the connection's writer.
const QUEUE: usize = 4096;
/// Capacity of the task queue. Further tasks are reported back as `Retry`.
const TASKS: usize = 1024;
/// Capacity of the queue of deadlock requests. Further ones are dropped; the coordinator repeats those it
/// still needs.
const DEADLOCK_REQUESTS: usize = 256;
/// Maximum size of a request. A larger one would break the stream for all sessions.
pub(crate) const MAX_REQUEST: usize = 16 << 20;

/// Timeout of a call, including retries.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The registration of a branch may take this much longer for each key. A large branch could otherwise time out on busy
/// coordinators, although they go on to register it.
const TIMEOUT_PER_KEY: Duration = Duration::from_micros(200);
/// Timeout of a commit or rollback, which may have to query databases.
const DECISION_TIMEOUT: Duration = Duration::from_secs(15);

/// The coordinators' addresses and the proxy's identity.
#[derive(Debug, Clone)]
pub struct ClientOptions {
    /// `host:port` of each coordinator.
    pub coordinators: Vec<String>,
    /// This proxy's name, for logs.
    pub proxy: String,
    /// The databases this proxy serves, with their current primaries.
    pub resources: Vec<Resource>,
    /// The client certificate, if the coordinators require one.
    pub tls: Option<Arc<Tls>>,
    /// The tenant, a group of proxies that see only each other's transactions. Empty: no tenant.
    pub tenant: String,
}

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The coordinator refused the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No answer arrived in time. **The outcome is unknown.**
    #[error("{0}")]
    Unavailable(String),
}

/// A handle on the coordinator; cheap to clone.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Outgoing>,
}

/// Answers an operator's request for sessions. It runs in the connection's task, so it must not block.
pub type SessionHandler = Box<dyn Fn(&SessionRequest) -> Vec<SessionInfo> + Send + Sync>;

/// Like [`SessionHandler`], for `atone coverage`, which lists the counted writes with and without an xid.
pub type CoverageHandler = Box<dyn Fn() -> Vec<CoverageEntry> + Send + Sync>;

/// The phase-two tasks assigned to this proxy.
pub struct Tasks(mpsc::Receiver<Task>);

impl Tasks {
    /// The next task; `None` when the connection's future has ended.
    pub async fn next(&mut self) -> Option<Task> {
        self.0.recv().await
    }
}

/// The coordinator's requests to this proxy for deadlock detection.
pub struct DeadlockRequests(mpsc::Receiver<DeadlockRequest>);

impl DeadlockRequests {
    /// The next request; `None` when the connection's future has ended.
    pub async fn next(&mut self) -> Option<DeadlockRequest> {
        self.0.recv().await
    }
}

/// Drives a client's connection. It keeps the unanswered calls, so they survive if `run` panics and is called again.
pub struct Driver(Connection);

impl Driver {
    /// Connects and reconnects while any clone of the client lives.
    pub async fn run(&mut self) {
        self.0.run().await;
    }
}

/// The state that all clones of a client and their connection share.
struct Shared {
    /// The configured addresses, for error messages.
    addresses: String,
    connected: AtomicBool,
    /// When the last stream ended, or the client was created.
    disconnected_at: Mutex<Instant>,
    /// Why the last connection attempt failed.
    trouble: Mutex<String>,
    /// The next id for a call or a reservation.
    ids: AtomicU64,
    /// Limits the concurrent calls to `CALLS`.
    calls: Semaphore,
    /// The served databases, and which server is the primary of each.
    primaries: Primaries,
    /// The cluster's time and members.
    learned: cluster::Learned,
    /// The tables for which DDL is queued or running.
    closed_tables: closed_tables::Registry,
    /// The local transactions that have written under an xid and have not ended.
    open_branches: open_branches::Registry,
    /// The ids of the application processes that are alive, as this proxy's sessions have announced them. See `begin_as`.
    owners: owners::Owners,
    /// The lock view.
    view: Arc<view::SharedView>,
    /// The reservations that this proxy has granted from its lock view, without waiting for the leader.
    holds: holds::Holds,
    /// Signalled when the stream must be reopened. Its first message, the *hello*, tells the leader which databases this proxy
    /// serves.
    reconnect: Notify,
    /// The latest log position that the coordinators reported.
    log: Mutex<Option<LogPosition>>,
    verifier: OnceLock<LogVerifier>,
    /// The coordinator in this process, if there is one.
    embedded: OnceLock<Embedded>,
    /// The open stream to the embedded coordinator, if there is one.
    slot: embedded::Slot,
    /// This and the next two fields answer an operator's requests about sessions, coverage and the outbox.
    sessions: OnceLock<SessionHandler>,
    coverage: OnceLock<CoverageHandler>,
    outbox: OnceLock<targets::OutboxHandler>,
    /// The databases' check of the current leader's log has passed.
    verified: AtomicBool,
    /// `Client::restrict_commits` has been called.
    restricts_commits: AtomicBool,
    /// The number of requests that were sent again, by `RetryReason`.
    repeated: [AtomicU64; RETRY_REASONS.len()],
}

/// Why a request was sent again.
#[derive(Clone, Copy)]
enum RetryReason {
    Lost,
    NotLeader,
    Unavailable,
}

const RETRY_REASONS: [&str; 3] = ["connection lost", "not the leader", "unavailable"];

impl Shared {
    fn disconnected_at(&self) -> MutexGuard<'_, Instant> {
        self.disconnected_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn trouble(&self) -> MutexGuard<'_, String> {
        self.trouble.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn log(&self) -> MutexGuard<'_, Option<LogPosition>> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the leader's applied log index.
    fn note_applied(&self, applied: u64) {
        if let Some(log) = self.log().as_mut() {
            log.entry = log.entry.max(applied);
        }
    }

    /// Reads the log index of an embedded leader. A remote one sends it with each frame.
    fn read_embedded_position(&self) {
        let applied = self.slot.leader().as_ref().map(|leader| leader.applied());
        self.note_applied(applied.unwrap_or_default());
    }

    fn count_retries(&self, why: RetryReason, requests: usize) {
        self.repeated[why as usize].fetch_add(requests as u64, Ordering::Relaxed);
    }
}

impl Client {
    /// Returns a client, its two inbound queues, and the future that drives the connection while any clone of
    /// the client lives.
    pub fn new(
        options: ClientOptions,
    ) -> (Self, Tasks, DeadlockRequests, impl Future<Output = ()> + Send + 'static) {
        let (client, tasks, deadlock_requests, mut driver) = Self::with_driver(options);
        (client, tasks, deadlock_requests, async move { driver.run().await })
    }

    /// Like [`Self::new`], for a caller that restarts the connection after a panic.
    pub fn with_driver(options: ClientOptions) -> (Self, Tasks, DeadlockRequests, Driver) {
        let shared = Arc::new(Shared {
            addresses: options.coordinators.join(", "),
            connected: AtomicBool::new(false),
            disconnected_at: Mutex::new(Instant::now()),
            trouble: Mutex::default(),
            ids: AtomicU64::new(1),
            calls: Semaphore::new(CALLS),
            primaries: Primaries::new(&options.resources),
            open_branches: open_branches::Registry::new(),
            owners: owners::Owners::new(&options.proxy),
            view: Arc::new(view::SharedView::new()),
            holds: holds::Holds::default(),
            reconnect: Notify::new(),
            closed_tables: closed_tables::Registry::default(),
            log: Mutex::default(),
            learned: cluster::Learned::default(),
            verifier: OnceLock::new(),
            embedded: OnceLock::new(),
            slot: embedded::Slot::default(),
            sessions: OnceLock::new(),
            coverage: OnceLock::new(),
            outbox: OnceLock::new(),
            verified: AtomicBool::new(false),
            restricts_commits: AtomicBool::new(false),
            repeated: Default::default(),
        });
        let (queue, outgoing) = mpsc::channel(QUEUE);
        let (tasks, received) = mpsc::channel(TASKS);
        let (deadlock_requests, requested) = mpsc::channel(DEADLOCK_REQUESTS);

        // The connection gets only a weak sender of the queue, so that it ends with the last clone of the client.
        let connection = Connection::new(
            options,
            Arc::clone(&shared),
            (queue.downgrade(), outgoing),
            pushed::Queues { tasks, deadlock_requests },
        );
        (Self { shared, queue }, Tasks(received), DeadlockRequests(requested), Driver(connection))
    }

    /// Begins a global transaction under an xid that the caller generated.
    pub async fn begin(&self, xid: Xid, name: &str, timeout: Duration) -> Result<(), CallError> {
        let request = Request::Begin { xid, name: name.to_owned(), timeout };
        match self.call(request, TIMEOUT).await? {
            Answer::Done => Ok(()),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Like [`Self::begin`], but returns as soon as the leader knows the transaction, before it is logged. If that leader fails
    /// within a few milliseconds, the next one does not know the xid until this client has reached it, and has sent the begin
    /// again.
    pub async fn begin_pipelined(&self, xid: Xid, name: &str, timeout: Duration) -> Result<(), CallError> {
        self.begin_as("", None, xid, name, timeout).await
    }

    /// Like [`Self::begin_pipelined`], and names the account that begins. That matters only after [`Self::restrict_commits`]. An
    /// [owner](atone_protocol::owners) is the id of an application process. The leader rolls the transaction back if that process
    /// ends first.
    pub async fn begin_as(
        &self,
        account: &str,
        owner: Option<&str>,
        xid: Xid,
        name: &str,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let creator = if self.restricts_commits() { account.to_owned() } else { String::new() };
        let owner = owner.unwrap_or_default().to_owned();
        match self
            .call(Request::PipelinedBegin { xid, name: name.to_owned(), timeout, creator, owner }, TIMEOUT)
            .await?
        {
            Answer::Accepted | Answer::Done => Ok(()),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Registers a branch and takes its locks. Returns its sequence number, which is its place among the transaction's branches.
    /// Dropping the future leaves the lock queue; it is then unknown whether the branch is registered.
    pub async fn register(&self, register: Register) -> Result<u64, CallError> {
        let keys = (register.keys.len() + register.shared.len()) as u32;
        let budget = TIMEOUT + TIMEOUT_PER_KEY * keys + register.wait.min(MAX_WAIT_WITH_ROW_LOCKS);
        match self.call(Request::Register(register), budget).await? {
            Answer::Registered(sequence) => Ok(sequence),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Waits until no other transaction holds these keys, without locking them. The leader answers by a linearizable read.
    pub async fn check(&self, check: Check) -> Result<(), CallError> {
        let budget = TIMEOUT + check.wait.min(MAX_WAIT_WITH_ROW_LOCKS);
        match self.call(Request::Check(check), budget).await? {
            Answer::Done => Ok(()),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Waits until the transactions whose changes a read has seen are decided, or until one of them has made the read invalid.
    /// The lock view then shows which.
    pub async fn check_read(&self, check: CheckRead) -> Result<(), CallError> {
        let budget = TIMEOUT + check.wait;
        match self.call(Request::CheckRead(check), budget).await? {
            Answer::ReadChecked => Ok(()),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Reports that a branch did not commit locally and never will.
    pub async fn failed(&self, xid: Xid, branch: BranchId) -> Result<(), CallError> {
        match self.call(Request::Failed { xid, branch }, TIMEOUT).await? {
            Answer::Done => Ok(()),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Reports that a branch is locally committed on the server `primary`. The report is not awaited and is dropped while
    /// disconnected: the coordinator resolves an unreported branch through its database.
    pub fn report_committed(&self, xid: Xid, branch: BranchId, resource: &str, primary: &str) {
        if self.connected() {
            let resource = resource.to_owned();
            let primary = primary.to_owned();
            let report = FromProxy::BranchReport { xid, branch, resource, primary };
            self.send_or_drop(report);
        }
    }

    /// Reports that phase one of a registered branch has ended, and that no [`Self::report_committed`] will follow. A global
    /// commit then need not wait for that report.
    pub fn report_unconfirmed(&self, xid: Xid, branch: BranchId) {
        self.send_or_drop(FromProxy::Unconfirmed((xid, branch)));
    }

    /// Describes a branch or a begin for operators. It is not awaited, and is dropped unless the queue has room to spare.
    pub fn report_details(&self, details: Details) {
        if self.connected() && self.queue.capacity() > QUEUE / 2 {
            self.send_or_drop(FromProxy::Details(details));
        }
    }

    /// Sets the handler that lists and ends sessions for operators. Without one, the proxy reports no sessions.
    pub fn set_session_handler(&self, handler: SessionHandler) {
        let _ = self.shared.sessions.set(handler);
    }

    /// Sets the handler that lists the counted writes. Without one, the proxy reports no writes.
    pub fn set_coverage_handler(&self, handler: CoverageHandler) {
        let _ = self.shared.coverage.set(handler);
    }

    /// Commits. Returns `Committed`, or a refusal with the actual outcome.
    pub async fn commit(&self, xid: Xid) -> Result<TxStatus, CallError> {
        self.commit_as("", xid).await
    }

    /// Like [`Self::commit`]. `by` names who decides, for the transaction's *timeline*, the list of its events that operators
    /// see. After `restrict_commits`, a non-empty `by` must be the account that has begun the transaction.
    pub async fn commit_as(&self, by: &str, xid: Xid) -> Result<TxStatus, CallError> {
        let only_own = !by.is_empty() && self.restricts_commits();
        match self.call(Request::Commit { xid, by: by.to_owned(), only_own }, DECISION_TIMEOUT).await? {
            Answer::Status(status, _) => Ok(status),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Rolls back and waits up to `wait` for the branches. Returns `RolledBack`, `RollingBack` or `Blocked`.
    pub async fn rollback(&self, xid: Xid, reason: &str, wait: Duration) -> Result<TxStatus, CallError> {
        self.rollback_as("", xid, reason, wait).await
    }

    /// Like [`Self::rollback`], and names who decides in the timeline.
    pub async fn rollback_as(
        &self,
        by: &str,
        xid: Xid,
        reason: &str,
        wait: Duration,
    ) -> Result<TxStatus, CallError> {
        let request = Request::Rollback { xid, reason: reason.to_owned(), by: by.to_owned(), wait };
        match self.call(request, DECISION_TIMEOUT + wait).await? {
            Answer::Status(status, _) => Ok(status),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// The status of a transaction and its reason; `None` if the coordinator does not know it.
    pub async fn status(&self, xid: Xid) -> Result<Option<(TxStatus, String)>, CallError> {
        self.ask_status(Request::StatusOf { xid }).await
    }

    /// Like [`Self::status`], for a session that is about to work under this xid. `Active` is only advice: a leader that has just
    /// been replaced may give it. That is safe, because the registration of the branch checks the status again.
    pub async fn status_for_join(&self, xid: Xid) -> Result<Option<(TxStatus, String)>, CallError> {
        self.ask_status(Request::StatusForJoin { xid }).await
    }

    async fn ask_status(&self, request: Request) -> Result<Option<(TxStatus, String)>, CallError> {
        match self.call(request, TIMEOUT).await {
            Ok(Answer::Status(status, reason)) => Ok(Some((status, reason))),
            Ok(answer) => Err(self.unexpected(&answer)),
            Err(CallError::Refused(Refusal::Unknown)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the set of served databases. This reopens the stream, and pending calls are sent again.
    pub fn serve(&self, resources: &[Resource]) {
        self.shared.primaries.serve(resources);
        self.shared.reconnect.notify_one();
    }

    /// Sets the check that a leader's log must pass before its stream is used. Call it before the connection
    /// starts.
    pub fn set_verifier(&self, verifier: LogVerifier) {
        let _ = self.shared.verifier.set(verifier);
    }

    /// From now on, each begin records its account, and only that account can commit the transaction, through whichever proxy.
    /// This proxy's accounts also cannot commit a transaction that has recorded no account.
    pub fn restrict_commits(&self) {
        self.shared.restricts_commits.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::restrict_commits`] was called.
    pub fn restricts_commits(&self) -> bool {
        self.shared.restricts_commits.load(Ordering::Relaxed)
    }

    /// Reopens the stream and repeats the check of the leader's log.
    pub fn reverify(&self) {
        self.shared.verified.store(false, Ordering::Release);
        self.shared.reconnect.notify_one();
    }

    /// The latest log position that the coordinators reported; `None` before the first connection.
    pub fn log_position(&self) -> Option<LogPosition> {
        self.shared.read_embedded_position();
        self.shared.log().clone()
    }

    /// The number of requests that were sent again, by reason.
    pub fn retries(&self) -> [(&'static str, u64); RETRY_REASONS.len()] {
        std::array::from_fn(|at| (RETRY_REASONS[at], self.shared.repeated[at].load(Ordering::Relaxed)))
    }

    /// Reports that a statement starts or stops waiting for row locks in its database. Dropped while
    /// disconnected: the proxy repeats such reports.
    pub fn report_row_wait(&self, stuck: RowLockWait) {
        if self.connected() {
            self.send_or_drop(FromProxy::RowLockWait(stuck));
        }
    }

    /// Reports which global transaction a connection is bound to, if any. Dropped while disconnected: the
    /// coordinator asks again if it needs to know.
    pub fn report_binding(&self, bound: Bound) {
        if self.connected() {
            self.send_or_drop(FromProxy::Bound(bound));
        }
    }

    /// Tells the other proxies of a database that a client has cancelled a session's statement. If the message is lost, the
    /// statement goes on, as it may after any cancel request.
    pub fn report_cancel(&self, cancelled: CancelledSession) {
        if self.connected() {
            self.send_or_drop(FromProxy::Cancel(cancelled));
        }
    }

    /// Reports a task's outcome and the primary it ran on. A lost report is harmless: the task is sent again.
    pub fn report(&self, task: TaskId, outcome: TaskOutcome, primary: &str) {
        let primary = primary.to_owned();
        if self.try_send(FromProxy::Report { task, outcome, primary }).is_some() {
            tracing::warn!(task = task.0, "task report dropped: the queue to the coordinator is full");
        }
    }

    /// Whether a coordinator is connected now.
    pub fn connected(&self) -> bool {
        self.shared.connected.load(Ordering::Acquire)
    }

    /// How long this proxy has had no leader; `None` while it has one.
    pub fn outage(&self) -> Option<Duration> {
        (!self.connected()).then(|| self.shared.disconnected_at().elapsed())
    }

    /// Why the last connection attempt failed; `None` while connected or before the first attempt.
    pub fn trouble(&self) -> Option<String> {
        Some(self.shared.trouble().clone()).filter(|why| !self.connected() && !why.is_empty())
    }
}

//! `Leader`, which is the work of the node that leads the cluster. Its memory has the lock queue, deadlock detection, branch
//! reports and phase-two scheduling.
//!
//! Nothing here is replicated or authoritative. Each new leader rebuilds it from the *state*, which is the replicated state
//! machine. Lock order, without exception: the state's lock, then `memory`'s, then `activity`'s. None is held over an await.
//!
//! Each proxy keeps a *view*, which is a copy of its databases' global locks. The *feed* is the stream of events that updates it.
//! A *lease* on a view is the leader's promise to answer no Register before that proxy has acknowledged it. A *Register* is the
//! request with which a branch takes its global locks.
//!
//! # Floors
//!
//! The modules are in layers, the *floors*, listed here from the top. A module imports only from the floors below its own. `mod`
//! stands for this file.
//!
//! 1. `driver`, `requests`: the background tasks, and the handlers of requests that change or wait for transactions.
//! 2. `feed_requests`, `liveness`, `operators`, `primaries`, `streams`, `upgrade`: the other handlers.
//! 3. `mod`: [`Leader`], which owns the parts below.
//! 4. `memory`, `observations`: the parts behind the two large locks.
//! 5. `locks`: the wait queues and the wait-for graph.
//! 6. `accepted`, `failing_calls`, `leases`, `origins`, `proxies`, `seata_tables`, `seata_tasks`, `shared_event`: parts that know
//!    no other.

mod accepted;
mod driver;
mod failing_calls;
mod feed_requests;
mod leases;
mod liveness;
mod locks;
mod memory;
mod observations;
mod operators;
mod origins;
mod primaries;
mod proxies;
mod requests;
mod seata_tables;
mod seata_tasks;
mod shared_event;
mod streams;
mod upgrade;

pub use locks::wait::{Actor, Wait, WaitKind};
pub use memory::feed::Delivery;
pub use observations::Sample;
pub use operators::{
    counts::{ProxyInfo, Waiting},
    sessions::FromProxies,
};
pub use origins::{Finished, Record};
pub use proxies::{SessionId, TaskTarget};
pub use requests::{LeaderRef, previews::BlockedUndo, resolve::Resolved, sagas::Saga, seata::SeataCall};
pub(crate) use seata_tables::SEATA_PREFIX;
pub use seata_tasks::{SeataOutcome, SeataTask, SeataTransport};
pub use shared_event::{SharedEvent, SharedSink};
pub use streams::Response;

use atone_protocol::log_position::LogPosition;
use atone_tc_server_raft::{
    clock::Clock,
    raft::{Environment, Node, Proposer},
    state::{Effects, State},
};
use atone_tc_server_targets::Targets;
use memory::Memory;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::sync::{Notify, mpsc, watch};

/// What the node hands to its current `Leader`. It outlives each period of leadership.
///
/// Its main part are the `Effects` of applied entries, such as decided transactions and freed locks, which wait for the
/// background task in `driver`. They are merged, and bounded by the applied proposals. The other fields are set by the process
/// around the node.
#[derive(Default)]
pub struct Inbox {
    effects: Mutex<Effects>,
    wake: Notify,
    /// The queue of finished transactions that are exported as OpenTelemetry traces.
    exporter: OnceLock<mpsc::Sender<Finished>>,
    /// The *targets*: the HTTP services and brokers that the coordinator calls. A service confirms or cancels its part of a
    /// transaction (TCC), or runs one of a series of steps (a saga). Both kinds can receive messages.
    targets: Mutex<Targets>,
    /// The way to the clients of Seata, another system for global transactions, whose library can use this coordinator.
    seata: OnceLock<SeataTransport>,
}

impl Inbox {
    /// Queues effects. Called as entries are applied, before any caller gets its reply.
    pub fn absorb(&self, effects: Effects) {
        self.effects.lock().unwrap_or_else(PoisonError::into_inner).merge(effects);
        self.wake.notify_one();
    }

    /// Sets the queue for finished transactions, once.
    pub fn export_to(&self, queue: mpsc::Sender<Finished>) {
        let _ = self.exporter.set(queue);
    }

    /// Sets or replaces the targets.
    pub fn set_targets(&self, targets: Targets) {
        targets.replace(&mut self.targets());
    }

    /// Sets the transport by which the leader sends requests to clients that speak Seata's protocol. It is set only once.
    pub fn set_seata_transport(&self, transport: SeataTransport) {
        let _ = self.seata.set(transport);
    }

    fn targets(&self) -> MutexGuard<'_, Targets> {
        self.targets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self) -> Effects {
        std::mem::take(&mut *self.effects.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// One period of leadership (a "run"). If this node leads again, it gets a new `Leader` with empty memory.
pub struct Leader {
    node: Arc<Node>,
    /// Writes entries to the Raft log, in this term.
    proposer: Proposer,
    /// A channel that is closed when leadership is lost. Raft's number of the term is in `proposer`.
    term: watch::Receiver<()>,
    inbox: Arc<Inbox>,
    memory: Mutex<Memory>,
    /// What is recorded for operators: current waits, rates, and the sessions behind branches.
    activity: Mutex<observations::Observations>,
    /// The requests to begin a transaction that were answered before they were logged, and are not in the state yet.
    accepted: accepted::Accepted,
    /// Locked for writing while the leadership is transferred. During that time no begin is answered before it is logged, because
    /// the successor would not know its xid.
    handover: tokio::sync::RwLock<()>,
    /// The calls of phase two that keep failing, for the health pages.
    failing_calls: failing_calls::FailingCalls,
    /// The proxies' leases on the sets of *enlisted* tables, in which global transactions may lock rows. The leases on views are
    /// in `memory`.
    leases: leases::Leases,
    /// Signalled when a proxy has connected or reported a primary.
    primary_reported: Notify,
    /// Signalled when a round of the succession, which chooses a database's next primary, may have ended.
    round_ended: watch::Sender<()>,
    /// Signalled when proxies have reported the outcomes of phase-two tasks, and those wait to be written to the log.
    reported: Notify,
    /// Signalled when calls to targets are due.
    due: Notify,
    /// Signalled when a proxy has acknowledged an event of its feed, or has given up a lease on its view.
    acknowledged: watch::Sender<()>,
    /// Signalled when such a lease begins.
    view_leased: Notify,
    clock: Arc<Clock>,
    /// The random id of this run. It tells the runs apart even when the same node leads again.
    run: u64,
    /// The index of the last log entry that was applied before this run.
    since: u64,
    /// The earlier runs, as far as they are known, each as its id and the applied index at its start. Proxies get them in the log
    /// position (`reached`).
    former: Vec<(String, u64)>,
}

impl Leader {
    /// Starts a run on a node that has applied its whole log, and resumes phase two of unfinished
    /// transactions.
    pub fn new(
        (node, proposer): (Arc<Node>, Proposer),
        inbox: Arc<Inbox>,
        environment: &Environment,
        term: watch::Receiver<()>,
        former: Vec<(String, u64)>,
    ) -> Arc<Self> {
        let memory = Mutex::new(Memory::new((environment.rng)()));
        let reported = Notify::new();
        let run = (environment.rng)();
        let since = node.applied();
        let clock = Arc::clone(&environment.clock);
        let leader = Arc::new(Self {
            node,
            proposer,
            term,
            inbox,
            memory,
            activity: Mutex::default(),
            accepted: accepted::Accepted::default(),
            handover: tokio::sync::RwLock::default(),
            failing_calls: failing_calls::FailingCalls::default(),
            leases: leases::Leases::default(),
            primary_reported: Notify::new(),
            round_ended: watch::Sender::default(),
            reported,
            due: Notify::new(),
            acknowledged: watch::Sender::default(),
            view_leased: Notify::new(),
            clock,
            run,
            since,
            former,
        });
        leader.with(|state, memory| {
            // Take over what the log says of earlier runs: which proxies may have local transactions open under an xid, and which
            // may still have leases. Create the tasks of unfinished transactions. Last, note which tables Seata's clients write.
            memory.open = memory::open_branches::OpenTable::new(state);
            memory.view_leases.inherit(state, tokio::time::Instant::now());
            for (xid, _) in state.unfinished() {
                memory.refresh(state, xid);
            }
            memory.table_writers.inherit(state, tokio::time::Instant::now());
        });
        leader
    }

    /// The node, for reading.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The last index applied during this run. Later entries belong to the next leader.
    pub fn applied(&self) -> u64 {
        let applied = self.node.applied_in(self.proposer.term());

        // A node that loses its majority and regains it leads again in the same term, with a new run. So the term is not enough.
        // `has_changed` fails once this run has ended.
        let applied = applied.filter(|_| self.term.has_changed().is_ok()).unwrap_or(self.since);
        // Raft's metrics lag slightly behind its replies.
        applied.max(self.proposer.answered())
    }

    /// The log position to report to proxies. They keep it, so that a coordinator whose data was restored from an older backup
    /// can be recognized.
    pub fn reached(&self) -> LogPosition {
        let cluster = self.node.cluster().to_string();
        let run = format!("{:016x}", self.run);
        LogPosition {
            cluster,
            entry: self.applied(),
            run,
            since: self.since,
            former: self.former.clone(),
            // The clusters from which this one was rebuilt. The gRPC service fills them in.
            predecessors: Vec::new(),
        }
    }

    /// The proposer for this term.
    pub fn proposer(&self) -> &Proposer {
        &self.proposer
    }

    /// Waits until leadership is lost.
    pub async fn leadership_lost(&self) {
        // Nothing is ever sent.
        let _ = self.term.clone().changed().await;
    }

    /// How far [`Self::now`] is ahead of this host's wall clock, in milliseconds.
    pub fn clock_skew(&self) -> i64 {
        self.clock.skew()
    }

    /// The cluster's time in Unix milliseconds.
    pub fn now(&self) -> u64 {
        self.clock.now()
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state and the memory, in that order, and runs `act`. It also sends what is pending for the proxies.
    ///
    /// Before `act`, the feed gets the transactions that applied entries have changed. So the proxies are told of released locks
    /// before `act` can use that knowledge. After `act`, they are sent the changed reservations, and the queries of deadlock
    /// detection.
    fn with<T>(&self, act: impl FnOnce(&State, &mut Memory) -> T) -> T {
        self.node.read(|state| {
            let memory = &mut *self.memory();
            for xid in self.node.take_changed() {
                memory.feed.sync(state, &memory.changes, xid);
            }
            let done = act(state, memory);
            memory.feed.send_reservations(&mut memory.waiters.reservations);
            memory.send_queries();
            done
        })
    }

    /// Sends the events of all entries that have been applied so far. Call it before an answer that follows an undo. If that
    /// answer reached the proxy before the undo's event, the session's next read would seem to have run before the undo.
    fn update_feed(&self) {
        self.with(|_, _| ());
    }
}

//! The leader's memory: the lock queue, deadlock detection, branch reports and phase-two scheduling.
//!
//! Nothing here is replicated or authoritative. Each new leader rebuilds it from the state. Lock order,
//! without exception: the state's lock, then `memory`'s, then `activity`'s. None is held over an await.

mod activity;
mod begin;
mod callbacks;
mod checks;
mod commit;
mod database_deadlock;
mod deadlock;
mod delivery_problems;
mod driver;
mod enlistment;
mod inspect;
mod jobs;
mod memory;
mod open_branches;
mod open_requests;
mod origins;
mod outboxes;
mod primaries;
mod proxies;
mod reads;
mod requests;
mod reservations;
mod reserve;
mod resolve;
mod rollback;
mod sagas;
mod seata;
mod sessions;
#[cfg(feature = "planted-bugs")]
mod stale;
mod streams;
mod succession;
mod tenants;
mod undecided;
mod upgrade;
mod wait;
mod waiters;

pub use activity::{Actor, Finished, Sample, Wait, WaitKind};
pub use memory::{ProxyInfo, Waiting};
pub use origins::Record;
pub use proxies::{SessionId, TaskTarget};
pub use requests::LeaderRef;
pub use resolve::Resolved;
pub use sagas::Saga;
pub use seata::{SeataCall, SeataOutcome, SeataTask, SeataTransport};
pub use sessions::Sessions;

use crate::clock::Clock;
use crate::raft::Environment;
use crate::raft::{Node, Proposer};
use crate::state::{Effects, State};
use crate::targets::Targets;
use atone_protocol::client::LogPosition;
use memory::Memory;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::sync::{Notify, mpsc, watch};

/// Effects of applied entries that wait for the driver. They are merged, and bounded by the applied
/// proposals.
#[derive(Default)]
pub struct Inbox {
    effects: Mutex<Effects>,
    wake: Notify,
    exporter: OnceLock<mpsc::Sender<Finished>>,
    targets: Mutex<Targets>,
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

    /// Sets the way to Seata's clients, once.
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
    proposer: Proposer,
    /// Closed when leadership is lost.
    term: watch::Receiver<()>,
    inbox: Arc<Inbox>,
    memory: Mutex<Memory>,
    activity: Mutex<activity::Observations>,
    accepted: begin::Accepted,
    failing_calls: delivery_problems::FailingCalls,
    leases: enlistment::Leases,
    primaries: primaries::Signals,
    /// Signalled when task reports wait to be proposed.
    reported: Notify,
    /// Signalled when calls to targets are due.
    due: Notify,
    clock: Arc<Clock>,
    /// Random id of this run. Undo counts of different runs cannot be compared.
    run: u64,
    /// The applied index at the start of this run.
    since: u64,
    /// The earlier runs, as far as they are known.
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
        let (reported, run, since) = (Notify::new(), (environment.rng)(), node.applied());
        let clock = Arc::clone(&environment.clock);
        let leader = Arc::new(Self {
            node,
            proposer,
            term,
            inbox,
            memory,
            activity: Mutex::default(),
            accepted: begin::Accepted::default(),
            failing_calls: delivery_problems::FailingCalls::default(),
            leases: enlistment::Leases::default(),
            primaries: primaries::Signals::default(),
            reported,
            due: Notify::new(),
            clock,
            run,
            since,
            former,
        });
        leader.with(|state, memory| {
            memory.open = open_branches::OpenTable::new(state);
            for (xid, _) in state.unfinished() {
                memory.refresh(state, xid);
            }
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
        // A node may lead twice in one term.
        let applied = applied.filter(|_| self.term.has_changed().is_ok()).unwrap_or(self.since);
        // Raft's metrics lag slightly behind its replies.
        applied.max(self.proposer.answered())
    }

    /// The log position to report to proxies.
    pub fn reached(&self) -> LogPosition {
        let (cluster, run) = (self.node.cluster().to_string(), format!("{:016x}", self.run));
        LogPosition {
            cluster,
            entry: self.applied(),
            run,
            since: self.since,
            former: self.former.clone(),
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

    /// Unix time in milliseconds.
    pub fn now(&self) -> u64 {
        self.clock.now()
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state and the memory, in that order.
    fn with<T>(&self, act: impl FnOnce(&State, &mut Memory) -> T) -> T {
        self.node.read(|state| {
            let mut memory = self.memory();
            let done = act(state, &mut memory);
            memory.send_queries();
            done
        })
    }
}

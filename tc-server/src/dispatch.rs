//! The leader's memory and what it drives: waiters for locks, hints, and the tasks of phase two.
//!
//! Nothing here is replicated and nothing here is true by itself: all of it is rebuilt from the state after a start.
//! Lock order, without exception: the state's, then `memory`'s; neither is ever held over an await.

mod checks;
mod commit;
mod deadlock;
mod drive;
mod errands;
mod jobs;
mod looks;
mod memory;
mod proxies;
mod reads;
mod requests;
mod resolve;
#[cfg(feature = "planted-bugs")]
mod stale;
mod tenants;
mod turn;
mod waiters;

pub use memory::Waiting;
pub use proxies::{Home, SessionId};
pub use requests::Caller;
pub use resolve::Resolved;

use crate::clock::Clock;
use crate::outside::Outside;
use crate::raft::{Node, Proposer};
use crate::state::{Effects, State};
use atone_protocol::client::Reached;
use memory::Memory;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, watch};

/// Where applied effects wait for the driver. They coalesce, and there are never more than applied proposals.
#[derive(Default)]
pub struct Inbox {
    effects: Mutex<Effects>,
    wake: Notify,
}

impl Inbox {
    /// Takes note of effects; called as entries are applied, before anybody is answered.
    pub fn absorb(&self, effects: Effects) {
        self.effects.lock().unwrap_or_else(PoisonError::into_inner).merge(effects);
        self.wake.notify_one();
    }

    fn take(&self) -> Effects {
        std::mem::take(&mut *self.effects.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The leader, for as long as this node is it; another time there is another one, which remembers nothing of this.
pub struct Leader {
    node: Arc<Node>,
    proposer: Proposer,
    /// Closed when its time is over.
    term: watch::Receiver<()>,
    inbox: Arc<Inbox>,
    memory: Mutex<Memory>,
    /// Reports wait to be proposed.
    reported: Notify,
    clock: Arc<Clock>,
    /// Names this run: counts of another cannot be compared with its own.
    run: u64,
    /// What it had applied when it began.
    since: u64,
    /// The runs before this one, as far as they are known.
    former: Vec<(String, u64)>,
}

impl Leader {
    /// A leader over a node that has applied its log; what was decided and not finished is taken up again.
    pub fn new(
        (node, proposer): (Arc<Node>, Proposer),
        inbox: Arc<Inbox>,
        outside: &Outside,
        term: watch::Receiver<()>,
        former: Vec<(String, u64)>,
    ) -> Arc<Self> {
        let memory = Mutex::new(Memory::new((outside.chance)()));
        let (reported, run, since) = (Notify::new(), (outside.chance)(), node.applied());
        let clock = Arc::clone(&outside.clock);
        let leader =
            Arc::new(Self { node, proposer, term, inbox, memory, reported, clock, run, since, former });
        leader.with(|state, memory| {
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

    /// How much it has applied in office. What it applies after that is the next one's.
    pub fn applied(&self) -> u64 {
        let applied = self.node.applied_in(self.proposer.term());
        // A node may lead twice in one term.
        let applied = applied.filter(|_| self.term.has_changed().is_ok()).unwrap_or(self.since);
        // Raft tells of an entry a moment after it has answered.
        applied.max(self.proposer.answered())
    }

    /// How far its log has come.
    pub fn reached(&self) -> Reached {
        let (cluster, run) = (self.node.cluster().to_string(), format!("{:016x}", self.run));
        Reached { cluster, entry: self.applied(), run, since: self.since, former: self.former.clone() }
    }

    /// To change the state as this leader.
    pub fn proposer(&self) -> &Proposer {
        &self.proposer
    }

    /// Waits until it leads no more.
    pub async fn over(&self) {
        // Nothing is ever sent.
        let _ = self.term.clone().changed().await;
    }

    /// Milliseconds since 1970.
    pub fn now(&self) -> u64 {
        self.clock.now()
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// State and memory together, in the one order.
    fn with<T>(&self, act: impl FnOnce(&State, &mut Memory) -> T) -> T {
        self.node.read(|state| {
            let mut memory = self.memory();
            let done = act(state, &mut memory);
            memory.send_errands();
            done
        })
    }
}

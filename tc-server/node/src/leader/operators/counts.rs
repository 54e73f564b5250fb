//! Counts and lists of what is in the leader's memory.

use crate::leader::{
    Leader,
    locks::{checks::Checks, waiters::Waiters},
    proxies::Session,
};
use atone_protocol::{BranchId, LockKey, Xid};
use atone_tc_server_raft::state::State;
use std::collections::BTreeSet;

/// Current counts, for metrics.
#[derive(Debug, Clone, Copy)]
pub struct Counts {
    /// Requests waiting for locks.
    pub waiters: usize,
    /// Connected proxies.
    pub proxies: usize,
    /// Outstanding phase-two tasks.
    pub tasks: usize,
}

/// A connected proxy.
pub struct ProxyInfo {
    pub name: String,
    /// The names of the databases that it serves.
    pub resources: BTreeSet<String>,
    pub tenant: String,
    /// The proxy's protocol version.
    pub protocol: u32,
    /// The proxy's outstanding phase-two tasks.
    pub tasks: usize,
}

/// Counts the waiters of each lock: those in its queue (`Waiters`), and the waiting lock checks of local writes and locking reads
/// (`Checks`).
pub struct Waiting<'a>(&'a Waiters, &'a Checks);

impl Waiting<'_> {
    /// The number of waiters for one key.
    pub fn of(&self, resource: &str, key: &LockKey) -> usize {
        self.0.waiting_for(resource, key) + self.1.waiting_for(resource, key)
    }
}

impl Leader {
    /// Counts, for metrics.
    pub fn counts(&self) -> Counts {
        let memory = self.memory();
        let waiters = memory.waiters.len() + memory.checks.len() + memory.readers.len();
        let proxies = memory.proxies.sessions.len();
        Counts { waiters, proxies, tasks: memory.jobs.table.len() }
    }

    /// Reads the state together with the waiter counts, for the list of locks.
    pub fn read_locks<T>(&self, look: impl FnOnce(&State, Waiting<'_>) -> T) -> T {
        self.with(|state, memory| look(state, Waiting(&memory.waiters, &memory.checks)))
    }

    /// The connected proxies and their resources.
    pub fn proxies(&self) -> Vec<ProxyInfo> {
        let info = |session: &Session| ProxyInfo {
            name: session.name.clone(),
            resources: session.resources.keys().cloned().collect(),
            tenant: session.tenant.to_string(),
            protocol: session.version,
            tasks: session.outstanding.len(),
        };
        self.memory().proxies.sessions.values().map(info).collect()
    }

    /// Up to `limit` undos that have been postponed: the transaction, the branch and the reason.
    pub fn delayed_undos(&self, limit: usize) -> Vec<(Xid, BranchId, String)> {
        use atone_protocol::TaskKind::{Restore, RollBack, RollBackXa};
        let memory = self.memory();
        let undos =
            memory.jobs.table.iter().filter(|(_, job)| matches!(job.kind, RollBack | Restore | RollBackXa));

        // `unreached` says why no proxy can run the task. Otherwise `job.why` says why it was postponed, and is empty if it was
        // not.
        let reasons = undos.map(|((xid, branch), job)| {
            (*xid, *branch, memory.proxies.unreached(&job.target).unwrap_or_else(|| job.why.clone()))
        });
        reasons.filter(|(.., why)| !why.is_empty()).take(limit).collect()
    }

    /// Why a branch's phase two is delayed: its task was postponed, or no proxy serves its database.
    pub fn delay_reason(&self, xid: Xid, branch: BranchId) -> Option<String> {
        let memory = self.memory();
        let job = memory.jobs.table.get(&(xid, branch))?;
        memory.proxies.unreached(&job.target).or_else(|| Some(job.why.clone())).filter(|why| !why.is_empty())
    }
}

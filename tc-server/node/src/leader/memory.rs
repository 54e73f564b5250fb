//! The parts of the leader's memory, behind one lock. Each part has its own file.
//!
//! This file has the steps that involve several parts, and lets the lock queues read the global locks of the replicated `State`.
//!
//! * A *resource* is a database. A *fence key* stands for a whole table, or for the whole resource if its table is `FENCE`.
//! * A *task* tells a proxy to run phase two of one branch, and a *job* is the leader's record of it.
//! * A *session* is a proxy's stream to the leader, and not a client's session. Its `outbox` is the queue of messages to that
//!   proxy.
//! * A `TaskTarget` is a branch's database and tenant, which decide the proxies that may run its task. A *tenant* is a group of
//!   proxies that see only their own transactions.

pub(super) mod changes;
pub(super) mod feed;
pub(super) mod inspections;
pub(super) mod jobs;
pub(super) mod open_branches;
mod owners;
#[cfg(feature = "planted-bugs")]
pub(super) mod planted;
pub(super) mod readers;
pub(super) mod replies;
pub(super) mod table_claims;
pub(super) mod table_writers;
pub(super) mod view_leases;
mod xa_writes;

use super::{
    locks::{
        checks::Checks,
        database_deadlock::Recipient,
        wait::{LockRequest, LockTable},
        waiters::Waiters,
    },
    proxies::{Preference, Proxies, SessionId, TaskTarget},
};
use atone_protocol::{DeadlockRequest, FENCE, Task, TaskId, TaskKind, TxStatus, UndoKey, Xid};
use atone_protocol::{
    activity::SessionInfo, coverage::CoverageEntry, messages::ToProxy, targets::OutboxList,
};
use atone_tc_server_raft::state::{Branch, BranchStatus, Entry, Kind, Lock, State, Transaction};
use changes::Changes;
use feed::Feed;
use inspections::Inspections;
use jobs::{Jobs, Phase, wanted};
use open_branches::OpenTable;
use readers::Readers;
use replies::Replies;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::watch;
use tokio::time::Instant;
use view_leases::ViewLeases;

/// The most keys of a table that are searched for their holders. The others are found once these are free.
const MAX_SEARCHED: usize = 10_000;

/// What the leader knows beyond the replicated state. A new leader starts without it.
pub(super) struct Memory {
    /// The connected proxies, and each database's primary.
    pub proxies: Proxies,
    /// The local transactions that have written under an xid and have not ended.
    pub open: OpenTable,
    /// Which of the processes that own transactions are alive.
    pub owners: owners::Owners,
    /// The lock queue, the reservations and the wait-for graph.
    pub waiters: Waiters,
    /// The waiting lock checks of local writes and locking reads.
    pub checks: Checks,
    /// The reads that wait for decisions.
    pub readers: Readers,
    /// The columns that each branch has changed.
    pub changes: Changes,
    /// What each undecided XA branch has written. The proxies need that to fail a statement that would miss such a write of its
    /// own global transaction.
    pub xa_writes: xa_writes::XaWrites,
    /// The tables that registering branches are about to lock. They keep the proxies and Seata's clients, which write to a
    /// database without a proxy, out of each other's tables.
    pub table_claims: table_claims::TableClaims,
    /// The tables that both Seata's clients and the proxies write, for operators.
    pub table_writers: table_writers::TableWriters,
    /// The streams of lock events to the proxies.
    pub feed: Feed,
    /// The proxies' leases on their copies of the global locks. The registration of a branch waits until the proxies with a lease
    /// have acknowledged it.
    pub view_leases: ViewLeases,
    /// The tasks of phase two.
    pub jobs: Jobs,
    /// Operators' requests for the rows of a branch, which wait for a proxy's reply.
    pub inspections: Inspections,
    /// This and the next two fields have operators' other requests that wait for the proxies' replies. They ask for client
    /// sessions, for the counts of writes with and without an xid, and for undelivered messages.
    pub session_requests: Replies<Vec<SessionInfo>>,
    pub coverage_requests: Replies<Vec<CoverageEntry>>,
    pub outbox_requests: Replies<OutboxList>,
    /// Transactions in which calls to HTTP services or brokers have become due. The leader makes those calls itself.
    pub calling: BTreeSet<Xid>,
    /// Transactions with a pending commit request, and the number of such requests.
    pub committing: BTreeMap<Xid, usize>,
    /// The transactions whose commit is proposed and not yet applied. Only a hint: the state may refuse the commit.
    pub proposed_commits: BTreeSet<Xid>,
    /// Task outcomes to propose, each with its job. Bounded by the outstanding tasks.
    pub reports: Vec<(Entry, jobs::Key)>,
    /// Callers that wait for a change to a transaction.
    pub watchers: BTreeMap<Xid, watch::Sender<()>>,
}

impl LockTable for State {
    /// The holders of keys in the table or resource that this fence key stands for, each with its status and its first key.
    fn holders_in(&self, Lock { resource, key }: &Lock) -> Vec<(Xid, TxStatus, Lock)> {
        // Queued DDL waits for these holders. For the whole resource, look through the transactions: the undecided ones
        // (`active`), and the decided ones that are still in phase two (`unfinished`). For one table, look through its locks.
        if key.table() == FENCE {
            let first = |(xid, tx): (Xid, &Transaction)| {
                let branches = tx.branches.values().filter(|branch| branch.resource == **resource);
                let mut keys = branches.flat_map(|branch| branch.keys.iter().chain(branch.shared.iter()));
                let key = keys.find(|key| !key.is_fence())?.to_lock_key();
                Some((xid, tx.status(), Lock { resource: resource.clone(), key }))
            };
            // A transaction whose rollback is blocked is left out. It may never finish, and its rows may be in a table that the
            // DDL does not use. A fence, if the DDL raises one afterwards, makes its own check for global locks.
            return self
                .active()
                .chain(self.unfinished())
                .filter(|(_, tx)| !tx.is_blocked())
                .filter_map(first)
                .collect();
        }
        let mut seen = BTreeSet::new();
        let keys = self
            .locks()
            .of_table(resource, key.table())
            .filter(|(key, _)| !key.is_fence())
            .take(MAX_SEARCHED);
        let firsts = keys
            .flat_map(|(key, hold)| hold.holders().map(move |xid| (xid, key)))
            .filter(|(xid, _)| seen.insert(*xid));
        let status = |xid| self.transaction(xid).map_or(TxStatus::Active, |tx| tx.status());
        firsts
            .map(|(xid, key)| (xid, status(xid), Lock { resource: resource.clone(), key: key.to_lock_key() }))
            .collect()
    }

    /// The transactions with an unfinished XA branch in this resource.
    fn prepared_in(&self, resource: &str) -> Vec<(Xid, TxStatus)> {
        let is_prepared = |branch: &Branch| {
            branch.kind == Kind::Xa
                && branch.resource == resource
                && branch.status == BranchStatus::Registered
        };
        let open = self.active().chain(self.unfinished());
        let prepared = open.filter(|(_, tx)| tx.branches.values().any(|branch| is_prepared(branch)));
        prepared.map(|(xid, tx)| (xid, tx.status())).collect()
    }

    /// The other transactions whose locks conflict with this request of `xid`, which is `None` for a local transaction.
    fn others(&self, want: &LockRequest, xid: Option<Xid>) -> Vec<(Xid, TxStatus)> {
        let status = |who| (who, self.transaction(who).map_or(TxStatus::Active, |tx| tx.status()));
        let hold = self.locks().hold(&want.lock.resource, &want.lock.key);
        hold.into_iter().flat_map(|hold| hold.conflicting(xid, want.shared)).map(status).collect()
    }

    fn holds(&self, lock: &Lock, xid: Xid) -> bool {
        self.locks().hold(&lock.resource, &lock.key).is_some_and(|hold| hold.is_by(xid))
    }
}

impl Memory {
    /// Empty memory. `seed` determines task ids and jitter.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            proxies: Proxies::default(),
            open: OpenTable::default(),
            owners: Default::default(),
            waiters: Waiters::default(),
            checks: Checks::default(),
            readers: Readers::default(),
            changes: Changes::default(),
            xa_writes: Default::default(),
            table_claims: Default::default(),
            table_writers: Default::default(),
            feed: Feed::default(),
            view_leases: ViewLeases::default(),
            jobs: Jobs::new(seed),
            inspections: Inspections::default(),
            session_requests: Replies::default(),
            coverage_requests: Replies::default(),
            outbox_requests: Replies::default(),
            calling: BTreeSet::new(),
            committing: BTreeMap::new(),
            proposed_commits: BTreeSet::new(),
            reports: Vec::new(),
            watchers: BTreeMap::new(),
        }
    }

    /// Brings a transaction's jobs in line with its state. `wanted` gives the tasks that it needs now. The jobs of any other
    /// tasks are dropped, and their proxies no longer count them as outstanding.
    pub(crate) fn refresh(&mut self, state: &State, xid: Xid) {
        let tx = state.transaction(xid);
        let tasks = match tx {
            Some(tx) => {
                // Its *steps* are the calls that are due to services, such as to confirm or compensate their part of the
                // transaction. The leader makes those itself, without a task.
                if !tx.steps().is_empty() {
                    self.calling.insert(xid);
                }

                // `is_committed` says whether a proxy has reported the branch's local commit on the current primary.
                let committing = self.committing.contains_key(&xid);
                wanted(tx, committing, |id, resource| self.proxies.is_committed(xid, id, resource))
            }
            None => BTreeMap::new(),
        };

        // The proxy that has registered a branch is the first choice for its task. That is of no use once no task can follow.
        if tasks.is_empty() && tx.is_none_or(|tx| tx.decision.is_some()) {
            self.proxies.forget_registrants(xid);
        }
        for (session, task) in self.jobs.reconcile(xid, tasks) {
            self.release(session, task);
        }
    }

    /// Sends the pending requests of deadlock detection. One that does not fit into a proxy's queue is repeated with the next
    /// report of the wait.
    pub(crate) fn send_queries(&mut self) {
        for (to, request) in std::mem::take(&mut self.waiters.graph.queries.to_send) {
            let resource = match &request {
                DeadlockRequest::QueryBindings { resource, .. }
                | DeadlockRequest::WatchRowWaits { resource } => resource,
                DeadlockRequest::Interrupt(victim) => &victim.resource,
                DeadlockRequest::Cancel(cancelled) => &cancelled.resource,
            };
            let meant = |id: &SessionId| match &to {
                Recipient::Proxy(proxy) => proxy == id,
                Recipient::All => true,
            };
            let sessions = self.proxies.sessions.iter().filter(|(id, _)| meant(id));
            for (_, session) in sessions.filter(|(_, session)| session.resources.contains_key(resource)) {
                let _ = session.outbox.try_send(ToProxy::DeadlockRequest(request.clone()));
            }
        }
    }

    /// Tells the proxies which tables DDL has closed to new global transactions, in each database where that may have changed.
    pub(crate) fn announce_ddl(&mut self) {
        for (resource, tables) in self.waiters.reservations.take_ddl_changes() {
            for session in
                self.proxies.sessions.values().filter(|session| session.resources.contains_key(&resource))
            {
                // If the notice is dropped, the DDL's fence still stops that proxy's transactions when they register.
                let _ = session.outbox.try_send(ToProxy::DdlNotice(resource.clone(), tables.clone()));
            }
        }
    }

    /// Removes a task from a proxy's outstanding set.
    pub(crate) fn release(&mut self, session: SessionId, task: TaskId) {
        if let Some(session) = self.proxies.sessions.get_mut(&session) {
            session.outstanding.remove(task);
        }
    }

    /// Assigns queued tasks to proxies, as far as they have capacity.
    pub(crate) fn assign_tasks(&mut self, state: &State, now: Instant) {
        for target in self.jobs.ready_targets() {
            while let Some(key) = self.jobs.first_ready(&target)
                && self.assign(&target, key, state.undo_key(key), now)
            {}
        }
    }

    /// Sends one job's task to a proxy. Returns false if none can take it now.
    fn assign(
        &mut self,
        target: &TaskTarget,
        key: jobs::Key,
        undo_key: Option<UndoKey>,
        now: Instant,
    ) -> bool {
        // A branch is `signed` if it was registered with a key for its undo record. Its task carries that key, so that the proxy
        // can verify the record. If the state no longer has that key, the branch has just finished, and its job is about to be
        // removed.
        let Some(job) = self.jobs.table.get(&key) else { return false };
        if target.signed != undo_key.is_some() {
            return false;
        }

        // A first attempt prefers the proxy that has registered the branch. A retry moves on from the proxy that had the last
        // one.
        let preference = job.last.map_or_else(|| self.proxies.first_choice(key), Preference::After);
        let Some(chosen) = self.proxies.choose(target, job.kind, preference) else { return false };
        let Some(session) = self.proxies.sessions.get_mut(&chosen) else { return false };
        let (xid, branch) = key;
        let task = Task {
            id: job.id,
            xid,
            branch,
            resource: target.resource.clone(),
            kind: job.kind,
            undo_key,
            request: None,
        };
        if session.outbox.try_send(task.into()).is_err() {
            return false;
        }
        session.outstanding.insert(job.id, job.kind);
        self.jobs.sent(key, chosen, now);
        true
    }

    /// Whether there are reports, and all are deletions of undo records after a commit. No caller waits for those, so they need
    /// not be logged at once.
    pub(crate) fn only_forgets(&self) -> bool {
        let forgets = |key| self.jobs.table.get(key).is_none_or(|job| job.kind == TaskKind::Forget);
        !self.reports.is_empty() && self.reports.iter().all(|(_, key)| forgets(key))
    }

    /// Whether a connected proxy could run one of the queued tasks.
    pub(crate) fn can_assign(&self) -> bool {
        self.jobs.ready_targets().iter().any(|target| self.proxies.reach(target))
    }

    /// Removes a disconnected proxy from all parts. Requeues its tasks at once, and returns their number.
    pub(crate) fn disconnect(&mut self, id: SessionId) -> usize {
        self.waiters.graph.forget(id);
        self.inspections.disconnect(id);
        self.open.disconnect(id);
        self.owners.disconnect(id);

        // A commit may be waiting for an open local transaction of this proxy, so the watchers must look again.
        self.notify_all();
        let Some(outstanding) = self.proxies.disconnect(id) else { return 0 };
        self.feed.update_peers(&self.proxies);
        self.view_leases.disconnect(id);
        let mut requeued = 0;
        for task in outstanding.iter() {
            if let Some(key) = self.jobs.find(task)
                && self.jobs.table.get(&key).is_some_and(|job| job.phase == Phase::Sent(id))
            {
                self.jobs.requeue(key);
                requeued += 1;
            }
        }
        requeued
    }

    /// Requeues the tasks of slow or unusable proxies that a healthier one could run, and returns their number. Both may then run
    /// a task. That is safe, because tasks are idempotent and the first report counts.
    pub(crate) fn recall_tasks(&mut self) -> usize {
        let mut recalled = Vec::new();
        for (key, job) in &self.jobs.table {
            if let Phase::Sent(proxy) = job.phase
                && self.proxies.should_give_up(proxy, &job.target)
            {
                recalled.push((*key, proxy, job.id));
            }
        }
        for (key, proxy, task) in &recalled {
            self.release(*proxy, *task);
            self.jobs.requeue(*key);
        }
        recalled.len()
    }

    /// Wakes the watchers of a transaction.
    pub(crate) fn notify(&mut self, xid: Xid) {
        if let Some(watchers) = self.watchers.get(&xid) {
            watchers.send_replace(());
        }
        self.readers.notify(xid);
    }

    /// Wakes the watchers of all transactions.
    pub(crate) fn notify_all(&self) {
        self.watchers.values().for_each(|watchers| watchers.send_replace(()));
    }

    /// Subscribes to the changes of a transaction, which `notify` signals.
    pub(crate) fn watch(&mut self, xid: Xid) -> watch::Receiver<()> {
        self.watchers.entry(xid).or_insert_with(|| watch::channel(()).0).subscribe()
    }

    /// Called when a watcher is dropped.
    pub(crate) fn unwatch(&mut self, xid: Xid) {
        if self.watchers.get(&xid).is_some_and(|watchers| watchers.receiver_count() == 0) {
            self.watchers.remove(&xid);
        }
    }
}

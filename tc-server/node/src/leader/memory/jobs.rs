//! Phase-two scheduling: the progress of each branch's task, and the proxy it is assigned to.
//!
//! The set of tasks follows from the state alone ([`wanted`]). This table only tracks their progress.
//!
//! A *task* tells a proxy to do one thing for one branch, such as to undo it. A *job* is the leader's record of a task.
//!
//! A job goes from `Queued` to `Sent` to `Reported`, and is removed when the state no longer wants it. After a failure it waits
//! in `Backoff`, and is then queued again. Without a report in time, it is queued again at once.
//!
//! A *resource* is a database. A `TaskTarget` is the resource that a task needs, with the transaction's *tenant*: the group of
//! proxies that may get the task. A `SessionId` names one proxy's connection to the leader.

use crate::leader::proxies::{SessionId, TaskTarget};
use atone_protocol::{BranchId, TaskId, TaskKind, Xid};
use atone_tc_server_raft::state::{Branch, BranchStatus, Decision, Kind, Transaction};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A task without a report is assigned again after this time.
pub(in crate::leader) const RESEND: Duration = Duration::from_secs(10);
/// The first pause after a failure. It doubles up to `BACKOFF_MAX`, and jitter takes up to half of it off.
const BACKOFF: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

pub(in crate::leader) type Key = (Xid, BranchId);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::leader) enum Phase {
    /// Waits for a proxy.
    Queued,
    /// Assigned to a proxy.
    Sent(SessionId),
    /// Waits for a retry.
    Backoff,
    /// The proxy has reported the outcome, whose log entry is not applied yet.
    Reported,
}

#[derive(Debug)]
pub(in crate::leader) struct Job {
    pub id: TaskId,
    pub kind: TaskKind,
    pub target: TaskTarget,
    pub phase: Phase,
    /// The proxy that had the task last.
    pub last: Option<SessionId>,
    /// When the job is queued again, unless something else happens first.
    pub due: Option<Instant>,
    pub created: Instant,
    /// Why it was postponed, for `atone tx show`.
    pub why: String,
    /// The pause after its next failure, before the jitter.
    backoff: Duration,
    /// The job's position in its database's queue.
    place: Option<u64>,
}

/// All outstanding jobs. `table` owns them. `ids`, `ready` and `due` are indexes into it, and `set` and `unschedule` keep the
/// last two in step with a job's phase.
#[derive(Debug)]
pub(in crate::leader) struct Jobs {
    pub table: BTreeMap<Key, Job>,
    ids: BTreeMap<TaskId, Key>,
    /// The queued jobs of each database, by their positions.
    ready: BTreeMap<TaskTarget, BTreeMap<u64, Key>>,
    next_place: u64,
    /// The timers: each job's `due`, earliest first.
    due: BTreeSet<(Instant, Key)>,
    rng: StdRng,
}

/// The tasks a transaction needs now. `committing` says that a caller waits for its commit. `is_committed` says whether a branch,
/// on the given resource, is known to have committed locally.
///
/// A branch of `Kind::At` is an ordinary one, with an undo record. One of `Kind::Messages` stands for the messages that the
/// transaction has published in a database. A `Resolve` task finds out whether a branch has committed locally, and `Forget`
/// deletes its undo record. `Release` and `Discard` deliver or delete those messages.
pub(in crate::leader) fn wanted(
    tx: &Transaction,
    committing: bool,
    is_committed: impl Fn(BranchId, &str) -> bool,
) -> BTreeMap<BranchId, (TaskKind, TaskTarget)> {
    let target = |b: &Branch| TaskTarget::of(tx, b);
    let task = |kind: TaskKind| move |(id, b): (BranchId, &Branch)| (id, (kind, target(b)));

    // `registered` leaves out the branches that are finished, failed or blocked, or that an operator is resolving.
    let of = |kind: Kind| tx.registered().filter(move |(_, b)| b.kind == kind);

    // A prepared XA branch may hold the row locks that an undo needs, or the rows of messages. So those tasks wait until their
    // resource has no unfinished XA branch.
    let after_xa = |(_, b): &(BranchId, &Branch)| of(Kind::Xa).all(|(_, xa)| xa.resource != b.resource);

    // The rollback of a transaction with many branches has an index that names the next ones to undo. It exists only while all
    // unfinished branches wait for an ordinary undo.
    if let Some(order) = tx.undo_order() {
        let next = order.next_branches().filter_map(|id| Some((id, tx.branch(id)?)));
        return next.map(task(TaskKind::RollBack)).collect();
    }
    match &tx.decision {
        // Before a commit, each branch must be known to have committed locally. `rollback_only` is set once a branch has failed,
        // and there will then be no commit.
        None if committing && tx.rollback_only.is_none() => {
            let unknown = |kind| of(kind).filter(|(id, b)| !is_committed(*id, &b.resource));
            let xa = unknown(Kind::Xa).map(task(TaskKind::ResolveXa));
            unknown(Kind::At).map(task(TaskKind::Resolve)).chain(xa).collect()
        }
        None => BTreeMap::new(),
        Some(Decision::Commit) => of(Kind::At)
            .map(task(TaskKind::Forget))
            .chain(of(Kind::Xa).map(task(TaskKind::CommitXa)))
            .chain(of(Kind::Messages).filter(after_xa).map(task(TaskKind::Release)))
            .collect(),
        Some(Decision::Rollback(_)) => newest_of_each_resource(tx)
            .into_iter()
            .filter(after_xa)
            // The coordinator also serves the Java clients of Seata, another transaction manager. They may have newer branches in
            // the same database, under another resource name. Those are undone first.
            .filter(|(_, branch)| tx.is_next_to_undo(branch))
            .filter_map(|(id, b)| Some((id, (undo(b.status)?, target(b)))))
            .chain(of(Kind::Xa).map(task(TaskKind::RollBackXa)))
            .chain(of(Kind::Messages).filter(after_xa).map(task(TaskKind::Discard)))
            .collect(),
    }
}

/// The task that undoes a branch in this status. `Restoring` and `Keeping` are an operator's resolutions: overwrite the dirty
/// rows, or leave all rows as they are. A blocked branch has no task.
fn undo(status: BranchStatus) -> Option<TaskKind> {
    match status {
        BranchStatus::Registered => Some(TaskKind::RollBack),
        BranchStatus::Restoring => Some(TaskKind::Restore),
        BranchStatus::Keeping => Some(TaskKind::Keep),
        BranchStatus::Failed | BranchStatus::Done | BranchStatus::Blocked => None,
    }
}

/// The newest unfinished AT branch of each resource. A resource is undone one branch at a time, newest first, so a blocked branch
/// keeps the older ones waiting.
fn newest_of_each_resource(tx: &Transaction) -> Vec<(BranchId, &Branch)> {
    let mut newest: BTreeMap<&str, (BranchId, &Branch)> = BTreeMap::new();
    for (id, branch) in &tx.branches {
        let open = branch.status.is_open() && branch.kind == Kind::At;
        let newer = newest.get(branch.resource.as_str()).is_none_or(|(_, b)| b.sequence < branch.sequence);
        if open && newer {
            newest.insert(&branch.resource, (*id, branch));
        }
    }
    newest.into_values().collect()
}

impl Jobs {
    /// An empty table. The seed must differ each time, or task ids would repeat.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            table: BTreeMap::new(),
            ids: BTreeMap::new(),
            ready: BTreeMap::new(),
            next_place: 0,
            due: BTreeSet::new(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Reconciles the table with the tasks that `xid` needs, leaving matching jobs untouched. Returns the
    /// assigned tasks that are no longer needed.
    pub(crate) fn reconcile(
        &mut self,
        xid: Xid,
        mut wanted: BTreeMap<BranchId, (TaskKind, TaskTarget)>,
    ) -> Vec<(SessionId, TaskId)> {
        let first = (xid, BranchId::new(0));
        let last = (xid, BranchId::new(u64::MAX));
        let mut gone = Vec::new();
        for (key, job) in self.table.range(first..=last) {
            let (_, branch) = key;
            if wanted.get(branch).is_some_and(|(kind, _)| *kind == job.kind) {
                wanted.remove(branch);
            } else {
                gone.push(*key);
            }
        }
        let recalled = gone.into_iter().filter_map(|key| self.remove(key)).collect();
        for (branch, (kind, target)) in wanted {
            // Random, so that no later leader reuses it: a late report must not match another task.
            let id = TaskId(self.rng.random());
            let phase = Phase::Queued;
            let backoff = BACKOFF;
            let why = String::new();
            let job = Job {
                id,
                created: Instant::now(),
                kind,
                target,
                phase,
                last: None,
                due: None,
                why,
                backoff,
                place: None,
            };
            self.table.insert((xid, branch), job);
            self.ids.insert(id, (xid, branch));
            self.requeue((xid, branch));
        }
        recalled
    }

    /// Removes a job. Returns its proxy and its task if it was assigned.
    fn remove(&mut self, key: Key) -> Option<(SessionId, TaskId)> {
        self.unschedule(key);
        let job = self.table.remove(&key)?;
        self.ids.remove(&job.id);
        if let Phase::Sent(session) = job.phase { Some((session, job.id)) } else { None }
    }

    /// Removes a job from the queue and the timers.
    fn unschedule(&mut self, key: Key) {
        let Some(job) = self.table.get_mut(&key) else { return };
        if let Some(at) = job.due.take() {
            self.due.remove(&(at, key));
        }
        if let Some(place) = job.place.take()
            && let Some(queue) = self.ready.get_mut(&job.target)
        {
            queue.remove(&place);
            if queue.is_empty() {
                self.ready.remove(&job.target);
            }
        }
    }

    /// The job of a task.
    pub(crate) fn find(&self, id: TaskId) -> Option<Key> {
        self.ids.get(&id).copied()
    }

    fn set(&mut self, key: Key, phase: Phase, due: Option<Instant>) {
        self.unschedule(key);
        let Some(job) = self.table.get_mut(&key) else { return };
        job.phase = phase;
        job.due = due;
        if let Some(at) = due {
            self.due.insert((at, key));
        }
        if phase == Phase::Queued {
            job.place = Some(self.next_place);
            self.ready.entry(job.target.clone()).or_default().insert(self.next_place, key);
            self.next_place += 1;
        }
    }

    pub(crate) fn sent(&mut self, key: Key, session: SessionId, now: Instant) {
        if let Some(job) = self.table.get_mut(&key) {
            job.last = Some(session);
        }
        self.set(key, Phase::Sent(session), Some(now + RESEND));
    }

    /// Marks the outcome as being proposed. If the job still exists after `RESEND`, its log entry has had no effect, as after a
    /// competing one, and the task is assigned again.
    pub(crate) fn reported(&mut self, key: Key, now: Instant) {
        self.set(key, Phase::Reported, Some(now + RESEND));
    }

    /// Whether a task of this kind has an outcome that is being logged.
    pub(crate) fn is_reported(&self, key: Key, kind: TaskKind) -> bool {
        self.table.get(&key).is_some_and(|job| job.kind == kind && job.phase == Phase::Reported)
    }

    pub(crate) fn requeue(&mut self, key: Key) {
        self.set(key, Phase::Queued, None);
    }

    /// Schedules a retry with exponential backoff and jitter.
    pub(crate) fn postpone(&mut self, key: Key, why: String, now: Instant) {
        let Some(job) = self.table.get_mut(&key) else { return };
        let wait = job.backoff.mul_f64(self.rng.random_range(0.5..1.0));
        job.backoff = (job.backoff * 2).min(BACKOFF_MAX);
        job.why = why;
        self.set(key, Phase::Backoff, Some(now + wait));
    }

    /// A random number from 0 to 1.
    pub(crate) fn jitter(&mut self) -> f64 {
        self.rng.random()
    }

    /// Requeues the jobs that are due. Returns those whose proxy did not report in time.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<(SessionId, TaskId)> {
        let mut late = Vec::new();
        while let Some((at, key)) = self.due.first().copied().filter(|(at, _)| *at <= now) {
            self.due.remove(&(at, key));
            if let Some(job) = self.table.get(&key)
                && let Phase::Sent(session) = job.phase
            {
                late.push((session, job.id));
            }
            self.requeue(key);
        }
        late
    }

    /// When [`Jobs::expire`] next has work.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Databases with queued jobs.
    pub(crate) fn ready_targets(&self) -> Vec<TaskTarget> {
        self.ready.keys().cloned().collect()
    }

    /// The oldest queued job of a database.
    pub(crate) fn first_ready(&self, target: &TaskTarget) -> Option<Key> {
        self.ready.get(target)?.first_key_value().map(|(_, key)| *key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_tc_server_raft::state::{Entry, State};

    #[test]
    fn an_xa_branch_is_rolled_back_first() {
        let now = 1_800_000_000_000;
        let mut state = State::default();
        let (xid, resource, [xa, at]) = (Xid::new(now, 1), || "db".to_owned(), [1, 2].map(BranchId::new));
        for entry in [
            Entry::Begin { xid, name: String::new(), timeout_ms: 1000 },
            Entry::AddBranch { xid, branch: xa, resource: resource(), lineage: None, kind: Kind::Xa },
            Entry::Register { xid, branch: at, resource: resource(), keys: Vec::new() },
            Entry::Rollback { xid, reason: String::new() },
        ] {
            state.apply(now, entry);
        }
        let tasks = |state: &State| {
            Vec::from_iter(wanted(state.transaction(xid).unwrap(), false, |_, _| false).into_values())
        };
        assert!(matches!(tasks(&state)[..], [(TaskKind::RollBackXa, _)]));
        state.apply(now, Entry::Done { xid, branches: vec![xa] });
        assert!(matches!(tasks(&state)[..], [(TaskKind::RollBack, _)]));
    }
}

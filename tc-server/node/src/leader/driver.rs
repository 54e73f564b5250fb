//! The leader's background loops: handling effects and reports, waking waiters, assigning tasks, and
//! timeouts.
//!
//! *Effects* are what applied log entries have changed, such as decided transactions and freed locks. A *task* tells a proxy to
//! run phase two of one branch, and a *job* is the leader's record of it (`memory::jobs`). The proxy's *report* gives the
//! outcome, which then becomes a log entry.
//!
//! A *guard row* takes the place of a missing undo record, so that its branch can never commit. A *copy* is a server of a
//! database that is not its primary, such as a replica. `Leader::with` locks the replicated state and the leader's memory.
//!
//! The kinds of task are defined by `TaskKind`. `RollBack` undoes a branch, and `Restore` and `Keep` are an operator's ways to
//! finish a blocked one. `Forget` deletes the undo record after a commit. `Release` and `Discard` deliver or delete the messages
//! that an application has published in a transaction. `Resolve` finds out whether a branch has committed locally, and otherwise
//! inserts its guard row. The kinds that end in `Xa` are for XA branches.
//!
//! A `SessionId` names a proxy's stream, a `resource` is a database, and `primary` is the identity of the server on which a proxy
//! has acted. `memory.refresh` brings a transaction's jobs in line with its state. `memory.notify` wakes the callers that wait
//! for a change of a transaction, such as its commit request.

use super::{
    Leader,
    locks::wait::LockRequest,
    memory::{Memory, jobs::Phase},
    proxies::{ProxyIdentity, SessionId},
};
use atone_protocol::messages::ToProxy;
use atone_protocol::{
    Bound, BranchId, CancelledSession, DeadlockRequest, Refusal, Resource, RowLockWait, TaskId, TaskKind,
    TaskOutcome, Xid, failpoint,
};
use atone_tc_server_raft::{
    metrics::RetryReason,
    state::{Decision, Effects, Entry, Lock, Resolution, State},
};
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The resolution of transaction timeouts.
const TICK: Duration = Duration::from_millis(50);
/// The driver's polling interval when nothing happens.
const IDLE: Duration = Duration::from_secs(1);

impl Leader {
    /// Handles effects and assigns tasks, forever.
    pub async fn drive(&self) {
        loop {
            // Take in the effects, and queue the tasks again whose report is overdue. Finished transactions go to the metrics,
            // and to the exporter of distributed traces if there is one.
            let effects = self.inbox.take();
            let can_assign = self.with(|state, memory| {
                self.node.metrics.observe_finished(state, &effects);
                self.export_finished(state, &effects);
                absorb(state, memory, effects);

                // `calling` has the transactions in which a call to a service is due, for a TCC branch or a saga step. Wake
                // `call_targets`, which makes those calls.
                if !memory.calling.is_empty() {
                    self.due.notify_one();
                }
                let late = memory.jobs.expire(Instant::now());
                self.node.metrics.count_retries(RetryReason::NoReport, late.len());
                for (session, task) in late {
                    if let Some((xid, branch)) = memory.jobs.find(task)
                        && let Some(proxy) = memory.proxies.sessions.get(&session)
                    {
                        tracing::info!(%xid, %branch, proxy = proxy.name, "a task has no report yet; assigning it again");
                    }

                    // The task no longer counts among the proxy's outstanding ones.
                    memory.release(session, task);
                }
                memory.can_assign()
            });
            if can_assign {
                // A test can pause or crash the leader here. In a release build this does nothing.
                failpoint::reach("tc.before_dispatch").await;
                self.with(|state, memory| memory.assign_tasks(state, Instant::now()));
            }
            let idle = Instant::now() + IDLE;
            let due = self.memory().jobs.next_due().unwrap_or(idle).min(idle);
            // Sleep until there is new work, or a task is due.
            let _ = tokio::time::timeout_at(due, self.inbox.wake.notified()).await;
        }
    }

    /// Proposes the proxies' task reports in batches, forever. A batch does not wait for the previous one, because the reports of
    /// one rollback arrive moments apart. The outstanding tasks bound their number.
    pub async fn propose_reports(&self) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = in_flight.next() => {}
                () = self.reported.notified() => in_flight.push(self.propose_waiting_reports()),
            }
        }
    }

    /// Proposes the reports that have arrived so far as one batch. If that fails, their tasks are queued again.
    async fn propose_waiting_reports(&self) {
        let (deferred, reports) = {
            let mut memory = self.memory();
            (memory.only_forgets(), std::mem::take(&mut memory.reports))
        };
        if reports.is_empty() {
            return;
        }
        let (entries, keys): (Vec<_>, Vec<_>) = reports.into_iter().unzip();

        // No caller waits for the deletion of undo records, so a batch of only such reports need not be logged at once.
        let logged = match deferred {
            true => self.proposer.propose_deferred(gather(entries)).await,
            false => self.proposer.propose_all(gather(entries)).await,
        };
        if let Err(error) = logged {
            tracing::warn!("cannot log task reports; the tasks will be retried: {error}");
            let mut memory = self.memory();
            keys.into_iter().for_each(|key| memory.jobs.requeue(key));
        }
    }

    /// Proposes a tick whenever a timeout or the end of retention is due, forever. An idle cluster logs
    /// nothing.
    pub async fn tick(&self) {
        loop {
            tokio::time::sleep(TICK).await;
            let now = self.now();
            if self.node.read(|state| state.due(now))
                && let Err(error) = self.proposer.propose(Entry::Tick).await
            {
                tracing::debug!("cannot propose a tick: {error}");
            }
        }
    }

    /// Adds a proxy. Fails if it serves a different database under a name that is in use. `tenant` is the group whose
    /// transactions it sees, and `outbox` is the queue of the leader's messages to it.
    pub fn connect(
        &self,
        name: String,
        tenant: Arc<str>,
        version: u32,
        resources: Vec<Resource>,
        outbox: mpsc::Sender<ToProxy>,
    ) -> Result<SessionId, String> {
        let id = self.with(|state, memory| {
            let connected = memory.proxies.connect(
                ProxyIdentity { name, tenant, version },
                resources,
                outbox,
                state.topology(),
                self.run,
            );

            // Tell each proxy that has begun to share a database with another.
            memory.feed.update_peers(&memory.proxies);
            connected
        })?;

        // The new proxy may bring news of its databases' primaries, and may be able to take queued tasks.
        self.primary_reported.notify_one();
        self.inbox.wake.notify_one();
        Ok(id)
    }

    /// Removes a proxy whose stream has ended.
    pub fn disconnect(&self, id: SessionId) {
        let left = self.with(|state, memory| {
            memory.waiters.reservations.disconnect(id, state);

            // If its sessions ran DDL, the other proxies must learn that those tables are open again.
            memory.announce_ddl();
            memory.disconnect(id)
        });

        // `left` is the number of the proxy's unfinished tasks, which are queued again.
        self.node.metrics.count_retries(RetryReason::ProxyGone, left);
        self.inbox.wake.notify_one();
    }

    /// Passes a client's cancel request on to the other proxies of its database. One of them may have the waiting session.
    pub fn forward_cancel(&self, from: SessionId, cancelled: &CancelledSession) {
        let proxies = &self.memory().proxies;
        let is_at_database = |id: SessionId| {
            proxies.sessions.get(&id).is_some_and(|session| session.resources.contains_key(&cancelled.resource))
                // The connection ids of a copy mean other sessions on the primary.
                && proxies.is_at_primary(id, &cancelled.resource)
        };
        if !is_at_database(from) {
            return;
        }
        for (_, session) in proxies.sessions.iter().filter(|(id, _)| **id != from && is_at_database(**id)) {
            // If the queue is full, the statement goes on, as it may after any cancel request.
            let _ =
                session.outbox.try_send(ToProxy::DeadlockRequest(DeadlockRequest::Cancel(cancelled.clone())));
        }
    }

    /// Handles a report of a row-lock wait, and breaks any deadlock it completes.
    pub fn report_row_wait(&self, id: SessionId, stuck: RowLockWait) {
        self.with(|state, memory| {
            // The connection ids of a copy mean other sessions on the primary. A report without blockers only ends a wait, so it
            // is taken from any proxy.
            if (stuck.by.is_empty() || memory.proxies.is_at_primary(id, &stuck.resource))
                && let Some(who) = memory.waiters.graph.report_row_wait(id, stuck)
            {
                memory.waiters.break_cycles_of(&who, state);
            }
        });
    }

    /// Handles a report of the global transaction that a blocking connection works for, and breaks any deadlock it completes.
    pub fn report_binding(&self, id: SessionId, bound: Bound) {
        self.with(|state, memory| {
            if let Some(who) = memory.waiters.graph.bound(id, bound) {
                memory.waiters.break_cycles_of(&who, state);
            }
        });
    }

    /// Handles a report that a branch is locally committed, which saves the global commit a `Resolve` task. Only a registered
    /// branch of an undecided transaction needs it.
    pub fn report_committed(&self, xid: Xid, branch: BranchId, resource: &str, primary: &str) {
        self.with(|state, memory| {
            let Some(tx) = state.transaction(xid).filter(|tx| tx.decision.is_none()) else { return };
            if tx.registered().any(|(id, b)| id == branch && b.resource == resource) {
                // A global commit stops waiting for this report, and knows on which server the branch has committed.
                memory.proxies.end_phase_one((xid, branch));
                memory.proxies.record_commit(xid, branch, resource, primary);
                memory.notify(xid);
            }
        });
    }

    /// Handles a task's outcome. It counts even if the task has been reassigned meanwhile, but not if it ran
    /// on a former primary.
    pub fn report(&self, session: SessionId, task: TaskId, outcome: TaskOutcome, primary: &str) {
        self.with(|state, memory| {
            memory.release(session, task);
            let Memory { inspections, proxies, .. } = &mut *memory;
            let is_primary = |resource: &str| proxies.is_primary(resource, primary);

            // The outcome of an operator's inspection goes to its waiting caller. Only other tasks have a job.
            let Some(outcome) = inspections.answer(task, outcome, is_primary) else { return };
            let Some(key) = memory.jobs.find(task) else { return };
            if matches!(outcome, TaskOutcome::DoneBesideWrites(_)) {
                self.node.metrics.kept_direct_writes.inc();
            }
            handle_outcome(state, memory, key, outcome, primary);
            if memory.jobs.table.get(&key).is_some_and(|job| job.phase == Phase::Backoff) {
                self.node.metrics.count_retries(RetryReason::Postponed, 1);
            }
        });
        self.reported.notify_one();
        self.inbox.wake.notify_one();
    }
}

/// Turns a task's outcome into the log entry to propose, or schedules a retry. `primary` is the server on which it ran.
fn handle_outcome(
    state: &State,
    memory: &mut Memory,
    key: (Xid, BranchId),
    outcome: TaskOutcome,
    primary: &str,
) {
    let (xid, branch) = key;
    let Some(job) = memory.jobs.table.get(&key) else { return };
    let resource = job.target.resource.clone();

    // Only the current primary's result counts. A request for a retry (`tried`) has no result, so its server does not matter.
    let tried = matches!(outcome, TaskOutcome::Retry(_));
    if !tried && !memory.proxies.is_primary(&resource, primary) {
        tracing::warn!(%xid, %branch, resource, primary, "task {:?} ran on a former primary; retrying", job.kind);
        memory.jobs.postpone(key, "the task ran on a former primary".to_owned(), Instant::now());
        return;
    }

    // Turn the outcome into a log entry, or postpone the task.
    let entry = match (job.kind, outcome) {
        (
            TaskKind::RollBack
            | TaskKind::Restore
            | TaskKind::Keep
            | TaskKind::Forget
            | TaskKind::Release
            | TaskKind::Discard
            | TaskKind::CommitXa
            | TaskKind::RollBackXa,
            TaskOutcome::Done,
        ) => Entry::Done { xid, branches: vec![branch] },
        // The undo has kept *direct writes*, changes that bypassed the global locks, because they were of other columns than the
        // branch's. The branch is logged as blocked, resolved and done at once, so that its timeline shows them.
        (TaskKind::RollBack | TaskKind::Restore | TaskKind::Keep, TaskOutcome::DoneBesideWrites(rows)) => {
            tracing::warn!(%xid, %branch, resource, "a rollback has kept direct writes: {rows}");
            let reason = "only other columns were changed, and they keep their values".to_owned();
            let [blocked, resolved, done] =
                Entry::resolved(key, rows, Resolution::Restore, "atone".to_owned(), reason);
            memory.reports.extend([(blocked, key), (resolved, key)]);
            done
        }
        (
            TaskKind::RollBack | TaskKind::Restore | TaskKind::Keep | TaskKind::RollBackXa,
            TaskOutcome::Blocked(reason),
        ) => {
            tracing::warn!(%xid, %branch, resource, "rollback is blocked and needs an operator: {reason}");
            Entry::Blocked { xid, branch, reason }
        }
        // A Resolve task finds out whether a branch has committed locally, for a waiting commit. A yes needs no log entry.
        (TaskKind::Resolve | TaskKind::ResolveXa, TaskOutcome::Committed) => {
            memory.proxies.record_commit(xid, branch, &resource, primary);
            memory.refresh(state, xid);
            memory.notify(xid);
            return;
        }
        // The task has inserted the guard row, so the branch never commits. That rolls its transaction back, unless this is a
        // saga that has reached a step without a compensation and can only go forward.
        (TaskKind::Resolve | TaskKind::ResolveXa, TaskOutcome::Guarded) if state.is_forward_only(xid) => {
            Entry::Failed { xid, branch }
        }
        (TaskKind::Resolve | TaskKind::ResolveXa, TaskOutcome::Guarded) => {
            Entry::Rollback { xid, reason: format!("branch {branch} on {resource} never committed locally") }
        }
        (kind, TaskOutcome::Retry(why)) => {
            tracing::debug!(%xid, %branch, resource, ?kind, "task postponed: {why}");
            memory.jobs.postpone(key, why, Instant::now());
            return;
        }
        (
            kind @ (TaskKind::Resolve
            | TaskKind::RollBack
            | TaskKind::Forget
            | TaskKind::Restore
            | TaskKind::Keep
            | TaskKind::Release
            | TaskKind::Discard
            | TaskKind::ResolveXa
            | TaskKind::CommitXa
            | TaskKind::RollBackXa
            | TaskKind::Inspect { .. }
            | TaskKind::Operate),
            outcome @ (TaskOutcome::Done
            | TaskOutcome::Committed
            | TaskOutcome::Guarded
            | TaskOutcome::Blocked(_)
            | TaskOutcome::DoneBesideWrites(_)
            | TaskOutcome::Operated(_)
            | TaskOutcome::Inspection(_)),
        ) => {
            tracing::warn!(%xid, %branch, resource, "task {kind:?} has unexpected outcome {outcome:?}; retrying");
            memory.jobs.postpone(key, format!("unexpected outcome {outcome:?}"), Instant::now());
            return;
        }
    };

    // Queue the entry for `propose_reports`. If a competing entry keeps it from having an effect, the task is assigned again.
    memory.jobs.reported(key, Instant::now());
    memory.reports.push((entry, key));
    // The caller of a global commit waits until each XA branch is reported as committed, but not for that report's log entry. So
    // wake it now.
    memory.notify(xid);
}

/// Merges the `Done` entries of each transaction into one.
fn gather(entries: Vec<Entry>) -> Vec<Entry> {
    let mut done: BTreeMap<Xid, Vec<BranchId>> = BTreeMap::new();
    let mut others = Vec::new();
    for entry in entries {
        match entry {
            Entry::Done { xid, mut branches } => done.entry(xid).or_default().append(&mut branches),
            other => others.push(other),
        }
    }
    others.extend(done.into_iter().map(|(xid, branches)| Entry::Done { xid, branches }));
    others
}

/// Brings the memory up to date with applied entries: it fails the waiters of decided transactions, updates their tasks, and
/// wakes those that wait for freed locks.
fn absorb(state: &State, memory: &mut Memory, effects: Effects) {
    // `waiters` wait for global locks or for reservations. `checks` are local writes and locking reads, which only wait for locks
    // to be free.
    let no_waiters = memory.waiters.len() + memory.checks.len() == 0;
    for xid in &effects.decided {
        // Update what the leader knows of the transaction's branches: their local commits, their changed columns, and the rows
        // that XA branches have written.
        memory.proxies.drop_branch_reports(*xid);
        memory.changes.decide(*xid, state.transaction(*xid));
        memory.xa_writes.decide(*xid);
        let Some(tx) = state.transaction(*xid) else { continue };
        if no_waiters {
            continue;
        }

        // The transaction is decided, so its own requests that still wait for locks fail.
        let own = Refusal::Finished { status: tx.status(), reason: tx.reason().to_owned() };
        memory.waiters.decided(*xid, &own);
        if let Some(Decision::Rollback(_)) = &tx.decision {
            // Those who wait for its locks hold row locks that its undo may need, so they fail.
            let rows = state.locks_of(*xid);
            let holds: Vec<LockRequest> =
                rows.map(|row| LockRequest { lock: row.lock(), shared: row.shared }).collect();
            memory.waiters.rolls_back(*xid, &holds);
            memory.checks.rolls_back(*xid, &holds);
        }
    }

    // `moved` are the transactions in which a branch has changed, and `forgotten` those that are no longer retained in full.
    for xid in effects.decided.iter().chain(&effects.moved).chain(&effects.forgotten) {
        memory.refresh(state, *xid);
        memory.notify(*xid);
    }
    if no_waiters {
        return;
    }

    // Wake those who wait for the freed keys: in the lock queue, with a reservation, or in a lock check.
    let freed = effects.freed.iter().flat_map(|(resource, keys)| {
        let resource: Arc<str> = resource.as_str().into();
        keys.iter().map(move |key| Lock { resource: resource.clone(), key: key.to_lock_key() })
    });
    let freed: Vec<Lock> = freed.collect();
    memory.waiters.wake_next(&freed, state);
    memory.waiters.reservations.wake_next(&freed, state);
    freed.iter().for_each(|lock| memory.checks.freed(lock));
}

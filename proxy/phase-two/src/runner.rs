//! Runs the coordinator's phase-two tasks concurrently. Deletions of undo records are batched in
//! `maintenance`.
//!
//! A task tells the proxy to do one thing for one branch, such as to undo it, to commit it with XA, or to show its rows. Each
//! report names the primary on which the task has run, so that the leader can ignore work on a wrong server. A report that only
//! asks for a retry may name none (`""`).
//!
//! A task's `resource` is the name of its database, and a `Backend` is the service account's access to that database. Each
//! database has a `Maintenance`, with its background work and the queues in which its tasks wait.

use super::{
    RollbackSignals, forget,
    guard::{Probe, resolve},
    in_flight::Work,
    inspect::{self, Selection},
    maintenance::{Assignment, Maintenance},
    order::Order,
    resolutions::{self, signer},
    restore::{Restored, Turn, restore},
    xa,
};
use crate::retry_reason::retry_reason;
use atone_protocol::{Task, TaskId, TaskKind, TaskOutcome, dyn_future, resolutions::Remedy};
use atone_proxy_coordinator_client::{Client, Tasks};
use atone_proxy_database::Backend;
use atone_proxy_io::{metrics::database::RetryReason, tasks::contain};
use dashmap::DashSet;
use std::{collections::BTreeMap, sync::Arc, time::Instant};
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
};

/// Maximum concurrent *inspections*. Those are an operator's requests to see a branch's rows (`Inspect`), or to preview, apply or
/// list remedies for blocked rollbacks (`Operate`).
const MAX_INSPECTIONS: usize = 4;

/// Databases by name.
pub type Backends = BTreeMap<String, Arc<Backend>>;

pub struct Runner {
    coordinator: Client,
    backends: watch::Receiver<Backends>,
    /// Tells this proxy's sessions that their global transaction rolls back.
    rollback_signals: Arc<RollbackSignals>,
}

impl Runner {
    pub fn new(
        coordinator: Client,
        backends: watch::Receiver<Backends>,
        rollback_signals: Arc<RollbackSignals>,
    ) -> Self {
        Self { coordinator, backends, rollback_signals }
    }

    /// Starts and stops maintenance to match the databases that are served now.
    fn sync_backends(&mut self, maintained: &mut BTreeMap<String, Maintenance>) {
        let now = self.backends.borrow_and_update().clone();
        maintained
            .retain(|name, maintenance| now.get(name).is_some_and(|b| Arc::ptr_eq(b, &maintenance.backend)));
        for (name, backend) in now {
            maintained.entry(name).or_insert_with(|| Maintenance::begin(backend, &self.coordinator));
        }
    }

    /// Runs until the coordinator's client ends. It is safe to drop at any point, because the coordinator
    /// resends every task.
    #[dyn_future]
    pub async fn run(&mut self, tasks: &mut Tasks) {
        let mut running = JoinSet::new();
        let inspections = Arc::new(Semaphore::new(MAX_INSPECTIONS));
        let mut maintained = BTreeMap::new();
        self.sync_backends(&mut maintained);
        loop {
            // Take the next task, and find its database.
            let task = tokio::select! {
                task = tasks.next() => task,
                Ok(()) = self.backends.changed() => {
                    self.sync_backends(&mut maintained);
                    continue;
                }
            };
            let Some(task) = task else { return };

            // Free the tasks that have finished.
            while running.try_join_next().is_some() {}
            let Some(maintenance) = maintained.get(&task.resource) else {
                let why = format!("this proxy does not serve '{}'", task.resource);
                self.coordinator.report(task.id, TaskOutcome::Retry(why), "");
                continue;
            };
            let backend = &maintenance.backend;

            // A database that nobody has used for a while is *dormant*, with its pools closed.
            let was_dormant = backend.note_activity();
            if was_dormant {
                // This request for a check of the primary makes the database's monitor wake it. The task need not wait for that.
                backend.request_probe();
            }

            // The deletion of an undo record joins a batch.
            if task.kind == TaskKind::Forget {
                if !maintenance.forget(&task) {
                    backend.metrics().task(task.kind, Instant::now(), Err(RetryReason::Busy));
                    let why = TaskOutcome::Retry("too many undo record deletions are queued".into());
                    self.coordinator.report(task.id, why, "");
                }
                continue;
            }
            if matches!(task.kind, TaskKind::Inspect { .. } | TaskKind::Operate) {
                self.start_inspection(task, maintenance, &inspections, &mut running);
                continue;
            }

            // A rollback first tells the transaction's sessions on this proxy, whose row locks would block it.
            if matches!(
                task.kind,
                TaskKind::RollBack | TaskKind::Restore | TaskKind::Keep | TaskKind::RollBackXa
            ) {
                self.rollback_signals.roll_back(task.xid);
            }
            self.enqueue(task, maintenance, &mut running);
        }
    }

    /// Starts an inspection at once, if `inspections` has a free permit. Inspections are not deduplicated: each may come from a
    /// different operator.
    fn start_inspection(
        &self,
        task: Task,
        maintenance: &Maintenance,
        inspections: &Arc<Semaphore>,
        running: &mut JoinSet<()>,
    ) {
        let Ok(permit) = inspections.clone().try_acquire_owned() else {
            let why = TaskOutcome::Retry("the proxy is busy with other inspections".into());
            self.coordinator.report(task.id, why, "");
            return;
        };
        let backend = maintenance.backend.clone();
        let coordinator = self.coordinator.clone();
        let postponed = maintenance.postponed.clone();
        running.spawn(async move {
            let (outcome, primary) = contained(perform(&backend, &task, Turn::default(), &postponed)).await;
            coordinator.report(task.id, outcome, &primary);
            drop(permit);
        });
    }

    /// Queues a task. It is abandoned if the primary changes.
    fn enqueue(&self, task: Task, maintenance: &Maintenance, running: &mut JoinSet<()>) {
        let Task { id, kind, xid, branch, .. } = task;
        let begun = Instant::now();
        // By this the queue recognizes a task that was sent again.
        let work: Work = (xid, branch, kind);
        let coordinator = self.coordinator.clone();
        let report = move |id: TaskId, (outcome, primary): (TaskOutcome, Arc<str>)| {
            coordinator.report(id, outcome, &primary);
        };

        // After an XA commit, the branch's row in the undo table is deleted in a batch.
        let forget = (kind == TaskKind::CommitXa).then(|| maintenance.forget_later(xid, branch));

        // A slow undo may have to give way to waiting tasks. It is then *postponed*, and its retry runs in a queue of its own.
        let Assignment { queue, gives_way } = maintenance.queue_for(work);
        let turn = Turn { queue: gives_way.then(|| queue.clone()), ..Turn::default() };
        let backend = maintenance.backend.clone();
        let postponed = maintenance.postponed.clone();
        let perform = async move {
            let done = backend.on_this_primary(contained(perform(&backend, &task, turn, &postponed))).await;
            if let (Some(forget), Some((TaskOutcome::Done, _))) = (forget, &done) {
                forget();
            }
            done.unwrap_or_else(|| {
                backend.metrics().task(kind, begun, Err(RetryReason::NotPrimary));
                (TaskOutcome::Retry("the primary changed during the task".into()), "".into())
            })
        };
        if !queue.begin(running, (work, id), perform, report) {
            maintenance.backend.metrics().task(kind, Instant::now(), Err(RetryReason::Busy));
            let why = TaskOutcome::Retry("too many rollbacks are queued".into());
            self.coordinator.report(id, why, "");
        }
    }
}

/// Turns a panic into a retry.
fn contained(
    task: impl Future<Output = (TaskOutcome, Arc<str>)>,
) -> impl Future<Output = (TaskOutcome, Arc<str>)> {
    let task = contain("phase-two task", Box::pin(task));
    async {
        task.await.unwrap_or_else(|| (TaskOutcome::Retry("the task panicked in the proxy".into()), "".into()))
    }
}

/// Runs a task, and returns its outcome and the primary's identity. `turn` has the queue in which a slow undo must give way, if
/// any, and collects the connections that the undo has waited for. An undo is in `postponed` from its postponement until its end.
async fn perform(
    backend: &Backend,
    task: &Task,
    mut turn: Turn,
    postponed: &DashSet<Work>,
) -> (TaskOutcome, Arc<str>) {
    let Task { xid, branch, undo_key, .. } = *task;

    // `signer` has what is needed to check the undo record's signature.
    let signer = signer(backend, xid, branch, undo_key);
    let begun = Instant::now();
    let mut undo = async |remedy: Remedy| {
        let (restored, primary) = restore(backend, signer, &Order::from(remedy), &mut turn).await?;
        postponed.remove(&(xid, branch, task.kind));
        let outcome = match restored {
            Restored::Postponed(why) => {
                postponed.insert((xid, branch, task.kind));
                TaskOutcome::Retry(why.to_owned())
            }
            Restored::Done => TaskOutcome::Done,
            Restored::DoneBesideWrites(rows) => {
                tracing::warn!(%xid, %branch, resource = backend.name(), rows, "a rollback has kept direct writes");
                TaskOutcome::DoneBesideWrites(rows)
            }
            Restored::Blocked(why) => {
                tracing::error!(%xid, %branch, resource = backend.name(), why, "rollback is blocked: an operator must resolve it");
                TaskOutcome::Blocked(why)
            }
        };
        Ok((outcome, primary))
    };

    // `Guarded` says that a guard row keeps the branch from ever committing. A branch that has been undone is reported in the
    // same way.
    let resolved = |(probe, primary)| match probe {
        Probe::Committed => (TaskOutcome::Committed, primary),
        Probe::Guarded | Probe::Undone => (TaskOutcome::Guarded, primary),
    };

    // `Resolve` finds out whether a branch has committed locally. `Restore` and `Keep` are an operator's remedies for a blocked
    // undo. `Release` and `Discard` deliver or delete the messages that the transaction has published, which wait in
    // `atone.outbox`. `Forget` deletes an undo record.
    let result = match task.kind {
        TaskKind::Resolve => resolve(backend, xid, branch).await.map(resolved),
        TaskKind::ResolveXa => xa::resolve(backend, xid, branch).await.map(resolved),
        TaskKind::CommitXa => xa::commit(backend, xid, branch).await,
        TaskKind::RollBackXa => xa::roll_back(backend, xid, branch).await,
        TaskKind::RollBack => undo(Remedy::Undo).await,
        TaskKind::Restore => undo(Remedy::Restore).await,
        TaskKind::Keep => undo(Remedy::KeepCurrent).await,
        TaskKind::Inspect { rows, all } => {
            inspect::inspect(backend, signer, Selection { max_rows: rows as usize, has_clean_rows: all })
                .await
                .map(|(inspection, primary)| (TaskOutcome::Inspection(Box::new(inspection)), primary))
        }
        TaskKind::Operate => match &task.request {
            Some(request) => Box::pin(resolutions::answer(backend, xid, request))
                .await
                .map(|(reply, primary)| (TaskOutcome::Operated(Box::new(reply)), primary)),
            None => Ok((TaskOutcome::Retry("the task has no request".into()), "".into())),
        },
        TaskKind::Release | TaskKind::Discard => {
            let settlement = if task.kind == TaskKind::Release {
                atone_proxy_database::Settlement::Deliver
            } else {
                atone_proxy_database::Settlement::Discard
            };
            backend
                .settle_messages(&xid.to_string(), settlement)
                .await
                .map(|primary| (TaskOutcome::Done, primary))
        }
        TaskKind::Forget => {
            forget::forget(backend, &[(xid, branch)]).await.map(|primary| (TaskOutcome::Done, primary))
        }
    };

    // Count the task, and turn an error into a retry that names the connections in its way.
    let ended = match &result {
        Ok((TaskOutcome::Retry(_), _)) => Err(RetryReason::Busy),
        Ok(_) => Ok(()),
        Err(error) => Err(retry_reason(error)),
    };
    backend.metrics().task(task.kind, begun, ended);
    result.unwrap_or_else(|error| {
        let blockers = turn
            .blockers
            .iter()
            .map(|session| format!("connection {session} holds a lock that the undo needs; "));
        let error = format!("{}{error}", blockers.collect::<String>());
        tracing::warn!(%xid, %branch, resource = backend.name(), error, "phase two failed; will retry");
        (TaskOutcome::Retry(error), "".into())
    })
}

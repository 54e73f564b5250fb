//! Carries out the coordinator's tasks, each on its own; deletions of undo records are gathered in `upkeep`.

use super::{
    RollbackSignals, forget,
    guard::{Probe, resolve},
    look, on_this_primary,
    restore::{Mode, Restored, restore},
    upkeep::Upkeep,
};
use crate::{
    backend::{Backend, BackendError},
    metrics::database::RetryReason,
};
use atone_protocol::{Client, Task, TaskId, TaskKind, TaskOutcome, Tasks};
use std::{collections::BTreeMap, sync::Arc, time::Instant};
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
};

/// Looks for people under way at once.
const LOOKS: usize = 4;

/// Databases by name.
pub type Backends = BTreeMap<String, Arc<Backend>>;

/// Everything phase two needs.
pub struct Runner {
    coordinator: Client,
    backends: watch::Receiver<Backends>,
    rollback_signals: Arc<RollbackSignals>,
}

impl Runner {
    /// For these databases, which may change.
    pub fn new(
        coordinator: Client,
        backends: watch::Receiver<Backends>,
        rollback_signals: Arc<RollbackSignals>,
    ) -> Self {
        Self { coordinator, backends, rollback_signals }
    }

    /// Goes on with the databases that are served now.
    fn agree(&mut self, kept_up: &mut BTreeMap<String, Upkeep>) {
        let now = self.backends.borrow_and_update().clone();
        kept_up.retain(|name, upkeep| now.get(name).is_some_and(|b| Arc::ptr_eq(b, &upkeep.backend)));
        for (name, backend) in now {
            kept_up.entry(name).or_insert_with(|| Upkeep::begin(backend, &self.coordinator));
        }
    }

    /// Runs until the coordinator's client ends. Dropping it is safe at any point: every task comes again.
    pub async fn run(mut self, mut tasks: Tasks) {
        let mut running = JoinSet::new();
        let looks = Arc::new(Semaphore::new(LOOKS));
        let mut kept_up = BTreeMap::new();
        self.agree(&mut kept_up);
        loop {
            let task = tokio::select! {
                task = tasks.next() => task,
                Ok(()) = self.backends.changed() => {
                    self.agree(&mut kept_up);
                    continue;
                }
            };
            let Some(task) = task else { return };
            while running.try_join_next().is_some() {}
            let Some(upkeep) = kept_up.get(&task.resource) else {
                let why = format!("this proxy does not serve '{}'", task.resource);
                self.coordinator.report(task.id, TaskOutcome::Retry(why), "");
                continue;
            };
            let backend = upkeep.backend.clone();
            if task.kind == TaskKind::Forget {
                if !upkeep.forget(&task) {
                    backend.metrics().task(task.kind, Instant::now(), Err(RetryReason::Busy));
                    let why = TaskOutcome::Retry("too many deletions are waiting".into());
                    self.coordinator.report(task.id, why, "");
                }
                continue;
            }
            // Each look is answered for itself: two people may want to know.
            if matches!(task.kind, TaskKind::Inspect { .. }) {
                let Ok(place) = looks.clone().try_acquire_owned() else {
                    let why = TaskOutcome::Retry("its proxy shows rows to others now".into());
                    self.coordinator.report(task.id, why, "");
                    continue;
                };
                let coordinator = self.coordinator.clone();
                running.spawn(async move {
                    let (outcome, primary) = perform(&backend, &task).await;
                    coordinator.report(task.id, outcome, &primary);
                    drop(place);
                });
                continue;
            }
            if matches!(task.kind, TaskKind::RollBack | TaskKind::Restore | TaskKind::Keep) {
                self.rollback_signals.roll_back(task.xid);
            }
            let (id, kind, begun) = (task.id, task.kind, Instant::now());
            let named = ((task.xid, task.branch, kind), id);
            let coordinator = self.coordinator.clone();
            let report = move |id: TaskId, (outcome, primary): (TaskOutcome, Arc<str>)| {
                coordinator.report(id, outcome, &primary);
            };
            let perform = async move {
                let done = on_this_primary(&backend, Box::pin(perform(&backend, &task))).await;
                done.unwrap_or_else(|| {
                    backend.metrics().task(kind, begun, Err(RetryReason::NotPrimary));
                    (TaskOutcome::Retry("the primary has changed meanwhile".into()), "".into())
                })
            };
            if !upkeep.under_way.begin(&mut running, named, perform, report) {
                upkeep.backend.metrics().task(kind, Instant::now(), Err(RetryReason::Busy));
                let why = TaskOutcome::Retry("too many rollbacks are waiting".into());
                self.coordinator.report(id, why, "");
            }
        }
    }
}

/// Carries out a task: how it ended, and on which primary.
async fn perform(backend: &Backend, task: &Task) -> (TaskOutcome, Arc<str>) {
    let Task { xid, branch, .. } = *task;
    let begun = Instant::now();
    let undo = async |mode| {
        let (restored, primary) = restore(backend, xid, branch, mode).await?;
        let outcome = match restored {
            Restored::Done => TaskOutcome::Done,
            Restored::Blocked(why) => {
                tracing::error!(%xid, %branch, resource = backend.name(), why, "rollback is blocked: a person must decide");
                TaskOutcome::Blocked(why)
            }
        };
        Ok((outcome, primary))
    };
    let result = match task.kind {
        TaskKind::Resolve => resolve(backend, xid, branch).await.map(|(probe, primary)| match probe {
            Probe::Committed => (TaskOutcome::Committed, primary),
            Probe::Guarded | Probe::Undone => (TaskOutcome::Guarded, primary),
        }),
        TaskKind::RollBack => undo(Mode::Careful).await,
        TaskKind::Restore => undo(Mode::Forced).await,
        TaskKind::Keep => undo(Mode::Keep).await,
        TaskKind::Inspect { rows, all } => look::look(backend, (xid, branch), (rows, all))
            .await
            .map(|(looked, primary)| (TaskOutcome::Inspection(Box::new(looked)), primary)),
        TaskKind::Forget => {
            forget::forget(backend, &[(xid, branch)]).await.map(|primary| (TaskOutcome::Done, primary))
        }
    };
    backend.metrics().task(task.kind, begun, result.as_ref().map(drop).map_err(again));
    result.unwrap_or_else(|error| {
        tracing::warn!(%xid, %branch, resource = backend.name(), %error, "phase two will be tried again");
        (TaskOutcome::Retry(error.to_string()), "".into())
    })
}

/// Why a task will be tried again, in the few words by which it is counted.
pub(super) fn again(error: &BackendError) -> RetryReason {
    match error {
        BackendError::Database { .. } | BackendError::Uncomputed(..) => RetryReason::Database,
        BackendError::Timeout(_) => RetryReason::NoConnection,
        BackendError::Elsewhere(_) | BackendError::Unfit { .. } => RetryReason::NotPrimary,
    }
}

//! Background tasks of one database: deleting the undo records of committed branches, sweeping guards and undone records,
//! counting undo rows, and recording the coordinator's log position. A *guard* is a row that keeps a branch from committing
//! (`guard`).
//!
//! It also has the queues in which the coordinator's tasks for that database wait. An undo that is slow while others wait is
//! *postponed*: its next attempt runs in a queue of its own.
//!
//! Only one proxy of a database need do most of the periodic work. A loop therefore calls `await_upkeep` before each round, which
//! waits until this proxy has such work. `await_wake` waits while the database is *dormant*, because nobody uses it.
//!
//! `on_each_primary` starts a loop anew whenever the database's primary changes. `on_this_primary` abandons its work at such a
//! change, and returns `None`. A `Backend` is the service account's access to the database.

use super::{
    LIMIT, forget,
    in_flight::{InFlight, Work},
    retry_reason::retry_reason,
    sweep::Sweeper,
};
use atone_protocol::{BranchId, Task, TaskId, TaskKind, TaskOutcome, Xid};
use atone_proxy_coordinator_client::Client;
use atone_proxy_database::{Backend, BackendError, RETRY_PAUSE};
use atone_proxy_io::tasks::needs_restart;
use dashmap::DashSet;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{sync::mpsc, task::JoinSet};

/// Maximum queued deletions. The coordinator resends the rest later.
const MAX_QUEUED: usize = 10_000;
/// The most tasks that run at once in each queue of a database. An unresponsive database thus delays no other. A queue is an
/// `InFlight`, which also merges the repeats of a task.
const MAX_CONCURRENT: usize = 16;
/// The same for the undos that have been postponed.
const MAX_CONCURRENT_SLOW: usize = 8;
/// The most postponed undos that are remembered. Another proxy may have finished them.
const MAX_POSTPONED: usize = 10_000;
/// The least time from the start of one batch of deletions to the start of the next.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// The same after a batch of at least [`BUSY_BATCH`] records. Under steady traffic, fewer batches save statements.
const BUSY_BATCH_INTERVAL: Duration = Duration::from_millis(250);
const BUSY_BATCH: usize = 4;
/// How long the first deletion after a quiet time waits for the other branches of its transaction.
const FIRST_DELAY: Duration = Duration::from_millis(5);
const COUNT_EVERY: Duration = Duration::from_secs(15);
const EXPIRE_EVERY: Duration = Duration::from_secs(600);
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// How often the coordinator's log position is recorded in `atone.coordinators`.
const RECORD_POSITION_EVERY: Duration = Duration::from_secs(3);

/// An undo record to delete.
struct Deletion {
    xid: Xid,
    branch: BranchId,
    /// The task that waits for the deletion, if one does.
    task: Option<TaskId>,
}

/// Where a task takes its turn.
pub(crate) struct Assignment<'m> {
    pub queue: &'m InFlight,
    /// The task is postponed if it is slow while others wait.
    pub gives_way: bool,
}

/// The background tasks of one database. Dropping it stops them.
pub(crate) struct Maintenance {
    pub backend: Arc<Backend>,
    /// The tasks of XA branches. An undo may wait for the rows of a prepared branch, so these must not queue behind undos.
    xa_tasks: InFlight,
    /// The undos that are in `postponed`. They may wait for as long as they must, since no other task queues behind them.
    slow_undos: InFlight,
    other_tasks: InFlight,
    /// The undos that have given way to other tasks. A `Work` is an xid, a branch id and a `TaskKind`.
    pub postponed: Arc<DashSet<Work>>,
    deletions: mpsc::Sender<Deletion>,
    _tasks: JoinSet<()>,
}

impl Maintenance {
    /// Starts the background tasks. Each is restarted if it panics.
    pub(crate) fn begin(backend: Arc<Backend>, coordinator: &Client) -> Self {
        let (deletions, mut waiting) = mpsc::channel(MAX_QUEUED);
        let mut tasks = JoinSet::new();
        let (served, client) = (backend.clone(), coordinator.clone());
        tasks.spawn(async move {
            while needs_restart("undo record deletion", delete(&served, &client, &mut waiting)).await {}
        });
        let served = backend.clone();
        tasks.spawn(async move {
            while needs_restart("undo row count", served.on_each_primary(|| count_loop(&served))).await {}
        });
        let (served, client) = (backend.clone(), coordinator.clone());
        tasks.spawn(async move {
            while needs_restart("undo table sweep", served.on_each_primary(|| sweep_loop(&served, &client)))
                .await
            {}
        });
        let (served, client) = (backend.clone(), coordinator.clone());
        tasks.spawn(async move {
            while needs_restart("log position record", record_position_loop(&served, &client)).await {}
        });

        // The next loop needs the table `atone.resolutions`, and the one after it a mode that allows XA branches.
        if backend.records_resolutions() {
            let served = backend.clone();
            tasks.spawn(
                async move { while needs_restart("resolution expiry", expire_loop(&served)).await {} },
            );
        }
        if backend.mode().may_prepare() {
            let (served, client) = (backend.clone(), coordinator.clone());
            tasks.spawn(async move {
                while needs_restart(
                    "XA sweep",
                    served.on_each_primary(|| super::xa::sweep_loop(&served, &client)),
                )
                .await
                {}
            });
        }
        Self {
            backend,
            xa_tasks: InFlight::new(MAX_CONCURRENT),
            slow_undos: InFlight::new(MAX_CONCURRENT_SLOW),
            other_tasks: InFlight::new(MAX_CONCURRENT),
            postponed: Arc::default(),
            deletions,
            _tasks: tasks,
        }
    }

    pub(crate) fn queue_for(&self, work: Work) -> Assignment<'_> {
        let (_, _, kind) = work;
        if matches!(kind, TaskKind::ResolveXa | TaskKind::CommitXa | TaskKind::RollBackXa) {
            Assignment { queue: &self.xa_tasks, gives_way: false }
        } else if !self.postponed.contains(&work) {
            Assignment { queue: &self.other_tasks, gives_way: true }
        } else {
            // An undo that is forgotten here only starts in the usual queue again, and may be postponed anew.
            if self.postponed.len() > MAX_POSTPONED {
                self.postponed.clear();
            }
            Assignment { queue: &self.slow_undos, gives_way: false }
        }
    }

    /// Queues the deletion of an undo record. False if the queue is full.
    pub(crate) fn forget(&self, task: &Task) -> bool {
        self.deletions.try_send(Deletion { xid: task.xid, branch: task.branch, task: Some(task.id) }).is_ok()
    }

    /// Returns a function that queues the deletion of a committed XA branch's row in the undo table. That row is an empty undo
    /// record, which the branch has inserted before it was prepared. If the queue is full, the XA sweep deletes it.
    pub(crate) fn forget_later(&self, xid: Xid, branch: BranchId) -> impl FnOnce() + use<> {
        let deletions = self.deletions.clone();
        move || {
            let _ = deletions.try_send(Deletion { xid, branch, task: None });
        }
    }
}

/// Deletes queued undo records in batches. No client waits for them, and each batch costs the database a write of
/// `atone.progress`. So a batch takes everything that has been queued since the last one began. That table has the cluster's time
/// of the last deletion, by which lost commits are recognized after a failover.
async fn delete(backend: &Backend, coordinator: &Client, waiting: &mut mpsc::Receiver<Deletion>) {
    let mut batch = Vec::new();
    let mut next_batch = Instant::now();
    while let Some(first) = waiting.recv().await {
        // Collect the batch.
        tokio::time::sleep_until(next_batch.max(Instant::now() + FIRST_DELAY).into()).await;
        batch.push(first);
        while batch.len() < MAX_QUEUED
            && let Ok(next) = waiting.try_recv()
        {
            batch.push(next);
        }
        next_batch =
            Instant::now() + if batch.len() < BUSY_BATCH { BATCH_INTERVAL } else { BUSY_BATCH_INTERVAL };

        // Delete its records, and report each task with the identity of the primary on which it ran. A failed task names none.
        let branches: Vec<(Xid, BranchId)> =
            batch.iter().map(|deletion| (deletion.xid, deletion.branch)).collect();
        let begun = Instant::now();
        let forgotten = backend.on_this_primary(forget::forget(backend, &branches)).await;
        let result = forgotten.unwrap_or_else(|| Err(BackendError::Timeout(backend.name().to_owned())));
        backend.metrics().task(TaskKind::Forget, begun, result.as_ref().map(drop).map_err(retry_reason));
        for task in batch.drain(..).filter_map(|deletion| deletion.task) {
            match &result {
                Ok(primary) => coordinator.report(task, TaskOutcome::Done, primary),
                Err(error) => coordinator.report(task, TaskOutcome::Retry(error.to_string()), ""),
            }
        }
        if let Err(error) = result {
            tracing::warn!(resource = backend.name(), %error, "cannot delete undo records; will retry");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// Measures the undo table for the metrics, forever.
async fn count_loop(backend: &Backend) {
    loop {
        backend.metrics().undo(backend.undo_rows().await.ok());
        tokio::time::sleep(COUNT_EVERY).await;
        backend.await_upkeep().await;
    }
}

/// Deletes the old entries of `atone.resolutions`, forever. That table records how rollbacks that met a dirty write were
/// resolved.
async fn expire_loop(backend: &Backend) {
    loop {
        tokio::time::sleep(EXPIRE_EVERY).await;
        backend.await_upkeep().await;
        if let Err(error) = backend.expire_resolutions().await {
            tracing::debug!(resource = backend.name(), %error, "cannot delete old resolutions; will retry");
        }
    }
}

/// Records the coordinator's log position in the database, forever. With it, a proxy later recognizes a coordinator that was
/// restored from an old backup.
async fn record_position_loop(backend: &Backend, coordinator: &Client) {
    loop {
        tokio::time::sleep(RECORD_POSITION_EVERY).await;
        backend.await_wake().await;
        if let Some(log) = coordinator.log_position() {
            match backend.record_position(&log).await {
                Ok(true) => {}
                // This cluster must not serve the database. The reason is reported when the next stream to the
                // coordinator checks it.
                Ok(false) => coordinator.reverify(),
                Err(error) => {
                    tracing::debug!(resource = backend.name(), %error, "cannot record the coordinator's log position");
                }
            }
        }
        // This wait follows the update, so that the position after the database's last use is recorded.
        backend.await_upkeep().await;
    }
}

/// Deletes the guards and undone records that are no longer needed, forever. A round with more to do is followed by
/// the next at once.
async fn sweep_loop(backend: &Backend, coordinator: &Client) {
    let mut sweeper = Sweeper::default();
    let mut is_behind = false;
    loop {
        if !std::mem::take(&mut is_behind) {
            tokio::time::sleep(SWEEP_EVERY).await;
            backend.await_upkeep().await;
        }
        match tokio::time::timeout(LIMIT, sweeper.sweep(backend, coordinator)).await {
            Ok(Ok(more)) => is_behind = more,
            Ok(Err(error)) => {
                tracing::debug!(resource = backend.name(), %error, "undo table sweep failed; will retry");
            }
            Err(_) => tracing::debug!(resource = backend.name(), "undo table sweep timed out"),
        }
    }
}

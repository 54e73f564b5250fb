//! What a database needs all the time: undo records of committed branches deleted as they come, guards and undone ones swept,
//! the rows counted, the coordinators' log noted. It ends when this is dropped.

use super::{LIMIT, forget, on_this_primary, runner::again, sweep::sweep, under_way::UnderWay};
use crate::backend::{Backend, BackendError, RETRY_PAUSE};
use atone_protocol::{BranchId, Client, Task, TaskId, TaskKind, TaskOutcome, Xid};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{sync::mpsc, task::JoinSet};

/// Deletions that may wait; more are asked for again later.
const WAITING: usize = 10_000;
/// Rollbacks and resolutions under way at once: a database that does not answer is in the way of no other.
const AT_ONCE: usize = 16;
/// How long deletions are gathered.
const GATHER: Duration = Duration::from_millis(20);
/// Between two looks how much is in an undo table.
const COUNT_EVERY: Duration = Duration::from_secs(15);
/// Between two looks for guards and undone records.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// Between two notes of how far the coordinators' log has come.
const NOTE_EVERY: Duration = Duration::from_secs(3);

type Deletion = (TaskId, Xid, BranchId);

/// The upkeep of one database.
pub(super) struct Upkeep {
    pub backend: Arc<Backend>,
    pub under_way: UnderWay,
    deletions: mpsc::Sender<Deletion>,
    _tasks: JoinSet<()>,
}

impl Upkeep {
    pub(super) fn begin(backend: Arc<Backend>, coordinator: &Client) -> Self {
        let (deletions, waiting) = mpsc::channel(WAITING);
        let mut tasks = JoinSet::new();
        tasks.spawn(delete(backend.clone(), coordinator.clone(), waiting));
        tasks.spawn(count_for_ever(backend.clone()));
        tasks.spawn(sweep_for_ever(backend.clone(), coordinator.clone()));
        tasks.spawn(note_for_ever(backend.clone(), coordinator.clone()));
        Self { backend, under_way: UnderWay::new(AT_ONCE), deletions, _tasks: tasks }
    }

    /// An undo record is to be deleted soon; false when too many are.
    pub(super) fn forget(&self, task: &Task) -> bool {
        self.deletions.try_send((task.id, task.xid, task.branch)).is_ok()
    }
}

/// Deletes undo records as they come, as many as are waiting in one statement.
async fn delete(backend: Arc<Backend>, coordinator: Client, mut waiting: mpsc::Receiver<Deletion>) {
    let mut batch = Vec::with_capacity(forget::BATCH);
    while let Some(first) = waiting.recv().await {
        batch.push(first);
        // Nobody waits for this: a moment later there is more to delete in the same statement.
        tokio::time::sleep(GATHER).await;
        while batch.len() < forget::BATCH
            && let Ok(next) = waiting.try_recv()
        {
            batch.push(next);
        }
        let branches: Vec<(Xid, BranchId)> = batch.iter().map(|d| (d.1, d.2)).collect();
        let begun = Instant::now();
        let forgotten = on_this_primary(&backend, forget::forget(&backend, &branches)).await;
        let result = forgotten.unwrap_or_else(|| Err(BackendError::Timeout(backend.name().to_owned())));
        backend.metrics().task(TaskKind::Forget, begun, result.as_ref().map(drop).map_err(again));
        for (task, _, _) in batch.drain(..) {
            match &result {
                Ok(primary) => coordinator.report(task, TaskOutcome::Done, primary),
                Err(error) => coordinator.report(task, TaskOutcome::Retry(error.to_string()), ""),
            }
        }
        if let Err(error) = result {
            tracing::warn!(resource = backend.name(), %error, "undo records will be deleted later");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

async fn count_for_ever(backend: Arc<Backend>) {
    loop {
        backend.metrics().undo(backend.undo_rows().await.ok());
        tokio::time::sleep(COUNT_EVERY).await;
    }
}

async fn note_for_ever(backend: Arc<Backend>, coordinator: Client) {
    loop {
        tokio::time::sleep(NOTE_EVERY).await;
        let Some(log) = coordinator.log_position() else { continue };
        match backend.note(&log).await {
            Ok(true) => {}
            // The database says why, when it is asked with the next stream.
            Ok(false) => coordinator.reverify(),
            Err(error) => {
                tracing::debug!(resource = backend.name(), %error, "the coordinators' log is not noted");
            }
        }
    }
}

async fn sweep_for_ever(backend: Arc<Backend>, coordinator: Client) {
    let mut behind = String::new();
    loop {
        tokio::time::sleep(SWEEP_EVERY).await;
        match tokio::time::timeout(LIMIT, sweep(&backend, &coordinator, &mut behind)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::debug!(resource = backend.name(), %error, "sweeping will be tried again");
            }
            Err(_) => tracing::debug!(resource = backend.name(), "sweeping took too long"),
        }
    }
}

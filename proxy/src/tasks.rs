//! Spawns named tasks and waits for them at shutdown. Phase-two tasks and interrupts are the exception: their
//! owners keep them in join sets.

use std::{future::Future, sync::OnceLock, time::Duration};
use tokio_util::task::TaskTracker;

fn tracker() -> &'static TaskTracker {
    static TRACKER: OnceLock<TaskTracker> = OnceLock::new();
    TRACKER.get_or_init(TaskTracker::new)
}

/// Spawns a task.
pub fn spawn(name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    tracker().spawn(async move {
        task.await;
        tracing::trace!(name, "task ended");
    });
}

/// Waits for every task. Returns false on timeout.
pub async fn drain(limit: Duration) -> bool {
    tracker().close();
    tokio::time::timeout(limit, tracker().wait()).await.is_ok()
}

//! Deduplication of running tasks. The coordinator resends a task when it gets no report in time. A repeat of
//! a running task shares that run's result.

use atone_protocol::{BranchId, TaskId, TaskKind, Xid};
use dashmap::DashMap;
use std::sync::Arc;
use tokio::{sync::Semaphore, task::JoinSet};

/// A branch and the operation on it.
pub(crate) type Work = (Xid, BranchId, TaskKind);

/// Maximum queued tasks. The coordinator resends the rest later, and gives a proxy at most 256 tasks across
/// all databases.
const MAX_QUEUED: usize = 100;

/// The latest task id of each operation on one database, and the concurrency limit.
#[derive(Clone)]
pub(crate) struct InFlight {
    tasks: Arc<DashMap<Work, TaskId>>,
    limit: Arc<Semaphore>,
    /// The most tasks that run at once, and so the number of permits in `limit`. Further ones in `tasks` wait.
    at_once: usize,
}

/// An entry of `InFlight::tasks`. It is removed on drop, however the task ends.
struct Slot(Arc<DashMap<Work, TaskId>>, Work);

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.remove(&self.1);
    }
}

impl InFlight {
    pub(crate) fn new(at_once: usize) -> Self {
        Self { tasks: Arc::default(), limit: Arc::new(Semaphore::new(at_once)), at_once }
    }

    /// Whether a task waits for its place.
    pub(crate) fn has_waiting_tasks(&self) -> bool {
        self.tasks.len() > self.at_once
    }

    /// Spawns `perform` into `running`, where it waits for a permit. If the same `work` is in flight already, only its task id is
    /// replaced. `report` gets the latest task id with the outcome. False if the queue is full.
    pub(crate) fn begin<T: Send + 'static>(
        &self,
        running: &mut JoinSet<()>,
        (work, task): (Work, TaskId),
        perform: impl Future<Output = T> + Send + 'static,
        report: impl FnOnce(TaskId, T) + Send + 'static,
    ) -> bool {
        if self.tasks.len() >= MAX_QUEUED && !self.tasks.contains_key(&work) {
            return false;
        }
        if self.tasks.insert(work, task).is_some() {
            return true;
        }
        let (place, limit) = (Slot(self.tasks.clone(), work), self.limit.clone());
        running.spawn(async move {
            let Ok(permit) = limit.acquire_owned().await else { return };
            let outcome = perform.await;
            let latest = place.0.get(&work).map_or(task, |latest| *latest);
            drop(place);
            report(latest, outcome);
            drop(permit);
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use tokio::sync::{Notify, mpsc};

    #[tokio::test]
    async fn a_rollback_that_takes_longer_than_the_resend_is_done_once_and_reported_under_the_latest_id() {
        let (in_flight, mut running) = (InFlight::new(16), JoinSet::new());
        let (begun, row_is_free) = (Arc::new(AtomicUsize::new(0)), Arc::new(Notify::new()));
        let (reports, mut reported) = mpsc::channel(8);
        let branch = (Xid::from_u128(1), BranchId::new(2));
        let mut send = async |id: u64, undo: TaskKind| {
            let (begun, row_is_free, reports) = (begun.clone(), row_is_free.clone(), reports.clone());
            let perform = async move {
                begun.fetch_add(1, SeqCst);
                row_is_free.notified().await;
            };
            let work = (branch.0, branch.1, undo);
            let report = move |id, ()| reports.try_send((id, undo)).unwrap();
            assert!(in_flight.begin(&mut running, (work, TaskId(id)), perform, report));
            tokio::task::yield_now().await;
        };
        for id in [1, 2, 3] {
            send(id, TaskKind::RollBack).await;
        }
        assert_eq!(begun.load(SeqCst), 1, "repeated while under way");
        // Resolving and undoing are different operations.
        send(4, TaskKind::Resolve).await;
        assert_eq!(begun.load(SeqCst), 2);
        row_is_free.notify_waiters();
        let mut both = [reported.recv().await.unwrap(), reported.recv().await.unwrap()];
        both.sort_by_key(|(id, _)| *id);
        assert_eq!(both, [(TaskId(3), TaskKind::RollBack), (TaskId(4), TaskKind::Resolve)]);
        // A task that arrives after completion runs again: the report may have been lost.
        send(5, TaskKind::RollBack).await;
        assert_eq!(begun.load(SeqCst), 3);
        row_is_free.notify_waiters();
        assert_eq!(reported.recv().await, Some((TaskId(5), TaskKind::RollBack)));
        assert!(reported.is_empty());
    }
}

//! The hot-row queue: limits how many global transactions wait in the database for the same row.
//!
//! An undo queues for the row lock behind every waiter, and each of those must be refused first. So only a
//! few writers of a hot row go to the database. The rest wait here in arrival order until one of those is
//! decided, and undone if necessary.
//!
//! This is a throttle, not a lock. Correctness never depends on it, and every wait is bounded. Only sessions
//! that have written nothing wait here. Rows are identified by the statement's condition, so two spellings of
//! one row have separate queues.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasher, Hash, RandomState},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{sync::oneshot, time::Instant};

/// A row becomes hot with more concurrent writers than this.
const HOT_THRESHOLD: usize = 8;
/// Writers admitted to a hot row at once: one writes while the previous one is being decided.
const CONCURRENCY: usize = 2;
/// Writers beyond this queue length are admitted at once.
const MAX_QUEUE: usize = 10_000;
/// The longest wait. Another session of the waiter's transaction may hold a lock, and equal conditions may
/// match different rows. It exceeds the lock wait so that the queue is not released all at once.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// A waiter is also admitted when the queue has not moved for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The queues of one database.
#[derive(Default)]
pub struct HotRowQueues {
    hasher: RandomState,
    rows: Mutex<HashMap<u64, HotRow>>,
}

#[derive(Default)]
struct HotRow {
    /// Admitted writers that are not decided yet.
    admitted: usize,
    /// The threshold was reached since the queue was last empty.
    hot: bool,
    /// When the last writer was admitted, or the first began to wait.
    called: Option<Instant>,
    waiting: VecDeque<oneshot::Sender<Turn>>,
}

/// A writer's admission. Dropping it admits the next.
pub struct Turn {
    all: Arc<HotRowQueues>,
    row_hash: u64,
}

impl HotRowQueues {
    /// The queue key for writes with this table and condition.
    pub fn row_hash(&self, condition: impl Hash) -> u64 {
        self.hasher.hash_one(condition)
    }

    /// Waits for admission. Dropping the future leaves the queue.
    pub async fn turn(self: &Arc<Self>, row_hash: u64) -> Turn {
        let mut called = match self.join(row_hash) {
            Ok(turn) => return turn,
            Err(called) => called,
        };
        let since = Instant::now();
        while since.elapsed() < MAX_WAIT {
            let wait = STALL_TIMEOUT.saturating_sub(self.stalled_for(row_hash));
            match tokio::time::timeout(wait, &mut called).await {
                Ok(Ok(turn)) => return turn,
                Err(_) if self.stalled_for(row_hash) < STALL_TIMEOUT => {}
                Ok(Err(_)) | Err(_) => break,
            }
        }
        self.admit(row_hash)
    }

    /// The time since the last admission.
    fn stalled_for(&self, row_hash: u64) -> Duration {
        self.rows().get(&row_hash).and_then(|row| row.called).map_or(STALL_TIMEOUT, |called| called.elapsed())
    }

    fn rows(&self) -> MutexGuard<'_, HashMap<u64, HotRow>> {
        self.rows.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn admit(self: &Arc<Self>, row_hash: u64) -> Turn {
        let mut rows = self.rows();
        let row = rows.entry(row_hash).or_default();
        row.admitted += 1;
        // Restart the stall timer, so that the others do not all follow at once.
        row.called = Some(Instant::now());
        Turn { all: self.clone(), row_hash }
    }

    fn join(self: &Arc<Self>, row_hash: u64) -> Result<Turn, oneshot::Receiver<Turn>> {
        let mut rows = self.rows();
        let row = rows.entry(row_hash).or_default();
        row.hot |= row.admitted >= HOT_THRESHOLD;
        if !row.hot || row.admitted < CONCURRENCY && row.waiting.is_empty() || row.waiting.len() >= MAX_QUEUE
        {
            row.admitted += 1;
            return Ok(Turn { all: self.clone(), row_hash });
        }
        row.called.get_or_insert_with(Instant::now);
        let (call, called) = oneshot::channel();
        row.waiting.push_back(call);
        Err(called)
    }

    /// Removes a decided writer, and returns the waiter to admit in its place.
    fn leave(&self, row_hash: u64) -> Option<oneshot::Sender<Turn>> {
        let mut rows = self.rows();
        let row = rows.get_mut(&row_hash)?;
        row.admitted -= 1;
        while row.admitted < CONCURRENCY {
            match row.waiting.pop_front() {
                Some(next) if next.is_closed() => {}
                Some(next) => {
                    row.admitted += 1;
                    row.called = Some(Instant::now());
                    return Some(next);
                }
                None => break,
            }
        }
        if row.admitted == 0 && row.waiting.is_empty() {
            rows.remove(&row_hash);
        }
        None
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(next) = self.all.leave(self.row_hash) {
            // If that waiter has just left, the returned turn is dropped, which admits the next.
            let _ = next.send(Self { all: self.all.clone(), row_hash: self.row_hash });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    /// Polls a waiter once.
    fn called<F: Future<Output = Turn>>(waiting: std::pin::Pin<&mut F>) -> Option<Turn> {
        match waiting.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(turn) => Some(turn),
            Poll::Pending => None,
        }
    }

    fn fill_to_threshold(all: &Arc<HotRowQueues>) -> Vec<Turn> {
        (0..HOT_THRESHOLD).map(|_| all.join(1).unwrap_or_else(|_| panic!("the row is not hot yet"))).collect()
    }

    #[tokio::test]
    async fn a_hot_row_admits_few_writers_in_order() {
        let all = Arc::new(HotRowQueues::default());
        let mut admitted = fill_to_threshold(&all);
        let mut waiting: Vec<_> = (0..3).map(|_| Box::pin(all.turn(1))).collect();
        assert!(waiting.iter_mut().all(|w| called(w.as_mut()).is_none()));
        // Another row has its own queue.
        assert!(called(pin!(all.turn(2))).is_some());
        admitted.truncate(CONCURRENCY);
        assert!(waiting.iter_mut().all(|w| called(w.as_mut()).is_none()));
        admitted.pop();
        let first = called(waiting[0].as_mut()).expect("the first is called");
        assert!(called(waiting[1].as_mut()).is_none() && called(waiting[2].as_mut()).is_none());
        // A waiter may leave even after it was admitted.
        drop(first);
        drop(waiting.remove(1));
        let last = called(waiting[1].as_mut()).expect("the next is called");
        drop((admitted, last));
        assert!(all.rows().is_empty(), "an empty queue is removed");
    }

    #[tokio::test]
    async fn a_stalled_queue_lets_a_writer_through() {
        let all = Arc::new(HotRowQueues::default());
        let admitted = fill_to_threshold(&all);
        // The queue has stalled.
        all.rows().get_mut(&1).expect("the queue").called = Instant::now().checked_sub(STALL_TIMEOUT);
        drop(all.turn(1).await);
        assert!(called(pin!(all.turn(1))).is_none(), "the next waits as long again");
        drop(admitted);
        assert!(all.rows().is_empty());
    }
}

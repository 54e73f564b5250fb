//! Global transactions that want to write the same rows at the same time. In the database's own queue for a row lock an undo
//! stands behind all who wait there, each of whom is turned away before it: so of a crowd only few go there, and the others
//! wait here, first come, first served, until one of those has been decided, and undone if need be.
//!
//! A throttle, never a lock: nothing is true because of it, and who has waited long enough goes on. Who waits here has
//! written nothing yet itself. Another who joined its transaction and left may have, so that nobody waits for long. Rows are known by what statements say of them;
//! two that say it otherwise are two crowds.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasher, Hash, RandomState},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{sync::oneshot, time::Instant};

/// So many at once are no crowd yet.
const HOT_THRESHOLD: usize = 8;
/// Of a crowd so many go on at once: one writes while the one before it is being decided.
const CONCURRENCY: usize = 2;
/// More do not wait here.
const MAX_QUEUE: usize = 10_000;
/// Nobody waits here for longer: whoever has joined a transaction of others may hold what they wait for, and words that mean
/// other rows each time are no crowd. Not for as long as a session waits for locks, which is less: the crowd would go on together.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// Nor behind those who do not get on for so long.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// All crowds before one database.
#[derive(Default)]
pub struct HotRowQueues {
    hasher: RandomState,
    rows: Mutex<HashMap<u64, HotRow>>,
}

#[derive(Default)]
struct HotRow {
    /// Those who have gone on and are not decided.
    admitted: usize,
    /// There have been many since it was last empty.
    hot: bool,
    /// When the last one was called, or the first began to wait.
    called: Option<Instant>,
    waiting: VecDeque<oneshot::Sender<Turn>>,
}

/// Somebody who has gone on, until this is dropped.
pub struct Turn {
    all: Arc<HotRowQueues>,
    row_hash: u64,
}

impl HotRowQueues {
    /// The crowd that all writes belong to of which this is true.
    pub fn row_hash(&self, condition: impl Hash) -> u64 {
        self.hasher.hash_one(condition)
    }

    /// Waits for a turn. Whoever drops this leaves the queue.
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

    /// How long nobody has been called.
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
        // The others need not come all at once.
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

    /// One has been decided; who is called in its place.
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
            // If it has gone this very moment, its turn ends here, and the next is called.
            let _ = next.send(Self { all: self.all.clone(), row_hash: self.row_hash });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    /// Is it its turn?
    fn called<F: Future<Output = Turn>>(waiting: std::pin::Pin<&mut F>) -> Option<Turn> {
        match waiting.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(turn) => Some(turn),
            Poll::Pending => None,
        }
    }

    fn fill_to_threshold(all: &Arc<HotRowQueues>) -> Vec<Turn> {
        (0..HOT_THRESHOLD).map(|_| all.join(1).unwrap_or_else(|_| panic!("no crowd yet"))).collect()
    }

    #[tokio::test]
    async fn a_hot_row_admits_few_writers_in_order() {
        let all = Arc::new(HotRowQueues::default());
        let mut admitted = fill_to_threshold(&all);
        let mut waiting: Vec<_> = (0..3).map(|_| Box::pin(all.turn(1))).collect();
        assert!(waiting.iter_mut().all(|w| called(w.as_mut()).is_none()));
        // Another row is another matter.
        assert!(called(pin!(all.turn(2))).is_some());
        admitted.truncate(CONCURRENCY);
        assert!(waiting.iter_mut().all(|w| called(w.as_mut()).is_none()));
        admitted.pop();
        let first = called(waiting[0].as_mut()).expect("the first is called");
        assert!(called(waiting[1].as_mut()).is_none() && called(waiting[2].as_mut()).is_none());
        // One that goes leaves the queue, even if it has just been called.
        drop(first);
        drop(waiting.remove(1));
        let last = called(waiting[1].as_mut()).expect("the next is called");
        drop((admitted, last));
        assert!(all.rows().is_empty(), "nothing is kept of a crowd that is gone");
    }

    #[tokio::test]
    async fn a_stalled_queue_lets_a_writer_through() {
        let all = Arc::new(HotRowQueues::default());
        let admitted = fill_to_threshold(&all);
        // Nobody was called for so long.
        all.rows().get_mut(&1).expect("the crowd").called = Instant::now().checked_sub(STALL_TIMEOUT);
        drop(all.turn(1).await);
        assert!(called(pin!(all.turn(1))).is_none(), "the next waits as long again");
        drop(admitted);
        assert!(all.rows().is_empty());
    }
}

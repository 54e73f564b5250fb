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
const CROWD: usize = 8;
/// Of a crowd so many go on at once: one writes while the one before it is being decided.
const FEW: usize = 2;
/// More do not wait here.
const QUEUE: usize = 10_000;
/// Nobody waits here for longer: whoever has joined a transaction of others may hold what they wait for, and words that mean
/// other rows each time are no crowd. Not for as long as a session waits for locks, which is less: the crowd would go on together.
const LONGEST: Duration = Duration::from_secs(3);
/// Nor behind those who do not get on for so long.
const STILL: Duration = Duration::from_secs(1);

/// All crowds before one database.
#[derive(Default)]
pub struct Crowds {
    hasher: RandomState,
    known: Mutex<HashMap<u64, Crowd>>,
}

#[derive(Default)]
struct Crowd {
    /// Those who have gone on and are not decided.
    inside: usize,
    /// There have been many since it was last empty.
    many: bool,
    /// When the last one was called, or the first began to wait.
    called: Option<Instant>,
    waiting: VecDeque<oneshot::Sender<Turn>>,
}

/// Somebody who has gone on, until this is dropped.
pub struct Turn {
    all: Arc<Crowds>,
    crowd: u64,
}

impl Crowds {
    /// The crowd that all writes belong to of which this is true.
    pub fn crowd(&self, said: impl Hash) -> u64 {
        self.hasher.hash_one(said)
    }

    /// Waits for a turn. Whoever drops this leaves the queue.
    pub async fn turn(self: &Arc<Self>, crowd: u64) -> Turn {
        let mut called = match self.join(crowd) {
            Ok(turn) => return turn,
            Err(called) => called,
        };
        let since = Instant::now();
        while since.elapsed() < LONGEST {
            let wait = STILL.saturating_sub(self.still(crowd));
            match tokio::time::timeout(wait, &mut called).await {
                Ok(Ok(turn)) => return turn,
                Err(_) if self.still(crowd) < STILL => {}
                Ok(Err(_)) | Err(_) => break,
            }
        }
        self.go_on(crowd)
    }

    /// How long nobody has been called.
    fn still(&self, crowd: u64) -> Duration {
        self.known().get(&crowd).and_then(|there| there.called).map_or(STILL, |called| called.elapsed())
    }

    fn known(&self) -> MutexGuard<'_, HashMap<u64, Crowd>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn go_on(self: &Arc<Self>, crowd: u64) -> Turn {
        let mut known = self.known();
        let there = known.entry(crowd).or_default();
        there.inside += 1;
        // The others need not come all at once.
        there.called = Some(Instant::now());
        Turn { all: self.clone(), crowd }
    }

    fn join(self: &Arc<Self>, crowd: u64) -> Result<Turn, oneshot::Receiver<Turn>> {
        let mut known = self.known();
        let there = known.entry(crowd).or_default();
        there.many |= there.inside >= CROWD;
        if !there.many || there.inside < FEW && there.waiting.is_empty() || there.waiting.len() >= QUEUE {
            there.inside += 1;
            return Ok(Turn { all: self.clone(), crowd });
        }
        there.called.get_or_insert_with(Instant::now);
        let (call, called) = oneshot::channel();
        there.waiting.push_back(call);
        Err(called)
    }

    /// One has been decided; who is called in its place.
    fn leave(&self, crowd: u64) -> Option<oneshot::Sender<Turn>> {
        let mut known = self.known();
        let there = known.get_mut(&crowd)?;
        there.inside -= 1;
        while there.inside < FEW {
            match there.waiting.pop_front() {
                Some(next) if next.is_closed() => {}
                Some(next) => {
                    there.inside += 1;
                    there.called = Some(Instant::now());
                    return Some(next);
                }
                None => break,
            }
        }
        if there.inside == 0 && there.waiting.is_empty() {
            known.remove(&crowd);
        }
        None
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(next) = self.all.leave(self.crowd) {
            // If it has gone this very moment, its turn ends here, and the next is called.
            let _ = next.send(Self { all: self.all.clone(), crowd: self.crowd });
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

    fn crowded(all: &Arc<Crowds>) -> Vec<Turn> {
        (0..CROWD).map(|_| all.join(1).unwrap_or_else(|_| panic!("no crowd yet"))).collect()
    }

    #[tokio::test]
    async fn a_crowd_is_served_in_order_and_few_at_once() {
        let all = Arc::new(Crowds::default());
        let mut inside = crowded(&all);
        let mut waiting: Vec<_> = (0..3).map(|_| Box::pin(all.turn(1))).collect();
        assert!(waiting.iter_mut().all(|w| called(w.as_mut()).is_none()));
        // Another row is another matter.
        assert!(called(pin!(all.turn(2))).is_some());
        inside.truncate(FEW);
        assert!(waiting.iter_mut().all(|w| called(w.as_mut()).is_none()));
        inside.pop();
        let first = called(waiting[0].as_mut()).expect("the first is called");
        assert!(called(waiting[1].as_mut()).is_none() && called(waiting[2].as_mut()).is_none());
        // One that goes leaves the queue, even if it has just been called.
        drop(first);
        drop(waiting.remove(1));
        let last = called(waiting[1].as_mut()).expect("the next is called");
        drop((inside, last));
        assert!(all.known().is_empty(), "nothing is kept of a crowd that is gone");
    }

    #[tokio::test]
    async fn nobody_waits_behind_those_who_do_not_get_on() {
        let all = Arc::new(Crowds::default());
        let inside = crowded(&all);
        // Nobody was called for so long.
        all.known().get_mut(&1).expect("the crowd").called = Instant::now().checked_sub(STILL);
        drop(all.turn(1).await);
        assert!(called(pin!(all.turn(1))).is_none(), "the next waits as long again");
        drop(inside);
        assert!(all.known().is_empty());
    }
}

//! The cluster's clock. It starts from the wall clock, and then advances by monotonic time. It is never behind the log.
//!
//! A step of the wall clock therefore times nothing out. The log may still have a time that is ahead of the wall clock, for
//! example from an earlier leader. This clock then stays ahead: xids take their time from it, and only the times that operators
//! see are converted to the wall clock.

use atone_protocol::wall_clock::wall_ms;
use std::sync::{Mutex, PoisonError};
use tokio::time::Instant;

/// `Clock::skew` reports differences up to this size as 0.
const MAX_IGNORED_SKEW_MS: u64 = 5_000;

/// A monotonic clock that advances at least as fast as real time.
pub struct Clock {
    wall: Box<dyn Fn() -> u64 + Send + Sync>,
    /// The wall clock at the start, and the monotonic time of that reading.
    started: (u64, Instant),
    /// The time that `at_least` last set, and when.
    last: Mutex<(u64, Instant)>,
}

impl Default for Clock {
    fn default() -> Self {
        Self::by(wall_ms)
    }
}

impl Clock {
    /// A clock based on `wall`, which returns Unix milliseconds and may jump.
    pub fn by(wall: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self {
            started: (wall(), Instant::now()),
            wall: Box::new(wall),
            last: Mutex::new((0, Instant::now())),
        }
    }

    /// The time in Unix milliseconds. It may be ahead of the wall clock.
    pub fn now(&self) -> u64 {
        self.at_least(self.local())
    }

    /// This host's time: the earlier of the wall clock, and its value at the start plus the monotonic time since. Either reading
    /// may be wrong. The earlier one is the safe choice, because the clock can catch up but can never go back.
    pub fn local(&self) -> u64 {
        (self.wall)().min(self.started.0.saturating_add(self.started.1.elapsed().as_millis() as u64))
    }

    /// How far [`Self::now`] is ahead of the wall clock, in milliseconds; 0 if they nearly agree.
    pub fn skew(&self) -> i64 {
        let skew = self.now().wrapping_sub((self.wall)()) as i64;
        if skew.unsigned_abs() > MAX_IGNORED_SKEW_MS { skew } else { 0 }
    }

    /// Advances the clock to at least `ms`, such as a time in the log, and returns the time.
    pub fn at_least(&self, ms: u64) -> u64 {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);

        // `passed` is the clock's own time: the value that was last set, plus the monotonic time since. Only a later `ms`
        // replaces it.
        let elapsed = last.1.elapsed().as_millis() as u64;
        let passed = last.0.saturating_add(elapsed);
        if ms >= passed {
            *last = (ms, Instant::now());
        }
        ms.max(passed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn it_follows_no_step_of_the_wall_clock() {
        use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
        static WALL: AtomicU64 = AtomicU64::new(1_000_000);
        let clock = Clock::by(|| WALL.load(Relaxed));
        assert_eq!(clock.now(), 1_000_000);
        for (second, wall, skew) in [(1, 9_001_000, -8_000_000), (2, 2_000, 1_000_000), (3, 1_003_000, 0)] {
            tokio::time::advance(std::time::Duration::from_secs(1)).await;
            WALL.store(wall, Relaxed);
            assert_eq!((clock.now(), clock.skew()), (1_000_000 + 1_000 * second, skew));
        }
    }

    #[test]
    fn it_never_goes_back() {
        let clock = Clock::default();
        let ahead = wall_ms() + 86_400_000;
        assert_eq!(clock.at_least(ahead), ahead);
        assert!(clock.now() >= ahead);
        assert!(clock.at_least(5) >= ahead);
    }
}

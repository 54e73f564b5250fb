//! The leader's clock: wall time, but never behind the log and never standing still.
//!
//! Otherwise one entry stamped by a clock that was a day ahead would stop all timeouts for a day.

use std::sync::{Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

/// The wall clock in Unix milliseconds.
pub(crate) fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// A monotonic clock that advances at least as fast as real time.
pub struct Clock {
    wall: Box<dyn Fn() -> u64 + Send + Sync>,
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
        Self { wall: Box::new(wall), last: Mutex::new((0, Instant::now())) }
    }

    /// The time in Unix milliseconds. It may be ahead of the wall clock.
    pub fn now(&self) -> u64 {
        self.at_least((self.wall)())
    }

    /// Advances the clock to at least `ms`, and returns the time.
    pub fn at_least(&self, ms: u64) -> u64 {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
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

    #[test]
    fn it_never_goes_back() {
        let clock = Clock::default();
        let ahead = wall_ms() + 86_400_000;
        assert_eq!(clock.at_least(ahead), ahead);
        assert!(clock.now() >= ahead);
        assert!(clock.at_least(5) >= ahead);
    }
}

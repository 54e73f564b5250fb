//! When a call to a target is repeated. A *target* is an HTTP service or a broker that the coordinator calls.

use std::time::Duration;

/// The longest `Retry-After` that is honoured.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3_600);
/// The pause between calls to a service that is still at work.
const IN_PROGRESS_PAUSE: Duration = Duration::from_secs(1);

/// How a target is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// The most attempts of one call. `None` means no limit.
    pub max_attempts: Option<u32>,
    /// The limit for one attempt.
    pub timeout: Duration,
    /// The most calls at a time.
    pub max_concurrency: usize,
    /// The pause after the first failed attempt. It doubles with each further one.
    pub retry_initial: Duration,
    /// The longest such pause.
    pub retry_max: Duration,
    /// Whether a message may have NULL as its payload.
    pub takes_null: bool,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            max_attempts: None,
            timeout: Duration::from_secs(5),
            max_concurrency: 64,
            retry_initial: Duration::from_millis(100),
            retry_max: Duration::from_secs(30),
            takes_null: false,
        }
    }
}

impl Policy {
    /// The most repeated calls at a time. The remaining capacity is kept for first attempts.
    pub fn retry_concurrency(&self) -> usize {
        (self.max_concurrency / 2).max(1)
    }

    /// Whether no call follows. `attempts` includes this failure, if it counts.
    pub fn gives_up(&self, failure: &Failure, attempts: u32) -> bool {
        failure.kind == FailureKind::Permanent
            || failure.is_attempt() && self.max_attempts.is_some_and(|limit| attempts >= limit)
    }

    /// The pause before the next call. `jitter` is a random number from 0 to 1.
    pub fn pause(&self, failure: &Failure, attempts: u32, jitter: f64) -> Duration {
        let full = match failure.kind {
            FailureKind::Busy => return failure.retry_after.unwrap_or_default(),
            FailureKind::InProgress => IN_PROGRESS_PAUSE,
            FailureKind::Failed | FailureKind::Declined | FailureKind::Permanent => {
                self.retry_initial.saturating_mul(2_u32.saturating_pow(attempts.saturating_sub(1)))
            }
        };

        // The jitter takes up to a quarter off, but not below the first pause. A longer `Retry-After` of the target wins.
        let own = full.min(self.retry_max).mul_f64(0.75 + jitter / 4.0).max(self.retry_initial);
        own.max(failure.retry_after.unwrap_or_default().min(MAX_RETRY_AFTER))
    }
}

/// Why a call did not succeed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The reason, for display.
    pub why: String,
    /// What follows from it.
    pub kind: FailureKind,
    /// The shortest pause before the next call.
    pub retry_after: Option<Duration>,
}

/// The kinds of [`Failure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The next attempt may succeed.
    Failed,
    /// The service answered 409 Conflict. A saga's action is then not retried, which the leader decides without
    /// `Policy::gives_up`. Any other call is retried as after `Failed`.
    Declined,
    /// The service answered 425 Too Early, because it is still at work. Or its target is not configured yet.
    InProgress,
    /// Nothing was sent: Atone had no capacity or no coordinator, or a broker's quota is exceeded.
    Busy,
    /// The target can never take this message.
    Permanent,
}

impl Failure {
    /// A failure that asks for no particular pause.
    pub fn new(kind: FailureKind, why: impl Into<String>) -> Self {
        Self { why: why.into(), kind, retry_after: None }
    }

    /// Whether it counts towards `max_attempts`.
    pub fn is_attempt(&self) -> bool {
        !matches!(self.kind, FailureKind::InProgress | FailureKind::Busy)
    }
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self::new(FailureKind::Failed, why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_within_their_bounds() {
        let policy = Policy { retry_initial: Duration::from_secs(1), ..Policy::default() };
        let mut failure = Failure::from(String::new());
        let pauses = |failure: &Failure, jitter| {
            [1, 2, 3, u32::MAX].map(|attempts| policy.pause(failure, attempts, jitter).as_millis())
        };
        assert_eq!(pauses(&failure, 0.0), [1_000, 1_500, 3_000, 22_500]);
        assert_eq!(pauses(&failure, 1.0), [1_000, 2_000, 4_000, 30_000]);
        failure.retry_after = Some(Duration::from_secs(3));
        assert_eq!(pauses(&failure, 1.0), [3_000, 3_000, 4_000, 30_000]);
        failure.retry_after = Some(Duration::MAX);
        assert_eq!(policy.pause(&failure, 1, 0.0), MAX_RETRY_AFTER);
    }
}

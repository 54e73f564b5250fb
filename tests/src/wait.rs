//! Waits for conditions. No test asserts how long something took: a condition that does not hold within `TIMEOUT` fails
//! the test with its description.

use crate::tier;
use std::fmt::Debug;
use std::time::{Duration, Instant};

/// How long a condition may take. It is generous, because test machines are busy.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The time between two checks of a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The lock wait in tests that expect timeouts.
pub const SHORT_LOCK_WAIT_MS: u32 = 500;

/// The end of a wait.
pub struct Deadline(Instant);

impl Deadline {
    /// `TIMEOUT` from now.
    #[expect(clippy::new_without_default, reason = "a deadline starts now, so it has no default")]
    pub fn new() -> Self {
        Self(Instant::now() + TIMEOUT)
    }

    /// Whether it has passed.
    pub fn is_over(&self) -> bool {
        Instant::now() >= self.0
    }
}

/// Polls `check` until it returns `Ok`. Panics with the last `Err` after `TIMEOUT`.
pub async fn until<T, E: Debug>(what: &str, mut check: impl AsyncFnMut() -> Result<T, E>) -> T {
    let deadline = Deadline::new();
    loop {
        match check().await {
            Ok(value) => return value,
            Err(error) => {
                assert!(!deadline.is_over(), "timed out waiting until {what}; last seen: {error:?}")
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The SQL condition for the undo rows that must be gone before a transaction counts as idle.
///
/// Phase two deletes or marks the `NORMAL` rows at once. The proxy's sweeper deletes the marked rows after a second or two, and
/// only the full tier waits for that after every transaction.
pub(crate) fn pending_undo_rows() -> &'static str {
    tier::pick("status = 'NORMAL'", "TRUE")
}

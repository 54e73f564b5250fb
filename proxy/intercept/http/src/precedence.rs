//! Lets an HTTP request that keeps losing conflicts run alone. The *gateway* is the proxy's HTTP listener. It runs a request in a
//! global transaction, and may send it again after a lock conflict. Each such run is an *attempt*.
//!
//! A retry keeps the age of its first attempt, which protects it in a deadlock of writers. But it still fails whenever a change
//! that it has read is undone. Among requests that load and write the same few rows, it could lose each attempt. While it runs
//! alone, it meets no undecided row of this gateway's other requests.

use std::time::Duration;
use tokio::{
    sync::RwLock,
    time::{Instant, timeout_at},
};

/// A request runs alone once it has lost this many attempts. Most requests need fewer, and then delay nobody.
const LOSSES: u8 = 3;
/// The longest time for which one request holds the others back.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// The order of one gateway's attempts. A running attempt holds the lock shared, or exclusively if it runs alone.
#[derive(Default)]
pub(crate) struct Precedence(RwLock<()>);

impl Precedence {
    /// Runs an attempt of a request that has lost `losses` attempts, and has spent `spent` on them.
    ///
    /// The other requests wait at most as long as this one has already taken. After that time it runs beside them. So a slow request
    /// cannot stop the gateway, and neither can an application that calls itself through it.
    pub(crate) async fn run<T>(&self, losses: u8, spent: Duration, attempt: impl Future<Output = T>) -> T {
        if losses < LOSSES {
            let _shared = self.0.read().await;
            return attempt.await;
        }
        let deadline = Instant::now() + spent.min(MAX_DELAY);
        let mut attempt = std::pin::pin!(attempt);
        if let Ok(_alone) = timeout_at(deadline, self.0.write()).await
            && let Ok(result) = timeout_at(deadline, &mut attempt).await
        {
            return result;
        }

        // The deadline has passed. The attempt begins, or goes on, without the lock.
        attempt.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    /// Runs attempts that are given by their arrival, losses and duration, in seconds. Each has already spent `spent` seconds.
    /// Returns when each has begun.
    async fn begins(spent: u64, attempts: &[(u64, u8, u64)]) -> Vec<u64> {
        let (precedence, start) = (Precedence::default(), Instant::now());
        let begun = RefCell::new(vec![0; attempts.len()]);
        let run = async |(index, &(arrival, losses, duration)): (usize, &(u64, u8, u64))| {
            tokio::time::sleep(Duration::from_secs(arrival)).await;
            let attempt = async {
                begun.borrow_mut()[index] = start.elapsed().as_secs();
                tokio::time::sleep(Duration::from_secs(duration)).await;
            };
            precedence.run(losses, Duration::from_secs(spent), attempt).await;
        };
        futures_util::future::join_all(attempts.iter().enumerate().map(run)).await;
        begun.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_retries_run_beside_other_requests() {
        assert_eq!(begins(60, &[(0, 0, 9), (1, 1, 9), (2, 2, 9), (3, 0, 9)]).await, [0, 1, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_third_retry_runs_after_the_running_attempts_and_before_new_ones() {
        assert_eq!(begins(60, &[(0, 0, 3), (1, 3, 1), (2, 0, 1)]).await, [0, 3, 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn others_wait_no_longer_than_the_request_has_taken_or_than_the_limit() {
        // A slow request is running, or the retry itself is slow.
        assert_eq!(begins(2, &[(0, 0, 99), (1, 3, 1), (2, 0, 1)]).await, [0, 3, 3]);
        assert_eq!(begins(2, &[(0, 3, 99), (1, 0, 1)]).await, [0, 2]);
        assert_eq!(begins(60, &[(0, 3, 99), (1, 0, 1)]).await, [0, 5]);
    }
}

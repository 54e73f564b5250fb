//! Lets concurrent linearizable reads share one confirmation of leadership.

use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Mutex;

/// Runs one confirmation at a time.
#[derive(Default)]
pub(super) struct ReadBarrier {
    /// How many confirmations have begun.
    begun: AtomicU64,
    /// The number and result of the last that has ended.
    last: Mutex<Option<(u64, Result<(), String>)>>,
}

impl ReadBarrier {
    /// The result of a confirmation that began after this call. One that is already under way may have missed a write
    /// that the caller knows of.
    pub async fn pass(&self, confirm: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        let earlier = self.begun.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(number, _)| *number > earlier) {
            return result.clone();
        }
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        last.insert((number, confirm.await)).1.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_that_arrive_during_a_confirmation_share_the_next() {
        let barrier = ReadBarrier::default();
        let read = |name: &'static str| {
            barrier.pass(async move {
                tokio::task::yield_now().await;
                Err(name.to_owned())
            })
        };
        let results = tokio::join!(biased; read("a"), read("b"), read("c"));
        assert_eq!(<[_; 3]>::from(results).map(Result::unwrap_err), ["a", "b", "b"]);
        assert_eq!(read("d").await.unwrap_err(), "d");
    }
}

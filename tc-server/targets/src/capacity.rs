//! The limit on concurrent calls to one target, which its messages, saga steps and TCC branches share.

use atone_protocol::targets::Policy;
use tokio::sync::{Semaphore, SemaphorePermit};

pub struct Capacity {
    all: Semaphore,
    retries: Semaphore,
    /// Saga steps and TCC branches queue here first, so that a message never waits behind a burst of them.
    callbacks: Semaphore,
}

/// The right to make one call.
pub struct Slot<'a> {
    _permits: [Option<SemaphorePermit<'a>>; 3],
}

impl Capacity {
    pub(super) fn new(policy: &Policy) -> Self {
        let [all, retries, callbacks] =
            [policy.max_concurrency, policy.retry_concurrency(), policy.max_concurrency].map(Semaphore::new);
        Self { all, retries, callbacks }
    }

    pub async fn for_message(&self, is_retry: bool) -> Slot<'_> {
        Slot { _permits: [self.for_retry(is_retry).await, None, self.all.acquire().await.ok()] }
    }

    pub async fn for_callback(&self, is_retry: bool) -> Slot<'_> {
        Slot {
            _permits: [
                self.for_retry(is_retry).await,
                self.callbacks.acquire().await.ok(),
                self.all.acquire().await.ok(),
            ],
        }
    }

    async fn for_retry(&self, is_retry: bool) -> Option<SemaphorePermit<'_>> {
        if is_retry { self.retries.acquire().await.ok() } else { None }
    }
}

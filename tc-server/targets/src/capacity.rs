//! The limit on concurrent calls to one target, which its messages, saga steps and TCC branches share.
//!
//! A *target* is a service or a broker that the coordinator calls. Repeated attempts have a limit of their own within that one,
//! so that they cannot use all of it.

use atone_protocol::targets::Policy;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The permits for the calls to one target.
pub struct Capacity {
    /// Every call holds one of these.
    all: Semaphore,
    /// A repeated attempt holds one of these too.
    retries: Semaphore,
    /// A call of a saga step or a TCC branch takes one of these before it asks for one of `all`. There are as many as in `all`,
    /// so these calls can still use the whole limit. But the rest of a burst queues here, so a message that waits for `all` has
    /// at most that many of them ahead of it.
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

    /// Waits for the right to deliver a message.
    pub async fn for_message(&self, is_retry: bool) -> Slot<'_> {
        Slot { _permits: [self.for_retry(is_retry).await, None, self.all.acquire().await.ok()] }
    }

    /// Waits for the right to make a call of a saga step or a TCC branch.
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

//! Decides whether an autocommit write runs again. A waiter must give up its row locks when the lock's holder rolls back,
//! because the undo needs them. The rows are free right after that undo.

use super::CommitError;
use atone_protocol::{CallError, Client, Refusal, TxStatus, Xid};
use std::time::{Duration, Instant};

const FIRST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(20);

/// The retry of one write.
#[derive(Default)]
pub struct Retry {
    /// The start of its first attempt, if it can be repeated.
    begun: Option<Instant>,
    /// The transaction whose rollback has failed its last attempt.
    holder: Option<Xid>,
}

impl Retry {
    /// For a write that begins now. It is `repeatable` if a rollback takes back all its effects.
    pub fn new(repeatable: bool) -> Self {
        Self { begun: repeatable.then(Instant::now), holder: None }
    }

    /// Records why phase one failed.
    pub fn note(&mut self, error: &CommitError) {
        let CommitError::Call(error) = error else { return };
        if let CallError::Refused(Refusal::Conflict { holder, holder_status, deadlock, .. }) = &**error {
            let undone = matches!(holder_status, TxStatus::RollingBack | TxStatus::RolledBack);
            self.holder = (undone && deadlock.is_empty()).then_some(*holder);
        }
    }

    /// Whether to run the write again. It waits for the holder's undo, until `lock_wait` after the first attempt began.
    pub async fn is_due(&mut self, coordinator: &Client, lock_wait: Duration) -> bool {
        let (Some(begun), Some(holder)) = (self.begun, self.holder.take()) else { return false };
        let undone = async {
            let mut pause = FIRST_PAUSE;
            loop {
                tokio::time::sleep(pause).await;
                match coordinator.status(holder).await {
                    Ok(Some((TxStatus::RollingBack, _))) => pause = LONGEST_PAUSE.min(pause * 2),
                    status => return matches!(status, Ok(Some((TxStatus::RolledBack, _)))),
                }
            }
        };
        tokio::time::timeout_at((begun + lock_wait).into(), Box::pin(undone)).await.unwrap_or(false)
    }
}

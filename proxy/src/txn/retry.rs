//! Decides whether an autocommit write runs again, after it has met a global lock that it had not reserved. Its rollback
//! has freed its rows, so it can then wait for that key as a reservation does.

use super::CommitError;
use crate::isolation::locks::Locks;
use atone_protocol::{CallError, LockKey, Refusal, TxStatus};
use std::time::{Duration, Instant};

/// The retry of one write.
#[derive(Default)]
pub struct Retry {
    /// The start of its first attempt, if it can be repeated.
    begun: Option<Instant>,
    /// The key that has failed its last attempt.
    key: Option<LockKey>,
}

impl Retry {
    /// For a write that begins now. It is `repeatable` if a rollback takes back all its effects.
    pub fn new(repeatable: bool) -> Self {
        Self { begun: repeatable.then(Instant::now), key: None }
    }

    /// Records why the local commit failed.
    pub fn note(&mut self, error: &CommitError) {
        if let CommitError::Call(error) = error {
            self.note_call(error);
        }
    }

    /// Records why a request to the coordinator failed.
    pub fn note_call(&mut self, error: &CallError) {
        if let CallError::Refused(Refusal::Conflict { key, holder_status, .. }) = error {
            self.key = (*holder_status != TxStatus::Blocked).then(|| key.clone());
        }
    }

    /// If the write is to run again: what to reserve first, and when its lock wait began.
    pub fn due(&mut self, lock_wait: Duration) -> Option<(Locks, Instant)> {
        let locks = Locks { exclusive: [self.key.take()?].into(), ..Locks::default() };
        Some((locks, self.begun.filter(|begun| begun.elapsed() < lock_wait)?))
    }
}

//! Decides whether an autocommit write runs again, after it has met a global lock that it had not reserved, or missed a row.
//!
//! A *reservation* is a place in the queue for a global lock, which a statement takes before it locks the row. The rollback of
//! the failed attempt has freed its rows, so the write can then wait for that key as a reservation does.

use crate::CommitError;
use atone_protocol::{Refusal, TxStatus};
use atone_proxy_coordinator_client::CallError;
use atone_proxy_isolation::{lock_check::CheckError, locks::Locks, writer_wait::MissError};
use std::time::{Duration, Instant};

/// The retry of one write.
#[derive(Default)]
pub struct Retry {
    /// The start of its first attempt, if it can be repeated.
    begun: Option<Instant>,
    /// The keys to wait for before the next attempt. It is set only if the last attempt has failed and another may succeed.
    awaited: Option<Locks>,
}

impl Retry {
    /// For a write that begins now. It is `repeatable` if a rollback takes back all its effects.
    pub fn new(repeatable: bool) -> Self {
        Self { begun: repeatable.then(Instant::now), awaited: None }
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
            let locks = || Locks { exclusive: [key.clone()].into_iter().collect(), ..Locks::default() };

            // A blocked holder keeps its lock until an operator acts, so another attempt would be in vain.
            self.awaited = (*holder_status != TxStatus::Blocked).then(locks);
        }
    }

    /// Records why the check for missed rows has failed.
    pub fn note_miss(&mut self, error: &MissError) {
        match error {
            // The undo is over, so there is no key to wait for.
            MissError::Undone => self.awaited = Some(Locks::default()),
            MissError::Lock(CheckError::Call(error)) => self.note_call(error),
            MissError::Lock(CheckError::Unskippable(_) | CheckError::Stopped(_)) => {}
        }
    }

    /// Returns the keys to reserve first and the start of the lock wait, if the write is to run again. It does not once
    /// `lock_wait` has passed since its first attempt.
    pub fn due(&mut self, lock_wait: Duration) -> Option<(Locks, Instant)> {
        Some((self.awaited.take()?, self.begun.filter(|begun| begun.elapsed() < lock_wait)?))
    }
}

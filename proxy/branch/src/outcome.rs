//! Maps the error of a branch's local commit to its `outcome` metric label.
//!
//! `Decided` counts the branches whose global transaction has ended or can no longer commit. `Unprotected` counts those that
//! Atone has refused, mostly because it could not capture or undo them. After `Lost`, the branch has certainly not committed,
//! while after `InDoubt` that is unknown.

use crate::commit_error::CommitError;
use atone_protocol::{Refusal, TxStatus};
use atone_proxy_coordinator_client::CallError;
use atone_proxy_io::metrics::database::BranchOutcome;

impl From<&CommitError> for BranchOutcome {
    fn from(error: &CommitError) -> Self {
        match error {
            CommitError::Call(error) => match &**error {
                CallError::Refused(Refusal::Conflict { deadlock, .. }) if !deadlock.is_empty() => {
                    Self::Deadlock
                }
                CallError::Refused(Refusal::Conflict { holder_status: TxStatus::Active, .. }) => {
                    Self::LockWait
                }
                CallError::Refused(Refusal::Conflict { .. }) => Self::HolderRollingBack,
                CallError::Refused(Refusal::Invalid(_) | Refusal::NotCreator) => Self::Unprotected,
                CallError::Refused(
                    Refusal::Unknown
                    | Refusal::Finished { .. }
                    | Refusal::RollbackOnly { .. }
                    | Refusal::ReadUndone { .. },
                ) => Self::Decided,
                CallError::Unavailable(_) => Self::NoCoordinator,
            },
            // The wait for a global lock was cancelled, has timed out or has lost its connection.
            CommitError::Stopped(_) => Self::LockWait,
            CommitError::Database(_) | CommitError::Backend(_) => Self::Database,
            CommitError::NotFound(..)
            | CommitError::OtherRows(_)
            | CommitError::TooLarge
            | CommitError::OutOfMemory
            | CommitError::Changed(_)
            | CommitError::Unsupported(..)
            | CommitError::Unsearchable(..)
            | CommitError::Unrestorable(..)
            | CommitError::Unfinishable(_)
            | CommitError::Malformed(_) => Self::Unprotected,
            CommitError::Lost | CommitError::LostUncommitted | CommitError::NotPrimary => Self::Lost,
            CommitError::InDoubt => Self::InDoubt,
        }
    }
}

//! How a local commit ended, in the few words by which it is counted.

use super::phase_one::SettleError;
use crate::metrics::database::Ended;
use atone_protocol::{CallError, Refusal, TxStatus};

impl From<&SettleError> for Ended {
    fn from(error: &SettleError) -> Self {
        match error {
            SettleError::Call(error) => match &**error {
                CallError::Refused(Refusal::Conflict { deadlock, .. }) if !deadlock.is_empty() => {
                    Self::Deadlock
                }
                CallError::Refused(Refusal::Conflict { holder_status: TxStatus::Active, .. }) => {
                    Self::LockWait
                }
                CallError::Refused(Refusal::Conflict { .. }) => Self::HolderUndone,
                CallError::Refused(Refusal::Invalid(_)) => Self::Unprotected,
                CallError::Refused(
                    Refusal::Unknown | Refusal::Finished { .. } | Refusal::RollbackOnly { .. },
                ) => Self::Decided,
                CallError::Unavailable(_) => Self::NoCoordinator,
            },
            SettleError::Database(_) | SettleError::Backend(_) => Self::Database,
            SettleError::NotFound(..)
            | SettleError::TooLarge
            | SettleError::Changed(_)
            | SettleError::Unsupported(..)
            | SettleError::Unsearchable(..)
            | SettleError::Malformed(_) => Self::Unprotected,
            SettleError::Lost | SettleError::LostUncommitted | SettleError::Elsewhere => Self::Lost,
            SettleError::InDoubt => Self::InDoubt,
        }
    }
}

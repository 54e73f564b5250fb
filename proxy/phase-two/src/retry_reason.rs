//! Why a task of phase two is repeated, as the metrics label it.

use atone_proxy_database::BackendError;
use atone_proxy_io::metrics::database::RetryReason;

/// The metric label for a retry.
pub(crate) fn retry_reason(error: &BackendError) -> RetryReason {
    match error {
        BackendError::Database { .. } | BackendError::Uncomputed(..) | BackendError::OwnerCode(..) => {
            RetryReason::Database
        }
        BackendError::Timeout(_) => RetryReason::NoConnection,
        BackendError::ServerChanged(_) | BackendError::Misconfigured { .. } => RetryReason::NotPrimary,
    }
}

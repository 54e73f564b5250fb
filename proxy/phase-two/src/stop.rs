//! Why an attempt at an undo was aborted.

use atone_proxy_database::BackendError;

/// Why an attempt was aborted. Nothing was changed.
pub(crate) enum Stop {
    /// A retry cannot help, so an operator must resolve it. The text says why.
    Blocked(String),
    /// A database operation has failed.
    Failed(BackendError),
}

impl From<BackendError> for Stop {
    fn from(error: BackendError) -> Self {
        Self::Failed(error)
    }
}

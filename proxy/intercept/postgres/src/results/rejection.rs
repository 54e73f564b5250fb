//! An error that replaces results which the client has not got yet.

use atone_proxy_branch::ClientError;

/// An offset beyond the end of any reply. An error there follows all results, and replaces none.
pub(super) const AFTER_RESULTS: usize = usize::MAX;

/// An error, and its place in the buffered reply.
pub(crate) struct Rejection {
    /// The error replaces everything from this offset on.
    pub offset: usize,
    pub error: ClientError,
}

impl Rejection {
    /// An error that follows all results.
    pub(super) fn after_results(error: ClientError) -> Self {
        Self { offset: AFTER_RESULTS, error }
    }
}

//! Why a local commit failed.

use atone_proxy_coordinator_client::CallError;
use atone_proxy_database::BackendError;
use atone_proxy_isolation::{lock_check::CheckError, server_wait::Stopped};
use bytes::Bytes;
use std::io;

/// MySQL's error code for a duplicate key.
pub(crate) const DUPLICATE_KEY: u16 = 1062;

/// Why a local commit failed.
#[derive(Debug)]
pub enum CommitError {
    /// The coordinator refused, or was unreachable.
    Call(Box<CallError>),
    /// The wait for global locks was cancelled, or has timed out on the server.
    Stopped(Stopped),
    /// The database returned an error.
    Database(ServerError),
    /// Inserted rows were not found by their keys: table, rows inserted, rows found.
    NotFound(String, usize, usize),
    /// A statement has changed other rows of this table than were captured.
    OtherRows(String),
    /// The branch, or one reverse statement, would be too large.
    TooLarge,
    /// The memory budget has no room for the images that the commit reads.
    OutOfMemory,
    /// The table's definition, triggers or foreign keys changed after the write was planned.
    Changed(String),
    /// Changes to a table cannot be captured: table and reason.
    Unsupported(String, String),
    /// PostgreSQL: the commit cannot search a table for the rows that triggers or functions have changed: table and reason.
    /// Unlike with `Unsupported`, no query has failed, so the local transaction is still usable.
    Unsearchable(String, String),
    /// The server would refuse the undo: table and reason.
    Unrestorable(String, String),
    /// An XA branch could not be finished, for this reason.
    Unfinishable(String),
    /// The catalog query failed.
    Backend(BackendError),
    /// The database or the client disconnected before COMMIT was sent.
    Lost,
    /// The connection was lost, and the branch is known not to have committed.
    LostUncommitted,
    /// The connection was lost during COMMIT, and the outcome is unknown.
    InDoubt,
    /// The session's server is no longer the primary.
    NotPrimary,
    /// The captured changes are inconsistent.
    Malformed(&'static str),
}

impl CommitError {
    /// Whether the session's database connection is unusable afterwards.
    pub fn ends_session(&self) -> bool {
        matches!(self, Self::Lost | Self::LostUncommitted | Self::InDoubt | Self::NotPrimary)
    }
}

impl From<CheckError> for CommitError {
    fn from(error: CheckError) -> Self {
        match error {
            CheckError::Call(error) | CheckError::Unskippable(error) => Self::Call(error),
            CheckError::Stopped(stopped) => stopped.into(),
        }
    }
}

impl From<Stopped> for CommitError {
    fn from(stopped: Stopped) -> Self {
        if matches!(stopped, Stopped::Disconnected) { Self::Lost } else { Self::Stopped(stopped) }
    }
}

impl From<io::Error> for CommitError {
    fn from(_: io::Error) -> Self {
        Self::Lost
    }
}

/// An error as the server sent it.
#[derive(Debug, Clone)]
pub struct ServerError {
    pub code: u16,
    /// MySQL: the ERR payload. PostgreSQL: the ErrorResponse, with `code` 0.
    pub payload: Bytes,
}

impl ServerError {
    /// The message text of a MySQL error.
    pub fn message(&self) -> String {
        // An ERR packet starts with `0xFF` and the two bytes of the code. A `#` and the five characters of the SQLSTATE may
        // follow.
        let text = self.payload.get(3..).unwrap_or_default();
        let text = if text.first() == Some(&b'#') { text.get(6..).unwrap_or_default() } else { text };
        String::from_utf8_lossy(text).into_owned()
    }
}

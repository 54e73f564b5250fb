//! The ways in which a write fails while the proxy captures its rows, and what each means for the local transaction.
//!
//! `Aborted` always rolls the local transaction back. After `Refused`, `Server` or `Failed`, a client's open transaction goes on,
//! unless the server has rolled it back or the proxy has interrupted the statement as a deadlock victim.
//!
//! The same query may fail before the write or after it. After it, the written rows would stay uncaptured, so the callers turn
//! `Refused` and `Server` into `Aborted` (`abort_after_write`).

use crate::{
    error,
    link::{End, QueryResult, TextRow},
};
use atone_proxy_branch::{ClientError, CommitError, ServerError};
use atone_proxy_database::{BackendError, Entry};
use atone_sql::table::Table;

/// Why a write did not complete.
pub(crate) enum WriteError {
    /// The proxy refused it, and it had no effect.
    Refused(ClientError),
    /// The server returned an error for one of the proxy's queries.
    Server(ServerError),
    /// The server returned an error for the write itself.
    Failed(ServerError),
    /// The whole local transaction must be rolled back.
    Aborted(ClientError),
    /// The session ends.
    End(End),
}

impl From<std::io::Error> for WriteError {
    fn from(error: std::io::Error) -> Self {
        Self::End(End::Broken(error))
    }
}

impl From<End> for WriteError {
    fn from(end: End) -> Self {
        Self::End(end)
    }
}

impl From<BackendError> for WriteError {
    fn from(error: BackendError) -> Self {
        WriteError::Refused(ClientError::backend(&error))
    }
}

/// The rows of one of the proxy's queries.
pub(crate) fn rows_of(result: QueryResult) -> Result<Vec<TextRow>, WriteError> {
    match result {
        QueryResult::Rows(rows) => Ok(rows),
        QueryResult::Error(error) => Err(WriteError::Server(error)),
        QueryResult::TooMany => Err(too_many()),
        QueryResult::Ok(..) => Err(aborted("an image query returned no result set")),
    }
}

/// The result of one of the proxy's queries has exceeded its limit.
pub(crate) fn too_many() -> WriteError {
    let what = "the statement matches too many rows (max_rows) or too many bytes";
    WriteError::Refused(ClientError::too_large(what))
}

/// The error that rolls the local transaction back, for a cause that a retry may overcome.
pub(crate) fn aborted(cause: &str) -> WriteError {
    WriteError::Aborted(error::rolled_back(cause))
}

/// The error for an image that does not fit the table's description.
pub(crate) fn altered() -> WriteError {
    aborted("a row image does not match its table, which was altered")
}

/// Refuses a write to this table.
pub(crate) fn refused(table: &str, why: &str) -> WriteError {
    WriteError::Refused(ClientError::table(table, why))
}

/// The table's definition. A plan names only tables that had one.
pub(crate) fn table_of(entry: &Entry) -> Result<&Table, WriteError> {
    entry.table.as_ref().map_err(|_| altered())
}

/// A write shares the code that reads images with phase one, so that code fails with a `CommitError`.
impl From<CommitError> for WriteError {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Database(error) => Self::Server(error),
            CommitError::NotFound(table, inserted, found) => {
                Self::Aborted(ClientError::inserted_rows_not_found(&table, inserted, found))
            }
            CommitError::TooLarge => {
                Self::Refused(ClientError::too_large("the local transaction changed too many rows"))
            }
            CommitError::OutOfMemory => Self::Aborted(ClientError::out_of_memory()),
            CommitError::Malformed(what) => aborted(what),
            CommitError::Unfinishable(why) => aborted(&why),
            CommitError::NotPrimary => Self::Aborted(ClientError::not_primary()),
            CommitError::Backend(error) => Self::Aborted(ClientError::backend(&error)),
            CommitError::Unsupported(table, why)
            | CommitError::Unsearchable(table, why)
            | CommitError::Unrestorable(table, why) => Self::Aborted(ClientError::table(&table, &why)),
            error @ CommitError::OtherRows(_) => Self::Aborted(ClientError::commit_failed(None, &error)),
            CommitError::Changed(_) => aborted("its table changed"),
            // These come from the later steps of a commit, and not from reading images. Any of them ends the session.
            CommitError::Call(_)
            | CommitError::Stopped(_)
            | CommitError::Lost
            | CommitError::LostUncommitted
            | CommitError::InDoubt => Self::End(End::Broken(std::io::ErrorKind::UnexpectedEof.into())),
        }
    }
}

//! The ways in which a captured write fails, and what each means for the local transaction.

use super::plan::NoPlan;
use crate::{
    backend::BackendError,
    mysql::{End, QueryResult, TextRow},
    txn,
    txn::{ClientError, ServerError},
};

/// Why a write did not complete.
pub enum StatementError {
    /// The proxy refused it, and it had no effect.
    Refused(ClientError),
    /// The server returned an error for one of the proxy's queries.
    Server(ServerError),
    /// The server returned an error for the write itself.
    Failed(ServerError),
    /// The whole local transaction must be rolled back.
    Aborted(ClientError),
}

/// An error that ends either the session or the statement.
pub enum WriteError {
    End(End),
    StatementError(StatementError),
}

impl From<std::io::Error> for WriteError {
    fn from(error: std::io::Error) -> Self {
        Self::End(End::Broken(error))
    }
}

impl From<StatementError> for WriteError {
    fn from(stopped: StatementError) -> Self {
        Self::StatementError(stopped)
    }
}

impl From<BackendError> for WriteError {
    fn from(error: BackendError) -> Self {
        StatementError::Refused(ClientError::backend(&error)).into()
    }
}

/// The rows of one of the proxy's queries.
pub fn rows_of(result: QueryResult) -> Result<Vec<TextRow>, WriteError> {
    match result {
        QueryResult::Rows(rows) => Ok(rows),
        QueryResult::Error(error) => Err(StatementError::Server(error).into()),
        QueryResult::TooMany => Err(too_many()),
        QueryResult::Ok(..) => Err(aborted("an image query returned no result set")),
    }
}

pub fn too_many() -> WriteError {
    let what = "the statement matches too many rows (max_rows) or too many bytes";
    StatementError::Refused(ClientError::too_large(what)).into()
}

/// Rolls the local transaction back. A retry may succeed.
pub fn aborted(cause: &str) -> WriteError {
    StatementError::Aborted(ClientError::rolled_back(cause)).into()
}

/// An image does not fit the table's description.
pub fn altered() -> WriteError {
    aborted("a row image does not match its table, which was altered")
}

/// The client's error for a write that cannot be planned.
pub fn failure(no: NoPlan) -> ClientError {
    match no {
        NoPlan::Unsupported(what) => ClientError::unsupported(&what),
        NoPlan::Table(table, why) | NoPlan::NonTransactional(table, why) => ClientError::table(&table, &why),
        NoPlan::NoTable(table) => ClientError::no_table(&table.to_string()),
        NoPlan::TooManyRows(most) => {
            ClientError::too_large(&format!("the local transaction would change over {most} rows (max_rows)"))
        }
        NoPlan::Backend(error) => ClientError::backend(&error),
    }
}

pub fn write_error(error: txn::CommitError) -> WriteError {
    use txn::CommitError;
    match error {
        CommitError::Database(error) => StatementError::Server(error).into(),
        CommitError::NotFound(table, inserted, found) => {
            StatementError::Aborted(ClientError::inserted_rows_not_found(&table, inserted, found)).into()
        }
        CommitError::TooLarge => {
            StatementError::Refused(ClientError::too_large("the local transaction changed too many rows"))
                .into()
        }
        CommitError::Malformed(what) => StatementError::Aborted(ClientError::rolled_back(what)).into(),
        CommitError::Unfinishable(why) => aborted(&why),
        CommitError::NotPrimary => StatementError::Aborted(ClientError::not_primary()).into(),
        CommitError::Backend(error) => StatementError::Aborted(ClientError::backend(&error)).into(),
        CommitError::Unsupported(table, why)
        | CommitError::Unsearchable(table, why)
        | CommitError::Unrestorable(table, why) => {
            StatementError::Aborted(ClientError::table(&table, &why)).into()
        }
        CommitError::Changed(_) => {
            StatementError::Aborted(ClientError::rolled_back("its table changed")).into()
        }
        CommitError::Call(_) | CommitError::Lost | CommitError::LostUncommitted | CommitError::InDoubt => {
            WriteError::End(End::Broken(std::io::ErrorKind::UnexpectedEof.into()))
        }
    }
}

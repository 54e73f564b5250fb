//! The ways in which a captured write fails, and what each means for the local transaction.

use super::plan::NoPlan;
use crate::{
    mysql::End,
    txn::{self, ClientError, ServerError},
};

/// Why a write did not complete.
pub enum StatementError {
    /// The proxy refused it, and it had no effect.
    Refused(ClientError),
    /// The server returned an error.
    Server(ServerError),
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
        CommitError::NotPrimary => StatementError::Aborted(ClientError::not_primary()).into(),
        CommitError::Backend(error) => StatementError::Aborted(ClientError::backend(&error)).into(),
        CommitError::Unsupported(table, why) | CommitError::Unsearchable(table, why) => {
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

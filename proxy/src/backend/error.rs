//! Why a database could not be asked.

use super::{mysql, postgres};
use mysql_async::IoError;

/// The database could not be asked.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// It answered with an error, or not at all.
    #[error("database '{name}': {source}")]
    Database {
        /// The resource.
        name: String,
        /// What it said.
        source: Cause,
    },
    /// No connection in time.
    #[error("database '{0}' did not answer within 5 s")]
    Timeout(String),
    /// A new connection reached another server than the one it was for.
    #[error("database '{0}': another server is behind the address now")]
    Elsewhere(String),
    /// What a unique index holds of some rows cannot be computed by our account, which could not write them back either.
    #[error(
        "a write to table {0}, whose unique indexes the proxy's account cannot compute ({1}; it needs EXECUTE on their functions, and these a search_path of their own),"
    )]
    Uncomputed(String, String),
    /// It is not as it must be.
    #[error("database '{name}': {what}")]
    Unfit {
        /// The resource.
        name: String,
        /// What is wrong, and the mend.
        what: String,
    },
}

/// What the client library said.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// Of MySQL; of the network, only what that said.
    #[error("{}", match .0 { mysql_async::Error::Io(IoError::Io(why)) => why.to_string(), other => other.to_string() })]
    MySql(#[from] mysql_async::Error),
    /// Of PostgreSQL; its own text does not name the reason.
    #[error("{0}{reason}", reason = std::error::Error::source(.0).map(|e| format!(": {e}")).unwrap_or_default())]
    Postgres(#[from] tokio_postgres::Error),
}

impl BackendError {
    /// Of the database of this name.
    pub(super) fn database(name: &str, source: impl Into<Cause>) -> Self {
        Self::Database { name: name.to_owned(), source: source.into() }
    }

    /// The data is in the way: another try will not mend it. What the database said.
    pub fn refusal(&self) -> Option<String> {
        match self {
            Self::Database { source: Cause::MySql(mysql_async::Error::Server(error)), .. } => {
                mysql::DATA_ERRORS
                    .contains(&error.code)
                    .then(|| format!("{} ({})", error.message, error.code))
            }
            Self::Database { source: Cause::Postgres(error), .. } => {
                error.as_db_error().and_then(postgres::refusal)
            }
            _ => None,
        }
    }

    /// Keys that are taken, rows that are pointed at or to: another order of steps may mend it.
    pub fn may_pass_later(&self) -> bool {
        match self {
            Self::Database { source: Cause::MySql(mysql_async::Error::Server(error)), .. } => {
                mysql::ORDER_ERRORS.contains(&error.code)
            }
            Self::Database { source: Cause::Postgres(error), .. } => {
                error.code().is_some_and(|code| postgres::ORDER_ERRORS.contains(&code.code()))
            }
            _ => false,
        }
    }

    /// PostgreSQL: the server has answered that it cannot; the connection can be used again.
    pub fn is_answer(&self) -> bool {
        matches!(self, Self::Database { source: Cause::Postgres(error), .. } if error.as_db_error().is_some())
    }

    /// The same, and not for want of time, locks or memory.
    pub fn is_lasting(&self) -> bool {
        let Self::Database { source: Cause::Postgres(error), .. } = self else { return false };
        let passes =
            |state: &str| ["08", "40", "53", "55", "57"].iter().any(|class| state.starts_with(class));
        error.code().is_some_and(|state| !passes(state.code()))
    }

    /// PostgreSQL: a lock was not free in time.
    pub fn is_lock_wait(&self) -> bool {
        match self {
            Self::Database { source: Cause::Postgres(error), .. } => {
                error.code() == Some(&tokio_postgres::error::SqlState::LOCK_NOT_AVAILABLE)
            }
            _ => false,
        }
    }

    /// Of a database that is not as it must be.
    pub(super) fn unfit(name: &str, what: impl Into<String>) -> Self {
        Self::Unfit { name: name.to_owned(), what: what.into() }
    }
}

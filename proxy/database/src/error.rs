//! Errors of the service account's database access.
//!
//! An error *passes* if it is transient, so that the same statement may succeed later. Any other error of the server is a
//! *refusal*. The *resource* is the database's name in the configuration. A *step* is one reverse statement of an undo.

use mysql_async::{DriverError, IoError};
use std::{error::Error, io};
use tokio_postgres::error::{Severity, SqlState};

/// Too many connections, and a shutdown in progress.
const MYSQL_UNAVAILABLE: [u16; 2] = [1040, 1053];
/// Too many connections, a shutdown, a crash, and a start in progress.
const POSTGRES_UNAVAILABLE: [&str; 4] = ["53300", "57P01", "57P02", "57P03"];
/// The transient errors of MySQL and MariaDB. They pass by themselves, so an undo tries again. Any other error blocks it.
const MYSQL_PASSING: [&[u16]; 6] = [
    // A lock wait, a deadlock, or a conflict with another transaction.
    &[1020, 1205, 1213, 3058, 3572],
    // A statement or connection that was killed or has timed out, and a broken network.
    &[1053, 1158, 1159, 1160, 1161, 1317, 1927, 1969, 3024, 4031],
    // A server without room: connections, memory, disk or locks.
    &[1021, 1037, 1038, 1040, 1041, 1114, 1135, 1203, 1206, 1226, 1637],
    // A server that has become read-only.
    &[1290, 1792, 1836, 1874],
    // A node of Galera or Group Replication that is not ready, or has lost a certification.
    &[1047, 1180, 3100, 3101],
    // A table that was altered meanwhile.
    &[1412, 1615],
];

/// The SQLSTATE class of a SIGNAL in a trigger or routine. A SIGNAL may choose any error code, so its code does not show that the
/// error passes.
const MYSQL_SIGNAL_CLASS: &str = "45";

/// Duplicate keys and foreign key violations, which a different order of steps may avoid.
const MYSQL_ORDER_ERRORS: [u16; 6] = [1022, 1062, 1216, 1217, 1451, 1452];
/// Unique, exclusion and foreign key violations, which a different order of steps may avoid.
const POSTGRES_ORDER_ERRORS: [&str; 3] = ["23505", "23P01", "23503"];

/// The SQLSTATEs and classes that pass by themselves: a lost connection, a conflict, a lack of resources, a cancel or shutdown, a lock
/// wait, an object in use, a server that has become read-only, a timeout, and a lost or doubled prepared statement.
const POSTGRES_PASSING: [&str; 11] =
    ["08", "40", "53", "57", "55P03", "55006", "25006", "25P03", "25P04", "26000", "42P05"];

#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// The database returned an error, or the connection failed.
    #[error("database '{name}': {source}")]
    Database {
        /// The resource.
        name: String,
        source: Cause,
    },
    /// No connection was available in time.
    #[error("database '{0}' did not answer within 5 s")]
    Timeout(String),
    /// A new connection reached a different server than expected.
    #[error("database '{0}': the address now leads to a different server")]
    ServerChanged(String),
    /// The service account cannot compute the unique index values of some rows, so it could not restore them either. Holds the
    /// table and the reason. Its text is the subject of a sentence that the client's error completes.
    #[error(
        "a write to table {0}, whose unique indexes the service account cannot compute ({1}; it \
             needs EXECUTE on their functions, and those need their own search_path),"
    )]
    Uncomputed(String, String),
    /// PostgreSQL: the code of a table's owner cannot be run safely, or has misbehaved. Holds the table and the reason. If only
    /// the owner is known, `of OWNER` stands in place of the table.
    #[error("the proxy cannot access the table {0}: {1}")]
    OwnerCode(String, String),
    /// The database does not meet a requirement.
    #[error("database '{name}': {what}")]
    Misconfigured {
        /// The resource.
        name: String,
        /// The problem and its fix.
        what: String,
    },
}

/// The driver's error.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// For a network error, only the underlying cause is shown.
    #[error("{}", match .0 { mysql_async::Error::Io(IoError::Io(why)) => why.to_string(), other => other.to_string() })]
    MySql(#[from] mysql_async::Error),
    /// The driver's own text omits the reason, so its source is appended.
    #[error("{0}{reason}", reason = std::error::Error::source(.0).map(|e| format!(": {e}")).unwrap_or_default())]
    Postgres(#[from] tokio_postgres::Error),
}

impl BackendError {
    /// Fails if a connection has `reached` another server than the `wanted` one. Both are server identities, and `None` accepts
    /// any.
    pub(crate) fn require_server(name: &str, wanted: Option<&str>, reached: &str) -> Result<(), Self> {
        match wanted {
            Some(wanted) if wanted != reached => Err(Self::ServerChanged(name.to_owned())),
            Some(_) | None => Ok(()),
        }
    }

    pub(crate) fn database(name: &str, source: impl Into<Cause>) -> Self {
        Self::Database { name: name.to_owned(), source: source.into() }
    }

    /// The server's message if the error is permanent, so that a retry is of no use. `None` if it is known to be transient, or is
    /// no answer of the server. The exception is a packet that is too large for MySQL's driver, which is permanent too.
    pub fn refusal(&self) -> Option<String> {
        match self {
            Self::Database { source: Cause::MySql(mysql_async::Error::Server(error)), .. } => {
                let passes = MYSQL_PASSING.iter().any(|codes| codes.contains(&error.code))
                    && !error.state.starts_with(MYSQL_SIGNAL_CLASS);
                (!passes).then(|| format!("{} ({})", error.message, error.code))
            }
            Self::Database { source: Cause::MySql(error), .. } => {
                let is_too_large = matches!(error, mysql_async::Error::Driver(DriverError::PacketTooLarge));
                is_too_large.then(|| error.to_string())
            }
            Self::Database { source: Cause::Postgres(error), .. } => {
                error.as_db_error().and_then(postgres_refusal)
            }
            Self::Timeout(_)
            | Self::ServerChanged(_)
            | Self::Uncomputed(..)
            | Self::OwnerCode(..)
            | Self::Misconfigured { .. } => None,
        }
    }

    /// The server has rejected the account or its password.
    pub(crate) fn is_login_refused(&self) -> bool {
        /// Access denied in three forms, a blocked or unknown host, an expired password, and a locked or blocked account.
        const MYSQL: [u16; 11] = [1044, 1045, 1698, 1129, 1130, 1820, 1862, 3118, 3955, 4150, 4151];
        match self {
            Self::Database { source: Cause::MySql(mysql_async::Error::Server(error)), .. } => {
                MYSQL.contains(&error.code)
            }
            // Class 28 is a failed authorization. 42501 is a missing privilege, and is fatal only if that is CONNECT.
            Self::Database { source: Cause::Postgres(error), .. } => {
                error.as_db_error().is_some_and(|error| {
                    let state = error.code().code();
                    state.starts_with("28")
                        || state == "42501" && error.parsed_severity() == Some(Severity::Fatal)
                })
            }
            _ => false,
        }
    }

    /// The server, or the account, has no connection left.
    pub(crate) fn is_too_many_connections(&self) -> bool {
        match self {
            Self::Database { source: Cause::MySql(mysql_async::Error::Server(error)), .. } => {
                [1040, 1203, 1226].contains(&error.code)
            }
            Self::Database { source: Cause::Postgres(error), .. } => {
                error.code().is_some_and(|code| code.code() == "53300")
            }
            _ => false,
        }
    }

    /// A unique or foreign key violation, which a different order of steps may avoid.
    pub fn is_order_dependent(&self) -> bool {
        match self {
            Self::Database { source: Cause::MySql(mysql_async::Error::Server(error)), .. } => {
                MYSQL_ORDER_ERRORS.contains(&error.code)
            }
            Self::Database { source: Cause::Postgres(error), .. } => {
                error.code().is_some_and(|code| POSTGRES_ORDER_ERRORS.contains(&code.code()))
            }
            _ => false,
        }
    }

    /// PostgreSQL: the server returned an error, so the connection is still usable.
    pub fn is_server_error(&self) -> bool {
        matches!(self, Self::Database { source: Cause::Postgres(error), .. } if error.as_db_error().is_some())
    }

    /// PostgreSQL: the code of the server's error.
    pub(crate) fn sql_state(&self) -> Option<&SqlState> {
        match self {
            Self::Database { source: Cause::Postgres(error), .. } => error.code(),
            _ => None,
        }
    }

    /// PostgreSQL: a server error that is not known to pass by itself.
    pub fn is_permanent(&self) -> bool {
        self.is_server_error() && self.refusal().is_some()
    }

    /// PostgreSQL: turns a missing privilege into an error that names the table's owner, as whom the statement has run.
    pub(crate) fn denied_to(self, owner: &str) -> Self {
        match &self {
            Self::Database { source: source @ Cause::Postgres(error), .. }
                if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) =>
            {
                Self::OwnerCode(format!("of {owner}"), source.to_string())
            }
            _ => self,
        }
    }

    /// PostgreSQL: the CHECK of a table or domain has rejected a value.
    pub(crate) fn is_check_violation(&self) -> bool {
        let violation = Some(&SqlState::CHECK_VIOLATION);
        matches!(self, Self::Database { source: Cause::Postgres(error), .. } if error.code() == violation)
    }

    /// PostgreSQL: a lock wait timed out.
    pub fn is_lock_wait(&self) -> bool {
        match self {
            Self::Database { source: Cause::Postgres(error), .. } => {
                error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)
            }
            _ => false,
        }
    }

    /// The server is down, starting, shutting down or full, so a later attempt may succeed as it is.
    pub fn is_unreachable(&self) -> bool {
        match self {
            Self::Timeout(_) | Self::ServerChanged(_) => true,
            Self::Database { source: Cause::MySql(error), .. } => match error {
                mysql_async::Error::Server(error) => MYSQL_UNAVAILABLE.contains(&error.code),
                mysql_async::Error::Io(IoError::Io(error)) => is_network(error),
                other => matches!(other, mysql_async::Error::Driver(DriverError::ConnectionClosed)),
            },
            Self::Database { source: Cause::Postgres(error), .. } => match error.code() {
                Some(state) => POSTGRES_UNAVAILABLE.contains(&state.code()),
                None => {
                    error.is_closed() || error.source().and_then(|e| e.downcast_ref()).is_some_and(is_network)
                }
            },
            Self::Uncomputed(..) | Self::OwnerCode(..) | Self::Misconfigured { .. } => false,
        }
    }

    /// The error for a database whose checks have panicked.
    pub fn panicked(name: &str) -> Self {
        Self::misconfigured(
            name,
            "the checks of this server panicked; this is a bug, please report it with the log",
        )
    }

    pub(crate) fn misconfigured(name: &str, what: impl Into<String>) -> Self {
        Self::Misconfigured { name: name.to_owned(), what: what.into() }
    }
}

/// Whether an I/O error comes from the network. A rejected certificate is an I/O error too, of the kind `InvalidData`.
fn is_network(error: &io::Error) -> bool {
    !matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput)
}

/// The server's message, unless the error passes by itself.
fn postgres_refusal(error: &tokio_postgres::error::DbError) -> Option<String> {
    let code = error.code().code();
    let passes = POSTGRES_PASSING.iter().any(|start| code.starts_with(start));
    let detail = error.detail().map(|d| format!(": {d}")).unwrap_or_default();
    (!passes).then(|| format!("{}{detail} ({code})", error.message()))
}

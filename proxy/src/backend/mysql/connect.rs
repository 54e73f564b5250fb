//! How the service account connects to MySQL and MariaDB.

use super::{BackendError, CONNECT_TIMEOUT, server::ServerChanged};
use crate::config::Account;
use mysql_async::{Conn, OptsBuilder};
use std::time::Duration;

/// Session settings of a service connection. Values are restored exactly (UTC, no strict mode, zero dates and
/// zero keys kept), and row lock waits are short.
const SETUP: [&str; 3] = [
    // A reset reverts the connection to the server's character set.
    "SET NAMES utf8mb4 COLLATE utf8mb4_general_ci",
    "SET SESSION time_zone = '+00:00', sql_mode = 'NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES', \
     innodb_lock_wait_timeout = 3, foreign_key_checks = 1, unique_checks = 1, sql_safe_updates = 0, autocommit = 1",
    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
];

/// The idle time before TCP keepalive probes start.
const DEAD_AFTER: Duration = Duration::from_secs(10);

/// Opens service connections to one address.
#[derive(Clone)]
pub(super) struct Connector {
    name: String,
    options: OptsBuilder,
}

impl Connector {
    pub fn new(name: &str, account: &Account) -> Self {
        Self { name: name.to_owned(), options: options(account) }
    }

    /// A new connection outside any pool.
    pub async fn connect(&self) -> Result<Conn, BackendError> {
        connected(Conn::new(self.options()), &self.name).await
    }

    /// The options for a pool. They fit the server that [`Self::connect`] reached last.
    pub fn options(&self) -> OptsBuilder {
        self.options.clone()
    }
}

fn options(account: &Account) -> OptsBuilder {
    OptsBuilder::default()
        .ip_or_hostname(account.host.clone())
        .tcp_port(account.port)
        .user(Some(account.user.clone()))
        .pass(Some(account.password.clone()))
        .prefer_socket(false)
        .tcp_nodelay(true)
        .tcp_keepalive(Some(DEAD_AFTER))
        .setup(SETUP.to_vec())
}

/// Sends COM_QUIT, because the server logs aborted connections.
pub(super) async fn close_quietly(conn: Conn) {
    let _ = tokio::time::timeout(CONNECT_TIMEOUT, conn.disconnect()).await;
}

/// Connects with a timeout.
pub(super) async fn connected(
    connecting: impl Future<Output = Result<Conn, mysql_async::Error>>,
    name: &str,
) -> Result<Conn, BackendError> {
    match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(conn)) => Ok(conn),
        Ok(Err(mysql_async::Error::Other(other))) if other.is::<ServerChanged>() => {
            Err(BackendError::ServerChanged(name.to_owned()))
        }
        Ok(Err(source)) => Err(BackendError::database(name, source)),
        Err(_) => Err(BackendError::Timeout(name.to_owned())),
    }
}

//! The server settings that the proxy depends on, on MySQL and MariaDB.

use crate::{BackendError, Finding};
use mysql_async::{Conn, prelude::Queryable};
use std::collections::BTreeMap;

/// Reads the variables of interest. Each release lacks some of them, so a `SELECT @@name` would fail.
const VARIABLES: &str = "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('version', 'log_bin', 'binlog_format', \
    'transaction_read_only', 'tx_read_only', 'performance_schema', 'innodb_flush_log_at_trx_commit', 'have_ssl')";

/// The server's global variables, and the service account's connection limit.
pub(super) struct ServerSettings {
    variables: BTreeMap<String, String>,
    pub connection_limit: Option<usize>,
}

impl ServerSettings {
    pub(crate) async fn read(conn: &mut Conn, name: &str) -> Result<Self, BackendError> {
        let wrap = |source| BackendError::database(name, source);
        let variables: Vec<(String, String)> = conn.query(VARIABLES).await.map_err(wrap)?;
        // The session's value is the account's own limit, if it has one. 0 means no limit.
        let limit: Option<String> = conn.query_first("SELECT @@max_user_connections").await.map_err(wrap)?;
        let connection_limit = limit.and_then(|limit| limit.parse().ok()).filter(|limit| *limit > 0);
        Ok(Self { variables: variables.into_iter().collect(), connection_limit })
    }

    /// Empty if the server has no such variable.
    pub(crate) fn get(&self, variable: &str) -> &str {
        self.variables.get(variable).map_or("", String::as_str)
    }

    pub(crate) fn is_mariadb(&self) -> bool {
        self.get("version").contains("MariaDB")
    }

    /// Fails if a setting would make the service account's writes fail.
    pub(crate) fn check(&self, name: &str) -> Result<(), BackendError> {
        if is_on(self.get("log_bin")) && self.get("binlog_format") == "STATEMENT" {
            let what = "binlog_format is STATEMENT, which cannot log the proxy's writes at READ COMMITTED. Set \
                binlog_format to ROW or MIXED";
            return Err(BackendError::misconfigured(name, what));
        }
        match ["transaction_read_only", "tx_read_only"].into_iter().find(|variable| is_on(self.get(variable)))
        {
            Some(variable) => {
                let what =
                    format!("{variable} is on for all sessions, so the proxy cannot write. Turn it off");
                Err(BackendError::misconfigured(name, what))
            }
            None => Ok(()),
        }
    }

    /// Fails for a release that is older than the supported ones.
    pub(crate) fn check_release(&self, name: &str) -> Result<(), BackendError> {
        let version = self.get("version");
        if is_supported(version) {
            return Ok(());
        }
        let what = format!("its version is {version}; MySQL 8.0 or MariaDB 10.11 or newer is needed");
        Err(BackendError::misconfigured(name, what))
    }

    /// Whether the proxy can see row lock waits. MySQL needs the performance schema for that, and MariaDB does not.
    pub(crate) fn examine_lock_waits(&self, name: &str) -> Finding {
        Finding::unless(
            name,
            self.is_mariadb() || is_on(self.get("performance_schema")),
            "its lock waits are visible",
            "performance_schema is OFF, which hides its lock waits: a deadlock across databases lasts until \
             innodb_lock_wait_timeout. Set performance_schema = ON and restart the server",
        )
    }
}

/// A switch reads as a number or as a word, and `read_only` has several words for "on" in MariaDB 12.
pub(super) fn is_on(value: &str) -> bool {
    !["", "0", "OFF"].iter().any(|off| value.eq_ignore_ascii_case(off))
}

fn is_supported(version: &str) -> bool {
    let mut numbers = version.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    let oldest = if version.contains("MariaDB") { (10, 11) } else { (8, 0) };
    numbers.next().zip(numbers.next()).is_some_and(|release| release >= oldest)
}

#[cfg(test)]
mod tests {
    use super::is_supported;

    #[test]
    fn an_old_or_unreadable_release_is_not_supported() {
        for version in [
            "8.0.31-google",
            "8.0.mysql_aurora.3.05.2",
            "9.6.0",
            "10.11.19-MariaDB-0+deb12u1",
            "11.4.2-MariaDB",
        ] {
            assert!(is_supported(version), "{version}");
        }
        for version in ["5.7.44-log", "10.6.18-MariaDB", "10.2.44-MariaDB-log", "8", ""] {
            assert!(!is_supported(version), "{version}");
        }
    }
}

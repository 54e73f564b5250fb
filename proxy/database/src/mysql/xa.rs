//! Prepared XA transactions on MySQL and MariaDB.
//!
//! `check` and `diagnose_xa` take the database's name in the configuration. A server's *identity* is a text that changes with
//! each restart or failover. It tells the caller on which server a result holds.

use super::{BackendError, MySql, ServerSettings, requirements::is_on};
use crate::Finding;
use mysql_async::{Conn, Error, prelude::Queryable};
use std::sync::Arc;

/// XAER_NOTA: no such transaction, or it still belongs to its session.
const UNKNOWN: u16 = 1397;
/// XA_RBROLLBACK: MariaDB's answer for a prepared transaction that has changed nothing, or that was rolled back.
const ROLLED_BACK: u16 = 1402;

/// Checks that the server can serve XA branches. It fails on Galera, if a prepared transaction would stay attached to its
/// session, or if the service account cannot list prepared transactions.
pub(super) async fn check(conn: &mut Conn, name: &str, mariadb: bool) -> Result<(), BackendError> {
    let wrap = |source| BackendError::database(name, source);
    let galera: Option<(String, String)> =
        conn.query_first("SHOW GLOBAL VARIABLES LIKE 'wsrep_on'").await.map_err(wrap)?;
    if galera.is_some_and(|(_, value)| is_on(&value)) {
        return Err(BackendError::misconfigured(
            name,
            "Galera does not support XA transactions. Set mode = \"at\"",
        ));
    }
    let detaches: Option<(String, String)> =
        conn.query_first("SHOW GLOBAL VARIABLES LIKE 'xa_detach_on_prepare'").await.map_err(wrap)?;
    if !mariadb && !detaches.is_some_and(|(_, value)| is_on(&value)) {
        let what = "its mode needs xa_detach_on_prepare = ON, which is the default from MySQL 8.0.29 on. Turn it on, \
            or set mode = \"at\"";
        return Err(BackendError::misconfigured(name, what));
    }
    match names(conn).await {
        Err(Error::Server(error)) => {
            let what = format!(
                "the service account cannot list prepared transactions ({}). Ask a DBA to run: GRANT \
                 XA_RECOVER_ADMIN ON *.* TO <the account in url>",
                error.message
            );
            Err(BackendError::misconfigured(name, what))
        }
        listed => listed.map(drop).map_err(wrap),
    }
}

/// What `doctor` says about XA branches on this server.
pub(super) fn diagnose_xa(name: &str, settings: &ServerSettings) -> [Finding; 2] {
    [
        Finding::unless(
            name,
            !settings.get("version").starts_with("8.0.29"),
            "its XA transactions survive a crash",
            "a crash of MySQL 8.0.29 can leave XA transactions and the binary log inconsistent. Upgrade to 8.0.30 or later",
        ),
        Finding::unless(
            name,
            !is_on(settings.get("log_bin")),
            "it has no binary log that would show prepared rows",
            "the binary log gets the rows of an XA branch when it is prepared. A binlog reader (CDC) that ignores XA ROLLBACK keeps \
             rolled-back rows. With such a reader, set mode = \"at\"",
        ),
    ]
}

/// The names in `XA RECOVER`. One that the proxy cannot have made is returned as an empty string.
async fn names(conn: &mut Conn) -> Result<Vec<String>, Error> {
    let rows: Vec<(i64, u64, u64, Vec<u8>)> = conn.query("XA RECOVER").await?;
    // A name with another format id or a branch qualifier is not the one that we would finish.
    let name = |(format, _, qualifier, data): (i64, u64, u64, Vec<u8>)| {
        String::from_utf8(data).ok().filter(|_| (format, qualifier) == (1, 0)).unwrap_or_default()
    };
    Ok(rows.into_iter().map(name).collect())
}

impl MySql {
    pub(crate) async fn check_xa(&self) -> Result<(), BackendError> {
        check(&mut self.query_connection().await?.0, &self.name, self.mariadb).await
    }

    /// The names of all prepared transactions, and the server's identity.
    pub(crate) async fn prepared(&self) -> Result<(Vec<String>, Arc<str>), BackendError> {
        let (mut conn, primary) = self.query_connection().await?;
        Ok((names(&mut conn).await.map_err(|e| self.wrap(e))?, primary))
    }

    /// Runs `XA COMMIT` or `XA ROLLBACK`, as `verb` says, and returns the server's identity. A transaction that is gone counts as
    /// finished.
    pub(crate) async fn finish_prepared(&self, name: &str, verb: &str) -> Result<Arc<str>, BackendError> {
        // The transactions that wait for this one may hold all connections of the pool for transactions, so this uses another.
        let (mut conn, primary) = self.write_connection().await?;
        let Err(error) = conn.query_drop(format!("XA {verb} '{name}'")).await else { return Ok(primary) };
        let code = if let Error::Server(error) = &error { error.code } else { 0 };

        // These errors suggest that the transaction is gone. It may also still belong to its session, so check the list.
        let absent = code == UNKNOWN || code == ROLLED_BACK && verb == "ROLLBACK";
        if absent && !names(&mut conn).await.map_err(|e| self.wrap(e))?.iter().any(|listed| listed == name) {
            return Ok(primary);
        }
        Err(self.wrap(error))
    }
}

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

/// Checks that the server can serve XA branches. It must not be a Galera node, and the service account must be able to list
/// prepared transactions.
///
/// A prepared transaction must also be *detached* from its session, so that the client can go on and the service account can
/// finish it. MySQL needs `xa_detach_on_prepare` for that. MariaDB does it under `pseudo_slave_mode`, which the proxy sets for
/// the prepare, so nothing is checked there.
pub(super) async fn check(conn: &mut Conn, name: &str, mariadb: bool) -> Result<(), BackendError> {
    let wrap = |source| BackendError::database(name, source);
    let is_galera = is_globally_on(conn, "wsrep_on").await.map_err(wrap)?;
    if is_galera {
        return Err(BackendError::misconfigured(
            name,
            "Galera does not support XA transactions. Set mode = \"at\"",
        ));
    }
    let detaches = is_globally_on(conn, "xa_detach_on_prepare").await.map_err(wrap)?;
    if !mariadb && !detaches {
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

/// Whether the server has this global variable, and has it turned on.
async fn is_globally_on(conn: &mut Conn, variable: &str) -> Result<bool, Error> {
    let row: Option<(String, String)> =
        conn.query_first(format!("SHOW GLOBAL VARIABLES LIKE '{variable}'")).await?;
    Ok(row.is_some_and(|(_, value)| is_on(&value)))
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
    let mut names = Vec::new();
    for (format_id, _, qualifier_length, data) in rows {
        // The proxy's names have the default format id, and no branch qualifier.
        let may_be_ours = format_id == 1 && qualifier_length == 0;
        names.push(if may_be_ours { String::from_utf8(data).unwrap_or_default() } else { String::new() });
    }
    Ok(names)
}

impl MySql {
    pub(crate) async fn check_xa(&self) -> Result<(), BackendError> {
        let (mut conn, _) = self.query_connection().await?;
        check(&mut conn, &self.name, self.mariadb).await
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
        let seems_gone = code == UNKNOWN || (code == ROLLED_BACK && verb == "ROLLBACK");
        if seems_gone {
            let prepared = names(&mut conn).await.map_err(|e| self.wrap(e))?;
            if !prepared.iter().any(|listed| listed == name) {
                return Ok(primary);
            }
        }
        Err(self.wrap(error))
    }
}

//! Prepared transactions on PostgreSQL. An XA branch stays prepared until its global transaction is decided. The service account
//! then *finishes* it, with `COMMIT PREPARED` or `ROLLBACK PREPARED`.
//!
//! Only a superuser, or the role that prepared a transaction, can finish it. So the service account must be able to set
//! that role.
//!
//! A prepared transaction's name is its `gid`. `Session::finish` has nothing to do with finishing one: it marks the connection as
//! idle, and converts the driver's error.

use super::{BackendError, Postgres};
use crate::Finding;
use atone_protocol::dyn_future;
use atone_sql::postgres::quote;
use std::sync::Arc;
use tokio_postgres::{Client, Error, Row, types::Type};

const LIMITS: &str =
    "SELECT current_setting('max_prepared_transactions')::int4, current_setting('max_connections')::int4";

const DISABLED: &str = "max_prepared_transactions is 0, but its mode needs prepared transactions. Set it to \
    max_connections and restart the server, or set mode = \"at\"";

/// An SQL condition: the role `service` can finish what `owner` has prepared. Both are SQL expressions. From release 16 on,
/// `SET ROLE` needs the SET option, and not just membership.
pub fn may_finish(service: &str, owner: &str) -> String {
    format!(
        "pg_catalog.pg_has_role({service}, {owner}, CASE WHEN pg_catalog.current_setting('server_version_num')::pg_catalog.int4 \
         OPERATOR(pg_catalog.<) 160000 THEN 'MEMBER' ELSE 'SET' END)"
    )
}

/// The message, with its remedy, for a role `owner` for which `may_finish` is false.
pub fn unfinishable(service: &str, owner: &str) -> String {
    format!(
        "the service account cannot finish the XA branches of {owner}. Ask a DBA to run: GRANT {} TO {}",
        quote(owner),
        quote(service)
    )
}

/// The checks of `atone doctor`: the server allows enough prepared transactions, and the role `service` can finish those of every
/// role that can log in. `name` is the database's name.
pub(super) async fn diagnose_xa(
    client: &Client,
    name: &str,
    service: &str,
) -> Result<Vec<Finding>, BackendError> {
    let database = |error| BackendError::database(name, error);
    let limits = client.query_typed_one(LIMITS, &[]).await.map_err(database)?;
    let prepared: i32 = limits.try_get(0).map_err(database)?;
    let connections: i32 = limits.try_get(1).map_err(database)?;
    let mut found = vec![match prepared {
        0 => Finding::Fail(BackendError::misconfigured(name, DISABLED).to_string()),
        // This passes with the first text if the condition holds, and is otherwise a note with the second.
        _ => Finding::unless(
            name,
            prepared >= connections,
            "max_prepared_transactions allows an XA branch for each connection",
            &format!(
                "max_prepared_transactions is {prepared}, so further XA branches fail. Set it to {connections}"
            ),
        ),
    }];
    let roles = format!(
        "SELECT rolname::text FROM pg_roles WHERE rolcanlogin AND NOT rolsuper \
         AND has_database_privilege(oid, current_database(), 'CONNECT') AND NOT {} ORDER BY 1",
        may_finish("current_user", "oid")
    );
    let roles = client.query_typed(&roles, &[]).await.map_err(database)?;

    // Each role that the service account cannot set gets a note. With `false`, `unless` always gives its last argument.
    for role in &roles {
        found.push(Finding::unless(
            name,
            false,
            "",
            &unfinishable(service, role.try_get(0).map_err(database)?),
        ));
    }
    if roles.is_empty() {
        found.push(Finding::of(name, Ok(()), "the service account can finish XA branches"));
    }
    Ok(found)
}

impl Postgres {
    /// Fails if the server has prepared transactions turned off.
    pub(crate) async fn check_xa(&self) -> Result<(), BackendError> {
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(LIMITS, &[]).await?;
        match rows.first().and_then(|row| row.try_get::<_, i32>(0).ok()) {
            Some(0) => Err(BackendError::misconfigured(&self.name, DISABLED)),
            _ => Ok(()),
        }
    }

    /// The names of this database's prepared transactions, and the server's *identity*, which says which primary has answered.
    pub(crate) async fn prepared(&self) -> Result<(Vec<String>, Arc<str>), BackendError> {
        let (mut session, primary) = self.query_connection().await?;
        let rows = session
            .query("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()", &[])
            .await?;
        Ok((session.finish(rows.iter().map(|row| row.try_get(0)).collect())?, primary))
    }

    /// Runs `COMMIT PREPARED` or `ROLLBACK PREPARED`, as `verb` says, and returns the server's identity. A transaction that is
    /// gone counts as finished.
    pub(crate) async fn finish_prepared(&self, name: &str, verb: &str) -> Result<Arc<str>, BackendError> {
        const OWNER: &str =
            "SELECT owner::text FROM pg_catalog.pg_prepared_xacts WHERE gid OPERATOR(pg_catalog.=) $1";

        // This connection runs nothing else, and keeps the role that it has set last.
        let (mut session, primary) = self.finishing_connection().await?;
        let finish = format!("{verb} PREPARED '{name}'");

        // Nearly every branch commits, and belongs to the same role as the previous one, which the connection still has. So try
        // that first. Its error can be dropped: the steps below handle another role and a transaction that is gone, and return
        // any other error.
        if verb == "COMMIT" && session.run(&finish).await.is_ok() {
            return Ok(primary);
        }
        let Some(row) = session.query(OWNER, &[(&name, Type::TEXT)]).await?.pop() else { return Ok(primary) };
        let owner: String = session.finish(row.try_get(0))?;
        // SET ROLE is safe here, because the statements on this connection run none of that role's code.
        session.run(&format!("SET ROLE {}", quote(&owner))).await?;
        session.run(&finish).await?;
        Ok(primary)
    }

    /// The texts of the views, functions and policies that `sql` may reach. An inheritance parent or child of a reached table is
    /// added as `TABLE name`. The search is by name, so it may find too much. It leaves out the built-in objects, whose OIDs are
    /// below 16384.
    ///
    /// The caller looks in these texts for the tables that its own global transaction has written in a prepared branch. A read
    /// would miss those writes.
    #[dyn_future]
    pub async fn definitions_reached(&self, sql: &str) -> Result<Vec<String>, BackendError> {
        // `sources` starts with `sql`. Each round splits a text into words, and adds the definitions of the objects that have
        // those names. A function whose body is in SQL's standard form has no `prosrc`, so its whole definition is taken. A table
        // name with other characters, such as a space, is no single word, and is searched for as a substring. `UNION` drops
        // repeated texts, which ends the recursion. `COLLATE "C"` gives both of its sides the same collation, as the server
        // requires.
        const REACHED: &str = "WITH RECURSIVE sources(source, is_given) AS (SELECT $1::text COLLATE \"C\", true \
            UNION SELECT code COLLATE \"C\", false FROM sources, regexp_split_to_array(lower(source), '[^[:alnum:]_$]+') words, LATERAL ( \
                SELECT coalesce(nullif(prosrc, ''), pg_get_functiondef(oid)) FROM pg_proc \
                    WHERE oid >= 16384 AND lower(proname) = ANY (words) \
                UNION ALL SELECT unnest(ARRAY(SELECT pg_get_viewdef(c.oid) WHERE c.relkind = 'v' \
                    UNION ALL SELECT pg_get_expr(polqual, polrelid) FROM pg_policy WHERE polrelid = c.oid \
                    UNION ALL SELECT 'TABLE ' || (CASE c.oid WHEN inhrelid THEN inhparent ELSE inhrelid END)::regclass \
                        FROM pg_inherits WHERE c.oid IN (inhrelid, inhparent))) \
                    FROM pg_class c WHERE c.oid >= 16384 AND (lower(relname) = ANY (words) \
                        OR relname !~ '^[[:alnum:]_$]+$' AND strpos(source, relname) > 0)) reached(code) WHERE code IS NOT NULL) \
            SELECT source FROM sources WHERE NOT is_given";
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(REACHED, &[(&sql, Type::TEXT)]).await?;
        session.finish(rows.iter().map(|row| row.try_get(0)).collect())
    }

    /// The pid of each backend that waits for a prepared transaction, directly or behind other waiters, with the name of that
    /// transaction. A prepared transaction has no backend, so `pg_blocking_pids` cannot say which one blocks.
    pub(crate) async fn waiting_for_prepared(&self) -> Result<Vec<(u64, String)>, BackendError> {
        // The first waiter for a row waits for the transaction id of its holder, which is matched with the prepared transactions.
        // Later waiters queue behind it on a `tuple` lock, so the recursion follows those by `pg_blocking_pids`.
        const WAITS: &str = "WITH RECURSIVE waits AS (SELECT pid, locktype, transactionid FROM pg_locks WHERE NOT granted), \
            behind(pid, gid) AS (SELECT w.pid, p.gid FROM waits w JOIN pg_prepared_xacts p ON p.transaction = w.transactionid \
                UNION SELECT w.pid, b.gid FROM behind b JOIN waits w ON w.locktype = 'tuple' AND b.pid = ANY (pg_blocking_pids(w.pid))) \
            SELECT pid, gid FROM behind";
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(WAITS, &[]).await?;
        let pair =
            |row: &Row| Ok::<_, Error>((row.try_get::<_, i32>(0)?.unsigned_abs().into(), row.try_get(1)?));
        session.finish(rows.iter().map(pair).collect())
    }
}

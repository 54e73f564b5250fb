//! Prepared transactions on PostgreSQL.
//!
//! Only a superuser, or the role that prepared a transaction, can finish it. So the service account must be able to set
//! that role.

use super::{BackendError, Postgres};
use crate::backend::Finding;
use atone_undo_log::postgres::quote;
use std::sync::Arc;
use tokio_postgres::{Client, Error, Row, types::Type};

const LIMITS: &str =
    "SELECT current_setting('max_prepared_transactions')::int4, current_setting('max_connections')::int4";

const DISABLED: &str = "max_prepared_transactions is 0, but its mode needs prepared transactions. Set it to \
    max_connections and restart the server, or set mode = \"at\"";

/// An SQL condition: the role `service` can finish what `owner` has prepared.
pub fn may_finish(service: &str, owner: &str) -> String {
    format!(
        "pg_catalog.pg_has_role({service}, {owner}, CASE WHEN pg_catalog.current_setting('server_version_num')::pg_catalog.int4 \
         OPERATOR(pg_catalog.<) 160000 THEN 'MEMBER' ELSE 'SET' END)"
    )
}

/// The problem and its fix, if that condition does not hold.
pub fn unfinishable(service: &str, owner: &str) -> String {
    format!(
        "the service account cannot finish the XA branches of {owner}. Ask a DBA to run: GRANT {} TO {}",
        quote(owner),
        quote(service)
    )
}

/// The `doctor` checks.
pub(super) async fn examine(
    client: &Client,
    name: &str,
    service: &str,
) -> Result<Vec<Finding>, BackendError> {
    let database = |error| BackendError::database(name, error);
    let limits = client.query_typed_one(LIMITS, &[]).await.map_err(database)?;
    let (prepared, connections): (i32, i32) =
        (limits.try_get(0).map_err(database)?, limits.try_get(1).map_err(database)?);
    let mut found = vec![match prepared {
        0 => Finding::Fail(BackendError::misconfigured(name, DISABLED).to_string()),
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
    pub(in crate::backend) async fn check_xa(&self) -> Result<(), BackendError> {
        let rows = self.query_connection().await?.0.query(LIMITS, &[]).await?;
        match rows.first().and_then(|row| row.try_get::<_, i32>(0).ok()) {
            Some(0) => Err(BackendError::misconfigured(&self.name, DISABLED)),
            _ => Ok(()),
        }
    }

    /// The names of this database's prepared transactions.
    pub(in crate::backend) async fn prepared(&self) -> Result<(Vec<String>, Arc<str>), BackendError> {
        let (mut session, primary) = self.query_connection().await?;
        let rows = session
            .query("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()", &[])
            .await?;
        Ok((session.finish(rows.iter().map(|row| row.try_get(0)).collect())?, primary))
    }

    pub(in crate::backend) async fn finish_prepared(
        &self,
        name: &str,
        verb: &str,
    ) -> Result<Arc<str>, BackendError> {
        const OWNER: &str = "SELECT owner::text, current_setting('is_superuser')::bool FROM pg_prepared_xacts \
            WHERE gid = $1 AND database = current_database()";
        // The transactions that wait for this one may hold all connections of their own pool.
        let (mut session, primary) = self.query_connection().await?;
        let Some(row) = session.query(OWNER, &[(&name, Type::TEXT)]).await?.pop() else { return Ok(primary) };
        let (owner, superuser): (String, bool) =
            (session.finish(row.try_get(0))?, session.finish(row.try_get(1))?);
        let finish = format!("{verb} PREPARED '{name}'");
        if superuser {
            return session.run(&finish).await.map(|()| primary);
        }
        // The statement runs none of that role's code. Until the role is reset, the connection counts as busy, so it
        // does not return to the pool.
        let client = session.ask();
        let database = |error| BackendError::database(&self.name, error);
        client.batch_execute(&format!("SET ROLE {}", quote(&owner))).await.map_err(database)?;
        let finished = client.batch_execute(&finish).await;
        client.batch_execute("RESET ROLE").await.map_err(database)?;
        session.finish(finished).map(|()| primary)
    }

    /// The backends that wait for a prepared transaction, also behind other waiters, each with its name.
    pub(in crate::backend) async fn waiting_for_prepared(&self) -> Result<Vec<(u64, String)>, BackendError> {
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

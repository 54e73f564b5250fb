//! Requirements on the server and the service account. The proxy cannot account for a transaction or trigger
//! that is hidden from it, so startup fails instead.

use super::BackendError;
use crate::Grant;
use atone_proxy_config::Account;
use atone_sql::postgres::quote;
use tokio_postgres::{Client, Error, SimpleQueryMessage, types::Type};

/// The roles with which the service account sees every row and transaction, and ends stale sessions. Each comes with the role to
/// grant: a hosted server's administrator often has `pg_read_all_stats` only within `pg_monitor`.
const NEEDED: [(&str, &str); 3] = [
    ("pg_read_all_data", "pg_read_all_data"),
    ("pg_read_all_stats", "pg_monitor"),
    ("pg_signal_backend", "pg_signal_backend"),
];
/// The oldest supported version, which is 15, as `server_version_num` gives it.
const OLDEST: i32 = 150_000;

/// Fails unless the server is a supported primary with the needed settings, and the service account has the `NEEDED` roles.
pub(super) async fn check(client: &Client, name: &str) -> Result<(), BackendError> {
    let database = |error| BackendError::database(name, error);
    let about = "SELECT current_setting('server_version_num')::int4 AS version_number, current_setting('server_version') AS version, \
        pg_is_in_recovery() AS is_in_recovery, current_setting('track_counts')::bool AND current_setting('track_activities')::bool AS tracks, \
        current_user::text AS account, current_setting('server_encoding') AS encoding";
    let row = client.query_typed_one(about, &[]).await.map_err(database)?;
    let text = |column: &str| row.try_get::<_, String>(column).map_err(database);
    let flag = |column: &str| row.try_get::<_, bool>(column).map_err(database);
    let version = text("version")?;
    let user = text("account")?;
    let encoding = text("encoding")?;
    if row.try_get::<_, i32>("version_number").map_err(database)? < OLDEST {
        let what = format!("it is PostgreSQL {version}; version 15 or newer is needed");
        return Err(BackendError::misconfigured(name, what));
    }
    if flag("is_in_recovery")? {
        return Err(BackendError::misconfigured(
            name,
            "it is in recovery (a standby that has not been promoted)",
        ));
    }
    if !flag("tracks")? {
        let what = "track_counts or track_activities is off, so trigger writes and open transactions cannot be \
             detected. Ask a DBA to turn both on";
        return Err(BackendError::misconfigured(name, what));
    }
    if encoding == "SQL_ASCII" {
        let what = "its encoding is SQL_ASCII, in which text may not be restored exactly";
        return Err(BackendError::misconfigured(name, what));
    }
    Grant::require(name, &missing_roles(client, &quote(&user)).await.map_err(database)?)
}

/// The grants for those of the `NEEDED` roles that the service account lacks. `user` is its quoted name.
async fn missing_roles(client: &Client, user: &str) -> Result<Vec<Grant>, Error> {
    let query = "SELECT ARRAY(SELECT role FROM unnest($1) role WHERE NOT pg_has_role(role, 'USAGE'))";
    let row =
        client.query_typed_one(query, &[(&NEEDED.map(|(role, _)| role).to_vec(), Type::TEXT_ARRAY)]).await?;
    let missing: Vec<&str> = row.try_get(0)?;
    let missing = NEEDED.iter().filter(|(role, _)| missing.contains(role));
    Ok(missing.map(|(_, role)| Grant::required(format!("GRANT {role} TO {user}"))).collect())
}

/// Whether the service account may set `session_replication_role`, which keeps triggers from firing during an undo. It finds out
/// by trying. Hosted servers allow the setting in ways that `has_parameter_privilege` does not know. The block's subtransaction
/// takes the setting back, and keeps an open transaction from failing.
///
/// The block always ends with an error: `AT001` if the SET has worked, or else the server's refusal. A DO block returns nothing,
/// so the setting `atone.trial` carries the error's code out.
pub(super) async fn can_suppress_triggers(client: &Client) -> Result<bool, Error> {
    const CAN_TRY: &str =
        "SELECT FROM pg_language WHERE lanname = 'plpgsql' AND has_language_privilege(oid, 'USAGE')";
    const TRY: &str = "DO $$ BEGIN SET LOCAL session_replication_role = replica; RAISE SQLSTATE 'AT001'; \
        EXCEPTION WHEN SQLSTATE 'AT001' OR insufficient_privilege THEN PERFORM set_config('atone.trial', SQLSTATE, true); END $$; \
        SELECT 1 WHERE current_setting('atone.trial') = 'AT001'";
    if client.query_typed_opt(CAN_TRY, &[]).await?.is_none() {
        return Ok(false);
    }
    Ok(client.simple_query(TRY).await?.iter().any(|message| matches!(message, SimpleQueryMessage::Row(_))))
}

/// The schemas among `$1` that have a table which the service account may not write.
const UNWRITABLE_SCHEMAS: &str = "SELECT DISTINCT n.nspname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE n.nspname::text = ANY ($1) AND c.relkind IN ('r', 'p') AND NOT (has_table_privilege(c.oid, 'INSERT') \
    AND has_table_privilege(c.oid, 'UPDATE') AND has_table_privilege(c.oid, 'DELETE')) ORDER BY 1";
/// An undo runs as the owner of its table. This query lists the owners whose role the service account cannot take yet. Taking a
/// role needs its SET option from release 16 on, and only membership before. The query leaves out superusers and the members of
/// the service account's own role, because the service account undoes their tables as itself.
///
/// The query considers the tables in the schemas `$1`, or all if that is empty. While there are no such tables yet, the
/// database's owner stands for their owners. The second column says that the grant would make the service account a member of
/// `rds_iam`. On RDS it could then no longer log in with a password.
const UNREACHABLE_OWNERS: &str = "WITH owners AS (SELECT c.relowner AS oid FROM pg_class c \
    JOIN pg_namespace n ON n.oid = c.relnamespace WHERE (cardinality($1) = 0 OR n.nspname::text = ANY ($1)) \
    AND n.nspname NOT IN ('pg_catalog', 'information_schema', 'atone') AND c.relkind IN ('r', 'p') AND c.relpersistence = 'p') \
    SELECT r.rolname::text, coalesce(pg_has_role(r.oid, to_regrole('rds_iam'), 'MEMBER') \
    AND NOT pg_has_role(to_regrole('rds_iam'), 'MEMBER'), false) FROM pg_roles r WHERE r.oid IN (TABLE owners \
    UNION SELECT datdba FROM pg_database WHERE datname = current_database() AND NOT EXISTS (TABLE owners)) \
    AND NOT r.rolsuper AND NOT pg_has_role(r.oid, current_user, 'MEMBER') AND NOT pg_has_role(r.oid, \
    CASE WHEN current_setting('server_version_num')::int4 < 160000 THEN 'MEMBER' ELSE 'SET' END) ORDER BY 1";

/// All rights that the service account lacks.
pub(super) async fn missing_grants(client: &Client, account: &Account) -> Result<Vec<Grant>, Error> {
    let about = "SELECT current_user::text AS user, current_database()::text AS database, \
        to_regnamespace('atone') IS NOT NULL OR has_database_privilege(current_database(), 'CREATE') AS has_schema, \
        pg_has_role('pg_write_all_data', 'USAGE') AS writes_all, \
        has_parameter_privilege('session_replication_role', 'SET') AS suppresses_triggers, \
        EXISTS (SELECT FROM pg_class WHERE relrowsecurity AND row_security_active(oid)) AS is_bound_by_policies";
    let row = client.query_typed_one(about, &[]).await?;
    let holds = |column: &str| row.try_get::<_, bool>(column);
    let user = quote(row.try_get("user")?);

    // The configuration may limit the service account's rights to these schemas. An empty list stands for all.
    let schemas = &account.schemas.0;

    let mut found = missing_roles(client, &user).await?;
    if !holds("has_schema")? {
        found.push(Grant::required(format!(
            "GRANT CREATE ON DATABASE {} TO {user}",
            quote(row.try_get("database")?)
        )));
    }

    // The following rights are optional. Without one of them, the proxy refuses only the tables concerned.
    for row in client.query_typed(UNREACHABLE_OWNERS, &[(schemas, Type::TEXT_ARRAY)]).await? {
        let grant = format!("GRANT {} TO {user}", quote(row.try_get(0)?));
        found.push(if row.try_get(1)? {
            let purpose = "to undo writes as the owner of that role's tables. Do not run it while the service account logs in \
                with a password: that role has rds_iam, whose members can log in only with IAM tokens";
            // The grant is printed as an SQL comment, so that nobody runs it by accident. A line break in a role's name must
            // not end that comment.
            Grant::optional(format!("-- {}", grant.replace(['\r', '\n'], " ")), purpose)
        } else {
            Grant::optional(grant, "to undo writes as the owner of that role's tables")
        });
    }
    let mut optional =
        |right: &str, purpose| found.push(Grant::optional(format!("GRANT {right} TO {user}"), purpose));
    let other_tables = "to undo writes to the tables of other owners";
    if schemas.is_empty() && !holds("writes_all")? {
        optional("pg_write_all_data", other_tables);
    }
    for schema in client.query_typed(UNWRITABLE_SCHEMAS, &[(schemas, Type::TEXT_ARRAY)]).await? {
        optional(
            &format!("INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {}", quote(schema.try_get(0)?)),
            other_tables,
        );
    }
    if !holds("suppresses_triggers")? && !can_suppress_triggers(client).await? {
        optional("SET ON PARAMETER session_replication_role", "to undo writes to tables with triggers");
    }

    // The server sees only the proxy's address, so the proxy applies the address rules of `pg_hba.conf` to its clients. If it
    // cannot read them, it needs its own list, the setting `allow_from`.
    match client.batch_execute("SELECT FROM pg_hba_file_rules() LIMIT 1").await {
        // `pg_read_all_data` covers the view, but not the function behind it.
        Err(error) if error.as_db_error().is_some() => {
            optional(
                "EXECUTE ON FUNCTION pg_hba_file_rules()",
                "to admit clients on other hosts without allow_from",
            );
        }
        read => read?,
    }
    if holds("is_bound_by_policies")? {
        found.push(Grant::optional(
            format!("ALTER ROLE {user} BYPASSRLS"),
            "to undo writes to tables with row-level security",
        ));
    }
    Ok(found)
}

/// The server's limit on the service account's connections, if it has one. Superusers are exempt.
pub(super) async fn connection_limit(client: &Client) -> Result<Option<usize>, Error> {
    let query = "SELECT rolconnlimit FROM pg_roles WHERE rolname = session_user AND NOT rolsuper";
    let limit = client.query_typed_opt(query, &[]).await?.map(|row| row.try_get::<_, i32>(0)).transpose()?;

    // The limit -1 means that there is none.
    Ok(limit.and_then(|limit| usize::try_from(limit).ok()))
}

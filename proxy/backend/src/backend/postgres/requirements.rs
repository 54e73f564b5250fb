//! Requirements on the server and the service account. The proxy cannot account for a transaction or trigger
//! that is hidden from it, so startup fails instead.

use super::BackendError;
use atone_proxy_base::config::Account;
use atone_undo_log::postgres::quote;
use tokio_postgres::{Client, Error, types::Type};

/// Roles that together can see and undo every write, and terminate stale sessions.
const NEEDED: [&str; 4] = ["pg_read_all_data", WRITER, "pg_read_all_stats", "pg_signal_backend"];
/// Not all managed services grant it. Without it, only the tables that the account may write can be protected.
const WRITER: &str = "pg_write_all_data";
/// The oldest supported version.
const OLDEST: i32 = 150_000;

pub(super) async fn check(client: &Client, name: &str) -> Result<(), BackendError> {
    let database = |error| BackendError::database(name, error);
    let about = "SELECT current_setting('server_version_num')::int4, current_setting('server_version'), \
        pg_is_in_recovery(), current_setting('track_counts')::bool AND current_setting('track_activities')::bool, \
        current_user::text, current_setting('server_encoding')";
    let row = client.query_typed_one(about, &[]).await.map_err(database)?;
    let get = |at: usize| row.try_get::<_, String>(at);
    let (version, user, encoding) =
        (get(1).map_err(database)?, get(4).map_err(database)?, get(5).map_err(database)?);
    let on = |at: usize| row.try_get::<_, bool>(at).map_err(database);
    if row.try_get::<_, i32>(0).map_err(database)? < OLDEST {
        let what = format!("it is PostgreSQL {version}; version 15 or newer is needed");
        return Err(BackendError::misconfigured(name, what));
    }
    if on(2)? {
        return Err(BackendError::misconfigured(
            name,
            "it is in recovery (a standby that has not been promoted)",
        ));
    }
    if !on(3)? {
        let what = "track_counts or track_activities is off, so trigger writes and open transactions cannot be \
             detected. Ask a DBA to turn both on";
        return Err(BackendError::misconfigured(name, what));
    }
    if encoding == "SQL_ASCII" {
        let what = "its encoding is SQL_ASCII, in which text may not be restored exactly";
        return Err(BackendError::misconfigured(name, what));
    }
    let missing = missing_roles(client).await.map_err(database)?;
    if missing.iter().all(|role| role == WRITER) {
        return Ok(());
    }
    let what = format!(
        "the service account {user} is not a member of {0}, which it needs to capture and undo every \
             write. Ask a DBA to run: GRANT {0} TO {1}",
        missing.join(", "),
        quote(&user)
    );
    Err(BackendError::misconfigured(name, what))
}

async fn missing_roles(client: &Client) -> Result<Vec<String>, Error> {
    let roles = "SELECT role FROM unnest($1::text[]) WITH ORDINALITY AS needed(role, at) \
        WHERE NOT pg_has_role(current_user, role, 'USAGE') ORDER BY at";
    let rows = client.query_typed(roles, &[(&NEEDED.to_vec(), Type::TEXT_ARRAY)]).await?;
    rows.iter().map(|row| row.try_get(0)).collect()
}

/// The schemas among `$1` that have a table which the service account may not write.
const UNWRITABLE_SCHEMAS: &str = "SELECT DISTINCT n.nspname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE n.nspname::text = ANY ($1) AND c.relkind IN ('r', 'p') AND NOT (has_table_privilege(c.oid, 'INSERT') \
    AND has_table_privilege(c.oid, 'UPDATE') AND has_table_privilege(c.oid, 'DELETE')) ORDER BY 1";
/// The owners of tables in the schemas `$1`, or in any if that is empty, as whom an undo cannot run yet.
const UNREACHABLE_OWNERS: &str = "SELECT DISTINCT r.rolname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    JOIN pg_roles r ON r.oid = c.relowner WHERE (cardinality($1) = 0 OR n.nspname::text = ANY ($1)) AND c.relkind IN ('r', 'p') \
    AND c.relpersistence = 'p' AND NOT r.rolsuper AND NOT pg_has_role(r.oid, current_user, 'MEMBER') AND NOT pg_has_role(r.oid, \
    CASE WHEN current_setting('server_version_num')::int4 < 160000 THEN 'MEMBER' ELSE 'SET' END) ORDER BY 1";

/// The statements that grant what the service account lacks.
pub(super) async fn missing_grants(client: &Client, account: &Account) -> Result<Vec<String>, Error> {
    let about = "SELECT current_user::text, current_database()::text, \
        to_regnamespace('atone') IS NOT NULL OR has_database_privilege(current_database(), 'CREATE'), \
        has_parameter_privilege('session_replication_role', 'SET'), \
        EXISTS (SELECT FROM pg_class WHERE relrowsecurity AND row_security_active(oid)), \
        has_table_privilege('pg_hba_file_rules', 'SELECT') AND has_function_privilege('pg_hba_file_rules()', 'EXECUTE')";
    let schemas = &account.schemas.0;
    let mut roles = missing_roles(client).await?;
    roles.retain(|role| role != WRITER || schemas.is_empty());
    let row = client.query_typed_one(about, &[]).await?;
    let reads_host_rules: bool = row.try_get(5)?;
    let (user, database) = (quote(row.try_get(0)?), quote(row.try_get(1)?));
    let (has_schema, may_suppress_triggers): (bool, bool) = (row.try_get(2)?, row.try_get(3)?);
    let is_bound_by_policies: bool = row.try_get(4)?;
    let statements = [
        (!roles.is_empty()).then(|| format!("GRANT {} TO {user};", roles.join(", "))),
        (!has_schema).then(|| format!("GRANT CREATE ON DATABASE {database} TO {user};")),
        (!may_suppress_triggers).then(|| {
            format!(
                "GRANT SET ON PARAMETER session_replication_role TO {user};  -- only for tables with triggers"
            )
        }),
        is_bound_by_policies
            .then(|| format!("ALTER ROLE {user} BYPASSRLS;  -- only for tables with row-level security")),
        (!reads_host_rules).then(|| format!("GRANT SELECT ON pg_hba_file_rules TO {user};")),
        (!reads_host_rules).then(|| format!("GRANT EXECUTE ON FUNCTION pg_hba_file_rules() TO {user};")),
    ];
    let mut statements = Vec::from_iter(statements.into_iter().flatten());
    for row in client.query_typed(UNWRITABLE_SCHEMAS, &[(schemas, Type::TEXT_ARRAY)]).await? {
        statements.push(format!(
            "GRANT INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {} TO {user};",
            quote(row.try_get(0)?)
        ));
    }
    for row in client.query_typed(UNREACHABLE_OWNERS, &[(schemas, Type::TEXT_ARRAY)]).await? {
        statements.push(format!(
            "GRANT {} TO {user};  -- an undo runs as the table's owner",
            quote(row.try_get(0)?)
        ));
    }
    Ok(statements)
}

/// The server's limit on the service account's connections, if it has one. Superusers are exempt.
pub(super) async fn connection_limit(client: &Client) -> Result<Option<usize>, Error> {
    let query = "SELECT rolconnlimit FROM pg_roles WHERE rolname = session_user AND NOT rolsuper";
    let limit = client.query_typed_opt(query, &[]).await?.map(|row| row.try_get::<_, i32>(0)).transpose()?;
    Ok(limit.and_then(|limit| usize::try_from(limit).ok()))
}

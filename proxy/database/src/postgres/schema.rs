//! Creates or verifies the schema `atone`. After a failover it must already exist, because the new primary is
//! a copy of the old one.
//!
//! `atone.resource` has the *resource* name, under which proxies know this database. `atone.lineage` has its *lineage*, a random
//! id that replicas and backups inherit. These tables and `atone.coordinators` have one row each, which their column `one`
//! enforces.

use super::BackendError;
use crate::lineage;
use atone_protocol::Lineage;
use tokio_postgres::{Client, Error, error::SqlState, types::Type};

/// Creates the schema with `atone.undo_log` and `atone.resource`. A large undo record spans `parts` rows. The `status` is
/// `NORMAL` for a record, `UNDONE` after its undo, and `GUARD` for a guard row.
///
/// Applications insert undo records in their own local transactions, and may do nothing else. The proxy generates the ids,
/// because a sequence would change the application's `lastval()`. `STORAGE EXTERNAL` turns off the server's compression, because
/// records are already compressed.
const CREATE: &str = "CREATE SCHEMA IF NOT EXISTS atone; \
    CREATE TABLE IF NOT EXISTS atone.undo_log ( \
        xid text COLLATE \"C\" NOT NULL, \
        branch_id bigint NOT NULL, \
        part smallint NOT NULL, \
        parts smallint NOT NULL, \
        status text COLLATE \"C\" NOT NULL CHECK (status IN ('NORMAL', 'GUARD', 'UNDONE')), \
        record bytea NOT NULL, \
        created_at timestamptz NOT NULL DEFAULT clock_timestamp(), \
        PRIMARY KEY (xid, branch_id, part)); \
    ALTER TABLE atone.undo_log ALTER COLUMN record SET STORAGE EXTERNAL; \
    COMMENT ON TABLE atone.undo_log IS \
        'Before and after images of global transactions. Kept by atone-proxy; do not touch.'; \
    CREATE TABLE IF NOT EXISTS atone.resource ( \
        one int PRIMARY KEY CHECK (one = 1), \
        name text COLLATE \"C\" NOT NULL); \
    COMMENT ON TABLE atone.resource IS 'The one name under which proxies know this database.'; \
    REVOKE ALL ON SCHEMA atone FROM PUBLIC; \
    GRANT USAGE ON SCHEMA atone TO PUBLIC; \
    REVOKE ALL ON atone.undo_log, atone.resource FROM PUBLIC; \
    GRANT INSERT ON atone.undo_log TO PUBLIC;";

/// Creates `atone.lineage`. It is separate from `CREATE`, because older installations have the schema without this table.
const LINEAGE: &str = "CREATE TABLE IF NOT EXISTS atone.lineage ( \
        one int PRIMARY KEY CHECK (one = 1), \
        lineage text COLLATE \"C\" NOT NULL); \
    COMMENT ON TABLE atone.lineage IS \
        'By which proxies tell this database, and all that is made from it, from others of its name.'; \
    REVOKE ALL ON atone.lineage FROM PUBLIC;";

/// Ties the database to one cluster of coordinators and its log position (`service::coordinators`). Older installations lack this
/// table too.
const COORDINATORS: &str = "CREATE TABLE IF NOT EXISTS atone.coordinators ( \
        one int PRIMARY KEY CHECK (one = 1), \
        cluster text COLLATE \"C\" NOT NULL, \
        run text COLLATE \"C\" NOT NULL, \
        entry bigint NOT NULL, \
        seen timestamptz NOT NULL); \
    COMMENT ON TABLE atone.coordinators IS \
        'Which coordinators decide about this database, how far their log had come, and when.'; \
    REVOKE ALL ON atone.coordinators FROM PUBLIC;";

/// Serializes proxies that start at once. Concurrent `IF NOT EXISTS` statements can fail.
const CREATE_LOCK: &str =
    "BEGIN; SET LOCAL lock_timeout = '30s'; SELECT pg_advisory_xact_lock(7091809148316530000)";

/// `name type` of each column of `atone.undo_log`, in order.
const EXPECTED: &str = "xid text, branch_id bigint, part smallint, parts smallint, status text, record bytea, \
    created_at timestamp with time zone";

/// Returns two values: whether applications have the privileges that they need, and whether they have any that they must not.
const PRIVILEGES: &str = "SELECT has_schema_privilege('public', 'atone', 'USAGE') \
    AND has_table_privilege('public', 'atone.undo_log', 'INSERT'), \
    has_table_privilege('public', 'atone.undo_log', 'SELECT, UPDATE, DELETE, TRUNCATE') \
    OR has_table_privilege('public', 'atone.resource', 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE') \
    OR coalesce(has_table_privilege('public', to_regclass('atone.lineage'), 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE'), false) \
    OR coalesce(has_table_privilege('public', to_regclass('atone.coordinators'), 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE'), false) \
    OR has_schema_privilege('public', 'atone', 'CREATE')";

/// Creates or verifies the schema, records the resource's name, and returns the lineage. After an error the
/// connection is unusable.
pub(super) async fn prepare(client: &Client, name: &str) -> Result<Lineage, BackendError> {
    let database = |error| BackendError::database(name, error);
    if !exists(client).await.map_err(database)? {
        create(client).await.map_err(|error| match error.as_db_error() {
            Some(denied) if *denied.code() == SqlState::INSUFFICIENT_PRIVILEGE => {
                let what = format!(
                    "the schema atone cannot be created ({}). Ask a DBA to run: GRANT CREATE ON \
                         DATABASE <the database in url> TO <the account in url>",
                    denied.message()
                );
                BackendError::misconfigured(name, what)
            }
            _ => database(error),
        })?;
    }
    // Record the name, unless the database has one. `check` then refuses a different name. Global locks are kept by name, so two
    // proxies with different names for one database would not see each other's locks.
    let insert = "INSERT INTO atone.resource (one, name) VALUES (1, $1::text) ON CONFLICT DO NOTHING";
    client.execute_typed(insert, &[(&name, Type::TEXT)]).await.map_err(database)?;
    check(client, name).await?;

    // Add the lineage and `atone.coordinators` if they are missing.
    let mut stored = read_lineage(client).await.map_err(database)?;
    let has_coordinators =
        query_bool(client, "SELECT to_regclass('atone.coordinators') IS NOT NULL").await.map_err(database)?;
    let lacks_lineage = stored.is_none();
    if lacks_lineage || !has_coordinators {
        add_missing_tables(client, lacks_lineage).await.map_err(|error| match error.as_db_error() {
            Some(denied) if *denied.code() == SqlState::INSUFFICIENT_PRIVILEGE => {
                let what = format!(
                    "the tables atone.lineage and atone.coordinators cannot be created ({}). Ask the \
                         schema owner to run: GRANT USAGE, CREATE ON SCHEMA atone TO <the account in \
                         url>",
                    denied.message()
                );
                BackendError::misconfigured(name, what)
            }
            _ => database(error),
        })?;
        stored = read_lineage(client).await.map_err(database)?;
    }
    lineage::read(name, stored.as_deref())
}

/// Verifies the schema, or that it can be created. Creates nothing.
pub(super) async fn verify(client: &Client, name: &str) -> Result<(), BackendError> {
    let database = |error| BackendError::database(name, error);
    if exists(client).await.map_err(database)? {
        return check(client, name).await;
    }
    let may_create = "SELECT has_database_privilege(current_database(), 'CREATE') \
        OR coalesce(has_schema_privilege(to_regnamespace('atone')::oid, 'CREATE'), false)";
    if query_bool(client, may_create).await.map_err(database)? {
        return Ok(());
    }
    Err(BackendError::misconfigured(
        name,
        "the schema atone cannot be created. Ask a DBA to run: GRANT CREATE ON DATABASE <the \
         database in url> TO <the account in url>",
    ))
}

/// Creates the tables that older installations lack. If two proxies start at once, the first sets the lineage.
async fn add_missing_tables(client: &Client, lacks_lineage: bool) -> Result<(), Error> {
    client.batch_execute(CREATE_LOCK).await?;
    client.batch_execute(COORDINATORS).await?;
    if lacks_lineage {
        client.batch_execute(LINEAGE).await?;
        let insert = "INSERT INTO atone.lineage (one, lineage) VALUES (1, $1::text) ON CONFLICT DO NOTHING";
        client.execute_typed(insert, &[(&atone_proxy_io::ids::lineage().to_string(), Type::TEXT)]).await?;
    }
    client.batch_execute("COMMIT").await
}

/// Verifies the schema and lineage of a database that replaces the known one, as after a failover. `ours` is the known one's
/// lineage.
pub(super) async fn check_replacement(
    client: &Client,
    name: &str,
    ours: Lineage,
) -> Result<(), BackendError> {
    check(client, name).await?;
    let stored = read_lineage(client).await.map_err(|error| BackendError::database(name, error))?;
    lineage::same(name, ours, stored.as_deref())
}

/// The stored lineage, if any.
async fn read_lineage(client: &Client) -> Result<Option<String>, Error> {
    if !query_bool(client, "SELECT to_regclass('atone.lineage') IS NOT NULL").await? {
        return Ok(None);
    }
    let row = client.query_typed_opt("SELECT lineage FROM atone.lineage WHERE one = 1", &[]).await?;
    row.map(|row| row.try_get(0)).transpose()
}

/// Creates the schema, unless another proxy has done so while this one waited for the lock.
async fn create(client: &Client) -> Result<(), Error> {
    client.batch_execute(CREATE_LOCK).await?;
    if !exists(client).await? {
        client.batch_execute(CREATE).await?;
    }
    client.batch_execute("COMMIT").await
}

/// Whether the schema has been created. Its table `atone.resource` shows that.
async fn exists(client: &Client) -> Result<bool, Error> {
    query_bool(client, "SELECT to_regclass('atone.resource') IS NOT NULL").await
}

/// Runs a query that returns one boolean.
async fn query_bool(client: &Client, sql: &str) -> Result<bool, Error> {
    client.query_typed_one(sql, &[]).await?.try_get(0)
}

/// Verifies the tables, the privileges and the resource's name.
async fn check(client: &Client, name: &str) -> Result<(), BackendError> {
    let database = |error| BackendError::database(name, error);
    let misconfigured = |what: String| BackendError::misconfigured(name, what);
    if !exists(client).await.map_err(database)? {
        let what = "it has no table atone.resource, so it is not a replica or backup of the previous database. \
             To use it as a separate resource, give it its own name and address";
        return Err(misconfigured(what.into()));
    }
    let columns = "SELECT coalesce(string_agg(format('%s %s', attname, format_type(atttypid, atttypmod)), ', ' \
        ORDER BY attnum), '') FROM pg_attribute \
        WHERE attrelid = to_regclass('atone.undo_log') AND attnum > 0 AND NOT attisdropped";
    let row = client.query_typed_one(columns, &[]).await.map_err(database)?;
    let found: String = row.try_get(0).map_err(database)?;
    if found != EXPECTED {
        return Err(misconfigured(format!(
            "the table atone.undo_log does not have the columns that this version needs ({found}). \
                 When no transaction is open, drop the schema atone and start again"
        )));
    }
    let row = client.query_typed_one(PRIVILEGES, &[]).await.map_err(database)?;
    let has_needed_privileges: bool = row.try_get(0).map_err(database)?;
    let has_forbidden_privileges: bool = row.try_get(1).map_err(database)?;
    if !has_needed_privileges || has_forbidden_privileges {
        let what = "applications must be able to insert into atone.undo_log, and to do nothing else in the \
             schema atone. Ask the schema owner to run: REVOKE ALL ON SCHEMA atone FROM PUBLIC; REVOKE \
             ALL ON ALL TABLES IN SCHEMA atone FROM PUBLIC; GRANT USAGE ON SCHEMA atone TO PUBLIC; GRANT \
             INSERT ON atone.undo_log TO PUBLIC";
        return Err(misconfigured(what.into()));
    }
    let known = client
        .query_typed_opt("SELECT name FROM atone.resource WHERE one = 1", &[])
        .await
        .map_err(database)?;
    match known.map(|row| row.try_get::<_, String>(0)).transpose().map_err(database)? {
        Some(known) if known == name => Ok(()),
        Some(known) => Err(misconfigured(format!(
            "this database is already known as '{known}', and one database must have one name everywhere. \
             Set database.name = \"{known}\". If it is a restored copy, rename it in atone.resource with: atone adopt \
             --config FILE {name}. If it is a replica, set read_only = true"
        ))),
        None => Err(misconfigured("atone.resource is empty, so the resource cannot be identified".into())),
    }
}

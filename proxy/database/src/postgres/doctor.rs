//! The PostgreSQL side of the commands `atone doctor`, which checks a database's setup, and `atone check`, which reports on its
//! tables.
//!
//! These functions open their own connections, since no proxy needs to be running. `name` is the database's name in the
//! configuration. A `Finding` is one line of the report.

use super::{
    BackendError, Connector, IdentityQuery, PoolLimits, Pools, Postgres, Publications, owners, requirements,
    schema, surroundings,
};
use crate::{Entry, Grant, finding::Finding};
use atone_proxy_config::Account;

/// The server's version, whether its commits are durable, and whether it offers TLS. The service account turns
/// `synchronous_commit` on in its own sessions, so `reset_val` is read, the value with which the session has started.
const ABOUT: &str = "SELECT pg_catalog.current_setting('server_version'), \
    pg_catalog.current_setting('fsync')::bool AND (SELECT reset_val <> 'off' FROM pg_catalog.pg_settings \
        WHERE name = 'synchronous_commit'), \
    pg_catalog.current_setting('ssl')::bool";

/// Whether the database's owner can read the proxy's tables.
const OWNER_READS: &str = "SELECT pg_has_role(datdba, current_user, 'USAGE') OR pg_has_role(datdba, 'pg_read_all_data', 'USAGE') \
    FROM pg_database WHERE datname = current_database()";

/// The OID and the size in bytes of each table of an application. Partitions count toward their root. Temporary tables, built-in
/// ones (OIDs below 16384) and those that belong to an extension are left out.
pub(super) const TABLES: &str = "SELECT c.oid, \
    coalesce((SELECT sum(pg_relation_size(relid))::int8 FROM pg_partition_tree(c.oid)), pg_relation_size(c.oid)) \
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind IN ('r', 'p', 'f') AND c.relpersistence <> 't' AND NOT c.relispartition AND c.oid >= 16384 \
    AND n.nspname <> 'atone' AND NOT EXISTS (SELECT FROM pg_depend d \
        WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')";

/// The number of physical standbys, and whether a commit waits for one.
const STANDBYS: &str = "SELECT count(*), current_setting('synchronous_standby_names') <> '' \
    AND current_setting('synchronous_commit') NOT IN ('off', 'local') FROM pg_stat_replication r \
    WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = r.pid AND slot_type = 'logical')";

impl Postgres {
    /// Describes every table, without serving the database.
    pub async fn all_tables(name: &str, account: &Account) -> Result<Vec<Entry>, BackendError> {
        let database = |error| BackendError::database(name, error);
        let connector = Connector::new(name, account);
        let client = connector.connect().await?;

        // The catalog's methods need a pooled connection. A pool belongs to one server, so it needs that server's identity.
        // `None` leaves the server's limit on the account's connections out of the pools' sizes.
        let identity_query = IdentityQuery::choose(&client).await.map_err(database)?;
        let identity = identity_query.identify(&client).await.map_err(database)?;
        let pools =
            Pools::new(name, &connector, PoolLimits::new(account, None), (identity_query, &identity.name));
        let mut session = pools.queries.get().await?;
        let mut entries = Vec::new();
        for table in session.query(TABLES, &[]).await? {
            if let Some(mut entry) = session.describe(table.try_get(0).map_err(database)?).await? {
                // Each of these three may mark the table as one that cannot be captured. `limit_to` does so if the key `schemas`
                // does not list its schema. `check_owner` does so if its undo would run code that no role may run. `check_code`
                // does so if the server cannot plan a query of it.
                entry.limit_to(&account.schemas);
                session.check_owner(&mut entry, &account.trusted_owners).await?;
                session.check_code(&mut entry, &account.trusted_owners).await?;
                entry.as_postgres_mut().bytes =
                    table.try_get::<_, Option<i64>>(1).map_err(database)?.map(i64::cast_unsigned);
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    /// The names of the server's databases that clients can use.
    pub async fn all_databases(name: &str, account: &Account) -> Result<Vec<String>, BackendError> {
        let database = |error| BackendError::database(name, error);
        let client = Connector::new(name, account).connect().await?;
        let rows = client.query_typed(super::DATABASES, &[]).await.map_err(database)?;
        rows.iter().map(|row| row.try_get(0).map_err(database)).collect()
    }

    /// The names of the server's roles.
    pub async fn all_accounts(name: &str, account: &Account) -> Result<Vec<String>, BackendError> {
        let database = |error| BackendError::database(name, error);
        let client = Connector::new(name, account).connect().await?;
        let rows = client.query_typed("SELECT rolname::text FROM pg_roles", &[]).await.map_err(database)?;
        rows.iter().map(|row| row.try_get(0).map_err(database)).collect()
    }

    /// The rights that the service account lacks, including optional ones.
    pub async fn missing_grants(name: &str, account: &Account) -> Result<Vec<Grant>, BackendError> {
        let client = Connector::new(name, account).connect().await?;
        requirements::missing_grants(&client, account)
            .await
            .map_err(|error| BackendError::database(name, error))
    }

    /// Whether the owner's backups still work once the schema `atone` exists.
    pub async fn diagnose_backups(name: &str, account: &Account) -> Result<Finding, BackendError> {
        owners_dump(&Connector::new(name, account).connect().await?, name).await
    }

    /// Runs the checks of `atone doctor` on one database, on a connection of its own.
    pub async fn diagnose_server(name: &str, account: &Account) -> Result<Vec<Finding>, BackendError> {
        let database = |error| BackendError::database(name, error);
        let connector = Connector::new(name, account);
        let client = connector.connect().await?;
        // Behind a pooler, the other checks would run without their session settings.
        surroundings::check_pooler(&client, &connector, name).await?;
        let row = client.query_typed_one(ABOUT, &[]).await.map_err(database)?;
        let version: String = row.try_get(0).map_err(database)?;
        let is_durable: bool = row.try_get(1).map_err(database)?;
        let offers_tls: bool = row.try_get(2).map_err(database)?;
        let connected = format!("connected as '{}', version {version}", account.user);

        // `Finding::of` reports a required check, with the text for its success. `Finding::unless` reports a recommended setting,
        // with one text for when it holds and one for when it does not.
        let mut found = vec![
            Finding::of(name, Ok(()), &connected),
            Finding::of(
                name,
                requirements::check(&client, name).await,
                "the server and the service account meet the requirements",
            ),
            Finding::of(
                name,
                schema::verify(&client, name).await,
                "the schema atone is valid, or can be created at startup",
            ),
            Finding::unless(
                name,
                is_durable,
                "commits are durable",
                "fsync or synchronous_commit is off: a crash can lose commits (with fsync off, \
                     including those of global transactions)",
            ),
            Finding::unless(
                name,
                offers_tls,
                "it offers TLS, which sessions use",
                "it offers no TLS: session traffic to it is not encrypted",
            ),
        ];

        // Check replication: whether commits wait for a standby, whether the server's restarts and failovers can be detected, and
        // whether a publication includes the schema `atone`.
        // The finding on standbys is only advice, so it is left out if its query fails.
        if let Ok(row) = client.query_typed_one(STANDBYS, &[]).await {
            let standbys: i64 = row.try_get(0).map_err(database)?;
            let is_synchronous: bool = row.try_get(1).map_err(database)?;
            found.extend(Finding::of_standbys(name, standbys.unsigned_abs(), is_synchronous));
        }
        found.push(IdentityQuery::choose(&client).await.map_err(database)?.finding(name));
        found.push(match Publications::read(&client, name).await {
            Ok(publications) => publications.finding(name, account.allow_publication),
            Err(error) => Finding::Fail(error.to_string()),
        });

        // Check backups, the connection limit, the tables' owners, the optional rights and XA.
        found.push(owners_dump(&client, name).await?);
        let allowed = requirements::connection_limit(&client).await.map_err(database)?;
        found.extend(PoolLimits::diagnose_connection_limit(name, account, allowed));
        found.extend(owners::diagnose_owners(&client, name, account).await.map_err(database)?);
        let missing = requirements::missing_grants(&client, account).await.map_err(database)?;
        found.extend(missing.iter().filter_map(|grant| grant.note(name)));
        if account.mode.may_prepare() {
            found.extend(super::xa::diagnose_xa(&client, name, &account.user).await?);
        }
        Ok(found)
    }
}

/// Checks whether the database's owner can still run `pg_dump`. The owner gets no right to read the schema `atone`, because it
/// has the xids of undecided transactions. Whoever knows an xid can write in its transaction, or roll it back.
async fn owners_dump(client: &tokio_postgres::Client, name: &str) -> Result<Finding, BackendError> {
    let may_read = client.query_typed_one(OWNER_READS, &[]).await.and_then(|row| row.try_get(0));
    Ok(Finding::unless(
        name,
        may_read.map_err(|error| BackendError::database(name, error))?,
        "its owner can dump all of it",
        "its owner cannot read the schema atone, so the owner's pg_dump fails once the proxy has started. Before that, \
         change your backups: dump as a superuser, or add --exclude-schema=atone",
    ))
}

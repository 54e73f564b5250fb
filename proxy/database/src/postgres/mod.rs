//! The service account on PostgreSQL: the proxy's own connections, on which it reads the catalog and runs undos.
//!
//! A server's *identity* is a text that changes whenever the server may have lost commits (`identity`). The *embedded*
//! coordinator is one that runs inside a proxy.
//!
//! # Floors
//!
//! A module imports only from the floors below its own, which are those with higher numbers. Modules joined by `+` count as one.
//!
//! 1. `account_rights`, `batched_undo`, `before_images`, `committed`, `expressions`, `inspect`, `references`, `rehearsal`, `search`, `undo_log`: the reads and writes that callers request.
//! 2. `tx`, `index_values`, `doctor`: a transaction of the service account; the values of expression indexes; the checks of an installation.
//! 3. `as_owner`: a statement with the rights of a table's owner.
//! 4. `runner`, `parameter_types`, `describe`, `version`, `folding`: a statement's role, settings and parameter types; a table's entry and its version; case folding.
//! 5. `coordinators`, `ddl`, `hba`, `outbox`, `server`, `xa`: queries that need no table's entry.
//! 6. `mod+catalog+footprint+knock_on+neighborhoods+side_effects`: [`Postgres`], and the caches that it holds and that load through it.
//! 7. `owners`, `table_facts`, `table_columns`, `keys`, `foreign_keys`, `stored_code`: who may run a table's code; its properties, columns and keys; the views, routines and triggers.
//! 8. `neighbors`: the code that a write runs across its foreign keys.
//! 9. `batch`: several statements in one round trip.
//! 10. `pool`, `surroundings`: the connection pools; poolers and publications.
//! 11. `connect`, `identity`, `requirements`, `schema`: a new connection, and what the start checks or creates on it.
//! 12. `fold_cache`, `index_value_cache`, `owner_function`, `partition_names`, `prepared_statements`: caches that run no query on a pool.
//! 13. `code_sql`, `columns`, `forms`, `partition_tree`, `plain`, `raw_values`, `scratch`: plain types, SQL fragments, and the unit tests' database.

mod account_rights;
mod as_owner;
mod batch;
mod batched_undo;
mod before_images;
mod catalog;
mod code_sql;
mod columns;
mod committed;
mod connect;
mod coordinators;
mod ddl;
mod describe;
mod doctor;
mod expressions;
mod fold_cache;
mod folding;
mod footprint;
mod foreign_keys;
mod forms;
mod hba;
mod identity;
mod index_value_cache;
mod index_values;
mod inspect;
mod keys;
mod knock_on;
mod neighborhoods;
mod neighbors;
mod outbox;
mod owner_function;
mod owners;
mod parameter_types;
mod partition_names;
mod partition_tree;
mod plain;
mod pool;
mod prepared_statements;
mod raw_values;
mod references;
mod rehearsal;
mod requirements;
mod runner;
mod schema;
#[cfg(test)]
mod scratch;
mod search;
mod server;
mod side_effects;
mod stored_code;
mod surroundings;
mod table_columns;
mod table_facts;
#[cfg(test)]
mod tests;
mod tx;
mod undo_log;
mod version;
mod xa;

pub(crate) use undo_log::WAIT_LOCK_CLASS;

pub use ddl::Family;
pub use footprint::Follow;
pub use hba::Hba;
pub use hba::{Attempt, HbaVerdict};
pub use knock_on::KnockOn;
pub(crate) use outbox::SYNTAX;
pub use rehearsal::{ImageQuery, UndoStatement};
pub use search::{HELD_LIMIT, Places};
pub(crate) use tx::Tx;
pub use tx::{rows_per_query, rows_per_statement};
pub use xa::{may_finish, unfinishable};

use crate::{
    BackendError, Cause, Entry, PrimaryInfo,
    pool_limits::{CONNECT_TIMEOUT, IDLE_TIMEOUT, PoolLimits},
    primary::{Primary, Server},
    reloadable::Reloadable,
};
use atone_protocol::dyn_future;
use atone_proxy_config::{Account, TrustedOwners, WritableSchemas};
use batch::Request;
use catalog::Catalog;
use connect::Connector;
use identity::IdentityQuery;
use pool::{Pools, Session};
use surroundings::Publications;

use atone_protocol::Lineage;

use std::{
    sync::{Arc, RwLock},
    time::Duration,
};
use tokio_postgres::{Client, types::Type};

/// One database of a PostgreSQL server, as the service account uses it. An `Entry` is the description of one of its tables.
pub struct Postgres {
    name: String,
    connector: Reloadable<Connector>,
    limits: Reloadable<PoolLimits>,
    /// The server is configured as a replica that serves only reads. Any server is then accepted, and nothing is written to it.
    read_only: bool,
    identity_query: IdentityQuery,
    catalog: Catalog,
    /// The functions, views and other objects through which a read may write or lock rows.
    side_effects: RwLock<side_effects::Snapshot>,
    /// The names that may mean a partition, whose rows are locked under the name of its root.
    partition_names: partition_names::PartitionNames,
    /// The server that is accepted as the primary, with the connection pools to it.
    primary: Primary<Pools>,
    /// The random identity of the database, which its replicas and backups inherit.
    lineage: Lineage,

    /// The roles whose tables' code may run as the service account.
    trusted_owners: Arc<TrustedOwners>,
    /// The schemas that global transactions may write.
    schemas: WritableSchemas,
}

/// The databases that clients can use.
pub(crate) const DATABASES: &str =
    "SELECT datname::text, oid::text FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY 1";

/// The key of the advisory lock that a proxy with an embedded coordinator holds: `atone` in ASCII. A second such proxy would not
/// see the first one's global locks, so only one may serve the database.
const CLAIM: i64 = 0x61_746f_6e65;

impl Postgres {
    /// Connects, and creates or checks the schema `atone`.
    pub async fn open(name: &str, account: &Account) -> Result<Self, BackendError> {
        let connector = Connector::new(name, account);
        let client = connector.connect().await?;
        let database = |error| BackendError::database(name, error);

        // Refuse an unsuitable server. Behind a connection pooler, the proxy would not get whole sessions. A publication that
        // includes the proxy's new tables would stop each subscriber that lacks them. A `finding` is the result of a check, for
        // the log.
        surroundings::check_pooler(&client, &connector, name).await?;
        if !account.read_only {
            requirements::check(&client, name).await?;
            let publications = Publications::read(&client, name).await?;
            publications.check(name, account.allow_publication)?;
            publications.finding(name, account.allow_publication).log(name);
        }
        let identity_query = IdentityQuery::choose(&client).await.map_err(database)?;
        identity_query.finding(name).log(name);
        let allowed = requirements::connection_limit(&client).await.map_err(database)?;
        if let Some(finding) = PoolLimits::diagnose_connection_limit(name, account, allowed) {
            finding.log(name);
        }

        // Prepare the schema `atone`, and identify the server. A replica is not written, and gets a lineage that is never stored.
        let lineage = if account.read_only {
            atone_proxy_io::ids::lineage()
        } else {
            let lineage = schema::prepare(&client, name).await?;
            identity::create_table(&client, name).await;
            lineage
        };

        // The identity includes the time at which the server's statistics were last reset, because a crash resets them. An
        // operator can reset them too, so `pin` stores the identity in the database, and all proxies go on using that one. The
        // stored identity is `identity.name`. `identity.current` is what the identity query gives at present, and is accepted as
        // an `alias` of the same server.
        let identity = identity_query.identify(&client).await.map_err(database)?;
        if !account.read_only {
            identity.pin(&client, name).await;
        }
        let limits = PoolLimits::new(account, allowed);
        let pools = Pools::new(name, &connector, limits, (identity_query, &identity.name));
        let primary_info =
            PrimaryInfo { primary: identity.name, alias: Some(identity.current), refused: None };
        let opened = Self {
            name: name.to_owned(),
            connector: Reloadable::new(connector),
            limits: Reloadable::new(limits),
            read_only: account.read_only,
            identity_query,
            catalog: Catalog::new(),
            side_effects: RwLock::default(),
            partition_names: Default::default(),
            primary: Primary::new(primary_info, pools),
            trusted_owners: account.trusted_owners.clone().into(),
            schemas: account.schemas.clone(),
            lineage,
        };
        opened.refresh_side_effects().await?;
        Ok(opened)
    }

    /// Takes over the address, account and limits of `other`, as after a reload, and replaces the pools.
    pub(crate) fn reconnect_like(&self, other: &Self) {
        self.connector.copy_from(&other.connector);
        self.limits.copy_from(&other.limits);
        self.renew_pools();
    }

    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// The query that identifies a connection's server.
    pub fn identity(&self) -> &'static str {
        self.identity_query.sql()
    }

    /// A connection outside the pools, which the server ends if the proxy falls silent.
    pub(crate) async fn dedicated_connection(&self) -> Result<Client, BackendError> {
        let client = self.connector.get().connect().await?;
        let set_idle_timeout = format!("SET idle_session_timeout = '{}s'", IDLE_TIMEOUT.as_secs());
        client
            .batch_execute(&set_idle_timeout)
            .await
            .map_err(|error| BackendError::database(&self.name, error))?;
        Ok(client)
    }

    /// Takes the embedded coordinator's lock, or returns None if another proxy holds it. Closing the
    /// connection releases it.
    pub(crate) async fn claim(&self, wait: Duration) -> Result<Option<Client>, BackendError> {
        let client = self.dedicated_connection().await?;
        let until = tokio::time::Instant::now() + wait;
        loop {
            let row = client
                .query_typed_one("SELECT pg_catalog.pg_try_advisory_lock($1)", &[(&CLAIM, Type::INT8)])
                .await;
            let has_lock = row.and_then(|row| row.try_get(0));
            if has_lock.map_err(|error| BackendError::database(&self.name, error))? {
                return Ok(Some(client));
            }
            if tokio::time::Instant::now() >= until {
                return Ok(None);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// A connection for a transaction, and the primary's identity.
    #[dyn_future]
    async fn connection(&self) -> Result<(Session, Arc<str>), BackendError> {
        self.connect(|pools| async move { pools.transactions.get().await }).await
    }

    /// A connection for single queries, from a pool that transactions cannot exhaust.
    #[dyn_future]
    async fn query_connection(&self) -> Result<(Session, Arc<str>), BackendError> {
        self.connect(|pools| async move { pools.queries.get().await }).await
    }

    /// A connection for COMMIT PREPARED and ROLLBACK PREPARED. It keeps the role that it has set last, and runs nothing else.
    async fn finishing_connection(&self) -> Result<(Session, Arc<str>), BackendError> {
        self.connect(|pools| async move { pools.finishers.get().await }).await
    }

    /// The entry of the table with this OID. It may be from the cache, and is then at most a second old. None if it does not
    /// exist or is temporary.
    pub async fn entry(&self, oid: u32) -> Result<Option<Arc<Entry>>, BackendError> {
        if let Some(known) = self.catalog.recent(oid) {
            return Ok(known);
        }

        // Only one session loads the entry. The others wait here, and then find it in the cache.
        let _turn = self.catalog.turns.take(oid).await;
        if let Some(known) = self.catalog.recent(oid) {
            return Ok(known);
        }
        self.load_entry(oid).await
    }

    /// Renews the entry, and those of other tables in use, if they are unchanged. Otherwise reads it.
    #[dyn_future]
    async fn load_entry(&self, oid: u32) -> Result<Option<Arc<Entry>>, BackendError> {
        let (mut session, _) = self.query_connection().await?;

        // Read the versions of this table and of others in use in one query, and renew the entries whose versions are unchanged.
        // A *version* is a cheap digest of a table's definition. `surroundings` is the same kind of digest of the other objects
        // on which its entry depends, such as its types. Each row also says whether any trigger is deferrable, and whether the
        // table is *simple*, which means that only its defaults and triggers can run user-defined code.
        let asked = std::time::Instant::now();
        let oids = self.catalog.in_use_with(oid);
        let request = Request::query(version::WITH_SURROUNDINGS, vec![(&oids, Type::OID_ARRAY)]);
        let rows = session.batch(&[request]).await?.concat();

        let mut version = None;
        let mut surroundings = None;
        let mut is_simple = false;
        for row in rows {
            let table: u32 = session.finish(row.try_get(0))?;
            let table_version = session.finish(version::read(&row, 1))?;
            let table_surroundings = session.finish(version::read(&row, 2))?;
            let has_deferrable_trigger = session.finish(row.try_get(3))?;
            self.catalog.remember_deferrable(asked, has_deferrable_trigger);
            self.catalog.renew(table, asked, [table_version, table_surroundings]);
            if table == oid {
                version = table_version;
                surroundings = table_surroundings;
                is_simple = session.finish(row.try_get(4))?;
            }
        }
        if let Some(renewed) = self.catalog.recent(oid) {
            return Ok(renewed);
        }

        // The table is new or has changed, so read its whole definition.
        let mut entry = session.describe(oid).await?;
        if let Some(entry) = &mut entry {
            // Complete the entry: with its version, the schemas that may be written, and whose code a write to it may run.
            entry.confirmed.set(version);
            entry.as_postgres_mut().is_simple = is_simple;
            entry.limit_to(&self.schemas);
            Box::pin(session.check_owner(entry, &self.trusted_owners)).await?;
            entry.as_postgres_mut().index_values = self.index_values(&mut session, entry).await?;
        }
        let entry = entry.map(Arc::new);
        self.catalog.remember(oid, asked, entry.clone(), [version, surroundings]);
        Ok(entry)
    }

    /// Like [`Self::entry`], but reads the entry again if its columns do not fit `row`, which a write has returned. That write
    /// may have waited for DDL that changed the table.
    pub async fn entry_fitting(&self, oid: u32, row: &[u8]) -> Result<Option<Arc<Entry>>, BackendError> {
        let entry = self.entry(oid).await?;
        let layout = entry.as_ref().and_then(|entry| entry.as_postgres().layout.as_ref());
        if layout.is_none_or(|layout| layout.fits(row)) {
            return Ok(entry);
        }
        self.catalog.forget();
        Box::pin(self.entry(oid)).await
    }

    /// Whether the database has deferrable triggers or constraints. At most a second old.
    pub async fn defers(&self) -> Result<bool, BackendError> {
        if let Some(known) = self.catalog.recently_deferrable() {
            return Ok(known);
        }
        let (mut session, _) = self.query_connection().await?;
        let asked = std::time::Instant::now();
        let query = "SELECT FROM pg_catalog.pg_trigger WHERE tgdeferrable LIMIT 1";
        let has_deferrable_trigger = !session.query(query, &[]).await?.is_empty();
        self.catalog.remember_deferrable(asked, has_deferrable_trigger);
        Ok(has_deferrable_trigger)
    }

    /// Clears the catalog cache after DDL through this proxy.
    pub fn forget_tables(&self) {
        self.catalog.forget();
    }

    /// Opens a connection for transactions, or renews an idle one.
    pub(crate) async fn keep_connection(&self) -> Result<(), BackendError> {
        self.connection().await.map(drop)
    }

    pub(crate) fn close_idle(&self) {
        let pools = self.primary.connections();
        [pools.transactions, pools.queries, pools.holds, pools.finishers]
            .iter()
            .for_each(pool::Pool::close_idle);
    }

    pub async fn close(&self) {
        Self::disconnect(self.primary.connections()).await;
    }
}

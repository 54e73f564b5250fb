//! The service account on MySQL and MariaDB.
//!
//! `MySql` holds the connection pools to the current primary, and the caches of the catalog. This file has its connections and
//! its catalog look-ups. The submodules add the methods for the undo, the schema `atone` and the checks.
//!
//! Several look-ups take `Names`, the words of a statement, and find what those may lead to. `writers` knows the functions and
//! views through which a read may write. `footprint` knows the tables that views, routines, triggers and cascades reach.
//!
//! An *entry* is the catalog's description of one table. A server's *identity* is a text that changes with each restart or
//! failover. Each connection comes with the identity of the server that it leads to.

mod account_rights;
mod accounts;
mod batch;
mod batched_undo;
mod catalog;
mod catalog_rows;
mod connect;
mod coordinators;
mod definitions;
mod derived;
mod doctor;
mod environment;
mod expressions;
mod footprint;
mod foreign_keys;
mod grants;
mod index_values;
mod inspect;
mod orphans;
mod outbox;
mod plain;
mod privileges;
mod reads;
mod requirements;
mod routines;
mod schema;
mod server;
mod stored_code;
mod text_query;
mod time_zone;
mod trigger_script;
mod triggers;
mod tx;
mod undo_log;
mod version;
mod writers;
mod xa;

use crate::{
    BackendError, Cause, Entry, PrimaryInfo, Reach,
    pool_limits::{CONNECT_TIMEOUT, IDLE_TIMEOUT, PoolLimits},
    primary::{Primary, Server},
    reloadable::Reloadable,
};
pub use accounts::Login;
use atone_protocol::Lineage;
use atone_protocol::dyn_future;
use atone_proxy_config::Account;
use atone_sql::stored_code::{Code, OwnSearches, Searches};
use atone_sql::{
    mysql::analyze::Names,
    table::{Captured, Table},
};
use atone_undo_log::images::mysql as mysql_images;
use catalog::Catalog;
use connect::{Connector, close_quietly, connected};
pub use environment::WrittenTable;
pub use index_values::index_value_queries;
use mysql_async::{Conn, Pool, prelude::Queryable};
pub(crate) use outbox::SYNTAX;
pub use reads::Visibility;
use requirements::ServerSettings;
use server::Pools;
use std::{
    collections::BTreeSet,
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, Instant},
};
use text_query::with_values;
pub use time_zone::OWN_TIME_ZONE;
pub(crate) use tx::Tx;

/// Timeout for reading the definitions of all routines, triggers and views.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(60);

/// A MySQL or MariaDB server.
pub struct MySql {
    name: String,
    /// The service account's user.
    user: Reloadable<String>,
    connector: Reloadable<Connector>,
    limits: Reloadable<PoolLimits>,
    /// Its `[[database]]` section has `read_only`: a replica is accepted too, and nothing is written to the server.
    read_only: bool,
    mariadb: bool,
    pub catalog: Catalog,
    grants: grants::Grants,
    /// The cached bodies of routines and triggers.
    definitions: definitions::Definitions,
    /// The tables that a branch has written with foreign key checks off, and their parents. They may have rows whose foreign keys
    /// do not hold, which an undo must know (`orphans`).
    unchecked_parents: dashmap::DashSet<String>,
    /// The server that is the primary, and the connection pools to it.
    primary: Primary<Pools>,
    /// The database's random identity, which its replicas and backups inherit.
    lineage: Lineage,
    /// When this proxy last read the server's tables of lock waits. The server refreshes those only after they have been left
    /// unread for a while.
    waits_read: tokio::sync::Mutex<Option<tokio::time::Instant>>,
}

impl MySql {
    /// Connects, and creates or checks the schema `atone`.
    pub async fn open(name: &str, account: &Account) -> Result<Self, BackendError> {
        let connector = Connector::new(name, account);
        let mut conn = connector.connect().await?;
        let started = start(&mut conn, name, account).await;
        close_quietly(conn).await;
        let Started { settings, lineage, primary_info } = started?;
        settings.examine_lock_waits(name).log(name);
        if let Some(finding) = PoolLimits::diagnose_connection_limit(name, account, settings.connection_limit)
        {
            finding.log(name);
        }
        let mariadb = settings.is_mariadb();
        let limits = PoolLimits::new(account, settings.connection_limit);
        let pools = Pools::new(&connector.options(), limits, mariadb, &primary_info.primary);
        let catalog = Catalog::new(mariadb, account.schemas.clone());
        let grants = grants::Grants::default();
        let primary = Primary::new(primary_info, pools);
        Ok(Self {
            name: name.to_owned(),
            user: Reloadable::new(account.user.clone()),
            connector: Reloadable::new(connector),
            limits: Reloadable::new(limits),
            read_only: account.read_only,
            mariadb,
            catalog,
            grants,
            primary,
            lineage,
            waits_read: tokio::sync::Mutex::default(),
            definitions: Default::default(),
            unchecked_parents: dashmap::DashSet::new(),
        })
    }

    /// Takes over the address, account and limits of `other`, as after a reload, and replaces the pools.
    pub(crate) fn reconnect_like(&self, other: &Self) {
        self.connector.copy_from(&other.connector);
        self.limits.copy_from(&other.limits);
        self.user.copy_from(&other.user);
        self.renew_pools();
    }

    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    pub fn is_mariadb(&self) -> bool {
        self.mariadb
    }

    /// The query that identifies a connection's server.
    pub fn identity(&self) -> &'static str {
        server::identity_query(self.mariadb)
    }

    /// A connection to the primary from the pool for transactions, and that server's identity.
    #[dyn_future]
    pub(crate) async fn connection(&self) -> Result<(Conn, Arc<str>), BackendError> {
        self.connect(|pools| self.get(pools.transactions)).await
    }

    /// A connection outside the pools, which the server ends if the proxy falls silent. It is at READ COMMITTED, so the
    /// subqueries of its writes lock no rows.
    pub(crate) async fn dedicated_connection(&self) -> Result<Conn, BackendError> {
        let mut conn = self.connector.get().connect().await?;
        let timeout = format!("SET SESSION wait_timeout = {}", IDLE_TIMEOUT.as_secs());
        for setting in [&timeout, "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"] {
            conn.query_drop(setting).await.map_err(|error| self.wrap(error))?;
        }
        Ok(conn)
    }

    /// Takes the named lock that admits to this server only one proxy with an *embedded* coordinator, which is one that runs
    /// inside that proxy. Returns the connection that holds it until it is closed, or `None` if another proxy still has it after
    /// `wait`.
    pub(crate) async fn claim(&self, wait: Duration) -> Result<Option<Conn>, BackendError> {
        let mut conn = self.dedicated_connection().await?;
        let asked =
            conn.query_first(with_values("SELECT GET_LOCK('atone.coordinator', ?)", (wait.as_secs(),))).await;
        let got: Option<Option<i64>> = asked.map_err(|error| self.wrap(error))?;
        Ok((got.flatten() == Some(1)).then_some(conn))
    }

    /// A connection for single autocommit statements. It is not reset after use.
    #[dyn_future]
    pub(crate) async fn query_connection(&self) -> Result<(Conn, Arc<str>), BackendError> {
        self.connect(|pools| self.get(pools.queries)).await
    }

    /// Like [`Self::query_connection`], but fails on a read-only server. The check is needed because the service account's
    /// privileges may let it write there all the same.
    pub(crate) async fn write_connection(&self) -> Result<(Conn, Arc<str>), BackendError> {
        let (mut conn, primary) =
            self.connect(|pools| connected(move || pools.queries.get_conn(), &self.name)).await?;
        // This replaces the usual ping.
        let checked = tokio::time::timeout(CONNECT_TIMEOUT, server::writable(&mut conn, &self.name)).await;
        checked.unwrap_or_else(|_| Err(BackendError::Timeout(self.name.clone())))?;
        Ok((conn, primary))
    }

    /// Fails if the primary has become read-only.
    pub(crate) async fn check_writable(&self) -> Result<(), BackendError> {
        self.write_connection().await.map(drop)
    }

    /// A connection that is checked to be alive. When a host disappears, its connections still look open.
    async fn get(&self, pool: Pool) -> Result<Conn, BackendError> {
        let alive = || async {
            let mut conn = pool.get_conn().await?;
            conn.ping().await?;
            Ok(conn)
        };
        connected(alive, &self.name).await
    }

    /// Runs a query with `CATALOG_TIMEOUT`. All sessions may be waiting for its result, and a dead host never replies.
    async fn with_catalog_timeout<T>(
        &self,
        reading: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let read = tokio::time::timeout(CATALOG_TIMEOUT, reading).await;
        read.unwrap_or_else(|_| Err(BackendError::Timeout(self.name.clone())))
    }

    /// The table's entry, at most a second old. None if it does not exist.
    pub async fn table(&self, schema: &str, table: &str) -> Result<Option<Arc<Entry>>, BackendError> {
        if let Some(known) = self.catalog.recent(schema, table) {
            return Ok(Some(known));
        }

        // Only one session at a time loads a table, and those that have waited find its result in the cache. `renew` keeps an
        // expired entry if a cheap check shows that the table is unchanged.
        let _turn = self.catalog.turns.take((schema, table)).await;
        if let Some(known) = self.catalog.recent(schema, table) {
            return Ok(Some(known));
        }
        match self.renew(schema, table).await {
            None => self.read_table(schema, table).await,
            renewed => Ok(renewed),
        }
    }

    /// Like [`Self::table`], but never reads the definition. `None` if the cache has no entry that is recent or can be renewed.
    pub(crate) async fn cached_table(&self, schema: &str, table: &str) -> Option<Arc<Entry>> {
        match self.catalog.recent(schema, table) {
            None => self.renew(schema, table).await,
            known => known,
        }
    }

    /// Like [`Self::table`], without the cache.
    #[dyn_future]
    pub async fn read_table(&self, schema: &str, table: &str) -> Result<Option<Arc<Entry>>, BackendError> {
        let (mut conn, _) = self.query_connection().await?;
        self.catalog.load(&mut conn, schema, table).await.map_err(|e| self.wrap(e))
    }

    /// The last committed versions of these rows, found by their keys and read without locks. Missing rows are omitted.
    #[dyn_future]
    pub async fn committed_rows(
        &self,
        table: &Table,
        rows: &[&Captured],
    ) -> Result<Vec<Captured>, BackendError> {
        let (mut conn, _) = self.connection().await?;
        // DDL may be waiting for the caller's transaction, and this read would queue behind it. So it waits for at most a second.
        conn.query_drop("SET SESSION lock_wait_timeout = 1").await.map_err(|e| self.wrap(e))?;
        let keys = mysql_images::keys_of(table, rows.iter().copied());
        let mut found = Vec::new();
        for query in mysql_images::image_without_lock(table, &keys).unwrap_or_default() {
            let read: Vec<mysql_async::Row> = conn.query(query).await.map_err(|e| self.wrap(e))?;
            for row in read {
                let values = row.unwrap().into_iter().map(reads::bytes).collect();
                found.extend(mysql_images::decode(table, values));
            }
        }
        Ok(found)
    }

    /// The names through which a read may write. The cached list is used if it knows the statement's names, unless
    /// `must_be_fresh` asks for a fresh one. `schema` is the session's default in lower case, if known.
    pub async fn writers(
        &self,
        names: &Names,
        schema: Option<&str>,
        must_be_fresh: bool,
    ) -> Result<Arc<writers::Writers>, BackendError> {
        let read = async || self.read_writers(self.catalog.had_writing_views()).await;
        self.catalog.writers.get(must_be_fresh, |known| known.missing(names, schema), read).await
    }

    /// Reads the names for `writers` from the server. Reading the views can be slow, so it is skipped unless there are stored
    /// functions, or `may_lock` says that a view may lock rows.
    #[dyn_future]
    async fn read_writers(&self, may_lock: bool) -> Result<writers::Writers, BackendError> {
        self.with_catalog_timeout(async {
            let (mut conn, _) = self.query_connection().await?;
            writers::read(&mut conn, &self.definitions, may_lock).await.map_err(|e| self.wrap(e))
        })
        .await
    }

    /// Looks for the first view that writes or locks rows. A background task calls this. As long as no such view is known, plain
    /// reads skip [`Self::writers`], so they would never notice a new one. Once one is known, they keep the list current
    /// themselves, and this does nothing.
    pub(crate) async fn refresh_side_effects(&self) -> Result<(), BackendError> {
        if self.catalog.had_writing_views() {
            return Ok(());
        }
        let asked = Instant::now();
        let may_lock = true;
        let current = self.read_writers(may_lock).await?;

        // If such a view has appeared, drop the cached list. Otherwise extend its life, provided that it equals the new one.
        if current.has_views() {
            self.catalog.writers.forget();
        } else {
            self.catalog.writers.renew(asked, &current);
        }
        Ok(())
    }

    /// The tables that a statement with these names may write, and the parent tables that new foreign key values may reference.
    /// The cached graph (`footprint`) is used if it knows the names. `schema` is the session's default, in lower case. `deletes`
    /// means that the statement itself only deletes, and so adds no such values.
    pub async fn reach(&self, names: &Names, schema: Option<&str>, deletes: bool) -> Reach {
        match self.footprint(names, schema).await {
            Ok(known) => known.reach(names, schema, deletes),
            Err(error) => {
                tracing::warn!(resource = %self.name, %error, "cannot read table dependencies from the catalog: uncaptured statements wait for all \
                     global locks");
                Reach::Everything
            }
        }
    }

    /// Whether a statement with these names may reach a SELECT or UPDATE in a view, routine or trigger.
    pub async fn runs_queries(&self, names: &Names, schema: Option<&str>) -> Result<bool, BackendError> {
        let words = self.words_reached(names, schema).await?;
        Ok(words.is_none_or(|words| words.contains("select") || words.contains("update")))
    }

    /// The words and user variables of the views, routines and triggers that a statement with these names may reach. `None` if
    /// they are unknown.
    pub async fn words_reached(
        &self,
        names: &Names,
        schema: Option<&str>,
    ) -> Result<Option<BTreeSet<String>>, BackendError> {
        Ok(self.footprint(names, schema).await?.words_reached(names, schema))
    }

    /// The *searches* of a statement, and of the routines and triggers that it may reach. Those are the conditions by which they
    /// choose rows to write or lock. `own` says whether those in the statement's own text are wanted too.
    pub async fn searches_reached(
        &self,
        names: &Names,
        schema: Option<&str>,
        statement: &Code,
        own: OwnSearches,
    ) -> Result<Searches, BackendError> {
        Ok(self.footprint(names, schema).await?.searches_reached(names, schema, statement, own))
    }

    /// The rows that a statement may return or copy, also through views, routines and triggers.
    pub async fn reads_reached(
        &self,
        names: &Names,
        schema: Option<&str>,
        statement: &Code,
    ) -> Result<Searches, BackendError> {
        Ok(self.footprint(names, schema).await?.reads_reached(names, schema, statement))
    }

    /// Whether a statement with these names may call a procedure that commits. True if the catalog cannot be
    /// read.
    pub async fn calls_commit(&self, names: &Names, schema: Option<&str>) -> bool {
        self.footprint(names, schema).await.map_or(true, |known| known.commits(names))
    }

    /// Whether a statement with these names, or anything that it calls, may run a locking read. True if the catalog cannot be
    /// read.
    pub async fn calls_lock(&self, names: &Names) -> bool {
        self.footprint(names, None).await.map_or(true, |known| known.locks(names))
    }

    /// The dependency graph of the server. It is read again if it has expired, or if the statement has a name that is new to it.
    #[dyn_future]
    async fn footprint(
        &self,
        names: &Names,
        schema: Option<&str>,
    ) -> Result<Arc<footprint::Footprint>, BackendError> {
        let read = async || {
            self.with_catalog_timeout(async {
                let (mut conn, _) = self.query_connection().await?;
                footprint::read(&mut conn, &self.definitions, self.mariadb).await.map_err(|e| self.wrap(e))
            })
            .await
        };

        let must_be_fresh = false;
        self.catalog.footprint.get(must_be_fresh, |known| known.missing(names, schema), read).await
    }

    /// The name of a table whose definition, triggers or foreign keys have changed since its entry was read, if any.
    ///
    /// The caller has held the tables' locks since `locked_since`. `opened_tables` is the server's count of opened tables, read
    /// under those locks. Each entry remembers in `confirmed` at which count and version it was last found unchanged. The server
    /// must open a table again after DDL, so an unchanged count rules DDL out. The tests go from cheap to costly: that count, the
    /// schema version (see `version`), and then the whole definition.
    pub async fn changed(
        &self,
        tables: &[Arc<Entry>],
        locked_since: Instant,
        opened_tables: Option<NonZeroU64>,
    ) -> Result<Option<String>, BackendError> {
        if tables.iter().all(|entry| entry.confirmed.is_at_count(opened_tables)) {
            return Ok(None);
        }
        let version = self.schema_version(locked_since).await;
        for entry in tables.iter().filter(|entry| !entry.confirmed.is_at(version)) {
            let (mut conn, _) = self.query_connection().await?;
            if !self.catalog.unchanged(&mut conn, entry).await.map_err(|e| self.wrap(e))? {
                self.catalog.forget();
                return Ok(Some(entry.name.clone()));
            }
            entry.confirmed.set(version);
        }
        tables.iter().for_each(|entry| entry.confirmed.set_count(opened_tables));
        Ok(None)
    }

    /// Lets an application's account insert undo records. A branch's record is inserted on the client's own connection.
    pub async fn allow_undo(&self, account: &str) -> Result<(), BackendError> {
        self.allow_insert(account, crate::UNDO_LOG).await
    }

    /// Lets an application's account insert into one of the proxy's tables.
    pub async fn allow_insert(&self, account: &str, table: &'static str) -> Result<(), BackendError> {
        self.allow(account, ("INSERT", table)).await
    }

    /// Lets an application's account see which branches have an undo record. A read finds out in that way whose changes its
    /// snapshot has.
    pub async fn allow_branch_list(&self, account: &str) -> Result<(), BackendError> {
        self.allow(account, grants::LIST_BRANCHES).await
    }

    async fn allow(&self, account: &str, right: grants::Right) -> Result<(), BackendError> {
        if self.grants.known(account, right) {
            return Ok(());
        }
        let (mut conn, _) = self.connection().await?;
        self.grants
            .give(&mut conn, account, right)
            .await
            .map_err(|what| BackendError::misconfigured(&self.name, what))
    }

    fn wrap(&self, source: mysql_async::Error) -> BackendError {
        BackendError::database(&self.name, source)
    }

    pub async fn close(&self) {
        let pools = self.primary.connections();
        for pool in [pools.transactions, pools.queries, pools.holds] {
            if let Err(error) = pool.disconnect().await {
                tracing::debug!(resource = %self.name, %error, "cannot close the service connections");
            }
        }
    }
}

/// What the first connection learns about a server.
struct Started {
    settings: ServerSettings,
    lineage: Lineage,
    primary_info: PrimaryInfo,
}

/// Checks the server and prepares the schema.
///
/// Nothing is written to a server that turns out to be read-only. If it has the schema, it is refused until it is promoted.
/// Otherwise the start fails.
async fn start(conn: &mut Conn, name: &str, account: &Account) -> Result<Started, BackendError> {
    let read_only = account.read_only;
    privileges::check(conn, name, &account.schemas.0).await?;
    let settings = ServerSettings::read(conn, name).await?;
    if !read_only {
        settings.check(name)?;
    }
    let (lineage, refused) = match server::writable(conn, name).await {
        // A replica that is configured as such needs no schema, and gets a random lineage.
        _ if read_only => (atone_proxy_io::ids::lineage(), None),
        Ok(()) => (schema::prepare(conn, name).await?, None),
        Err(BackendError::Misconfigured { what, .. }) => {
            let Some(lineage) = schema::existing(conn, name).await? else {
                let what = format!(
                    "{what}, so the schema atone was not created. Point url at the primary, or set read_only = true"
                );
                return Err(BackendError::misconfigured(name, what));
            };
            tracing::error!(resource = name, "{what}; global transactions are refused until it is writable");
            (lineage, Some(what))
        }
        Err(error) => return Err(error),
    };
    let primary = server::identify(conn, settings.is_mariadb()).await;
    let primary = primary.map_err(|source| BackendError::database(name, source))?;

    // Only PostgreSQL has an `alias`, a second identity of the same server. `refused` says why this server cannot be the primary.
    Ok(Started { settings, lineage, primary_info: PrimaryInfo { primary, alias: None, refused } })
}

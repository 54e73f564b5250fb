//! [`Backend`]: one database as the service account uses it, whatever its dialect.
//!
//! A `Backend` checks the schema `atone`, tracks the primary, and passes each operation on to its dialect. A *probe* identifies
//! the server at the configured address, on a new connection. The submodules add the methods for undos, XA, the background work
//! and the *outbox*, the table that holds an application's messages until they are delivered.

pub(crate) mod claim;
pub(crate) mod coordinators;
pub(crate) mod dormancy;
pub(crate) mod enlisted;
pub(crate) mod outbox;
pub(crate) mod portable;
pub(crate) mod progress;
pub(crate) mod recovery;
pub(crate) mod resolutions;
pub(crate) mod tx;
pub(crate) mod upkeep;
pub(crate) mod usage;
pub(crate) mod wait_locks;
pub(crate) mod xa;

use crate::primary::Server;
use crate::{
    BackendError, DeclaredCounters, Messaging, MySql, Postgres, PrimaryInfo, pool_limits::CONNECT_TIMEOUT,
    reloadable::Reloadable, shared_query::SharedQuery,
};
use atone_protocol::{Lineage, dyn_future};
use atone_proxy_config::{Account, Database, Dialect, Mode, WriteRules};
use atone_proxy_coordinator_client::Client;
use atone_proxy_io::{metrics::database::DatabaseMetrics, tasks, write_counts::WriteCounts};
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};
use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use tokio::sync::Notify;
use usage::Usage;

/// How long shutdown waits for connections that are in use.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// A database, as the service account uses it.
pub struct Backend {
    /// Its name in the configuration, by which the coordinator knows it too.
    name: String,
    account: Reloadable<Account>,
    /// How a local transaction becomes a branch: with an undo record, or as a prepared XA transaction.
    mode: Mode,
    /// PostgreSQL: its name on the server.
    database: String,
    read_only: bool,
    /// Why the last probe failed.
    probe_failure: Mutex<Option<Arc<BackendError>>>,
    /// The server has refused the login of a probe, and accepted none since.
    is_locked_out: AtomicBool,
    /// The state for `atone.enlisted`, the list of the tables that may have global locks.
    enlisted: enlisted::Enlisted,
    /// The state for `atone.progress`, the table by which the coordinator tells which branches a failover or restore has lost.
    progress: progress::Progress,
    /// Signals that the primary should be probed.
    probe_requested: Notify,
    /// Whether global transactions use the database, and whether the known primary is *stale* because a probe was skipped.
    usage: Usage,
    /// Whether this proxy does the database's background work.
    upkeep: upkeep::Upkeep,
    /// Whether its pools are closed and its background tasks paused, because nobody uses it.
    dormancy: dormancy::Dormancy,
    /// An *embedded* coordinator runs inside a proxy, and a database may have only one. This connection holds the lock that
    /// ensures it.
    claim: tokio::sync::Mutex<Option<claim::Dedicated>>,
    /// Notified when the connection in `claim` has answered a heartbeat.
    claim_answered: tokio::sync::Notify,
    metrics: DatabaseMetrics,
    /// How many writes were sent inside and outside global transactions, for `atone coverage`.
    write_counts: WriteCounts,
    /// The last read of `atone.coordinators` has failed, so it is not known whether this cluster may serve the database.
    unverified: AtomicBool,
    /// Whether the database's other proxies reach a leader, while this one does not.
    peers: coordinators::Peers,
    /// Set if `atone.resolutions` exists. That table records the rollbacks that were finished despite a dirty write.
    has_resolutions: std::sync::OnceLock<()>,
    /// The settings and the shared state of the outbox and the *barrier*, a table that makes a service's handler safe against
    /// repeated and reordered calls.
    messaging: Messaging,
    /// The counters and version columns that the configuration declares.
    counters: DeclaredCounters,
    /// The configured rules for writes, such as whether local writes are checked for global locks.
    rules: WriteRules,
    /// The last result of the query for sessions that wait for an XA branch.
    prepared_waits: xa::WaitCache,
    side: Side,
    /// Lets concurrent callers of `row_lock_waits` share one query.
    row_lock_waits: SharedQuery<Vec<(u64, u64)>>,
    /// The user-level locks that the service account holds for sessions which wait for a global lock. Such a session blocks on
    /// one of them, so that the server's own statement timeout or a cancel request can end its wait.
    wait_locks: wait_locks::WaitLocks,
}

/// The dialect's implementation.
#[derive(Clone)]
enum Side {
    MySql(Arc<MySql>),
    Postgres(Arc<Postgres>),
}

impl Backend {
    /// Connects, and creates or checks the schema `atone`.
    #[dyn_future]
    pub async fn open(config: &Database, account: Account) -> Result<Self, BackendError> {
        let opening = async {
            Ok(match account.dialect {
                Dialect::MySql => Side::MySql(MySql::open(&config.name, &account).await?.into()),
                Dialect::Postgres => Side::Postgres(Postgres::open(&config.name, &account).await?.into()),
            })
        };

        // `contain` turns a panic into `None`.
        let opened = tasks::contain("database checks", Box::pin(opening)).await;
        let side = opened.unwrap_or_else(|| Err(BackendError::panicked(&config.name)))?;
        let backend = Self {
            name: config.name.clone(),
            mode: account.mode,
            database: account.database.clone(),
            read_only: account.read_only,
            account: Reloadable::new(account),
            probe_failure: Mutex::default(),
            is_locked_out: AtomicBool::new(false),
            enlisted: Default::default(),
            progress: Default::default(),
            probe_requested: Notify::new(),
            usage: Usage::default(),
            upkeep: Default::default(),
            dormancy: Default::default(),
            claim: Default::default(),
            claim_answered: tokio::sync::Notify::new(),
            metrics: DatabaseMetrics::default(),
            write_counts: WriteCounts::default(),
            unverified: AtomicBool::new(false),
            peers: Default::default(),
            has_resolutions: Default::default(),
            messaging: Messaging::new(config),
            counters: DeclaredCounters::new(config.write_rules()),
            rules: config.write_rules(),
            prepared_waits: xa::WaitCache::default(),
            side,
            row_lock_waits: Default::default(),
            wait_locks: Default::default(),
        };
        if backend.read_only {
            return Ok(backend);
        }
        // The proxy works without the first three tables, so a failure to create one of them is no error.
        let finish = async {
            backend.check_xa().await?;
            backend.create_enlisted_table().await;
            backend.create_progress_table().await;
            backend.create_resolutions_table().await;
            backend.create_messaging_tables().await
        };
        if let Err(error) = Box::pin(finish).await {
            backend.close().await;
            return Err(error);
        }
        Ok(backend)
    }

    pub fn counters(&self) -> &DeclaredCounters {
        &self.counters
    }

    pub fn rules(&self) -> &WriteRules {
        &self.rules
    }

    pub fn messaging(&self) -> &Messaging {
        &self.messaging
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The identity that tells this database from others with the same name.
    pub fn lineage(&self) -> Lineage {
        match &self.side {
            Side::MySql(mysql) => mysql.lineage(),
            Side::Postgres(postgres) => postgres.lineage(),
        }
    }

    /// The address and credentials of the service account.
    pub fn account(&self) -> Arc<Account> {
        self.account.get()
    }

    /// Takes over the credentials, certificates and pool sizes of another backend for the same database.
    pub fn reconnect_like(&self, other: &Self) {
        match (&self.side, &other.side) {
            (Side::MySql(ours), Side::MySql(theirs)) => ours.reconnect_like(theirs),
            (Side::Postgres(ours), Side::Postgres(theirs)) => ours.reconnect_like(theirs),
            (Side::MySql(_) | Side::Postgres(_), _) => return,
        }
        self.account.copy_from(&other.account);
        self.request_probe();
    }

    /// It serves only reads, and the coordinator does not know it.
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// The error for anything that a read-only database does not serve.
    pub fn read_only_error(&self) -> BackendError {
        let what = "it has read_only = true. Use the primary to write, to lock rows, for read_committed and to begin or join \
            a global transaction";
        BackendError::misconfigured(&self.name, what)
    }

    /// Why the last probe of the primary failed, if it did.
    pub fn probe_failure(&self) -> Option<Arc<BackendError>> {
        self.probe_failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Fails while the service account cannot log in. Its open connections may still work, but may close before an undo needs
    /// them.
    pub fn check_login(&self) -> Result<(), BackendError> {
        if !self.is_locked_out.load(Relaxed) {
            return Ok(());
        }
        let what = "the service account cannot log in, so a write could not be undone. The proxy's log has the server's reason";
        Err(BackendError::misconfigured(&self.name, what))
    }

    /// Records the outcome of a probe. `None` is a success, which also ends a lockout.
    pub fn set_probe_failure(&self, failure: Option<BackendError>) {
        self.is_locked_out.fetch_and(failure.is_some(), Relaxed);
        self.metrics.reached(failure.is_none());
        *self.probe_failure.lock().unwrap_or_else(PoisonError::into_inner) = failure.map(Arc::new);
    }

    /// The configured address of the server.
    pub fn address(&self) -> String {
        let Account { host, port, database, .. } = &*self.account();
        match &self.side {
            Side::MySql(_) => format!("{host}:{port}"),
            // A dump may be restored into another database of the same server.
            Side::Postgres(_) => format!("{host}:{port}/{database}"),
        }
    }

    /// How a local transaction becomes a branch.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    pub fn metrics(&self) -> &DatabaseMetrics {
        &self.metrics
    }

    pub fn write_counts(&self) -> &WriteCounts {
        &self.write_counts
    }

    /// PostgreSQL: the database that is protected.
    pub fn database(&self) -> &str {
        &self.database
    }

    /// Whether clients expect their local transaction to survive a lock wait timeout, as on MySQL. If the proxy has rolled that
    /// transaction back, it must then give them another error than a timeout.
    pub fn lock_timeout_keeps_transaction(&self) -> bool {
        matches!(self.side, Side::MySql(_))
    }

    /// For sessions that speak MySQL.
    pub fn mysql(&self) -> Option<&Arc<MySql>> {
        match &self.side {
            Side::MySql(mysql) => Some(mysql),
            Side::Postgres(_) => None,
        }
    }

    /// For sessions that speak PostgreSQL.
    pub fn postgres(&self) -> Option<&Arc<Postgres>> {
        match &self.side {
            Side::MySql(_) => None,
            Side::Postgres(postgres) => Some(postgres),
        }
    }

    /// Reloads the objects through which a plain read can write or lock rows. On failure the old list stays.
    #[dyn_future]
    pub async fn refresh_side_effects(&self) {
        let learn = async {
            match &self.side {
                Side::MySql(mysql) => mysql.refresh_side_effects().await,
                Side::Postgres(postgres) => postgres.refresh_side_effects().await,
            }
        };
        let snapshot = tokio::time::timeout(CONNECT_TIMEOUT, learn).await;
        let snapshot = snapshot.unwrap_or_else(|_| Err(BackendError::Timeout(self.name.clone())));
        self.upkeep.note_catalog_read(snapshot.is_ok());
        if let Err(error) = snapshot {
            tracing::debug!(resource = self.name, %error, "cannot read view and routine definitions");
        }
    }

    /// PostgreSQL: the server's databases by name, each with its OID.
    #[dyn_future]
    pub async fn databases_of_server(&self) -> Result<BTreeMap<String, String>, BackendError> {
        let (rows, _) = self.select(crate::postgres::DATABASES).await?;
        Ok(rows.into_iter().map(|[name, oid]| (name, oid)).collect())
    }

    /// Clears the catalog cache after a schema change.
    pub fn forget_tables(&self) {
        match &self.side {
            Side::MySql(mysql) => mysql.catalog.forget(),
            Side::Postgres(postgres) => postgres.forget_tables(),
        }
    }

    /// Reports each new primary to this coordinator before the proxy uses it.
    pub fn announce_to(&self, coordinator: Client) {
        let _ = self.progress.coordinator.set(coordinator.clone());
        match &self.side {
            Side::MySql(mysql) => mysql.primary().announce_to(coordinator, self.address()),
            Side::Postgres(postgres) => postgres.primary().announce_to(coordinator, self.address()),
        }
    }

    /// The result of the latest probe.
    pub fn primary_info(&self) -> PrimaryInfo {
        match &self.side {
            Side::MySql(mysql) => mysql.primary().primary_info(),
            Side::Postgres(postgres) => postgres.primary().primary_info(),
        }
    }

    /// The query for the *identity* of a connection's server. That is one text value, which changes with a failover.
    pub fn identity(&self) -> &'static str {
        match &self.side {
            Side::MySql(mysql) => mysql.identity(),
            Side::Postgres(postgres) => postgres.identity(),
        }
    }

    /// Finds out which server is the primary, with a new probe.
    #[dyn_future]
    pub async fn probe(&self) -> Result<PrimaryInfo, BackendError> {
        self.probe_unless(&|_| false).await
    }

    /// Probes the primary. Probes run one at a time, and this one is skipped if the last result satisfies `unless` when its turn
    /// comes.
    #[dyn_future]
    async fn probe_unless(
        &self,
        unless: &(dyn Fn(&PrimaryInfo) -> bool + Sync),
    ) -> Result<PrimaryInfo, BackendError> {
        let probed = match &self.side {
            Side::MySql(mysql) => mysql.probe(unless).await,
            Side::Postgres(postgres) => postgres.probe(unless).await,
        };
        self.is_locked_out.fetch_or(probed.as_ref().is_err_and(BackendError::is_login_refused), Relaxed);
        self.usage.set_stale(false);
        probed
    }

    /// Turns a server's answer to [`Self::identity`] into the identity under which the proxy knows that server. Usually the two
    /// are equal. But PostgreSQL's answer includes the time of the last reset of its statistics. After a reset, the known primary
    /// therefore gives a new answer, which a probe records as its `alias`.
    pub async fn name_of_server(&self, answer: &str) -> Arc<str> {
        let knows = |info: &PrimaryInfo| *info.primary == *answer || info.alias.as_deref() == Some(answer);
        let mut info = self.primary_info();
        if !knows(&info) {
            // If this fails, so does the check of the primary that follows.
            info = self.probe_unless(&knows).await.unwrap_or(info);
        }
        if knows(&info) { info.primary } else { answer.into() }
    }

    /// Whether the server with this identity is the primary. It probes again if a different one is cached, or if probes were
    /// skipped while the database was unused. It fails if that server is at the address, but the probe has `refused` it, which
    /// means that it cannot be this database's primary.
    pub async fn is_primary(&self, server: &str) -> Result<bool, BackendError> {
        if self.read_only {
            return Err(self.read_only_error());
        }
        self.usage.note_use();
        if self.usage.is_stale() {
            // If this probe fails, the known primary stays, as after any failed probe.
            let _ = self.probe_unless(&|_| !self.usage.is_stale()).await;
        }
        let same =
            |primary_info: &PrimaryInfo| *primary_info.primary == *server && primary_info.refused.is_none();
        if same(&self.primary_info()) {
            return Ok(true);
        }
        let primary_info = self.probe_unless(&same).await?;
        match primary_info.refused {
            Some(what) if *primary_info.primary == *server => {
                Err(BackendError::Misconfigured { name: self.name.clone(), what })
            }
            _ => Ok(*primary_info.primary == *server),
        }
    }

    /// Whether global transactions have used the database in the last seconds, or have undo records there.
    pub fn is_used(&self) -> bool {
        self.usage.is_used()
    }

    /// Notes that another proxy's global transactions use the database.
    pub fn note_use(&self) {
        self.usage.note_use();
    }

    /// Requests a probe, because a broken connection may mean a failover.
    pub fn request_probe(&self) {
        self.probe_requested.notify_one();
    }

    /// Waits for [`Self::request_probe`].
    pub async fn probe_requested(&self) {
        self.probe_requested.notified().await;
    }

    /// The current row lock waits, as pairs of waiting and blocking connection.
    #[dyn_future]
    pub async fn row_lock_waits(&self) -> Result<Vec<(u64, u64)>, BackendError> {
        match &self.side {
            Side::MySql(mysql) => self.row_lock_waits.run(mysql.row_lock_waits()).await,
            Side::Postgres(postgres) => self.row_lock_waits.run(postgres.row_lock_waits()).await,
        }
    }

    /// Opens or renews a connection for undos, so that one is there even if applications take all other connections of the
    /// server.
    #[dyn_future]
    pub async fn keep_connections(&self) {
        let _ = match &self.side {
            Side::MySql(mysql) => mysql.connection().await.map(drop),
            Side::Postgres(postgres) => postgres.keep_connection().await,
        };
    }

    /// Runs `work`, or returns None if the primary changes first. The old server may never reply.
    pub async fn on_this_primary<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let begun_on = self.primary_info().primary;
        let replaced = async {
            while self.primary_info().primary == begun_on {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            done = work => Some(done),
            () = replaced => None,
        }
    }

    /// Runs a background task, and starts it again on each new primary.
    pub async fn on_each_primary<F: Future<Output = ()>>(&self, start: impl Fn() -> F) {
        while self.on_this_primary(start()).await.is_none() {}
    }

    /// Closes the pooled connections that have been idle for too long.
    pub fn close_idle(&self) {
        match &self.side {
            // The driver's pools do it themselves.
            Side::MySql(_) => {}
            Side::Postgres(postgres) => postgres.close_idle(),
        }
    }

    /// Closes the connections. Those that are not returned in time are left to the server.
    #[dyn_future]
    pub async fn close(&self) {
        let closing = async {
            drop(self.claim.lock().await.take());
            match &self.side {
                Side::MySql(mysql) => mysql.close().await,
                Side::Postgres(postgres) => postgres.close().await,
            }
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, closing).await.is_err() {
            tracing::warn!(
                resource = self.name,
                "service connections are still in use; they close when the process exits"
            );
        }
    }
}

/// The pause before retrying a database that did not reply.
pub const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The least time for which the undo table keeps the record of an undone branch.
pub const UNDONE_RETENTION: Duration = Duration::from_secs(1);

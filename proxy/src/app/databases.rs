//! The set of served databases, and how a reload changes it.
//!
//! Start-up is a change from the empty set. Everything that can fail happens in [`Databases::prepare`],
//! before anything changes. A database that is down at start-up waits, and is added when it is up.

use super::{
    address, bind,
    coordinators::{Coordinators, TenantConnection, keep_running},
    http::Status,
    listener::{Listener, Listeners},
    monitor::{watch, watch_catalog},
    waiting::{Arrival, WaitingDatabase},
};
use crate::{
    backend::{Backend, Claim, keep},
    config::{Account, Database},
    isolation::{ddl_queue::DdlWatch, deadlock::DeadlockMonitor, undecided::UndecidedRows},
    metrics::sessions::SessionCounter,
    phase_two::{Backends, RollbackSignals, await_deletions},
    resource::Resource,
    tasks,
};
use atone_protocol::tls::Tls;
use futures_util::future::join_all;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
};
use tokio_util::sync::{CancellationToken, DropGuard};

/// State shared by all databases. Only a restart changes it.
pub struct SharedState {
    pub listeners: Arc<Listeners>,
    pub rollback_signals: Arc<RollbackSignals>,
    pub max_rows: usize,
    pub lock_wait: Duration,
    /// How long the sessions of a removed database may take to finish.
    pub drain: Duration,
    /// Cancelled when the proxy stops accepting connections.
    pub accepting: CancellationToken,
    /// Cancelled when all tasks must end.
    pub stop: CancellationToken,
    /// The coordinator runs in this process.
    pub embedded: bool,
    /// Publishes the served databases to the HTTP endpoints.
    pub status_view: watch::Sender<Status>,
    /// Takes the waiting databases that have come up, for [`Databases::admit`].
    pub arrivals: mpsc::Sender<Arrival>,
}

pub struct Databases {
    shared: SharedState,
    databases: BTreeMap<String, ServedDatabase>,
    waiting: BTreeMap<String, (Arc<WaitingDatabase>, Weak<TcpListener>)>,
}

/// A database that is connected, has passed the start-up checks, and has a listening socket.
struct PreparedDatabase {
    config: Database,
    account: Account,
    tenant: String,
    backend: Arc<Backend>,
    claim: Option<Claim>,
    /// The listening address, with port 0 resolved.
    address: SocketAddr,
}

struct ServedDatabase {
    ready: PreparedDatabase,
    /// Weak, so that the socket closes with its listener task and no client waits in its backlog.
    listener: Weak<TcpListener>,
    /// What accepts its clients, until the guard is dropped.
    accepting: (Arc<Listener>, DropGuard),
    connection: Arc<TenantConnection>,
    sessions: Arc<SessionCounter>,
    /// Stops the listener, and ends sessions between local transactions.
    closing: CancellationToken,
    /// Stops the background tasks.
    stop: CancellationToken,
}

/// The databases to remove and to add.
#[derive(Default)]
pub struct Reconfiguration {
    gone: Vec<String>,
    new: Vec<(PreparedDatabase, Arc<TcpListener>)>,
    /// Those that keep their sessions, each with a backend that has tried the new credentials, certificates and limits.
    renewed: Vec<(Database, Arc<Backend>)>,
    waiting: Vec<(Arc<WaitingDatabase>, Arc<TcpListener>)>,
}

/// What an unreachable database means.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfDown {
    Wait,
    Fail,
}

impl Reconfiguration {
    /// The added databases, by tenant.
    fn joining(&self) -> BTreeMap<String, Backends> {
        let mut joining: BTreeMap<String, Backends> = BTreeMap::new();
        for (ready, _) in &self.new {
            let of_tenant = joining.entry(ready.tenant.clone()).or_default();
            if !ready.config.read_only {
                of_tenant.insert(ready.config.name.clone(), ready.backend.clone());
            }
        }
        joining
    }

    /// Checks that the coordinator will not drop the running databases because of a new one.
    async fn accepted_by(self, coordinators: &Coordinators) -> Result<Self, String> {
        for (tenant, backends) in self.joining() {
            if let Err(why) = coordinators.accept(&tenant, &backends).await {
                self.abandon().await;
                return Err(why);
            }
        }
        Ok(self)
    }

    async fn abandon(self) {
        for (_, backend) in self.renewed {
            backend.close().await;
        }
        for (ready, _) in self.new {
            drop(ready.claim);
            ready.backend.close().await;
        }
    }
}

/// One server under two names would have two separate sets of global locks.
fn same_server(one: &str, other: &str) -> String {
    format!("databases '{one}' and '{other}' are the same server; remove one of them")
}

impl Databases {
    pub fn new(shared: SharedState) -> Self {
        Self { shared, databases: BTreeMap::new(), waiting: BTreeMap::new() }
    }

    /// Opens the databases at start-up. Those that are down will wait, unless all are: then the fault is more
    /// likely in the configuration or on this machine.
    pub async fn prepare_start(
        &self,
        wanted: &[Database],
        certificate: Option<&Tls>,
    ) -> Result<Reconfiguration, String> {
        let change = self.prepare(wanted, certificate, IfDown::Wait).await?;
        if change.new.is_empty() && !change.waiting.is_empty() {
            return Err(change.waiting.iter().map(|(one, _)| one.reason()).collect::<Vec<_>>().join("; "));
        }
        Ok(change)
    }

    /// Opens the new and changed databases for a reload. All of those must be usable.
    pub async fn prepare_reload(
        &self,
        wanted: &[Database],
        coordinators: &Coordinators,
    ) -> Result<Reconfiguration, String> {
        self.prepare(wanted, coordinators.tls.as_deref(), IfDown::Fail).await?.accepted_by(coordinators).await
    }

    /// If this fails, nothing has changed.
    async fn prepare(
        &self,
        wanted: &[Database],
        certificate: Option<&Tls>,
        if_down: IfDown,
    ) -> Result<Reconfiguration, String> {
        let mut change = Reconfiguration::default();
        if let Err(error) = self.open(wanted, certificate, if_down, &mut change).await {
            change.abandon().await;
            return Err(error);
        }
        let stays = |name: &String| {
            wanted.iter().any(|d| d.name == *name) && !change.new.iter().any(|(r, _)| r.config.name == *name)
        };
        change.gone =
            self.databases.keys().chain(self.waiting.keys()).filter(|name| !stays(name)).cloned().collect();
        Ok(change)
    }

    async fn open(
        &self,
        wanted: &[Database],
        certificate: Option<&Tls>,
        if_down: IfDown,
        change: &mut Reconfiguration,
    ) -> Result<(), String> {
        let mut seen = BTreeMap::new();
        for database in wanted {
            let account = database.account()?;
            let waiting = self.waiting.get(&database.name);
            if waiting.is_some_and(|(known, _)| known.config == *database && known.account == account) {
                continue;
            }
            let known = self.databases.get(&database.name).map(|one| &one.ready);
            let backend = match known.filter(|known| known.config == *database && known.account == account) {
                Some(same) => same.backend.clone(),
                None => {
                    let tenant = database.tenant(certificate)?;
                    let listener = self.listener(database).await?;
                    let backend = match Backend::open(database, account.clone()).await {
                        Ok(backend) => Arc::new(backend),
                        Err(error) if if_down == IfDown::Wait && error.is_unreachable() => {
                            let (both, stop) =
                                ((database.clone(), account), self.shared.accepting.child_token());
                            let waiting =
                                WaitingDatabase::new(both, address(&listener)?, error.to_string(), stop);
                            change.waiting.push((waiting, listener));
                            continue;
                        }
                        Err(error) => return Err(error.to_string()),
                    };
                    if known.is_some_and(|known| known.keeps_sessions(database, &backend)) {
                        change.renewed.push((database.clone(), backend.clone()));
                    } else {
                        change.new.push((self.claim(database, tenant, &backend, &listener).await?, listener));
                    }
                    backend
                }
            };
            if !database.read_only
                && let Some(other) = seen.insert(backend.primary_info().primary, &database.name)
            {
                return Err(same_server(other, &database.name));
            }
        }
        Ok(())
    }

    /// Takes the embedded coordinator's lock in an opened database, if that is needed.
    async fn claim(
        &self,
        config: &Database,
        tenant: String,
        backend: &Arc<Backend>,
        listener: &TcpListener,
    ) -> Result<PreparedDatabase, String> {
        let ours = self.databases.values().any(|one| one.ready.backend.lineage() == backend.lineage());
        let claim = match self.shared.embedded && !ours && !config.read_only {
            true => backend.claim().await.map_err(|e| e.to_string())?,
            false => None,
        };
        let (config, account) = (config.clone(), Account::clone(&backend.account()));
        Ok(PreparedDatabase {
            config,
            account,
            tenant,
            backend: backend.clone(),
            claim,
            address: address(listener)?,
        })
    }

    /// Starts serving a waiting database that has come up, after the same checks as a reload.
    pub async fn admit(&mut self, arrival: Arrival, coordinators: &mut Coordinators) {
        let Arrival { database, backend, refusal } = arrival;
        match self.prepare_arrival(&database, &backend, coordinators).await {
            Ok(change) => {
                self.change(change, coordinators);
                tracing::info!(resource = backend.name(), "the database is up and is served now");
            }
            Err(why) => {
                backend.close().await;
                // Nobody listens if a reload has removed the database.
                let _ = refusal.send(why);
            }
        }
    }

    async fn prepare_arrival(
        &self,
        database: &Arc<WaitingDatabase>,
        backend: &Arc<Backend>,
        coordinators: &Coordinators,
    ) -> Result<Reconfiguration, String> {
        let config = &database.config;
        let waits = self.waiting.get(&config.name).filter(|(known, _)| Arc::ptr_eq(known, database));
        let listener =
            waits.and_then(|(_, listener)| listener.upgrade()).ok_or("it is no longer configured")?;
        let primary = backend.primary_info().primary;
        if let Some(other) = self.databases.values().find(|one| {
            !(config.read_only || one.ready.config.read_only)
                && one.ready.backend.primary_info().primary == primary
        }) {
            return Err(same_server(&other.ready.config.name, &config.name));
        }
        let ready =
            self.claim(config, config.tenant(coordinators.tls.as_deref())?, backend, &listener).await?;
        let change = Reconfiguration {
            gone: vec![config.name.clone()],
            new: vec![(ready, listener)],
            ..Reconfiguration::default()
        };
        change.accepted_by(coordinators).await
    }

    /// Reuses an open socket with the same address, so that the port never closes during a reload.
    async fn listener(&self, database: &Database) -> Result<Arc<TcpListener>, String> {
        let same = |known: &Database| {
            known.listen == database.listen && (known.listen.port() != 0 || known.name == database.name)
        };
        let served = self.databases.values().map(|one| (&one.ready.config, &one.listener));
        let mut open = served.chain(self.waiting.values().map(|(one, listener)| (&one.config, listener)));
        let reused = open.find(|(known, _)| same(known)).and_then(|(_, listener)| listener.upgrade());
        match reused {
            Some(listener) => Ok(listener),
            None => {
                let key = format!("database '{}': listen", database.name);
                Ok(Arc::new(bind(database.listen, &key).await?))
            }
        }
    }

    /// Applies a prepared change. Removed and changed databases drain their sessions first.
    pub fn change(&mut self, mut change: Reconfiguration, coordinators: &mut Coordinators) {
        for one in change.gone.iter().filter_map(|name| self.databases.remove(name)) {
            one.closing.cancel();
            let drain = self.shared.drain;
            tasks::spawn("drain removed database", async move { one.retire(drain).await });
        }
        for (config, backend) in std::mem::take(&mut change.renewed) {
            if let Some(one) = self.databases.get_mut(&config.name) {
                one.renew(config, &backend);
            }
            tasks::spawn("reload", async move { backend.close().await });
        }
        for (one, _) in change.gone.iter().filter_map(|name| self.waiting.remove(name)) {
            one.stop.cancel();
        }
        for (tenant, backends) in change.joining() {
            coordinators.join(&tenant, backends);
        }
        for (ready, listener) in change.new {
            if let Some(connection) = coordinators.open.get(&ready.tenant) {
                self.databases
                    .insert(ready.config.name.clone(), self.begin(ready, listener, connection.clone()));
            }
        }
        for (one, listener) in change.waiting {
            self.waiting.insert(one.config.name.clone(), (one.clone(), Arc::downgrade(&listener)));
            one.start(listener, self.shared.arrivals.clone());
        }
        self.publish(coordinators);
    }

    /// Shows the current databases and coordinator connections to the HTTP endpoints.
    pub fn publish(&self, coordinators: &Coordinators) {
        self.shared.status_view.send_replace(Status {
            coordinators: coordinators.open.values().map(|connection| connection.client.clone()).collect(),
            backends: self
                .databases
                .values()
                .map(|one| (one.ready.backend.clone(), one.ready.address))
                .collect(),
            waiting: self.waiting.values().map(|(one, _)| one.clone()).collect(),
        });
    }

    fn begin(
        &self,
        mut ready: PreparedDatabase,
        listener: Arc<TcpListener>,
        connection: Arc<TenantConnection>,
    ) -> ServedDatabase {
        let shared = &self.shared;
        let (closing, stop) = (shared.accepting.child_token(), shared.stop.child_token());
        let (backend, sessions) = (ready.backend.clone(), Arc::new(SessionCounter::default()));
        let monitor = Arc::new(DeadlockMonitor::new(backend.name(), connection.client.clone()));
        let resource = Arc::new(Resource {
            backend: backend.clone(),
            coordinator: connection.client.clone(),

            rollback_signals: shared.rollback_signals.clone(),

            max_rows: shared.max_rows,
            checks_writes: ready.config.checks_writes(),
            rules: ready.config.write_rules(),
            lock_wait: shared.lock_wait,
            undecided: UndecidedRows::new(backend.clone(), connection.client.clone()),
            enlistment: Arc::default(),
            ddl: DdlWatch::new(connection.client.closed_tables(backend.name()), backend.clone()),
            monitor: monitor.clone(),
        });
        let leasing = resource.clone();
        keep_running("lease", &stop, move || leasing.clone().keep_lease());
        let reading = resource.clone();
        keep_running("records of rollbacks", &stop, move || reading.clone().keep_records());
        if !backend.is_read_only() {
            backend.announce_to(connection.client.clone());
        }
        let (served, client, bound) = (backend.clone(), connection.client.clone(), monitor.clone());
        keep_running("primary monitor", &stop, move || watch(served.clone(), client.clone(), bound.clone()));
        let served = backend.clone();
        keep_running("catalog monitor", &stop, move || watch_catalog(served.clone()));
        let (served, client) = (backend.clone(), connection.client.clone());
        // The task name is released: the health page counts panics by it.
        keep_running("outbox", &stop, move || {
            let (served, client) = (served.clone(), client.clone());
            async move { served.on_each_primary(|| crate::outbox::run(served.clone(), client.clone())).await }
        });
        if shared.embedded && !backend.is_read_only() {
            let (served, mut claim) = (backend.clone(), ready.claim.take());
            keep_running("embedded coordinator claim", &stop, move || keep(served.clone(), claim.take()));
        }
        let (served, waits) = (backend.clone(), monitor.clone());
        keep_running("deadlock monitor", &stop, move || waits.clone().watch(served.clone()));
        connection.watch(monitor, backend.clone());
        let accepting =
            shared.listeners.add(&ready.config, resource, sessions.clone(), closing.clone(), None);
        let weak_listener = Arc::downgrade(&listener);
        let accepting = accept(accepting, listener, &stop);
        ServedDatabase { ready, accepting, listener: weak_listener, connection, sessions, closing, stop }
    }

    /// ` name=address` for each database, in the order of the configuration file.
    pub fn addresses(&self, order: &[Database]) -> Result<String, String> {
        let of = |database: &Database| {
            let served = self.databases.get(&database.name).map(|one| one.ready.address);
            let address = served.or_else(|| self.waiting.get(&database.name).map(|(one, _)| one.address));
            Ok(format!(" {}={}", database.name, address.ok_or("a database is not served")?))
        };
        order.iter().map(of).collect()
    }

    /// Waits until the undo records of committed transactions are deleted. Another cluster could not take over otherwise.
    pub async fn flush_deletions(&self) {
        let writable = self
            .databases
            .values()
            .filter(|one| !one.ready.config.read_only && one.connection.client.connected());
        join_all(writable.map(|one| await_deletions(&one.ready.backend, &one.connection.client))).await;
    }

    /// Closes the service connections.
    pub async fn close(&self) {
        for one in self.databases.values() {
            one.ready.backend.close().await;
        }
    }
}

fn accept(
    listener: Arc<Listener>,
    socket: Arc<TcpListener>,
    stop: &CancellationToken,
) -> (Arc<Listener>, DropGuard) {
    let (serving, stop) = (listener.clone(), stop.child_token());
    keep_running("listener", &stop, move || serving.clone().serve(socket.clone()));
    (listener, stop.drop_guard())
}

impl PreparedDatabase {
    /// Whether a reload changes only credentials, certificates and limits.
    fn keeps_sessions(&self, config: &Database, new: &Backend) -> bool {
        let old = &self.backend;
        self.config.has_the_rules_of(config)
            && old.address() == new.address()
            && (config.read_only || old.lineage() == new.lineage())
    }
}

impl ServedDatabase {
    fn renew(&mut self, config: Database, tried: &Backend) {
        self.ready.backend.reconnect_like(tried);
        if let Some(socket) = self.listener.upgrade() {
            self.accepting = accept(self.accepting.0.renewed(&config), socket, &self.stop);
        }
        (self.ready.config, self.ready.account) = (config, Account::clone(&tried.account()));
    }

    /// Drains the sessions, leaves phase two to other proxies, and closes the service connections.
    async fn retire(self, drain: Duration) {
        let Self { ready: PreparedDatabase { backend, address, .. }, connection, sessions, stop, .. } = self;
        let resource = backend.name();
        if !sessions.wait_for_sessions(drain).await {
            tracing::warn!(
                resource,
                sessions = sessions.open(),
                "drain timeout: sessions still use the removed database"
            );
        }
        connection.leave(&backend);
        stop.cancel();
        backend.close().await;
        tracing::info!(resource, %address, "stopped serving database");
    }
}

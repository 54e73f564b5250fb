//! The set of served databases, and how a reload changes it.
//!
//! Start-up is a change from the empty set. Everything that can fail happens in [`Databases::prepare`],
//! before anything changes.

use super::{
    address, bind,
    coordinators::{Coordinators, TenantConnection, until},
    http::Status,
    listener::Listeners,
    monitor::{watch, watch_catalog},
};
use crate::{
    backend::{Backend, Claim, keep},
    config::{Account, Database},
    isolation::{deadlock::DeadlockMonitor, read_committed::UndoMarks},
    metrics::sessions::SessionCounter,
    phase_two::{Backends, RollbackSignals},
    resource::Resource,
    tasks,
};
use atone_protocol::tls::Tls;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;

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
}

pub struct Databases {
    shared: SharedState,
    databases: BTreeMap<String, ServedDatabase>,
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
    connection: Arc<TenantConnection>,
    sessions: Arc<SessionCounter>,
    /// Stops the listener, and ends sessions between local transactions.
    closing: CancellationToken,
    /// Stops the background tasks.
    stop: CancellationToken,
}

/// The databases to remove and to add.
pub struct Reconfiguration {
    gone: Vec<String>,
    new: Vec<(PreparedDatabase, Arc<TcpListener>)>,
}

impl Reconfiguration {
    /// The added databases, by tenant.
    fn joining(&self) -> BTreeMap<String, Backends> {
        let mut joining: BTreeMap<String, Backends> = BTreeMap::new();
        for (ready, _) in &self.new {
            let of_tenant = joining.entry(ready.tenant.clone()).or_default();
            of_tenant.insert(ready.config.name.clone(), ready.backend.clone());
        }
        joining
    }
}

async fn close(new: Vec<(PreparedDatabase, Arc<TcpListener>)>) {
    for (ready, _) in new {
        drop(ready.claim);
        ready.backend.close().await;
    }
}

impl Databases {
    pub fn new(shared: SharedState) -> Self {
        Self { shared, databases: BTreeMap::new() }
    }

    /// Opens the new and changed databases. If this fails, nothing has changed.
    pub async fn prepare(
        &self,
        wanted: &[Database],
        certificate: Option<&Tls>,
    ) -> Result<Reconfiguration, String> {
        let mut new = Vec::new();
        match self.open(wanted, certificate, &mut new).await {
            Ok(()) => {
                let stays = |name: &String| {
                    wanted.iter().any(|d| d.name == *name) && !new.iter().any(|(r, _)| r.config.name == *name)
                };
                let gone = self.databases.keys().filter(|name| !stays(name)).cloned().collect();
                Ok(Reconfiguration { gone, new })
            }
            Err(error) => {
                close(new).await;
                Err(error)
            }
        }
    }

    /// Like [`Self::prepare`], and checks that the coordinator will not drop the running databases because of
    /// a new one.
    pub async fn prepare_reload(
        &self,
        wanted: &[Database],
        coordinators: &Coordinators,
    ) -> Result<Reconfiguration, String> {
        let change = self.prepare(wanted, coordinators.tls.as_deref()).await?;
        for (tenant, backends) in change.joining() {
            if let Err(why) = coordinators.accept(&tenant, &backends).await {
                close(change.new).await;
                return Err(why);
            }
        }
        Ok(change)
    }

    async fn open(
        &self,
        wanted: &[Database],
        certificate: Option<&Tls>,
        new: &mut Vec<(PreparedDatabase, Arc<TcpListener>)>,
    ) -> Result<(), String> {
        // One server under two names would have two separate sets of global locks.
        let mut seen = BTreeMap::new();
        for database in wanted {
            let account = database.account()?;
            let known = self.databases.get(&database.name).map(|one| &one.ready);
            let backend = match known.filter(|known| known.config == *database && known.account == account) {
                Some(same) => same.backend.clone(),
                None => {
                    let tenant = database.tenant(certificate)?;
                    let listener = self.listener(database).await?;
                    let backend =
                        Backend::open(database, account.clone()).await.map_err(|e| e.to_string())?;
                    let backend = Arc::new(backend);
                    let ours = || {
                        self.databases.values().any(|one| one.ready.backend.lineage() == backend.lineage())
                    };
                    let claim = match self.shared.embedded && !ours() {
                        true => backend.claim().await.map_err(|e| e.to_string())?,
                        false => None,
                    };
                    let config = database.clone();
                    let address = address(&listener)?;
                    let ready = PreparedDatabase {
                        config,
                        account,
                        tenant,
                        backend: backend.clone(),
                        claim,
                        address,
                    };
                    new.push((ready, listener));
                    backend
                }
            };
            if let Some(other) = seen.insert(backend.primary_info().primary, database.name.clone()) {
                let name = &database.name;
                return Err(format!(
                    "databases '{other}' and '{name}' are the same server; remove one of them"
                ));
            }
        }
        Ok(())
    }

    /// Reuses an open socket with the same address, so that the port never closes during a reload.
    async fn listener(&self, database: &Database) -> Result<Arc<TcpListener>, String> {
        let same = |one: &&ServedDatabase| {
            let known = &one.ready.config;
            known.listen == database.listen && (known.listen.port() != 0 || known.name == database.name)
        };
        match self.databases.values().find(same).and_then(|one| one.listener.upgrade()) {
            Some(listener) => Ok(listener),
            None => {
                let key = format!("database '{}': listen", database.name);
                Ok(Arc::new(bind(database.listen, &key).await?))
            }
        }
    }

    /// Applies a prepared change. Removed and changed databases drain their sessions first.
    pub fn change(&mut self, change: Reconfiguration, coordinators: &mut Coordinators) {
        for one in change.gone.iter().filter_map(|name| self.databases.remove(name)) {
            one.closing.cancel();
            let drain = self.shared.drain;
            tasks::spawn("drain removed database", async move { one.retire(drain).await });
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
        let clients = coordinators.open.values().map(|connection| connection.client.clone()).collect();
        let backends =
            self.databases.values().map(|one| (one.ready.backend.clone(), one.ready.address)).collect();
        self.shared.status_view.send_replace(Status { coordinators: clients, backends });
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
            lock_wait: shared.lock_wait,
            marks: UndoMarks::default(),
            monitor: monitor.clone(),
            hot_rows: Arc::default(),
        });
        // A session may turn on `read_committed` inside a transaction that it began earlier, so a mark must
        // exist.
        let marked = resource.clone();
        let mark = async move { marked.refresh_mark(false).await };
        tasks::spawn("initial undo mark", until(stop.clone(), mark));
        backend.announce_to(connection.client.clone());
        let primary = watch(backend.clone(), connection.client.clone());
        tasks::spawn("primary monitor", until(stop.clone(), primary));
        tasks::spawn("catalog monitor", until(stop.clone(), watch_catalog(backend.clone())));
        if shared.embedded {
            let claim = keep(backend.clone(), ready.claim.take());
            tasks::spawn("embedded coordinator claim", until(stop.clone(), claim));
        }
        let waits = monitor.clone().watch(backend.clone());
        tasks::spawn("deadlock monitor", until(stop.clone(), waits));
        connection.watch(monitor, backend.clone());
        let listener_task = shared.listeners.add(&ready.config, resource, sessions.clone(), closing.clone());
        let weak_listener = Arc::downgrade(&listener);
        tasks::spawn("listener", listener_task.serve(listener));
        ServedDatabase { ready, listener: weak_listener, connection, sessions, closing, stop }
    }

    /// ` name=address` for each database, in the order of the configuration file.
    pub fn addresses(&self, order: &[Database]) -> Result<String, String> {
        let of = |database: &Database| {
            let one = self.databases.get(&database.name).ok_or("a database is not served")?;
            Ok(format!(" {}={}", database.name, one.ready.address))
        };
        order.iter().map(of).collect()
    }

    /// Closes the service connections.
    pub async fn close(&self) {
        for one in self.databases.values() {
            one.ready.backend.close().await;
        }
    }
}

impl ServedDatabase {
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

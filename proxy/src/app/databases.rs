//! The databases that are served, and how they change while others go on.
//!
//! The start is a change from none to all. Whatever may fail is done in [`Databases::prepare`], before anything changes.

use super::{
    address, bind,
    coordinators::{Coordinators, TenantConnection, until},
    http::Status,
    listener::{Frontend, Listener},
    monitor::{watch, watch_catalog},
};
use crate::{
    backend::{Backend, Claim, keep},
    config::{Account, Database},
    isolation::{deadlock::DeadlockMonitor, read_committed::UndoMarks},
    metrics::sessions::SessionCounter,
    mysql,
    net::password_key::PasswordKey,
    phase_two::{Backends, RollbackSignals},
    postgres,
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
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;

/// What all databases have in common; only a restart changes it.
pub struct SharedState {
    /// For clients that want TLS: MySQL's, and PostgreSQL's.
    pub acceptors: (Option<TlsAcceptor>, Option<TlsAcceptor>),
    /// For databases that have TLS.
    pub connector: TlsConnector,
    /// Who is bound to which transaction.
    pub rollback_signals: Arc<RollbackSignals>,
    /// For passwords of clients without TLS.
    pub password_key: Arc<PasswordKey>,
    /// All sessions.
    pub metrics: Arc<SessionCounter>,
    /// Rows that a local transaction may change.
    pub max_rows: usize,
    /// How long a COMMIT queues for global locks.
    pub lock_wait: Duration,
    /// How long sessions may take when their database is served no more.
    pub drain: Duration,
    /// Cancelled when nobody is let in any more.
    pub accepting: CancellationToken,
    /// Cancelled when all is to end.
    pub stop: CancellationToken,
    /// The coordinator is inside this process.
    pub embedded: bool,
    /// For the pages.
    pub status_view: watch::Sender<Status>,
}

/// The databases.
pub struct Databases {
    shared: SharedState,
    databases: BTreeMap<String, ServedDatabase>,
}

/// A database that can be served: it is reached and fit, and there is a port for its clients.
struct PreparedDatabase {
    config: Database,
    account: Account,
    tenant: String,
    backend: Arc<Backend>,
    claim: Option<Claim>,
    /// Where clients come in, port 0 replaced.
    address: SocketAddr,
}

struct ServedDatabase {
    ready: PreparedDatabase,
    /// Its entrance's, which closes it: nobody is to wait at a door that will not be opened.
    listener: Weak<TcpListener>,
    connection: Arc<TenantConnection>,
    sessions: Arc<SessionCounter>,
    /// Ends its entrance, and its sessions between local transactions.
    closing: CancellationToken,
    /// Ends what runs beside.
    stop: CancellationToken,
}

/// What is to be changed.
pub struct Reconfiguration {
    gone: Vec<String>,
    new: Vec<(PreparedDatabase, Arc<TcpListener>)>,
}

impl Reconfiguration {
    /// What is new, by tenant.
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
    /// None yet.
    pub fn new(shared: SharedState) -> Self {
        Self { shared, databases: BTreeMap::new() }
    }

    /// Opens what is new or otherwise than it was. Nothing has changed when this fails.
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

    /// The same while others are served, whom the coordinator must not turn away for what is new.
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
        // One server under two names would have two sets of locks.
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
            if let Some(other) = seen.insert(backend.sight().primary, database.name.clone()) {
                let name = &database.name;
                return Err(format!("databases '{other}' and '{name}' are one server; keep one of them"));
            }
        }
        Ok(())
    }

    /// Clients find a port open all the time that only leads elsewhere.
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

    /// Serves what was prepared. Databases that are gone, or are otherwise now, let their sessions finish first.
    pub fn change(&mut self, change: Reconfiguration, coordinators: &mut Coordinators) {
        for one in change.gone.iter().filter_map(|name| self.databases.remove(name)) {
            one.closing.cancel();
            let drain = self.shared.drain;
            tasks::spawn("a database that is served no more", async move { one.retire(drain).await });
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
        // A session may want to read only what is decided within a local transaction that it has begun before.
        let marked = resource.clone();
        let mark = async move { marked.refresh_mark(false).await };
        tasks::spawn("first mark of undone rows", until(stop.clone(), mark));
        backend.announce_to(connection.client.clone());
        let primary = watch(backend.clone(), connection.client.clone());
        tasks::spawn("watch of a primary", until(stop.clone(), primary));
        tasks::spawn("watch of definitions", until(stop.clone(), watch_catalog(backend.clone())));
        if shared.embedded {
            let claim = keep(backend.clone(), ready.claim.take());
            tasks::spawn("claim on a database", until(stop.clone(), claim));
        }
        let waits = monitor.clone().watch(backend.clone());
        tasks::spawn("watch of waiting statements", until(stop.clone(), waits));
        connection.watch(monitor, backend.clone());
        let ((mysql_tls, postgres_tls), connector) = (shared.acceptors.clone(), shared.connector.clone());
        let frontend = match backend.mysql() {
            Some(backend) => {
                let key = shared.password_key.clone();
                Frontend::MySql(Arc::new(mysql::Frontend::new(
                    resource,
                    backend.clone(),
                    key,
                    mysql_tls,
                    connector,
                )))
            }
            None => Frontend::Postgres(postgres::Frontend::new(resource, postgres_tls, connector)),
        };
        let listener_task =
            Listener { frontend, all_sessions: shared.metrics.clone(), sessions: sessions.clone() };
        let weak_listener = Arc::downgrade(&listener);
        tasks::spawn("listener", listener_task.serve(listener, closing.clone()));
        ServedDatabase { ready, listener: weak_listener, connection, sessions, closing, stop }
    }

    /// ` name=address` of each, in the order of the file.
    pub fn addresses(&self, order: &[Database]) -> Result<String, String> {
        let of = |database: &Database| {
            let one = self.databases.get(&database.name).ok_or("a database is not served")?;
            Ok(format!(" {}={}", database.name, one.ready.address))
        };
        order.iter().map(of).collect()
    }

    /// Closes the connections of the proxy's own accounts.
    pub async fn close(&self) {
        for one in self.databases.values() {
            one.ready.backend.close().await;
        }
    }
}

impl ServedDatabase {
    /// Lets its sessions finish, leaves its undo to other proxies, and closes.
    async fn retire(self, drain: Duration) {
        let Self { ready: PreparedDatabase { backend, address, .. }, connection, sessions, stop, .. } = self;
        let resource = backend.name();
        if !sessions.wait_for_sessions(drain).await {
            tracing::warn!(
                resource,
                sessions = sessions.open(),
                "some sessions go on with the former database"
            );
        }
        connection.leave(&backend);
        stop.cancel();
        backend.close().await;
        tracing::info!(resource, %address, "served no more as it was");
    }
}

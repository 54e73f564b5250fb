//! The set of served databases, and how a reload changes it.
//!
//! A change has two steps. Everything that can fail happens in [`Databases::prepare`], which returns a `Reconfiguration` and
//! changes nothing. `Databases::change` then applies that. Start-up is a change from the empty set.
//!
//! Each database comes from a *section* of the configuration file. A section's `also_serve` is a *pattern*, which adds the
//! matching databases of the same PostgreSQL server (`discovery`). `expand` turns the sections and the last listings of those
//! servers into the wanted databases.
//!
//! A database that is down or broken at start-up *waits* (`waiting`), and so does one that a pattern has just matched. Its own
//! task tries to open it. When that succeeds, the task sends an `Arrival`, and `admit` starts serving it.
//!
//! * A *backend* is the service account's access to one database.
//! * A *tenant* is a group of databases with its own connection to the coordinator.
//! * A database's *lineage* is its random identity, which its replicas and backups inherit.
//! * A section with `read_only` is a replica. It is not announced to the coordinator, and has no phase two, which is the undo or
//!   clean-up after a decision.

use super::{
    address, bind,
    coordinators::{Coordinators, TenantConnection, keep_running},
    discovery::expand,
    http::Status,
    listener::{Listener, Listeners},
    monitor::{watch, watch_catalog, watch_peers, watch_progress},
    waiting::{self, Arrival, WaitingDatabase},
};
use crate::checks::host_rules;
use atone_protocol::tls::Tls;
use atone_proxy_branch::resource::Resource;
use atone_proxy_config::{Account, Database, same_server};
use atone_proxy_database::{Backend, keep};
use atone_proxy_io::{metrics::sessions::SessionCounter, tasks};
use atone_proxy_isolation::{ddl_queue::DdlWatch, deadlock::DeadlockMonitor, undecided::UndecidedRows};
use atone_proxy_phase_two::{Backends, RollbackSignals, await_deletions, outbox};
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

/// The reason that is shown for a waiting database which a pattern has just matched.
const NOT_OPENED: &str = "it is being opened";

/// State shared by all databases. Only a restart changes it.
pub(crate) struct SharedState {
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

pub(crate) struct Databases {
    shared: SharedState,
    databases: BTreeMap<String, ServedDatabase>,
    /// The databases that are not served yet, each with its listening socket.
    waiting: BTreeMap<String, (Arc<WaitingDatabase>, Weak<TcpListener>)>,
}

/// A database that is connected, has passed the start-up checks, and has a listening socket.
struct PreparedDatabase {
    config: Database,
    account: Account,
    tenant: String,
    backend: Arc<Backend>,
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

/// A database's listening socket. One that a pattern has matched has none: its clients come through its section's.
type Socket = Option<Arc<TcpListener>>;

fn downgrade(socket: &Socket) -> Weak<TcpListener> {
    socket.as_ref().map(Arc::downgrade).unwrap_or_default()
}

/// What has become of one wanted database.
enum Opened {
    Unchanged,
    New(Box<PreparedDatabase>, Socket),
    /// Only its credentials, certificates or limits have changed, so it keeps its sessions.
    Renewed(Box<Database>, Arc<Backend>),
    Waiting(Arc<WaitingDatabase>, Socket),
}

/// The databases to remove and to add.
#[derive(Default)]
pub(crate) struct Reconfiguration {
    /// The databases that stop being served or stop waiting. One that is replaced is also in `new` or `waiting`.
    gone: Vec<String>,
    new: Vec<(PreparedDatabase, Socket)>,
    /// Those that keep their sessions, each with a backend that has tried the new credentials, certificates and limits.
    renewed: Vec<(Database, Arc<Backend>)>,
    waiting: Vec<(Arc<WaitingDatabase>, Socket)>,
}

/// What happens if a database cannot be opened: it waits, as at start-up, or the whole change fails, as in a reload.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfDown {
    Wait,
    Fail,
}

impl Reconfiguration {
    /// The added databases, by tenant. A replica is left out, but its tenant is listed, because it still needs a connection to
    /// the coordinator.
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

    /// Asks the coordinator whether it would accept the new databases, and abandons the change if not. One refused database would
    /// make it refuse the tenant's whole connection, with the running databases.
    async fn accepted_by(self, coordinators: &Coordinators) -> Result<Self, String> {
        for (tenant, backends) in self.joining() {
            if let Err(why) = coordinators.accept(&tenant, &backends).await {
                self.abandon().await;
                return Err(why);
            }
        }
        Ok(self)
    }

    /// Closes the connections that were opened for a change that is not applied.
    async fn abandon(self) {
        for (_, backend) in self.renewed {
            backend.close().await;
        }
        for (ready, _) in self.new {
            ready.backend.close().await;
        }
    }
}

impl Databases {
    pub(crate) fn new(shared: SharedState) -> Self {
        Self { shared, databases: BTreeMap::new(), waiting: BTreeMap::new() }
    }

    /// Opens the databases at start-up. Those that are down or broken will wait, unless all are: then the fault is more
    /// likely in the configuration or on this machine.
    pub(crate) async fn prepare_start(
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
    pub(crate) async fn prepare_reload(
        &self,
        wanted: &[Database],
        coordinators: &Coordinators,
    ) -> Result<Reconfiguration, String> {
        let wanted = &expand(wanted, &self.shared.listeners.discovery.listings.borrow())?;
        self.prepare(wanted, coordinators.tls.as_deref(), IfDown::Fail).await?.accepted_by(coordinators).await
    }

    /// Opens the wanted databases, and lists the ones to remove. If this fails, nothing has changed. `certificate` is the proxy's
    /// certificate for the coordinator, which may decide a database's tenant.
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

        // A known database stays if it is still wanted, and the change does not replace it.
        let stays = |name: &String| {
            wanted.iter().any(|d| d.name == *name)
                && !change.new.iter().any(|(r, _)| r.config.name == *name)
                && !change.waiting.iter().any(|(one, _)| one.config.name == *name)
        };
        change.gone =
            self.databases.keys().chain(self.waiting.keys()).filter(|name| !stays(name)).cloned().collect();
        Ok(change)
    }

    /// Opens the wanted databases side by side, so that a slow one does not delay the others.
    async fn open(
        &self,
        wanted: &[Database],
        certificate: Option<&Tls>,
        if_down: IfDown,
        change: &mut Reconfiguration,
    ) -> Result<(), String> {
        let mut result = Ok(());
        for opened in
            join_all(wanted.iter().map(|database| self.open_one(database, certificate, if_down))).await
        {
            match opened {
                Ok(Opened::Unchanged) => {}
                Ok(Opened::New(ready, socket)) => change.new.push((*ready, socket)),
                Ok(Opened::Renewed(config, backend)) => change.renewed.push((*config, backend)),
                Ok(Opened::Waiting(waiting, socket)) => change.waiting.push((waiting, socket)),
                Err(error) => result = result.and(Err(error)),
            }
        }
        result?;

        // No rows may be served under two names, because global locks are kept by name, and one row could then be locked twice.
        // `primary` is the identity of what a backend has reached. On MySQL that is a whole server. On PostgreSQL it includes the
        // database's name, so several databases of one server pass.
        let mut seen = BTreeMap::new();
        for database in wanted.iter().filter(|database| !database.read_only) {
            let new =
                change.new.iter().map(|(ready, _)| ready).find(|ready| ready.config.name == database.name);
            if let Some(ready) = new.or_else(|| Some(&self.databases.get(&database.name)?.ready))
                && let Some(other) = seen.insert(ready.backend.primary_info().primary, &database.name)
            {
                return Err(same_server(other, &database.name));
            }
        }
        Ok(())
    }

    /// Compares one configured database with what is served, and opens it if it is new or changed.
    async fn open_one(
        &self,
        config: &Database,
        certificate: Option<&Tls>,
        if_down: IfDown,
    ) -> Result<Opened, String> {
        let account = config.account()?;
        let served = self.databases.get(&config.name).map(|one| &one.ready);
        let waiting = self.waiting.get(&config.name).map(|(database, _)| database);
        let is_served_as_wanted =
            served.is_some_and(|known| known.config == *config && known.account == account);
        let waits_as_wanted =
            waiting.is_some_and(|known| known.config == *config && known.account == account);
        if is_served_as_wanted || waits_as_wanted {
            return Ok(Opened::Unchanged);
        }

        // Bind its port, connect and run the checks. `reason` says why it cannot be served yet.
        let tenant = config.tenant(certificate)?;
        let is_matched = config.matched_database.is_some();
        let socket = if is_matched { None } else { Some(self.listener(config).await?) };
        let address = socket.as_deref().map_or(Ok(config.listen), address)?;

        // A newly matched database is not opened here. It waits, and its own task opens it at once.
        let reason = if is_matched && served.is_none() {
            NOT_OPENED.to_owned()
        } else {
            match waiting::open(config, &account).await.map(Arc::new) {
                Ok(backend) if served.is_some_and(|known| known.keeps_sessions(config, &backend)) => {
                    return Ok(Opened::Renewed(Box::new(config.clone()), backend));
                }
                Ok(backend) => {
                    // This fails if the listener would refuse every client on another host. Waiting would not fix that fault of
                    // the configuration.
                    if let Err(error) = host_rules::check(config, &account).await {
                        backend.close().await;
                        return Err(error);
                    }
                    match self.claim(config, tenant, &backend, address).await {
                        Ok(ready) => return Ok(Opened::New(Box::new(ready), socket)),
                        Err(reason) => {
                            backend.close().await;
                            reason
                        }
                    }
                }
                Err(error) => error.to_string(),
            }
        };
        if if_down == IfDown::Fail && !is_matched {
            return Err(reason);
        }
        let stop = self.shared.accepting.child_token();
        Ok(Opened::Waiting(WaitingDatabase::new((config.clone(), account), address, reason, stop), socket))
    }

    /// Prepares an opened database. With an embedded coordinator, it takes a lock in the database that keeps out a second proxy
    /// with its own embedded coordinator. A replica needs no such lock. Nor is it taken here if this proxy already serves a
    /// database of the same lineage, as when a reload replaces one: the old backend still holds the lock, so the attempt would
    /// fail. The task `keep` takes it once it is free.
    async fn claim(
        &self,
        config: &Database,
        tenant: String,
        backend: &Arc<Backend>,
        address: SocketAddr,
    ) -> Result<PreparedDatabase, String> {
        let ours = self.databases.values().any(|one| one.ready.backend.lineage() == backend.lineage());
        if self.shared.embedded && !ours && !config.read_only {
            backend.claim().await.map_err(|error| error.to_string())?;
        }
        let account = Account::clone(&backend.account());
        Ok(PreparedDatabase { config: config.clone(), account, tenant, backend: backend.clone(), address })
    }

    /// The change that adds the databases which patterns match now, and removes the dropped ones.
    pub(crate) fn prepare_matches(&self, configured: &[Database]) -> Result<Reconfiguration, String> {
        let wanted = expand(configured, &self.shared.listeners.discovery.listings.borrow())?;
        let known = self.databases.keys().chain(self.waiting.keys());
        let gone = known.filter(|name| wanted.iter().all(|one| one.name != **name)).cloned().collect();
        let mut change = Reconfiguration { gone, ..Reconfiguration::default() };
        for config in wanted {
            if !self.databases.contains_key(&config.name) && !self.waiting.contains_key(&config.name) {
                let account = config.account()?;
                let address = config.listen;
                let stop = self.shared.accepting.child_token();
                change.waiting.push((
                    WaitingDatabase::new((config, account), address, NOT_OPENED.to_owned(), stop),
                    None,
                ));
            }
        }
        Ok(change)
    }

    /// Starts serving waiting databases that have come up, after the same checks as a reload. They are added together, because each
    /// change reopens the stream to the coordinator.
    pub(crate) async fn admit(&mut self, arrivals: Vec<Arrival>, coordinators: &mut Coordinators) {
        let prepared = join_all(
            arrivals.iter().map(|one| self.prepare_arrival(&one.database, &one.backend, coordinators)),
        )
        .await;
        let mut all = Reconfiguration::default();
        for (Arrival { backend, refusal, .. }, change) in arrivals.into_iter().zip(prepared) {
            match change {
                Ok(change) => {
                    all.gone.extend(change.gone);
                    all.new.extend(change.new);
                    tracing::info!(resource = backend.name(), "the database is up and is served now");
                }
                Err(why) => {
                    backend.close().await;
                    // Nobody listens if a reload has removed the database.
                    let _ = refusal.send(why);
                }
            }
        }
        self.change(all, coordinators);
    }

    /// The change that serves a waiting database which has come up, or why it must go on waiting.
    async fn prepare_arrival(
        &self,
        database: &Arc<WaitingDatabase>,
        backend: &Arc<Backend>,
        coordinators: &Coordinators,
    ) -> Result<Reconfiguration, String> {
        let config = &database.config;
        let waits = self.waiting.get(&config.name).filter(|(known, _)| Arc::ptr_eq(known, database));
        let (_, socket) = waits.ok_or("it is no longer configured")?;
        let socket = socket.upgrade();
        host_rules::check(config, &database.account).await?;
        let primary = backend.primary_info().primary;
        if let Some(other) = self.databases.values().find(|one| {
            !(config.read_only || one.ready.config.read_only)
                && one.ready.backend.primary_info().primary == primary
        }) {
            return Err(same_server(&other.ready.config.name, &config.name));
        }
        let ready = self
            .claim(config, config.tenant(coordinators.tls.as_deref())?, backend, database.address)
            .await?;
        let change = Reconfiguration {
            gone: vec![config.name.clone()],
            new: vec![(ready, socket)],
            ..Reconfiguration::default()
        };
        change.accepted_by(coordinators).await
    }

    /// Reuses an open socket with the same address, so that the port never closes during a reload.
    async fn listener(&self, database: &Database) -> Result<Arc<TcpListener>, String> {
        // Port 0 means any free port, so two databases with that setting do not share a socket.
        let same = |known: &Database| {
            known.listen == database.listen && (known.listen.port() != 0 || known.name == database.name)
        };
        let served = self.databases.values().map(|one| (&one.ready.config, &one.listener));
        let open = served.chain(self.waiting.values().map(|(one, listener)| (&one.config, listener)));
        let reused = open.filter(|(known, _)| same(known)).find_map(|(_, listener)| listener.upgrade());
        match reused {
            Some(listener) => Ok(listener),
            None => {
                let key = format!("database '{}': listen", database.name);
                Ok(Arc::new(bind(database.listen, &key).await?))
            }
        }
    }

    /// Applies a prepared change. A removed or replaced database stops accepting clients at once. Its sessions drain in the
    /// background, while its replacement already serves.
    pub(crate) fn change(&mut self, mut change: Reconfiguration, coordinators: &mut Coordinators) {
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
        // `joining` has listed the tenant of every new database, so each has a connection by now.
        for (ready, listener) in change.new {
            if let Some(connection) = coordinators.open.get(&ready.tenant) {
                self.databases
                    .insert(ready.config.name.clone(), self.begin(ready, listener, connection.clone()));
            }
        }
        for (one, listener) in change.waiting {
            self.waiting.insert(one.config.name.clone(), (one.clone(), downgrade(&listener)));
            one.start(listener, self.shared.arrivals.clone());
        }
        self.publish(coordinators);
    }

    /// Shows the current databases and coordinator connections to the HTTP endpoints.
    pub(crate) fn publish(&self, coordinators: &Coordinators) {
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

    /// Starts serving a database: builds the state that its sessions share, starts its background tasks, and accepts clients.
    fn begin(
        &self,
        ready: PreparedDatabase,
        listener: Socket,
        connection: Arc<TenantConnection>,
    ) -> ServedDatabase {
        let shared = &self.shared;
        let closing = shared.accepting.child_token();
        let stop = shared.stop.child_token();
        let backend = ready.backend.clone();
        let sessions = Arc::new(SessionCounter::default());
        let monitor = Arc::new(DeadlockMonitor::new(backend.name(), connection.client.clone()));
        let resource = Arc::new(Resource {
            backend: backend.clone(),
            coordinator: connection.client.clone(),

            rollback_signals: shared.rollback_signals.clone(),
            failed_reads: Default::default(),

            max_rows: shared.max_rows,
            checks_writes: ready.config.checks_writes(),
            rules: ready.config.write_rules(),
            lock_wait: shared.lock_wait,
            undecided: UndecidedRows::new(backend.clone(), connection.client.clone()),
            enlistment: Arc::default(),
            ddl: DdlWatch::new(connection.client.closed_tables(backend.name()), backend.clone()),
            monitor: monitor.clone(),
        });

        self.start_tasks(&ready.config, &resource, &stop);
        connection.watch(monitor, backend);

        // Accept clients. The `None` says that this listener replaces no earlier one.
        let accepting =
            shared.listeners.add(&ready.config, resource, sessions.clone(), closing.clone(), None);
        let weak_listener = downgrade(&listener);
        let accepting = accept(accepting, listener, &stop);
        ServedDatabase { ready, accepting, listener: weak_listener, connection, sessions, closing, stop }
    }

    /// Starts the background tasks of a database. Each ends at `stop`, and is restarted after a panic. The health page counts
    /// panics by task name, so the names must stay.
    fn start_tasks(&self, config: &Database, resource: &Arc<Resource>, stop: &CancellationToken) {
        let backend = &resource.backend;
        let tasks = Tasks { resource, stop };

        // Hold a lease on the list of enlisted tables, so that local writes to other tables need no lock check.
        tasks.start("lease", |resource| resource.keep_lease());

        // Cache the undo records of undecided branches, whose images statements may ask for.
        tasks.start("records of rollbacks", |resource| resource.keep_records());

        // From here on, each new primary is reported to the coordinator before the proxy uses it.
        if !backend.is_read_only() {
            backend.announce_to(resource.coordinator.clone());
        }

        // Watch which server is the primary, whether the database was restored, and whether only this proxy is cut off from the
        // leader.
        let claims = self.shared.embedded && !backend.is_read_only();
        tasks.start("primary monitor", move |resource| {
            watch(resource.backend.clone(), resource.coordinator.clone(), resource.monitor.clone(), claims)
        });
        tasks.start("restore monitor", |resource| {
            watch_progress(resource.backend.clone(), resource.coordinator.clone())
        });
        tasks.start("peer monitor", |resource| {
            watch_peers(resource.backend.clone(), resource.coordinator.clone())
        });
        if config.also_serve.is_some() {
            let discovery = self.shared.listeners.discovery.clone();
            tasks
                .start("database discovery", move |resource| discovery.clone().run(resource.backend.clone()));
        }

        // Notice DDL that has bypassed the proxy.
        tasks.start("catalog monitor", |resource| watch_catalog(resource.backend.clone()));

        // Deliver the messages that transactions have left in the *outbox* table.
        tasks.start("outbox", |resource| async move {
            let backend = &resource.backend;
            backend.on_each_primary(|| outbox::run(backend.clone(), resource.coordinator.clone())).await
        });

        // Keep the lock that `claim` has taken.
        if claims {
            tasks.start("embedded coordinator claim", |resource| keep(resource.backend.clone()));
        }
        tasks.start("deadlock monitor", |resource| resource.monitor.clone().watch(resource.backend.clone()));
    }

    /// ` name=address` for each database, in the order of the configuration file. The proxy prints that when it is ready.
    pub(crate) fn addresses(&self, order: &[Database]) -> Result<String, String> {
        let of = |database: &Database| {
            let served = self.databases.get(&database.name).map(|one| one.ready.address);
            let address = served.or_else(|| self.waiting.get(&database.name).map(|(one, _)| one.address));
            Ok(format!(" {}={}", database.name, address.ok_or("a database is not served")?))
        };
        order.iter().map(of).collect()
    }

    /// At shutdown, waits a limited time until the undo records of committed transactions are deleted. Another cluster of
    /// coordinators could not take these databases over otherwise, since it would not know those transactions.
    pub(crate) async fn flush_deletions(&self) {
        let writable = self
            .databases
            .values()
            .filter(|one| !one.ready.config.read_only && one.connection.client.connected());
        join_all(writable.map(|one| await_deletions(&one.ready.backend, &one.connection.client))).await;
    }

    /// Closes the service connections.
    pub(crate) async fn close(&self) {
        for one in self.databases.values() {
            one.ready.backend.close().await;
        }
    }
}

/// Starts the background tasks of one database.
struct Tasks<'a> {
    resource: &'a Arc<Resource>,
    stop: &'a CancellationToken,
}

impl Tasks<'_> {
    /// Runs the task that `make` returns until `stop`, and makes a new one after a panic.
    fn start<F>(&self, name: &'static str, make: impl Fn(Arc<Resource>) -> F + Send + Sync + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let resource = self.resource.clone();
        keep_running(name, self.stop, move || make(resource.clone()));
    }
}

/// Accepts clients on the socket, if there is one, until the returned guard is dropped.
fn accept(listener: Arc<Listener>, socket: Socket, stop: &CancellationToken) -> (Arc<Listener>, DropGuard) {
    let serving = listener.clone();
    let stop = stop.child_token();
    if let Some(socket) = socket {
        keep_running("listener", &stop, move || serving.clone().serve(socket.clone()));
    }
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
    /// Gives the running database the credentials, certificates and limits with which `tried` has connected. Its sessions go on.
    fn renew(&mut self, config: Database, tried: &Backend) {
        self.ready.backend.reconnect_like(tried);
        let (listener, _) = &self.accepting;
        self.accepting = accept(listener.renewed(&config), self.listener.upgrade(), &self.stop);
        self.ready.config = config;
        self.ready.account = Account::clone(&tried.account());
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

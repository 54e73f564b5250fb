//! The databases that are served, and how they change while others go on.
//!
//! The start is a change from none to all. Whatever may fail is done in [`Served::prepare`], before anything changes.

use super::{
    address, bind,
    coordinators::{Line, Lines, until},
    http::Shown,
    listener::{Frontend, Listener},
    monitor::{watch, watch_definitions},
};
use crate::{
    backend::{Backend, Claim, keep},
    config::{Account, Database},
    isolation::{deadlock::Statements, read_committed::Marks},
    metrics::sessions::Metrics,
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
pub struct Common {
    /// For clients that want TLS: MySQL's, and PostgreSQL's.
    pub acceptors: (Option<TlsAcceptor>, Option<TlsAcceptor>),
    /// For databases that have TLS.
    pub connector: TlsConnector,
    /// Who is bound to which transaction.
    pub rollback_signals: Arc<RollbackSignals>,
    /// For passwords of clients without TLS.
    pub password_key: Arc<PasswordKey>,
    /// All sessions.
    pub metrics: Arc<Metrics>,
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
    pub alone: bool,
    /// For the pages.
    pub shown: watch::Sender<Shown>,
}

/// The databases.
pub struct Served {
    common: Common,
    databases: BTreeMap<String, One>,
}

/// A database that can be served: it is reached and fit, and there is a port for its clients.
struct Ready {
    config: Database,
    account: Account,
    tenant: String,
    backend: Arc<Backend>,
    claim: Option<Claim>,
    /// Where clients come in, port 0 replaced.
    address: SocketAddr,
}

struct One {
    ready: Ready,
    /// Its entrance's, which closes it: nobody is to wait at a door that will not be opened.
    listener: Weak<TcpListener>,
    line: Arc<Line>,
    sessions: Arc<Metrics>,
    /// Ends its entrance, and its sessions between local transactions.
    closing: CancellationToken,
    /// Ends what runs beside.
    stop: CancellationToken,
}

/// What is to be changed.
pub struct Change {
    gone: Vec<String>,
    new: Vec<(Ready, Arc<TcpListener>)>,
}

impl Change {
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

async fn close(new: Vec<(Ready, Arc<TcpListener>)>) {
    for (ready, _) in new {
        drop(ready.claim);
        ready.backend.close().await;
    }
}

impl Served {
    /// None yet.
    pub fn new(common: Common) -> Self {
        Self { common, databases: BTreeMap::new() }
    }

    /// Opens what is new or otherwise than it was. Nothing has changed when this fails.
    pub async fn prepare(&self, wanted: &[Database], certificate: Option<&Tls>) -> Result<Change, String> {
        let mut new = Vec::new();
        match self.open(wanted, certificate, &mut new).await {
            Ok(()) => {
                let stays = |name: &String| {
                    wanted.iter().any(|d| d.name == *name) && !new.iter().any(|(r, _)| r.config.name == *name)
                };
                let gone = self.databases.keys().filter(|name| !stays(name)).cloned().collect();
                Ok(Change { gone, new })
            }
            Err(error) => {
                close(new).await;
                Err(error)
            }
        }
    }

    /// The same while others are served, whom the coordinator must not turn away for what is new.
    pub async fn prepare_beside(&self, wanted: &[Database], lines: &Lines) -> Result<Change, String> {
        let change = self.prepare(wanted, lines.tls.as_deref()).await?;
        for (tenant, backends) in change.joining() {
            if let Err(why) = lines.accept(&tenant, &backends).await {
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
        new: &mut Vec<(Ready, Arc<TcpListener>)>,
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
                    let claim = match self.common.alone && !ours() {
                        true => backend.claim().await.map_err(|e| e.to_string())?,
                        false => None,
                    };
                    let config = database.clone();
                    let address = address(&listener)?;
                    let ready = Ready { config, account, tenant, backend: backend.clone(), claim, address };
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
        let same = |one: &&One| {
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
    pub fn change(&mut self, change: Change, lines: &mut Lines) {
        for one in change.gone.iter().filter_map(|name| self.databases.remove(name)) {
            one.closing.cancel();
            let drain = self.common.drain;
            tasks::spawn("a database that is served no more", async move { one.retire(drain).await });
        }
        for (tenant, backends) in change.joining() {
            lines.join(&tenant, backends);
        }
        for (ready, listener) in change.new {
            if let Some(line) = lines.open.get(&ready.tenant) {
                self.databases.insert(ready.config.name.clone(), self.begin(ready, listener, line.clone()));
            }
        }
        let coordinators = lines.open.values().map(|line| line.client.clone()).collect();
        let backends =
            self.databases.values().map(|one| (one.ready.backend.clone(), one.ready.address)).collect();
        self.common.shown.send_replace(Shown { coordinators, backends });
    }

    fn begin(&self, mut ready: Ready, listener: Arc<TcpListener>, line: Arc<Line>) -> One {
        let common = &self.common;
        let (closing, stop) = (common.accepting.child_token(), common.stop.child_token());
        let (backend, sessions) = (ready.backend.clone(), Arc::new(Metrics::default()));
        let running = Arc::new(Statements::new(backend.name(), line.client.clone()));
        let resource = Arc::new(Resource {
            backend: backend.clone(),
            coordinator: line.client.clone(),

            rollback_signals: common.rollback_signals.clone(),

            max_rows: common.max_rows,
            guards: ready.config.guards(),
            lock_wait: common.lock_wait,
            marks: Marks::default(),
            running: running.clone(),
            crowds: Arc::default(),
        });
        // A session may want to read only what is decided within a local transaction that it has begun before.
        let marked = resource.clone();
        let mark = async move { marked.refresh_mark(false).await };
        tasks::spawn("first mark of undone rows", until(stop.clone(), mark));
        backend.announce_to(line.client.clone());
        let primary = watch(backend.clone(), line.client.clone());
        tasks::spawn("watch of a primary", until(stop.clone(), primary));
        tasks::spawn("watch of definitions", until(stop.clone(), watch_definitions(backend.clone())));
        if common.alone {
            let claim = keep(backend.clone(), ready.claim.take());
            tasks::spawn("claim on a database", until(stop.clone(), claim));
        }
        let waits = running.clone().watch(backend.clone());
        tasks::spawn("watch of waiting statements", until(stop.clone(), waits));
        line.watch(running, backend.clone());
        let ((mysql_tls, postgres_tls), connector) = (common.acceptors.clone(), common.connector.clone());
        let frontend = match backend.mysql() {
            Some(backend) => {
                let key = common.password_key.clone();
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
        let entrance =
            Listener { frontend, all_sessions: common.metrics.clone(), sessions: sessions.clone() };
        let door = Arc::downgrade(&listener);
        tasks::spawn("listener", entrance.serve(listener, closing.clone()));
        One { ready, listener: door, line, sessions, closing, stop }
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

impl One {
    /// Lets its sessions finish, leaves its undo to other proxies, and closes.
    async fn retire(self, drain: Duration) {
        let Self { ready: Ready { backend, address, .. }, line, sessions, stop, .. } = self;
        let resource = backend.name();
        if !sessions.wait_for_sessions(drain).await {
            tracing::warn!(
                resource,
                sessions = sessions.open(),
                "some sessions go on with the former database"
            );
        }
        line.leave(&backend);
        stop.cancel();
        backend.close().await;
        tracing::info!(resource, %address, "served no more as it was");
    }
}

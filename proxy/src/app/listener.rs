//! The listeners: each accepts the connections of one database, and runs a session task for each.
//!
//! The listener that a client connects to is its *entry*. A PostgreSQL client names its database at login, which may be another
//! one than the entry's. The client is then handed to a *sibling*: the listener of that database on the same server.
//!
//! A `Resource` is the state that all sessions of one database share, and a *frontend* logs its clients in. A *section* is one
//! `[[database]]` of the configuration, and its *pattern* (`also_serve`) matches further databases of the same server.
//!
//! An `Account` is a database's address with the service account's login. A `Route` has what the logins of one database need: the
//! access rules, the connection limits, TLS and the way to the server.

use super::discovery::Discovery;
use atone_protocol::socket;
use atone_proxy_branch::resource::Resource;
use atone_proxy_config::{Account, Config, Database};
use atone_proxy_database::Finding;
use atone_proxy_io::{
    activity::{Activity, Registry},
    metrics::sessions::SessionCounter,
    net::{
        client_tls::ClientTls,
        password_key::PasswordKey,
        route::{Origin, Route},
    },
    tasks,
};
use atone_proxy_mysql as mysql;
use atone_proxy_postgres as postgres;
use atone_proxy_postgres::Request;
use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Notify,
};
use tokio_util::sync::CancellationToken;

/// How long a client waits for a database that a pattern matches, but that is not served yet.
const NEW_DATABASE_WAIT: Duration = Duration::from_secs(10);

/// What the listeners of all databases share.
pub(crate) struct Listeners {
    pub tls: Option<Arc<ClientTls>>,
    /// The RSA key with which a MySQL client without TLS encrypts its password for the proxy.
    password_key: Arc<PasswordKey>,
    /// Counts the sessions of the whole proxy.
    all_sessions: Arc<SessionCounter>,
    /// Lists them for operators.
    pub registry: Arc<Registry>,
    directory: Mutex<Directory>,
    /// Signals a new listener in the directory.
    added: Notify,
    /// Finds the databases that the patterns match.
    pub discovery: Arc<Discovery>,
}

/// Finds the database that a PostgreSQL client names, whichever listener it came through.
struct Directory {
    /// The oldest first.
    listeners: Vec<Weak<Listener>>,
    /// The configured databases that have no listener yet, by name.
    expected: Vec<(String, Account)>,
    /// The sections with `also_serve`.
    patterns: Vec<(Database, Account)>,
}

fn with_patterns(databases: &[Database]) -> Vec<(Database, Account)> {
    let sections = databases.iter().filter(|section| section.also_serve.is_some());
    // The check of the configuration has refused an invalid account.
    sections.filter_map(|section| Some((section.clone(), section.account().ok()?))).collect()
}

impl Listeners {
    pub(crate) fn new(config: &Config, all_sessions: Arc<SessionCounter>) -> Result<Self, String> {
        let tls = ClientTls::new(config)?.map(Arc::new);
        let expected =
            config.databases.iter().filter_map(|one| Some((one.name.clone(), one.account().ok()?)));
        let directory = Mutex::new(Directory {
            listeners: Vec::new(),
            expected: expected.collect(),
            patterns: with_patterns(&config.databases),
        });
        Ok(Self {
            tls,
            password_key: Arc::default(),
            all_sessions,
            registry: Arc::default(),
            directory,
            added: Notify::new(),
            discovery: Arc::default(),
        })
    }

    /// The `doctor` check of the certificate for clients.
    pub(crate) fn diagnose_certificate(config: &Config) -> Finding {
        match (config.tls.enabled, &config.tls.certificate, &config.tls.key) {
            (Some(false), ..) => Finding::Note("[tls]: clients are not offered TLS".into()),
            (_, Some(certificate), Some(key)) => ClientTls::load(certificate, key)
                .map_or_else(Finding::Fail, |_| Finding::Pass("[tls]: clients are offered TLS".into())),
            _ => Finding::Pass("[tls]: clients are offered TLS, with a self-signed certificate".into()),
        }
    }

    /// Reads the certificate for clients again.
    pub(crate) fn renew_certificate(&self) -> Result<(), String> {
        self.tls.as_deref().map_or(Ok(()), ClientTls::renew)
    }

    /// Takes over the patterns of a reloaded configuration, and stops expecting the databases that it has removed.
    pub(crate) fn reloaded(&self, databases: &[Database]) {
        self.directory().patterns = with_patterns(databases);
        self.directory().expected.retain(|(name, _)| databases.iter().any(|database| database.name == *name));
    }

    fn directory(&self) -> MutexGuard<'_, Directory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates the listener of a database, and enters it in the directory. After `stop`, its sessions end as soon as they are
    /// between local transactions. `previous` is the listener that it replaces in a reload.
    pub(crate) fn add(
        self: &Arc<Self>,
        config: &Database,
        resource: Arc<Resource>,
        sessions: Arc<SessionCounter>,
        stop: CancellationToken,
        previous: Option<&Listener>,
    ) -> Arc<Listener> {
        let account = resource.backend.account();
        if let Some(warning) = &account.warning {
            tracing::warn!(resource = config.name, "{warning}");
        }
        let route = Route::new(config, &account, self.tls.clone(), previous.map(Listener::route));
        let frontend = match resource.backend.mysql().cloned() {
            Some(backend) => Frontend::MySql(Arc::new(mysql::Frontend::new(
                resource,
                backend,
                self.password_key.clone(),
                route,
            ))),
            None => Frontend::Postgres(Arc::new(postgres::Frontend::new(resource, route))),
        };
        let listener = Arc::new(Listener { frontend, shared: self.clone(), sessions, stop });
        let mut directory = self.directory();
        directory.expected.retain(|(name, _)| *name != config.name);
        directory.listeners.retain(|known| known.strong_count() > 0);
        directory.listeners.push(Arc::downgrade(&listener));
        self.added.notify_waiters();
        listener
    }

    /// The newest listener on the same PostgreSQL server as `entry` that is `wanted`.
    fn sibling(
        &self,
        entry: &postgres::Frontend,
        wanted: impl Fn(&postgres::Frontend) -> bool,
    ) -> Option<(Arc<Listener>, Arc<postgres::Frontend>)> {
        let listeners: Vec<_> = self.directory().listeners.iter().filter_map(Weak::upgrade).collect();
        listeners.into_iter().rev().find_map(|listener| match &listener.frontend {
            Frontend::Postgres(frontend) if wanted(frontend) && frontend.shares_server_with(entry) => {
                Some((listener.clone(), frontend.clone()))
            }
            Frontend::Postgres(_) | Frontend::MySql(_) => None,
        })
    }

    /// The name of the section whose pattern matches this database of the server behind `entry`.
    fn matching_section(&self, entry: &postgres::Frontend, database: &str) -> Option<String> {
        let ours = entry.resource.backend.account();
        let directory = self.directory();
        let mut of_server =
            directory.patterns.iter().filter(|(_, other)| other.host == ours.host && other.port == ours.port);
        of_server.find(|(section, _)| section.also_serves(database)).map(|(section, _)| section.name.clone())
    }

    /// Waits until a database that a section's pattern matches is served. `None` if it does not exist.
    async fn await_matched(
        &self,
        entry: &postgres::Frontend,
        section: &str,
        database: &str,
    ) -> Option<(Arc<Listener>, Arc<postgres::Frontend>)> {
        if !self.discovery.exists(section, database).await {
            return None;
        }
        loop {
            let added = self.added.notified();
            if let Some(found) =
                self.sibling(entry, |frontend| frontend.resource.backend.database() == database)
            {
                return Some(found);
            }
            added.await;
        }
    }

    /// Whether this database of the server behind `entry` is configured but not served yet.
    fn expects(&self, entry: &postgres::Frontend, database: &str) -> bool {
        let ours = entry.resource.backend.account();
        let same = |other: &Account| {
            (&other.host, other.port, &*other.database) == (&ours.host, ours.port, database)
        };
        self.directory().expected.iter().any(|(_, account)| same(account))
    }
}

/// The protocol that a listener speaks.
enum Frontend {
    MySql(Arc<mysql::Frontend>),
    Postgres(Arc<postgres::Frontend>),
}

/// Accepts the clients of one database.
pub(crate) struct Listener {
    frontend: Frontend,
    shared: Arc<Listeners>,
    /// Counts the sessions of this database.
    sessions: Arc<SessionCounter>,
    stop: CancellationToken,
}

impl Listener {
    fn route(&self) -> &Route {
        match &self.frontend {
            Frontend::MySql(frontend) => &frontend.route,
            Frontend::Postgres(frontend) => &frontend.route,
        }
    }

    /// A listener for the same resource, with new certificates and limits.
    pub(crate) fn renewed(&self, config: &Database) -> Arc<Self> {
        let resource = match &self.frontend {
            Frontend::MySql(frontend) => &frontend.resource,
            Frontend::Postgres(frontend) => &frontend.resource,
        };
        self.shared.add(config, resource.clone(), self.sessions.clone(), self.stop.clone(), Some(self))
    }

    /// Accepts clients until it is stopped.
    pub(crate) async fn serve(self: Arc<Self>, socket: Arc<TcpListener>) {
        loop {
            let accepted = tokio::select! {
                () = self.stop.cancelled() => return,
                accepted = socket.accept() => accepted,
            };
            match accepted {
                Ok((client, _)) => {
                    let this = self.clone();
                    tasks::spawn("session", async move {
                        this.connection(client).await;
                    });
                }
                Err(error) => {
                    // Usually out of file descriptors. Open sessions continue, and new ones wait.
                    tracing::error!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Logs a client in, and runs its session to the end. `None`: there was no session.
    async fn connection(self: Arc<Self>, mut client: TcpStream) -> Option<()> {
        socket::configure(&client);

        // Both describe the client's address, which a load balancer's PROXY header may give. The login uses `origin`, and
        // operators see `peer`.
        let (origin, peer) = self.route().origin(&mut client).await?;
        match &self.frontend {
            Frontend::MySql(frontend) => {
                // `_ticket` counts the session against the connection limits until it ends.
                let (session, _ticket) = frontend.accept(client, origin).await?;
                self.run(session.activity().clone(), peer, session.run(self.stop.clone())).await;
                Some(())
            }
            Frontend::Postgres(entry) => Box::pin(self.postgres(entry, client, origin, peer)).await,
        }
    }

    /// Serves a PostgreSQL client. One that names another configured database of this server is served as that resource.
    /// Otherwise its writes would bypass that resource's global locks. A database that is neither configured nor matched stays
    /// with the entry.
    async fn postgres(
        self: &Arc<Self>,
        entry: &Arc<postgres::Frontend>,
        client: TcpStream,
        origin: Origin,
        peer: SocketAddr,
    ) -> Option<()> {
        // The client's first message is a cancel request, or asks for a session. The `applicant` is such a client before its
        // login.
        let (request, arrival) = entry.request(client, origin).await?;
        let applicant = match request {
            Request::Session(applicant) => applicant,
            Request::Cancel(key, mut client) => {
                // The session to cancel may have been handed to a sibling.
                let owner = self.shared.sibling(entry, |frontend| frontend.cancels.knows(&key));
                owner.as_ref().map_or(entry, |(_, frontend)| frontend).cancels.forward(&key).await;
                // libpq reports an error unless TLS is shut down.
                client.close().await;
                return None;
            }
        };

        // Find the listener of the database that the client has named.
        let serves =
            |frontend: &postgres::Frontend| frontend.resource.backend.database() == applicant.database();
        let mut sibling = if serves(entry) { None } else { self.shared.sibling(entry, serves) };
        if sibling.is_none() && !serves(entry) {
            // A database that should be protected is never relayed without protection.
            let section = self.shared.matching_section(entry, applicant.database());
            if let Some(section) = &section {
                let served = self.shared.await_matched(entry, section, applicant.database());
                sibling = tokio::time::timeout(NEW_DATABASE_WAIT, served).await.unwrap_or_default();
            }
            if sibling.is_none() && (section.is_some() || self.shared.expects(entry, applicant.database())) {
                applicant.refuse_as_unavailable().await;
                return None;
            }
        }
        let (listener, frontend) = sibling.unwrap_or_else(|| (self.clone(), entry.clone()));

        // `arrival` has counted the client against the entry's connection limits. From here the chosen frontend counts it.
        drop(arrival);
        let (session, _ticket) = frontend.accept(applicant, origin).await?;
        listener.run(session.activity().clone(), peer, session.run(listener.stop.clone())).await;
        Some(())
    }

    /// Runs a session, which is counted and listed for operators meanwhile.
    async fn run(&self, activity: Arc<Activity>, peer: SocketAddr, session: impl Future<Output = ()>) {
        let _counted = (self.shared.all_sessions.session(), self.sessions.session());
        let _listed = self.shared.registry.add(activity, peer);
        session.await;
    }
}

//! Connections to the coordinator, one per tenant. Usually there is only the unnamed default tenant.
//! Databases are added to and removed from a connection while it is open.
//!
//! A *tenant* is a group of databases whose transactions are kept apart from those of other groups. A `Backend` is the service
//! account's access to one database, and `Backends` maps names to them. A connection *announces* its databases to the
//! coordinator, which then sends it their phase-two tasks. The protocol calls a database a `resource`.
//!
//! Each database records the cluster that serves it and a position in that cluster's log. The proxy compares a leader with that
//! record before it trusts it, and so notices a coordinator that was started empty or restored from an old backup.

use atone_protocol::{
    Resource as Announced, embedded::Embedded, log_position::LogVerifier, primaries::Evidence, tls::Tls,
};
use atone_proxy_config::CommitBy;
use atone_proxy_coordinator_client::{Client, ClientOptions, client::accepts};
use atone_proxy_database::Backend;
use atone_proxy_gateway::UnroutedRequests;
use atone_proxy_io::{activity::Registry, tasks};
use atone_proxy_isolation::deadlock::{DeadlockMonitor, MonitoredDatabases, serve_requests};
use atone_proxy_phase_two::{Backends, RollbackSignals, Runner};
use futures_util::future::try_join_all;
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The connections of all tenants.
pub(crate) struct Coordinators {
    pub addresses: Vec<String>,
    /// Calls the coordinator without a socket, if it runs in this process.
    pub embedded: Option<Embedded>,
    /// With `Creator`, only the account that has begun a transaction may commit it.
    pub commit_by: CommitBy,
    /// This proxy's client certificate.
    pub tls: Option<Arc<Tls>>,
    /// Tells the sessions of a transaction that it is rolling back.
    pub rollback_signals: Arc<RollbackSignals>,
    /// The proxy's client sessions, which an operator can list and kill through the coordinator.
    pub sessions: Arc<Registry>,
    /// Closes the connections.
    pub stop: CancellationToken,
    /// The open connections, by tenant.
    pub open: BTreeMap<String, Arc<TenantConnection>>,
}

/// A tenant's connection.
pub(crate) struct TenantConnection {
    pub client: Client,
    /// Counts the writing HTTP requests that match no route of the tenant's *gateways*, and so get no global transaction. A
    /// gateway is an HTTP proxy that begins one for each request on a route. `atone coverage` reports these counts.
    pub unrouted: Arc<UnroutedRequests>,
    /// The databases that it announces, and whose phase-two tasks it runs.
    served: watch::Sender<Backends>,
    /// Their deadlock monitors. Each reports its database's waits for row locks, so that the coordinator can find cycles across
    /// databases.
    watched: watch::Sender<MonitoredDatabases>,
}

impl Coordinators {
    /// Starts serving these databases of a tenant, replacing any with the same names.
    pub(crate) fn join(&mut self, tenant: &str, backends: Backends) -> Arc<TenantConnection> {
        if let Some(connection) = self.open.get(tenant) {
            connection.change(|served| served.extend(backends));

            // The new databases have not been compared with the leader's log yet. This reopens the stream, and repeats that
            // check.
            connection.client.reverify();
            return connection.clone();
        }

        // The tenant has no connection yet. Create its client, and the handlers for the coordinator's requests. `phase_two` and
        // `deadlock_requests` are the queues of those requests, and `driver` runs the connection.
        let (client, mut phase_two, mut deadlock_requests, mut driver) =
            Client::with_driver(self.options(tenant, announced(&backends)));
        // `served` publishes the tenant's databases, and the handlers read them through clones of its receiver, `now`. `watched`
        // and `known` are the same pair for the deadlock monitors.
        let ((served, now), (watched, known)) =
            (watch::channel(backends), watch::channel(MonitoredDatabases::new()));
        self.embedded.iter().for_each(|embedded| client.set_embedded(embedded.clone()));
        if self.commit_by == CommitBy::Creator {
            client.restrict_commits();
        }
        client.set_verifier(witness(now.clone()));

        // Operators ask through the coordinator for three things: the client sessions, the counts of writes for `atone coverage`,
        // and the undelivered messages in the databases' outbox tables.
        let sessions = self.sessions.clone();
        let own = now.clone();
        client.set_session_handler(Box::new(move |request| {
            sessions.answer(request, |resource| own.borrow().contains_key(resource))
        }));
        let unrouted = Arc::new(UnroutedRequests::default());
        let own = now.clone();
        let requests = unrouted.clone();
        client.set_coverage_handler(Box::new(move || {
            let backends = own.borrow();
            let writes = backends.values().flat_map(|backend| backend.write_counts().list(backend.name()));
            writes.chain(requests.list()).collect()
        }));

        // The client owns this handler, so the handler gets a weak handle that does not keep the connection open.
        let coordinator = client.downgrade();
        let own = now.clone();
        client.set_outbox_handler(Box::new(move |request| {
            if let Some(coordinator) = coordinator() {
                tasks::spawn(
                    "outbox request",
                    atone_proxy_phase_two::outbox::answer(own.borrow().clone(), coordinator, request),
                );
            }
        }));

        // Start its tasks. Each of the three is restarted after a panic, and keeps its queue.
        let drive =
            async move { while tasks::needs_restart("coordinator connection", driver.run()).await {} };
        tasks::spawn("coordinator connection", until(self.stop.clone(), drive));
        let mut runner = Runner::new(client.clone(), now, self.rollback_signals.clone());
        let run = async move { while tasks::needs_restart("phase two", runner.run(&mut phase_two)).await {} };
        tasks::spawn("phase two", until(self.stop.clone(), run));
        let serve = async move {
            while tasks::needs_restart("deadlock requests", serve_requests(&mut deadlock_requests, &known))
                .await
            {}
        };
        tasks::spawn("deadlock requests", until(self.stop.clone(), serve));
        let connection = Arc::new(TenantConnection { client, unrouted, served, watched });
        self.open.insert(tenant.to_owned(), connection.clone());
        connection
    }

    /// Gives up each connection's *lease*, the time for which it may trust its copy of the global locks. Otherwise the other
    /// proxies' commits would wait until the leases expire.
    pub(crate) async fn return_leases(&self) {
        futures_util::future::join_all(self.open.values().map(|one| one.client.return_lease())).await;
    }

    /// The connection of a tenant, which may have no database here.
    pub(crate) fn connection(&mut self, tenant: &str) -> Arc<TenantConnection> {
        let open = self.open.get(tenant).cloned();
        open.unwrap_or_else(|| self.join(tenant, Backends::new()))
    }

    /// Checks that the coordinator would accept these databases, because one refused database makes it refuse the whole
    /// connection. A name that is already served is left out. The coordinator refuses two different databases under one name, so
    /// the new one could clash with the one that it is about to replace.
    pub(crate) async fn accept(&self, tenant: &str, backends: &Backends) -> Result<(), String> {
        let mut resources = announced(backends);
        if let Some(connection) = self.open.get(tenant) {
            resources.retain(|resource| !connection.served.borrow().contains_key(&resource.name));
        }
        // This is only a trial connection, so it must not report a server. The leader could take that report for a failover.
        resources.iter_mut().for_each(|resource| resource.primary.clear());

        // If no leader answers, nothing can be checked. Otherwise each database must also accept that leader's log.
        if let Some(log) = accepts(&self.options(tenant, resources), self.embedded.as_ref()).await? {
            try_join_all(backends.values().map(|backend| backend.check_coordinators(&log))).await?;
        }
        Ok(())
    }

    fn options(&self, tenant: &str, resources: Vec<Announced>) -> ClientOptions {
        ClientOptions {
            coordinators: self.addresses.clone(),
            proxy: proxy_name(),
            resources,
            tls: self.tls.clone(),
            tenant: tenant.to_owned(),
        }
    }
}

impl TenantConnection {
    /// Changes the served databases, and announces the new set to the coordinator.
    fn change(&self, change: impl FnOnce(&mut Backends)) {
        self.served.send_modify(change);
        let resources = announced(&self.served.borrow());
        self.client.serve(&resources);
    }

    /// Registers a database's deadlock monitor, so that it gets the coordinator's requests.
    pub(crate) fn watch(&self, monitor: Arc<DeadlockMonitor>, backend: Arc<Backend>) {
        self.watched.send_modify(|all| drop(all.insert(backend.name().to_owned(), (monitor, backend))));
    }

    /// Stops serving a database, unless another has replaced it under the same name.
    pub(crate) fn leave(&self, backend: &Arc<Backend>) {
        self.watched.send_modify(|all| all.retain(|_, (_, other)| !Arc::ptr_eq(other, backend)));
        let there = self.served.borrow().get(backend.name()).is_some_and(|other| Arc::ptr_eq(other, backend));
        if there {
            self.change(|served| drop(served.remove(backend.name())));
        }
    }
}

/// The name by which the coordinator shows this proxy. It has the host name, because in containers every proxy has the same
/// process id.
fn proxy_name() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").map(|name| format!("@{}", name.trim()));
    format!("atone-proxy-{}{}", std::process::id(), host.unwrap_or_default())
}

/// Returns the verifier that the client runs before it uses a stream. It checks the leader's log position against the one that
/// each database has recorded, and then has the databases trust that leader.
fn witness(served: watch::Receiver<Backends>) -> LogVerifier {
    Box::new(move |log| {
        let backends = served.borrow().clone();
        Box::pin(async move {
            // No database adopts the coordinator until all of them accept it.
            try_join_all(backends.values().map(|backend| backend.check_coordinators(&log))).await?;
            try_join_all(backends.values().map(|backend| backend.trust(&log))).await.map(drop)
        })
    })
}

/// The databases, as the proxy describes them to the coordinator. `primary` identifies the server at the database's address, and
/// `unusable` says that it is read-only or fails the proxy's checks. `lineage` is the id that the database keeps across
/// failovers. `settings` are those in which all proxies of a database should agree.
fn announced(backends: &Backends) -> Vec<Announced> {
    let announced = |backend: &Arc<Backend>| Announced {
        name: backend.name().to_owned(),
        primary: backend.primary_info().primary.to_string(),
        lineage: Some(backend.lineage()),
        address: backend.address(),
        evidence: Evidence { unusable: backend.primary_info().refused.is_some(), ..Evidence::default() },
        settings: backend.rules().safety_settings(),
    };
    backends.values().map(announced).collect()
}

/// Runs a task until `stop` is cancelled.
pub(crate) async fn until(stop: CancellationToken, task: impl Future<Output = ()>) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = task => {}
    }
}

/// Spawns a background task that runs until `stop` is cancelled, and is started again if it panics.
pub(crate) fn keep_running<F: Future<Output = ()> + Send + 'static>(
    name: &'static str,
    stop: &CancellationToken,
    mut start: impl FnMut() -> F + Send + 'static,
) {
    tasks::spawn(
        name,
        until(stop.clone(), async move { while tasks::needs_restart(name, start()).await {} }),
    );
}

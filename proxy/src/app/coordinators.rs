//! The connections to the coordinator: one for each tenant, since all that comes by one is about his transactions. Mostly there
//! is one tenant, who has no name. Databases join and leave them while they are open.

use crate::{
    backend::Backend,
    isolation::deadlock::{DeadlockMonitor, MonitoredDatabases, serve_requests},
    phase_two::{Backends, RollbackSignals, Runner},
    tasks,
};
use atone_protocol::{
    Client, ClientOptions, Resource as Announced,
    client::{Witness, accepts},
    tls::Tls,
};
use futures_util::future::try_join_all;
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// All of them.
pub struct Coordinators {
    /// The coordinators' addresses.
    pub addresses: Vec<String>,
    /// This proxy's certificate.
    pub tls: Option<Arc<Tls>>,
    /// Who is bound to which transaction.
    pub rollback_signals: Arc<RollbackSignals>,
    /// Ends them.
    pub stop: CancellationToken,
    /// By tenant.
    pub open: BTreeMap<String, Arc<TenantConnection>>,
}

/// A tenant's connection.
pub struct TenantConnection {
    /// To ask the coordinator.
    pub client: Client,
    served: watch::Sender<Backends>,
    watched: watch::Sender<MonitoredDatabases>,
}

impl Coordinators {
    /// These databases of a tenant are served from now on, in place of others of their names.
    pub fn join(&mut self, tenant: &str, backends: Backends) -> Arc<TenantConnection> {
        if let Some(connection) = self.open.get(tenant) {
            connection.change(|served| served.extend(backends));
            connection.client.doubt();
            return connection.clone();
        }
        let (client, phase_two, errands, driver) = Client::new(self.options(tenant, announced(&backends)));
        let ((served, now), (watched, known)) =
            (watch::channel(backends), watch::channel(MonitoredDatabases::new()));
        client.ask_first(witness(now.clone()));
        tasks::spawn("coordinator connection", until(self.stop.clone(), driver));
        let runner = Runner::new(client.clone(), now, self.rollback_signals.clone());
        tasks::spawn("phase two", until(self.stop.clone(), runner.run(phase_two)));
        tasks::spawn("errands of the coordinator", until(self.stop.clone(), serve_requests(errands, known)));
        let connection = Arc::new(TenantConnection { client, served, watched });
        self.open.insert(tenant.to_owned(), connection.clone());
        connection
    }

    /// Would the coordinator have these databases of a tenant too? It refuses all of a proxy's for one that it refuses. Err: why
    /// not. One whose name is served already may be in place of another, which only changing it can tell.
    pub async fn accept(&self, tenant: &str, backends: &Backends) -> Result<(), String> {
        let mut resources = announced(backends);
        if let Some(connection) = self.open.get(tenant) {
            resources.retain(|resource| !connection.served.borrow().contains_key(&resource.name));
        }
        // Who only asks has seen no primary.
        resources.iter_mut().for_each(|resource| resource.primary.clear());
        if let Some(log) = accepts(&self.options(tenant, resources)).await? {
            try_join_all(backends.values().map(|backend| backend.judge(&log))).await?;
        }
        Ok(())
    }

    fn options(&self, tenant: &str, resources: Vec<Announced>) -> ClientOptions {
        ClientOptions {
            coordinators: self.addresses.clone(),
            proxy: format!("atone-proxy-{}", std::process::id()),
            resources,
            tls: self.tls.clone(),
            tenant: tenant.to_owned(),
        }
    }
}

impl TenantConnection {
    fn change(&self, change: impl FnOnce(&mut Backends)) {
        self.served.send_modify(change);
        let resources = announced(&self.served.borrow());
        self.client.serve(&resources);
    }

    /// What runs in a database of its, for the coordinator's questions about circles.
    pub fn watch(&self, monitor: Arc<DeadlockMonitor>, backend: Arc<Backend>) {
        self.watched.send_modify(|all| drop(all.insert(backend.name().to_owned(), (monitor, backend))));
    }

    /// A database is served no more. Another may have taken its place under its name.
    pub fn leave(&self, backend: &Arc<Backend>) {
        self.watched.send_modify(|all| all.retain(|_, (_, other)| !Arc::ptr_eq(other, backend)));
        let there = self.served.borrow().get(backend.name()).is_some_and(|other| Arc::ptr_eq(other, backend));
        if there {
            self.change(|served| drop(served.remove(backend.name())));
        }
    }
}

/// The databases know which coordinators have decided about them.
fn witness(served: watch::Receiver<Backends>) -> Witness {
    Box::new(move |log| {
        let backends = served.borrow().clone();
        Box::pin(async move {
            // None is taken over before all agree.
            try_join_all(backends.values().map(|backend| backend.judge(&log))).await?;
            try_join_all(backends.values().map(|backend| backend.trust(&log))).await.map(drop)
        })
    })
}

fn announced(backends: &Backends) -> Vec<Announced> {
    let announced = |backend: &Arc<Backend>| Announced {
        name: backend.name().to_owned(),
        primary: backend.sight().primary.to_string(),
        lineage: Some(backend.lineage()),
        address: format!("{}:{}", backend.account().host, backend.account().port),
    };
    backends.values().map(announced).collect()
}

/// Runs a task until all is to end.
pub async fn until(stop: CancellationToken, task: impl Future<Output = ()>) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = task => {}
    }
}

//! Starts and stops a whole coordinator: its listeners and its cluster node. Used by `atone-tc` and by the
//! proxy's embedded coordinator.
//!
//! Seata is another transaction coordinator, whose clients this one can serve on a port of their own. Nacos is the service
//! registry in which those clients look for it. A *target* is an HTTP service or a broker that the leader calls for a
//! transaction, from a `[[target]]` section.

use crate::admin::{self, AdminState, Begun};
use crate::nacos::{self, Registration};
use crate::traces::Exporter;
use atone_protocol::dyn_future;
use atone_protocol::embedded::Embedded;
use atone_tc_server_management::audit::{Audit, FORCED, REQUESTS};
use atone_tc_server_management::config::Config;
use atone_tc_server_management::security::{Security, SecurityError};
use atone_tc_server_node::cluster::{Addresses, Cluster};
use atone_tc_server_node::drain::{Drain, Spawner, drain};
use atone_tc_server_node::listener::{Acceptor, Audience, HttpClient};
use atone_tc_server_node::network::{NetworkThreads, serve_grpc};
use atone_tc_server_node::seata::{self, Seata};
use atone_tc_server_node::service::{ApiHandler, PeerService, Service};
use atone_tc_server_raft::raft::{Environment, LoadedNode, NodeError};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// A single node's start fails if it applies no entry for this long, and has not become the leader.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a coordinator cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A port cannot be opened.
    #[error("{key} = \"{address}\": {source}; choose a free address of this machine")]
    Listen {
        /// The key in the configuration.
        key: String,
        /// Its value.
        address: String,
        /// The cause.
        source: std::io::Error,
    },
    /// The security settings are rejected.
    #[error(transparent)]
    SecurityError(#[from] SecurityError),
    /// The settings for traces are invalid.
    #[error("{0}")]
    Traces(String),
    /// The settings of a target are invalid.
    #[error("{0}")]
    Target(String),
    /// The `[seata]` section is invalid.
    #[error("{0}")]
    Seata(String),
    /// The key `members` is invalid.
    #[error("{0}")]
    Members(String),
    /// The operating system refuses a thread or a file descriptor.
    #[error("cannot start the network threads: {0}")]
    Network(std::io::Error),
    /// The Raft node cannot start.
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// A running coordinator.
pub struct Running {
    /// The gRPC address. An embedded coordinator does not listen on it.
    pub grpc: SocketAddr,
    /// The HTTP address.
    pub http: SocketAddr,
    /// The address for Seata's clients, if it is on.
    pub seata: Option<SocketAddr>,
    /// This node's registration in Nacos, if it has one.
    nacos: Option<Registration>,
    /// The current value of the configuration key `members`, which lists the cluster's nodes.
    members: watch::Sender<Vec<String>>,
    /// This node, with its data directory and its Raft state.
    cluster: Arc<Cluster>,
    /// The service for proxies, which an embedded proxy calls directly.
    service: Arc<Service>,
    /// Stops the background tasks and waits for them.
    drain: Drain,
    /// Starts the background tasks that `drain` stops.
    spawner: Spawner,
    /// The threads that run the gRPC connections. An embedded coordinator has none.
    _network: Option<NetworkThreads>,
}

/// Starts a coordinator. A single-node cluster returns once it is the leader. Any other node returns once it
/// listens.
#[dyn_future]
pub async fn start(config: Config) -> Result<Running, StartError> {
    // Open the ports and check all settings before any task starts.
    config.check_members().map_err(StartError::Members)?;
    let (grpc_listener, grpc) = listen("listen", &config.listen).await?;
    // An embedded coordinator has no peers, and its proxy calls it directly. An open port would let any local process act as a
    // proxy. It has bound a free port only to get an address, which the code below and its proxy use as this node's name.
    let grpc_listener = if config.embedded {
        drop(grpc_listener);
        None
    } else {
        Some(grpc_listener)
    };

    // In a proxy's file the key is called `coordinator_http`. `prefix` gives that start of its name, for errors.
    let (http_listener, http) = listen(&format!("{}http", config.prefix()), &config.http).await?;
    let seata_listener = match &config.seata {
        Some(section) => {
            section.check().map_err(StartError::Seata)?;
            Some((listen("[seata] listen", &section.listen.to_string()).await?, section.clone()))
        }
        None => None,
    };
    let nacos_settings = match &seata_listener {
        Some(((_, address), _)) => nacos::Settings::of(&config, *address).map_err(StartError::Seata)?,
        None => None,
    };
    let security = Security::new(&config, grpc, http)?;
    let exporter = config.otlp.as_ref().map(Exporter::new).transpose();
    let exporter = exporter.map_err(|why| StartError::Traces(format!("[{}otlp] {why}", config.prefix())))?;
    let targets = crate::configured_targets::open(&config.targets).map_err(StartError::Target)?;

    // Open the data directory, and start the background tasks.
    let addresses = addresses(&config, grpc, http);
    let network =
        if config.embedded { None } else { Some(NetworkThreads::start().map_err(StartError::Network)?) };

    // `environment` is what the node needs from outside: here the TLS settings and the runtime for its connections to other
    // nodes.
    let peer_runtime = network.as_ref().map_or_else(Handle::current, |network| network.handle.clone());
    let environment = Environment::real(security.of_peers(&config), peer_runtime);
    let cluster = Arc::new(Cluster::open(&config, addresses, environment)?);
    cluster.set_targets(targets);
    let (drain, spawner) = drain();
    let seata = Seata::new(&cluster);
    spawner.spawn("seata purge", Arc::clone(&seata).purge_daily());
    spawner.spawn("seata table writers", Arc::clone(&seata).watch_table_writers());
    let (nacos, nacos_task) =
        nacos_settings.map(|settings| Registration::new(settings, Arc::clone(&seata))).unzip();
    let admin = Arc::new(AdminState {
        nacos: nacos.as_ref().map(Registration::status),
        seata: Arc::clone(&seata),
        cluster: Arc::clone(&cluster),
        // There are two audit logs: one for the actions of operators, and one for the requests of applications.
        audit: Audit::new(&config.data_dir, FORCED),
        requests: Audit::new(&config.data_dir, REQUESTS),
        // This remembers who has begun a transaction over HTTP, so that its decision goes into the right one of those logs.
        begun: Begun::default(),
        spawner: spawner.clone(),
    });
    if let Some(exporter) = exporter {
        spawner.spawn("traces", exporter.start(Arc::clone(&cluster)));
    }

    // Serve the HTTP API, to clients and to other nodes that pass requests on. Then serve gRPC.
    let routes = admin::router(admin, &security);
    let for_peers = routes.clone();
    let api: ApiHandler =
        Box::new(move |request| Box::pin(admin::serve_forwarded(for_peers.clone(), request)));
    let routes = routes.into_make_service_with_connect_info::<HttpClient>();
    let acceptor =
        Acceptor::new(http_listener, Audience::Operators, security.tls.clone(), security.http_users);
    let routes = axum::serve(acceptor, routes);
    let serve = routes.with_graceful_shutdown(spawner.stopped());
    spawner.spawn_finishing("http", async move {
        if let Err(error) = serve.await {
            tracing::error!("the HTTP server has stopped: {error}");
        }
    });
    if let Some(listener) = grpc_listener
        && let Some(network) = &network
    {
        let listener = network.adopt(listener).map_err(StartError::Network)?;
        let acceptor =
            Acceptor::new(listener, Audience::Peers, security.of_peers(&config), security.grpc_users);
        serve_grpc(
            &cluster,
            PeerService::new(Arc::clone(&cluster), api, Arc::clone(&seata)),
            acceptor,
            network,
            &spawner,
        );
    }

    // Start the Raft node, and then what needs it: the formation of the cluster, Seata's listener and the registration in Nacos.
    if let Err(error) = begin(&cluster, &spawner).await {
        drain.drain(spawner).await;
        cluster.stop().await;
        return Err(error.into());
    }
    let members = watch::Sender::new(config.members.clone());
    spawner.spawn("cluster formation", Arc::clone(&cluster).form(members.subscribe()));
    let seata = seata_listener.map(|((listener, address), section)| {
        tracing::info!(%address, "accepting Seata clients");
        spawner.spawn("seata listener", seata::accept(seata, listener, section, spawner.clone()));
        address
    });
    if let Some(task) = nacos_task {
        spawner.spawn("nacos", task);
    }
    if config.embedded {
        tracing::info!(%http, "coordinator ready");
    } else {
        tracing::info!(%grpc, %http, "coordinator ready");
    }
    let service = Arc::new(Service::new(Arc::clone(&cluster), spawner.clone()));
    Ok(Running { grpc, http, seata, nacos, members, cluster, service, drain, spawner, _network: network })
}

/// The addresses at which others reach these listeners. The key `advertise` replaces the gRPC address. An HTTP listener on all
/// interfaces takes its host from that address too.
fn addresses(config: &Config, grpc: SocketAddr, http: SocketAddr) -> Addresses {
    let grpc = config.advertise.clone().unwrap_or_else(|| grpc.to_string());
    let host = grpc.rsplit_once(':').map_or(grpc.as_str(), |(host, _)| host);
    let http = if http.ip().is_unspecified() { format!("{host}:{}", http.port()) } else { http.to_string() };
    let http = if config.tls.is_some() { format!("https://{http}") } else { http };
    Addresses { grpc, advertised: config.advertise.is_some(), http }
}

/// Starts the Raft node. Errors in its data directory are returned here. Waiting for peers continues in the background.
async fn begin(cluster: &Arc<Cluster>, spawner: &Spawner) -> Result<(), NodeError> {
    let Some(me) = cluster.identity() else {
        tracing::info!(
            "this node belongs to no cluster yet: unless members is set, use atone cluster init or atone cluster add"
        );
        spawner.spawn("node", Arc::clone(cluster).run(spawner.clone()));
        return Ok(());
    };
    let loaded = LoadedNode::read(cluster.directory())?;

    // `founder` marks the node that has created the cluster. If it is also the only voter, it needs no peer, so the start waits
    // until it leads. Any other node starts in the background.
    let single_node = me.founder && loaded.voters().keys().all(|voter| *voter == me.node);
    if !single_node {
        let cluster = Arc::clone(cluster);
        let spawned = spawner.clone();
        spawner.spawn("node", async move { cluster.start_or_fail(me, loaded, &spawned).await });
        return Ok(());
    }
    cluster.start_node(me, loaded, spawner).await?;
    tokio::select! {
        _ = cluster.wait_for_leadership() => Ok(()),
        why = cluster.failed() => Err(NodeError::Raft(why)),
        () = stalled(cluster) => Err(NodeError::Raft(format!("no leader within {} s", STALL_TIMEOUT.as_secs()))),
    }
}

/// Returns when applying the log has made no progress for a while. A long log may take longer than any fixed
/// timeout.
async fn stalled(cluster: &Cluster) {
    let mut before = None;
    loop {
        let now = cluster.node().map(|node| node.applied());
        if before == Some(now) {
            return;
        }
        before = Some(now);
        tokio::time::sleep(STALL_TIMEOUT).await;
    }
}

/// Opens a port. `key` names its setting in an error.
async fn listen(key: &str, address: &str) -> Result<(TcpListener, SocketAddr), StartError> {
    let failed = |source| StartError::Listen { key: key.to_owned(), address: address.to_owned(), source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let local = listener.local_addr().map_err(failed)?;
    Ok((listener, local))
}

impl Running {
    /// Waits for a fatal error, such as a disk failure, and returns it. The process should then exit.
    #[dyn_future]
    pub async fn failed(&self) -> String {
        self.cluster.failed().await
    }

    /// Checks the targets of this configuration. The returned function makes them replace the current ones.
    pub fn prepare_targets(&self, config: &Config) -> Result<impl FnOnce() + use<>, String> {
        let targets = crate::configured_targets::open(&config.targets)?;
        let cluster = Arc::clone(&self.cluster);
        Ok(move || cluster.set_targets(targets))
    }

    /// Replaces the key `members`. The leader then adds the new nodes.
    pub(crate) fn set_members(&self, members: Vec<String>) {
        if *self.members.borrow() != members {
            tracing::info!(?members, "the key members has changed");
            self.members.send_replace(members);
        }
    }

    /// Lets a proxy in this process call the coordinator directly.
    pub fn embedded(&self) -> Embedded {
        self.service.embedded()
    }

    /// Shuts down: leaves Nacos, transfers leadership, closes the listeners and streams, syncs the log and unlocks
    /// the data directory.
    #[dyn_future]
    pub async fn stop(self) {
        if let Some(nacos) = self.nacos {
            nacos.stop().await;
        }

        // Log what only this leader's memory has. That is the begins that it has answered but not logged, and the newest time
        // that each database has recorded, by which a restore is noticed. It is also the proxies whose open local transactions
        // the next leader need not wait for. None of that may delay the stop for long.
        if let Some(leader) = self.cluster.leader() {
            let flush = async {
                tokio::join!(leader.flush_begins(), leader.flush_progress(), leader.retire_reporters())
            };
            let _ = tokio::time::timeout(Duration::from_secs(1), flush).await;
        }
        self.cluster.transfer_leadership().await;
        drop(self.service);
        self.drain.drain(self.spawner).await;
        self.cluster.stop().await;
    }
}

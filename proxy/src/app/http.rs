//! The proxy's HTTP endpoints: health and metrics.
//!
//! * `/v1/health` is for operators, and names the first problem.
//! * `/v1/health/alive` answers whenever the process runs.
//! * `/v1/health/serving` is for load balancers.
//! * `/v1/health/started` is for rollouts.

use super::waiting::WaitingDatabase;
use atone_protocol::{
    metrics::{self, Scrape, labels},
    primaries::Standing,
    socket,
    tls::Tls,
};
use atone_proxy_coordinator_client::Client;
use atone_proxy_database::Backend;
use atone_proxy_io::{
    memory::BUDGET,
    metrics::{
        database,
        gateway::{self, GatewayMetrics},
        sessions::SessionCounter,
    },
    net::client_tls::ClientTls,
    tasks,
};
use axum::{
    Json, Router,
    extract::{Request, State},
    http::{StatusCode, header::CONTENT_TYPE},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
    serve::ListenerExt,
};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, OnceLock},
};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;

/// What the proxy currently serves.
#[derive(Clone, Default)]
pub(crate) struct Status {
    /// The connections to the coordinator. There is one for each *tenant*, a group of databases that sees only its own
    /// transactions.
    pub coordinators: Vec<Client>,
    /// The databases and their listening addresses.
    pub backends: Vec<(Arc<Backend>, SocketAddr)>,
    /// The databases that have not been available since the start.
    pub waiting: Vec<Arc<WaitingDatabase>>,
}

#[derive(Clone)]
pub(crate) struct HttpState {
    pub status_view: watch::Receiver<Status>,
    /// Counts the client sessions. Each database and gateway has its own further metrics.
    pub metrics: Arc<SessionCounter>,
    /// The certificate for clients.
    pub client_tls: Option<Arc<ClientTls>>,
    /// The certificate for the coordinators.
    pub coordinator_tls: Option<Arc<Tls>>,
    /// The running gateways. They are set as the last step of the start.
    pub gateways: Arc<OnceLock<Vec<RunningGateway>>>,
    /// Cancelled when shutdown begins.
    pub shutdown: CancellationToken,
}

/// The listening address and the metrics of a *gateway*, which is the proxy's listener for an application's HTTP requests.
type RunningGateway = (SocketAddr, Arc<GatewayMetrics>);

impl HttpState {
    fn is_starting(&self) -> bool {
        self.gateways.get().is_none()
    }

    fn gateways(&self) -> &[RunningGateway] {
        self.gateways.get().map_or(&[], Vec::as_slice)
    }
}

impl Status {
    /// Whether a coordinator has accepted this proxy since its start. It learns the cluster's time then.
    fn has_reached_coordinator(&self) -> bool {
        self.coordinators.iter().any(|client| client.cluster_time().is_some())
    }

    /// Whether this proxy has found that the other proxies of a database reach no coordinator either.
    fn shares_outage(&self) -> bool {
        self.backends.iter().any(|(backend, _)| backend.has_no_peer_with_leader())
    }

    /// Whether it has databases, and all are down. A database is down if it is `waiting`, or if the service account's last
    /// attempt to log in could not reach the server.
    fn reaches_no_database(&self) -> bool {
        let is_down = |backend: &Backend| backend.probe_failure().is_some_and(|error| error.is_unreachable());
        self.backends.len() + self.waiting.len() > 0
            && self.backends.iter().all(|(backend, _)| is_down(backend))
    }
}

const NO_DATABASE: &str = "no database is reachable";

/// Serves the health pages and the metrics. The server is started again after a panic.
pub(crate) async fn serve(listener: std::net::TcpListener, page: HttpState) {
    let run = async || match listener.try_clone().and_then(TcpListener::from_std) {
        Ok(listener) => route(listener, page.clone()).await,
        Err(error) => tracing::error!(%error, "cannot start the HTTP server"),
    };
    while tasks::needs_restart("http", run()).await {}
}

async fn route(listener: TcpListener, page: HttpState) {
    let router = Router::new()
        .route("/v1/health", get(health))
        .route("/v1/health/alive", get(async || Json(BTreeMap::from([("status", "alive")]))))
        .route("/v1/health/serving", get(serving))
        .route("/v1/health/started", get(started))
        .route("/metrics", get(scrape))
        .layer(middleware::from_fn(contain))
        .with_state(page);
    let listener = listener.tap_io(|socket_stream| socket::configure(socket_stream));
    if let Err(error) = axum::serve(listener, router).await {
        tracing::error!(%error, "HTTP server stopped");
    }
}

/// Turns a handler's panic into the status 500.
async fn contain(request: Request, next: Next) -> Response {
    let response = tasks::contain("http request", next.run(request)).await;
    response.unwrap_or_else(|| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}

/// Tells load balancers whether to send clients here. Unlike [`health`] it ignores an outage of the coordinator, which reads and
/// many writes do not need. But it reports 503 if other proxies reach the leader and this one does not, so that the clients go to
/// those. A proxy that has never reached a coordinator reports 503 too, until it finds that the others reach none either.
async fn serving(State(page): State<HttpState>) -> impl IntoResponse {
    let status_view = page.status_view.borrow().clone();
    let (code, status) = if page.shutdown.is_cancelled() {
        (StatusCode::SERVICE_UNAVAILABLE, "ending")
    } else if page.is_starting() {
        (StatusCode::SERVICE_UNAVAILABLE, "starting")
    } else if !status_view.has_reached_coordinator() && !status_view.shares_outage() {
        (StatusCode::SERVICE_UNAVAILABLE, "no coordinator")
    } else if status_view.backends.iter().any(|(backend, _)| backend.has_lost_leader_alone()) {
        (StatusCode::SERVICE_UNAVAILABLE, "only other proxies reach the coordinator")
    } else if status_view.reaches_no_database() {
        (StatusCode::SERVICE_UNAVAILABLE, NO_DATABASE)
    } else {
        (StatusCode::OK, "serving")
    };
    (code, Json(BTreeMap::from([("status", status)])))
}

/// For a rollout. A new proxy must have reached a coordinator and each configured database before it replaces one that works,
/// because a wrong address looks like an outage.
async fn started(State(page): State<HttpState>) -> Response {
    // A database with a `matched_database` was found through a pattern. Only those that the configuration names are required.
    let is_configured = |database: &Arc<WaitingDatabase>| database.config.matched_database.is_none();
    if page.status_view.borrow().waiting.iter().any(is_configured) {
        let status = BTreeMap::from([("status", "a database is not served yet")]);
        return (StatusCode::SERVICE_UNAVAILABLE, Json(status)).into_response();
    }
    if !page.is_starting() && !page.status_view.borrow().has_reached_coordinator() {
        let status = BTreeMap::from([("status", "no coordinator")]);
        return (StatusCode::SERVICE_UNAVAILABLE, Json(status)).into_response();
    }
    serving(State(page)).await.into_response()
}

/// For operators: the state of the proxy and of each database. The status names the first problem, if there is one.
async fn health(State(page): State<HttpState>) -> impl IntoResponse {
    #[derive(serde::Serialize)]
    struct Health {
        status: &'static str,
        coordinator_connected: bool,
        /// Why no coordinator is connected.
        #[serde(skip_serializing_if = "Option::is_none")]
        coordinator_trouble: Option<String>,
        databases: Vec<String>,
        /// The listening address of each database.
        listening: BTreeMap<String, SocketAddr>,
        /// The listening address of each gateway.
        gateways: Vec<SocketAddr>,
        /// The identity of each database's primary.
        primaries: BTreeMap<String, String>,
        /// Databases whose address leads to an unacceptable server, with the reason.
        refused: BTreeMap<String, String>,
        /// Databases that have not been available since the start, with the reason.
        waiting: BTreeMap<String, String>,
        /// Databases to which the service account cannot connect now, with the reason.
        unreachable: BTreeMap<String, String>,
        /// The number of panics since the start, by task.
        panics: BTreeMap<&'static str, u64>,
    }
    let status_view = page.status_view.borrow().clone();
    let coordinator_connected = !page.is_starting() && status_view.coordinators.iter().all(Client::connected);
    let coordinator_trouble = status_view.coordinators.iter().find_map(Client::trouble);
    let mut primaries = BTreeMap::new();
    let mut refused = BTreeMap::new();
    let mut listening = BTreeMap::new();
    for (backend, address) in &status_view.backends {
        listening.insert(backend.name().to_owned(), *address);
        let primary_info = backend.primary_info();
        primaries.insert(backend.name().to_owned(), primary_info.primary.to_string());

        // A server is *refused* if it cannot be this database's primary. The proxy may have found that itself, and the leader's
        // `verdict` may say so.
        let verdict =
            status_view.coordinators.iter().find_map(|client| match client.standing(backend.name())? {
                Standing::Refused(why) => Some(why),
                Standing::Primary | Standing::Undecided(_) => None,
            });
        refused.extend(primary_info.refused.or(verdict).map(|why| (backend.name().to_owned(), why)));
    }
    let mut waiting = BTreeMap::new();
    for database in &status_view.waiting {
        listening.insert(database.config.name.clone(), database.address);
        waiting.insert(database.config.name.clone(), database.reason());
    }

    // A panic makes the proxy unhealthy only if a task that must keep running has recently had to be restarted (`is_failing`).
    let panics = tasks::panics();
    let status = if page.shutdown.is_cancelled() {
        "ending"
    } else if page.is_starting() {
        "starting"
    } else if panics.values().any(tasks::Panics::is_failing) {
        "a task has panicked"
    } else if !coordinator_connected {
        "no coordinator"
    } else if status_view.reaches_no_database() {
        NO_DATABASE
    } else if status_view.backends.iter().any(|(backend, _)| backend.check_login().is_err()) {
        "a service account cannot log in"
    } else if !refused.is_empty() {
        "a database is refused"
    } else {
        "ready"
    };
    let code = if status == "ready" { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let databases = primaries.keys().cloned().collect();
    let health = Health {
        status,
        coordinator_connected,
        coordinator_trouble,
        databases,
        listening,
        gateways: page.gateways().iter().map(|(address, _)| *address).collect(),
        primaries,
        refused,
        waiting,
        unreachable: status_view
            .backends
            .iter()
            .filter_map(|(backend, _)| {
                Some((backend.name().to_owned(), backend.probe_failure()?.to_string()))
            })
            .collect(),
        panics: panics.into_iter().map(|(task, panics)| (task, panics.count)).collect(),
    };
    (code, Json(health))
}

/// The metrics, in the Prometheus text format.
async fn scrape(State(page): State<HttpState>) -> impl IntoResponse {
    let mut scrape = Scrape::default();
    page.metrics.render(&mut scrape);
    let status_view = page.status_view.borrow().clone();
    let connected = !page.is_starting() && status_view.coordinators.iter().all(Client::connected);
    scrape.gauge(
        "atone_proxy_coordinator_connected",
        "Whether a coordinator is connected",
        u64::from(connected),
    );
    let mut retries = BTreeMap::new();
    for (reason, count) in status_view.coordinators.iter().flat_map(Client::retries) {
        *retries.entry(labels(&[("reason", reason)])).or_insert(0) += count;
    }
    scrape.counters(
        "atone_proxy_coordinator_retries_total",
        "Retried requests to the coordinators, by reason",
        retries,
    );
    let expiries = [
        ("clients", page.client_tls.as_ref().map(|tls| tls.expires())),
        ("coordinators", page.coordinator_tls.as_ref().map(|tls| tls.expires())),
    ];
    scrape.gauges(
        "atone_proxy_certificate_expires_seconds",
        "Unix time at which the proxy's certificate for clients, or for the coordinators, expires",
        expiries.into_iter().filter_map(|(peer, expires)| {
            Some((labels(&[("peer", peer)]), u64::try_from(expires?).unwrap_or_default()))
        }),
    );
    scrape.gauges(
        "atone_proxy_memory_bytes",
        "The part of memory_mib that large statements and undos use, and that caches use",
        [("statements", BUDGET.charged()), ("caches", BUDGET.cached())]
            .map(|(user, bytes)| (labels(&[("use", user)]), bytes as u64)),
    );
    scrape.gauges(
        "atone_proxy_memory_limit_bytes",
        "The setting memory_mib",
        [(labels(&[]), BUDGET.limit() as u64)],
    );
    scrape.counters(
        "atone_proxy_memory_refusals_total",
        "Results and row images for which memory_mib had no room",
        [(labels(&[]), BUDGET.refusals.get())],
    );
    let mut panics = tasks::panics();
    // One series always exists, so that a dashboard shows 0.
    panics.entry("session").or_default();
    scrape.counters(
        "atone_proxy_panics_total",
        "Panics, by task",
        panics.iter().map(|(task, panics)| (labels(&[("task", task)]), panics.count)),
    );
    let served = status_view.backends.iter().map(|(backend, _)| (backend.name(), backend.metrics()));
    let waiting =
        status_view.waiting.iter().map(|database| (database.config.name.as_str(), &database.metrics));
    let all: Vec<_> = served.chain(waiting).collect();
    database::render(&mut scrape, &all);
    gateway::render(&mut scrape, page.gateways());
    ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], scrape.encode())
}

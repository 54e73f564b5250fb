//! The proxy process: start-up, configuration reload and graceful shutdown.
//!
//! Shutdown uses three tokens, in this order. `ending` makes the health pages fail, so that load balancers send no more clients.
//! `accepting` stops the listeners, and ends sessions between their local transactions. `stop` ends all background tasks.
//!
//! A *waiting* database is not served yet: it was down at start-up, or has just been found to match `also_serve`, a pattern in
//! the configuration for further databases of a PostgreSQL server. Its `Arrival` says that it has come up. The *embedded*
//! coordinator runs in this process if the configuration names no other. The *gateways* are the HTTP proxies that run requests in
//! global transactions.

pub(crate) mod check;
mod coordinators;
mod databases;
mod discovery;
pub(crate) mod doctor;
mod embedded;
mod gateways;
mod http;
pub(crate) mod init;
mod listener;
mod monitor;
pub(crate) mod recovery;
mod signals;
mod waiting;

use atone_proxy_config::Config;
use atone_proxy_io::{memory::BUDGET, metrics::sessions::SessionCounter, tasks};
use atone_proxy_phase_two::RollbackSignals;
use coordinators::{Coordinators, until};
use databases::{Databases, SharedState};
use embedded::Embedded;
use gateways::Gateways;
use listener::Listeners;
use signals::{Request, Signals};
use std::{
    collections::BTreeMap,
    io::{self, Write},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
};
use tokio_util::sync::CancellationToken;
use waiting::Arrival;

/// The most waiting databases that are added at once.
const MAX_ARRIVALS: usize = 64;
/// How long a database that has come up waits for others, since each addition reopens the stream to the coordinator.
const ARRIVAL_DELAY: Duration = Duration::from_millis(200);

/// How often the caches are compared with the memory budget. They grow by small entries, which are added without
/// asking the budget.
const CACHE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

async fn keep_caches_within_budget() {
    loop {
        tokio::time::sleep(CACHE_CHECK_INTERVAL).await;
        BUDGET.shrink_caches();
    }
}

/// Runs the proxy until a signal stops it. Its configuration file is read again on SIGHUP.
pub async fn run(mut config: Config) -> Result<(), String> {
    // Set up what all databases share. `certificate` identifies this proxy to the coordinators. `status_view` carries the status
    // to the HTTP pages. `listings` changes with the names of the databases on the servers that have an `also_serve`.
    let mut signals = Signals::new()?;
    let certificate = config.certificate()?;
    let accepting = CancellationToken::new();
    let stop = CancellationToken::new();
    BUDGET.set_limit((config.memory_mib as usize) << 20);
    tasks::spawn("memory budget", until(stop.clone(), keep_caches_within_budget()));
    let open_sessions = Arc::new(SessionCounter::default());
    let rollback_signals = Arc::new(RollbackSignals::default());
    let (status_view, page) = watch::channel(http::Status::default());
    let listeners = Arc::new(Listeners::new(&config, open_sessions.clone())?);
    let (arrivals, mut arrived) = mpsc::channel(MAX_ARRIVALS);
    let mut listings = listeners.discovery.listings.subscribe();
    let mut served = Databases::new(SharedState {
        listeners: listeners.clone(),
        rollback_signals: rollback_signals.clone(),
        max_rows: config.max_rows,
        lock_wait: Duration::from_millis(config.lock_wait_timeout_ms),
        drain: Duration::from_secs(config.drain_timeout_s),
        accepting: accepting.clone(),
        stop: stop.clone(),
        embedded: config.coordinators.is_empty(),
        status_view,
        arrivals,
    });

    // The HTTP port opens first, so that a liveness probe is answered during a slow start.
    let listener = bind(config.http, "http").await?;
    let http = address(&listener)?;
    let listener = listener.into_std().map_err(|e| format!("http {http}: {e}"))?;
    let ending = CancellationToken::new();
    let page = http::HttpState {
        status_view: page,
        metrics: open_sessions.clone(),
        client_tls: listeners.tls.clone(),
        coordinator_tls: certificate.clone(),
        gateways: Arc::default(),
        shutdown: ending.clone(),
    };
    tasks::spawn("http", until(stop.clone(), http::serve(listener, page.clone())));

    // Databases come next, so that a bad one is reported before a coordinator starts.
    let change = tokio::select! {
        change = served.prepare_start(&config.databases, certificate.as_deref()) => change?,
        () = signals.end() => return Ok(()),
    };

    // Start the embedded coordinator, if there is to be one. `open` will hold the connections to the coordinators.
    let (embedded, addresses) = Embedded::start(&config).await?;
    let open = BTreeMap::new();
    let mut coordinators = Coordinators {
        addresses,
        embedded: embedded.in_process(),
        commit_by: config.commit_by,
        tls: certificate,
        rollback_signals,
        sessions: listeners.registry.clone(),
        stop: stop.clone(),
        open,
    };

    // Serve the prepared databases, start the gateways, and show both on the HTTP pages.
    served.change(change, &mut coordinators);
    let gateways = Gateways::start(&config, &mut coordinators).await?;
    served.publish(&coordinators);
    page.gateways.get_or_init(|| gateways.all.clone());
    let addresses = served.addresses(&config.databases)? + &gateways.addresses();
    print_line(&format!("atone-proxy ready{addresses} http={http}"))
        .map_err(|e| format!("standard output: {e}"))?;

    // Serve until a signal or a failure of the embedded coordinator. Reloads and new databases are handled one at a time.
    let failed = loop {
        tokio::select! {
            asked = signals.next() => match asked {
                Request::Shutdown => break None,
                // A new database may be slow to connect, and must not delay shutdown.
                Request::Reload => tokio::select! {
                    () = reload(&mut config, &mut served, &mut coordinators, &listeners, &embedded) => {}
                    () = signals.end() => break None,
                },
            },
            Some(arrival) = arrived.recv() => tokio::select! {
                () = async { served.admit(gather(arrival, &mut arrived).await, &mut coordinators).await } => {}
                () = signals.end() => break None,
            },
            Ok(()) = listings.changed() => match served.prepare_matches(&config.databases) {
                Ok(change) => served.change(change, &mut coordinators),
                Err(error) => tracing::error!("cannot serve the databases that also_serve matches: {error}; fix it and reload"),
            },
            why = embedded.failure() => break Some(why),
        }
    };

    // Shut down: report that to load balancers, let the clients leave, drain the sessions, and only then stop the background
    // tasks.
    let shutdown = async {
        ending.cancel();
        if failed.is_none() {
            let_clients_leave(&config, &open_sessions, &coordinators).await;
        }
        let limit = Duration::from_secs(config.drain_timeout_s);
        tracing::info!(
            sessions = open_sessions.open(),
            "shutting down: draining sessions (timeout {limit:?})"
        );
        let deadline = Instant::now() + limit;
        // The gateways drain first, because their requests still need the databases. They get four fifths of the time, so that an
        // endless response leaves the sessions some.
        gateways.drain(limit - limit / 5).await;
        accepting.cancel();
        if !open_sessions.wait_for_sessions(deadline.saturating_duration_since(Instant::now())).await {
            tracing::warn!(
                sessions = open_sessions.open(),
                "drain timeout: the databases will roll back the open transactions"
            );
        }

        // Other proxies' commits would wait for this proxy's leases to expire. And another cluster of coordinators could not take
        // over a database that still has the undo records of committed transactions.
        coordinators.return_leases().await;
        served.flush_deletions().await;
        stop.cancel();
        // Close the databases before the wait for the tasks, because each PostgreSQL connection is a task that ends only when it
        // is closed.
        served.close().await;
        tasks::drain(Duration::from_secs(2)).await;
        embedded.stop().await;
    };
    tokio::select! {
        () = shutdown => {}
        // Nothing is lost: the databases roll back what is uncommitted, and everything else is on disk.
        () = signals.end() => tracing::warn!(sessions = open_sessions.open(), "second signal: shutting down immediately"),
    }
    failed.map_or(Ok(()), Err)
}

/// Goes on serving while load balancers notice the shutdown, and while the clients close their connections.
async fn let_clients_leave(config: &Config, open_sessions: &SessionCounter, coordinators: &Coordinators) {
    if config.shutdown_delay_s > 0 {
        tracing::info!("shutting down: not ready, but serving for {} s more", config.shutdown_delay_s);
        tokio::time::sleep(Duration::from_secs(config.shutdown_delay_s)).await;
    }
    if config.client_wait_s == 0 {
        return;
    }

    // Wait for the applications' pools to close their connections, which they replace by age. If the proxy closed one, that could
    // race with its next statement.
    tracing::info!(
        sessions = open_sessions.open(),
        "shutting down: waiting up to {} s for clients to leave",
        config.client_wait_s
    );

    // An *owner*, a process that decides transactions, keeps one connection open to show that it lives. That connection never
    // leaves by itself, and is opened again after the drain. `announcing` counts those connections.
    let deadline = Instant::now() + Duration::from_secs(config.client_wait_s);
    while open_sessions.open() > coordinators.sessions.announcing() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Collects the waiting databases that come up at about the same time.
async fn gather(first: Arrival, queue: &mut mpsc::Receiver<Arrival>) -> Vec<Arrival> {
    tokio::time::sleep(ARRIVAL_DELAY).await;
    let others = std::iter::from_fn(|| queue.try_recv().ok());
    [first].into_iter().chain(others).take(MAX_ARRIVALS).collect()
}

/// Applies the databases in the configuration file, and its *targets*, the services and brokers that the embedded coordinator
/// calls. An invalid file or an unusable database changes nothing.
async fn reload(
    config: &mut Config,
    served: &mut Databases,
    coordinators: &mut Coordinators,
    listeners: &Listeners,
    embedded: &Embedded,
) {
    let new = match config.reread() {
        Ok(new) => new,
        Err(error) => return tracing::error!("reload failed, configuration unchanged: {error}"),
    };
    let apply_targets = match embedded.prepare_targets(&new) {
        Ok(apply) => apply,
        Err(error) => return tracing::error!("reload failed, configuration unchanged: {error}"),
    };
    if let Err(error) = listeners.renew_certificate() {
        return tracing::error!("reload failed, configuration unchanged: [tls]: {error}");
    }
    match served.prepare_reload(&new.databases, coordinators).await {
        Ok(change) => served.change(change, coordinators),
        Err(error) => {
            return tracing::error!("reload failed, configuration unchanged: {}: {error}", config.source());
        }
    }
    apply_targets.into_iter().for_each(|apply| apply());
    let fixed = config.fixed(&new);
    if !fixed.is_empty() {
        tracing::warn!(keys = fixed.join(", "), "these changed keys take effect only after a restart");
    }
    listeners.reloaded(&new.databases);
    config.databases = new.databases;
    tracing::info!("reloaded the databases from {}", config.source());
}

/// Binds a socket. The error names the configuration key.
pub(crate) async fn bind(address: SocketAddr, key: &str) -> Result<TcpListener, String> {
    atone_protocol::socket::listen(address)
        .await
        .map_err(|e| format!("{key} {address}: {e}; choose another address"))
}

/// The bound address, with port 0 resolved.
pub(crate) fn address(listener: &TcpListener) -> Result<SocketAddr, String> {
    listener.local_addr().map_err(|e| e.to_string())
}

fn print_line(connection: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    writeln!(out, "{connection}")?;
    out.flush()
}

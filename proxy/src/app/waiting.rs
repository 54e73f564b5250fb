//! A database that is not served yet: it was down or broken when the proxy started, or a pattern has just matched it. Its port is open
//! and refuses clients, until the database can be served.
//!
//! A *pattern* is the key `also_serve` in a database's configuration. It adds further databases of the same PostgreSQL server
//! (`discovery`), which are the *matched* databases.
//!
//! A `Database` is the configuration of one database, and an `Account` is its address with the service account's login. A
//! `Backend` is the service account's access to a database that has passed its start-up checks.

use super::coordinators::keep_running;
use atone_proxy_config::{Account, Database, Dialect};
use atone_proxy_database::{Backend, BackendError};
use atone_proxy_io::{metrics::database::DatabaseMetrics, tasks};
use atone_proxy_mysql as mysql;
use atone_proxy_postgres as postgres;
use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use tokio::{
    net::TcpListener,
    sync::{Semaphore, mpsc, oneshot},
};
use tokio_util::sync::CancellationToken;

/// The pause between attempts to reach the database.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after the database was reached but could not be served, which an operator must fix.
const REFUSED_INTERVAL: Duration = Duration::from_secs(5);
/// Clients that are being refused at once. Further ones are only disconnected.
const MAX_REFUSALS: usize = 64;
/// How long a client may take to read its refusal.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the start-up checks of one database may take. A lock on one of the proxy's tables would hold them up forever.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits the databases that are opened at once, because they may all be on one server.
static OPENING: Semaphore = Semaphore::const_new(16);

/// Connects to a database, and runs its start-up checks.
pub(crate) async fn open(config: &Database, account: &Account) -> Result<Backend, BackendError> {
    let _turn = OPENING.acquire().await;
    let opened = tokio::time::timeout(OPEN_TIMEOUT, Box::pin(Backend::open(config, account.clone()))).await;
    opened.unwrap_or_else(|_| Err(BackendError::Timeout(config.name.clone())))
}

/// A database that is not served yet.
pub(crate) struct WaitingDatabase {
    pub config: Database,
    pub account: Account,
    pub address: SocketAddr,
    pub metrics: DatabaseMetrics,
    /// Why the last attempt failed.
    reason: Mutex<String>,
    /// Stops its tasks.
    pub stop: CancellationToken,
}

/// A waiting database that has been opened, and is offered to the proxy to be served.
pub(crate) struct Arrival {
    pub database: Arc<WaitingDatabase>,
    pub backend: Arc<Backend>,
    /// The proxy sends a reason here if it cannot serve the database. It drops the sender if it can.
    pub refusal: oneshot::Sender<String>,
}

impl WaitingDatabase {
    pub(crate) fn new(
        (config, account): (Database, Account),
        address: SocketAddr,
        reason: String,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let metrics = DatabaseMetrics::default();

        // The metrics show it as unreachable.
        metrics.reached(false);
        Arc::new(Self { config, account, address, metrics, reason: Mutex::new(reason), stop })
    }

    pub(crate) fn reason(&self) -> String {
        self.reason.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Starts refusing clients and retrying the database. A matched database has no `listener` of its own.
    pub(crate) fn start(
        self: &Arc<Self>,
        listener: Option<Arc<TcpListener>>,
        arrivals: mpsc::Sender<Arrival>,
    ) {
        if let Some(listener) = listener {
            tracing::warn!(resource = self.config.name, "{}; it will be served when it is up", self.reason());
            let this = self.clone();
            keep_running("listener", &self.stop, move || this.clone().refuse_clients(listener.clone()));
        }
        let this = self.clone();
        keep_running("database retry", &self.stop, move || this.clone().retry(arrivals.clone()));
    }

    /// Opens the database again and again, and offers it to the proxy as an `Arrival`, until that is accepted.
    async fn retry(self: Arc<Self>, arrivals: mpsc::Sender<Arrival>) {
        // A matched database is tried at once, because a newly matched one has not been opened yet. Any other has just failed its
        // first attempt.
        let mut pause = if self.config.matched_database.is_some() { Duration::ZERO } else { RETRY_INTERVAL };
        loop {
            tokio::time::sleep(pause).await;
            let (reason, down) = match open(&self.config, &self.account).await {
                Ok(backend) => {
                    let (refusal, refused) = oneshot::channel();
                    let arrival = Arrival { database: self.clone(), backend: Arc::new(backend), refusal };
                    // If this fails, the proxy is shutting down, and `refused` is closed.
                    let _ = arrivals.send(arrival).await;

                    // The sender is dropped without a reason once the database is served.
                    let Ok(reason) = refused.await else { return };
                    (reason, false)
                }
                Err(error) => (error.to_string(), error.is_unreachable()),
            };
            pause = if down { RETRY_INTERVAL } else { REFUSED_INTERVAL };

            // Log a fault that an operator must fix, once for each new reason. `down` means that the server was not reached.
            if !down && reason != self.reason() {
                tracing::error!(resource = self.config.name, "{reason}; it is not served yet");
            }
            *self.reason.lock().unwrap_or_else(PoisonError::into_inner) = reason;
        }
    }

    async fn refuse_clients(self: Arc<Self>, listener: Arc<TcpListener>) {
        // Clients have not authenticated, so they do not get the reason.
        const CAUSE: &str = "it has not been available since the proxy started";
        let places = Arc::new(Semaphore::new(MAX_REFUSALS));
        loop {
            let Ok((client, _)) = listener.accept().await else {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };
            let Ok(place) = places.clone().try_acquire_owned() else { continue };
            let this = self.clone();
            let refuse = async move {
                if this.account.dialect == Dialect::MySql {
                    mysql::refuse(client, &this.config.name, CAUSE).await;
                } else {
                    postgres::refuse(client, CAUSE).await;
                }
            };
            tasks::spawn("session", async move {
                let _ = tokio::time::timeout(REFUSAL_TIMEOUT, Box::pin(refuse)).await;
                drop(place);
            });
        }
    }
}

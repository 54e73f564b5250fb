//! Cancel requests. They are forwarded to the server, except while the proxy runs its own statements in that session. A request
//! must not hit those, such as the statements of a commit. The proxy sends the same request to interrupt a deadlock victim.
//!
//! A request comes on a connection of its own, and names its session by the *cancel key* that the server gave it at login.

use super::connector::connect;
use atone_protocol::dyn_future;
use atone_proxy_io::{net::route::Upstream, wire::postgres::startup::cancel_request};
use atone_proxy_isolation::interrupt::Interrupt;
use dashmap::DashMap;
use std::{io, sync::Arc, time::Duration};
use tokio::sync::{Mutex, Notify, Semaphore};

/// Timeout of a cancel request.
const LIMIT: Duration = Duration::from_secs(5);

/// The most requests of clients that are forwarded at once. Each needs a server connection, and none is authenticated.
const CONCURRENT: usize = 16;

/// The running sessions, by their cancel key.
pub struct Cancels {
    sessions: DashMap<Vec<u8>, Arc<Signals>>,
    /// The database server to which requests go.
    server: Upstream,
    /// Has `CONCURRENT` permits.
    forwarding: Semaphore,
}

/// What one session shares with the tasks that forward its cancel requests.
#[derive(Default)]
struct Signals {
    /// Held while the session runs the proxy's own statements, and while a request is being forwarded. So the two never overlap.
    busy: Arc<Mutex<()>>,
    /// Wakes the session if it waits in the proxy, as for a global lock.
    cancelled: Arc<Notify>,
}

/// One session's registration. Dropping it removes the entry.
pub(crate) struct Cancellable {
    all: Arc<Cancels>,
    key: Vec<u8>,
    signals: Arc<Signals>,
}

impl Cancels {
    pub fn new(server: Upstream) -> Self {
        Self { sessions: DashMap::new(), server, forwarding: Semaphore::new(CONCURRENT) }
    }

    /// Whether a running session has this key.
    pub fn knows(&self, key: &[u8]) -> bool {
        self.sessions.contains_key(key)
    }

    /// Registers a session.
    pub(crate) fn enter(self: &Arc<Self>, key: Vec<u8>) -> Cancellable {
        let signals = Arc::new(Signals::default());
        self.sessions.insert(key.clone(), signals.clone());
        Cancellable { all: self.clone(), key, signals }
    }

    /// Forwards a request, unless the session is running the proxy's statements. An unknown key may belong to another proxy, and
    /// is forwarded too. In any case, a session that waits in the proxy is woken.
    #[dyn_future]
    pub async fn forward(&self, key: &[u8]) {
        let _turn = self.forwarding.acquire().await;
        if let Err(error) = self.request(key).await {
            tracing::debug!(%error, "cancel request was not forwarded");
        }
        if let Some(session) = self.sessions.get(key) {
            session.cancelled.notify_waiters();
        }
    }

    /// Sends a cancel request to the server. Fails if the session is running the proxy's own statements.
    async fn request(&self, key: &[u8]) -> io::Result<()> {
        let signals = self.sessions.get(key).map(|b| b.clone());
        let _held = match &signals {
            None => None,
            Some(signals) => Some(
                signals
                    .busy
                    .try_lock()
                    .map_err(|_| io::Error::other("the session is running the proxy's own statements"))?,
            ),
        };
        let send = async {
            let mut database = connect(&self.server).await?;
            database.write(&cancel_request(key)).await?;
            // The server closes the connection once it has signalled the backend.
            while database.fill().await? {}
            Ok(())
        };
        tokio::time::timeout(LIMIT, send).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl Cancellable {
    /// Blocks cancel requests until the guard is dropped. It waits for one that is being forwarded.
    pub(crate) async fn suspend(&self) -> tokio::sync::OwnedMutexGuard<()> {
        self.signals.busy.clone().lock_owned().await
    }

    /// Waits for the client's next cancel request. The server ignores it while the statement waits in the proxy.
    pub(crate) fn cancelled(&self) -> impl Future<Output = ()> + use<> {
        self.signals.cancelled.clone().notified_owned()
    }

    /// A handle that cancels the session's running statement.
    pub(crate) fn interrupt(&self) -> Interrupt {
        let all = self.all.clone();
        let key = self.key.clone();
        Box::new(move || {
            let all = all.clone();
            let key = key.clone();
            Box::pin(async move { all.request(&key).await.map_err(|error| error.to_string()) })
        })
    }
}

impl Drop for Cancellable {
    fn drop(&mut self) {
        self.all.sessions.remove(&self.key);
    }
}

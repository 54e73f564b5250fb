//! Lets a session wait on its database server while it waits for a global lock.
//!
//! The server has not seen a statement that waits in the proxy, or has already finished it, and so takes the session for idle.
//! `pg_cancel_backend` and `KILL QUERY` would miss the statement, its timeouts would not run, and idle timeouts would end the session.
//! So a wait that lasts longer than [`BRIEF_WAIT`] moves to the server:
//!
//! 1. The service account takes a new user-level lock, the *wait lock*.
//! 2. The session runs a statement that waits for that lock. The server treats it like any statement that waits.
//! 3. When the real wait ends, the service account releases the lock, and that statement returns.
//!
//! If the statement fails first, the real wait ends with its error. If no wait lock can be had, the session waits in the proxy
//! alone.
//!
//! The *real wait* is the caller's `request`, a future such as the coordinator's answer. `Packets` is a buffered connection to
//! the client or to the server, and `Backend` is the service account's access to the database.

use atone_protocol::dyn_future;
use atone_proxy_database::{Backend, WaitLockId};
use atone_proxy_io::net::Packets;
use bytes::Bytes;
pub use futures_util::future::BoxFuture;
use std::{
    io,
    pin::{Pin, pin},
    time::{Duration, Instant},
};

/// Most waits end within this time, and cost the database nothing.
pub const BRIEF_WAIT: Duration = Duration::from_millis(100);

/// Says how the server's lock timeout applies to a wait. Cancellation and the statement's and transaction's timeouts apply to all
/// kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitKind {
    /// The wait for a reservation. The statement has not run. The wait's own limit is at most the server's lock timeout, so the
    /// server need not apply that too.
    Reservation,
    /// The statement may go on when the wait's own limit has passed, so the server's lock timeout must not fail it.
    Optional,
    /// A lock check, which fails at the server's lock timeout.
    Check,
}

/// Why a wait has ended before its request was answered.
#[derive(Debug)]
pub enum Stopped {
    /// The connection to the client or to the server has ended.
    Disconnected,
    /// The client has sent a cancel request through a proxy.
    Cancelled,
    /// The server has failed the waiting statement with this message, for a cancel request or a statement timeout.
    CancelledByServer(String),
    /// The statement has timed out, with this error number. MySQL and MariaDB use different ones.
    StatementTimeout(u16),
    LockTimeout,
}

impl From<io::Error> for Stopped {
    fn from(_: io::Error) -> Self {
        Self::Disconnected
    }
}

/// A session's connection to its server, in either dialect.
pub trait ServerWait: Send {
    /// Sends the statement that waits for a wait lock. False if the connection can run no statement now.
    fn begin_wait(&mut self, lock: WaitLockId, kind: WaitKind) -> BoxFuture<'_, Result<bool, Stopped>>;

    /// Reads the reply to that statement.
    fn end_wait(&mut self) -> BoxFuture<'_, Result<(), Stopped>>;

    /// Completes once the client has sent a cancel request through a proxy. On MySQL, any cancel request since the time
    /// `begun` counts. PostgreSQL ignores `begun`, and waits for the next cancel request.
    fn cancel_request(&self, begun: Instant) -> BoxFuture<'static, ()>;

    /// The error with which the server has closed the connection, as a message for the client.
    fn closing_error(&mut self) -> Option<Bytes> {
        None
    }

    /// The connection itself.
    fn packets(&mut self) -> &mut Packets;
}

/// Both connections of a session that is about to wait.
pub struct Waiter<'a> {
    pub backend: &'a Backend,
    pub client: &'a mut Packets,
    pub server: &'a mut dyn ServerWait,
}

impl Waiter<'_> {
    /// Waits for a request of a statement that has been waiting since `begun`. This future must not be dropped while the session
    /// goes on, because the server may still owe a reply.
    pub async fn wait<T: Send>(
        &mut self,
        kind: WaitKind,
        begun: Instant,
        request: impl Future<Output = T> + Send,
    ) -> Result<T, Stopped> {
        let mut answer = None;
        let waited = {
            let request = pin!(async { answer = Some(request.await) });
            self.wait_until(kind, begun, request).await
        };
        if let Some(error) = self.server.closing_error() {
            self.client.write(&error).await?;
        }
        waited.and_then(|()| answer.ok_or(Stopped::Cancelled))
    }

    /// Like [`Self::wait`], but a cancel request has no effect during the first `BRIEF_WAIT`. This is for the registration of a
    /// branch, whose interruption leaves the global transaction with a failed branch.
    pub async fn wait_unless_brief<T: Send>(
        &mut self,
        request: impl Future<Output = T> + Send,
    ) -> Result<T, Stopped> {
        let begun = Instant::now();
        let mut request = pin!(request);
        match tokio::time::timeout(BRIEF_WAIT, &mut request).await {
            Ok(answer) => Ok(answer),
            Err(_) => self.wait(WaitKind::Check, begun, request).await,
        }
    }

    /// The steps of the module header. It is not generic, so `request` stores its answer elsewhere.
    #[dyn_future]
    async fn wait_until(
        &mut self,
        kind: WaitKind,
        begun: Instant,
        request: Pin<&mut (dyn Future<Output = ()> + Send)>,
    ) -> Result<(), Stopped> {
        let Self { backend, client, server } = self;
        let cancelled = server.cancel_request(begun);

        // `end` completes when the wait is over for any reason that the proxy sees itself.
        let mut end = pin!(async {
            tokio::select! {
                biased;
                () = cancelled => Err(Stopped::Cancelled),
                () = request => Ok(()),
                () = client.gone() => Err(Stopped::Disconnected),
            }
        });
        let mut pause = BRIEF_WAIT.saturating_sub(begun.elapsed());
        loop {
            // Wait in the proxy at first. If no wait lock can be taken, try again after another `BRIEF_WAIT`.
            let take_lock = async {
                tokio::time::sleep(std::mem::replace(&mut pause, BRIEF_WAIT)).await;
                backend.wait_lock().await
            };
            let lock = tokio::select! {
                biased;
                ended = &mut end => return ended,
                lock = take_lock => lock,
            };
            let Some(lock) = lock else { continue };

            // Then wait on the server too.
            if !server.begin_wait(lock.id, kind).await? {
                drop(lock);
                return end.await;
            }

            // `Some` if the real wait ends first, and `None` if the server replies first.
            let ended = tokio::select! {
                ended = &mut end => Some(ended),
                // This waits for the first byte of the reply, and consumes nothing. If the connection fails, `end_wait` gets that
                // error again.
                _ = server.packets().fill_to(1) => None,
            };
            drop(lock);
            server.end_wait().await?;

            // If the statement has returned early without an error, the service account has lost its connection. The loop then
            // takes a new wait lock.
            if let Some(ended) = ended {
                return ended;
            }
        }
    }
}

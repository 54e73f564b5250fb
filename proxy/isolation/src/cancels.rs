//! Cancel requests for MySQL statements that wait in the proxy.
//!
//! A driver cancels a statement by sending KILL QUERY on another connection. While a statement waits in the proxy for a global
//! lock, the server takes its session for idle, so the KILL QUERY does nothing there. That changes only in a longer wait, for
//! which the session runs a blocking statement on the server ([`crate::server_wait`]). So the proxy that relays the KILL QUERY
//! tells the waiting session itself, and tells the other proxies through the coordinator.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use tokio::sync::Notify;

/// A request is kept for this long, because it may arrive just before its statement begins to wait.
const KEEP: Duration = Duration::from_secs(60);

/// The latest cancel requests for the sessions of one database.
#[derive(Default)]
pub struct Cancels {
    /// When each connection's statement was last cancelled.
    latest: Mutex<HashMap<u64, Instant>>,
    arrived: Notify,
}

impl Cancels {
    fn latest(&self) -> MutexGuard<'_, HashMap<u64, Instant>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The database has accepted a KILL QUERY for this connection.
    pub fn cancel(&self, connection: u64) {
        let mut latest = self.latest();
        latest.retain(|_, at| at.elapsed() < KEEP);
        latest.insert(connection, Instant::now());
        self.arrived.notify_waiters();
    }

    /// Completes once this connection has had a cancel request since its statement has `begun`.
    pub async fn cancelled(&self, connection: u64, begun: Instant) {
        loop {
            let arrived = pin!(self.arrived.notified());
            if self.latest().get(&connection).is_some_and(|at| *at >= begun) {
                return;
            }
            arrived.await;
        }
    }
}

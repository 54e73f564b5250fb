//! Counts client sessions, for `/metrics` and for draining.

use atone_protocol::metrics::Scrape;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::Notify;

/// The number of open sessions, and of all sessions so far.
#[derive(Default)]
pub struct SessionCounter {
    open: AtomicU64,
    total: AtomicU64,
    ended: Notify,
}

/// Counts a session as open until it is dropped.
pub struct SessionGuard(Arc<SessionCounter>);

impl SessionCounter {
    /// Counts a new session.
    pub fn session(self: &Arc<Self>) -> SessionGuard {
        self.open.fetch_add(1, Relaxed);
        self.total.fetch_add(1, Relaxed);
        SessionGuard(self.clone())
    }

    pub fn open(&self) -> u64 {
        self.open.load(Relaxed)
    }

    /// Waits until no session is open. Returns false on timeout.
    pub async fn wait_for_sessions(&self, limit: Duration) -> bool {
        let none_open = async {
            loop {
                let ended = self.ended.notified();
                if self.open.load(Relaxed) == 0 {
                    return;
                }
                ended.await;
            }
        };
        tokio::time::timeout(limit, none_open).await.is_ok()
    }

    /// Adds the session counts to a scrape.
    pub fn render(&self, scrape: &mut Scrape) {
        scrape.gauge("atone_proxy_sessions_open", "Open client sessions", self.open());
        scrape.counter(
            "atone_proxy_sessions_total",
            "Client sessions authenticated since the start",
            self.total.load(Relaxed),
        );
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Relaxed);
        self.0.ended.notify_waiters();
    }
}

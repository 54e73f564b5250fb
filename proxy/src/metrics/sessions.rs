//! Sessions, which are counted for `/metrics` and waited for at the end. What is measured of each database is in `metrics`.

use atone_protocol::metrics::Scrape;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::Notify;

/// The counters.
#[derive(Default)]
pub struct SessionCounter {
    open: AtomicU64,
    total: AtomicU64,
    ended: Notify,
}

/// An open session, counted until it is dropped.
pub struct SessionGuard(Arc<SessionCounter>);

impl SessionCounter {
    /// A session begins.
    pub fn session(self: &Arc<Self>) -> SessionGuard {
        self.open.fetch_add(1, Relaxed);
        self.total.fetch_add(1, Relaxed);
        SessionGuard(self.clone())
    }

    /// Sessions open now.
    pub fn open(&self) -> u64 {
        self.open.load(Relaxed)
    }

    /// Waits until no session is open; false when that took too long.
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

//! Looks who the primary of a database is, every second and when a connection has broken, and tells the coordinator; and
//! what was defined there past the proxy.

use crate::backend::{Backend, RETRY_PAUSE};
use atone_protocol::Client;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// Between two looks without any doubt. A failover that breaks no connection is seen this late.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Many connections that break together are one reason to look.
const DEBOUNCE: Duration = Duration::from_millis(10);

/// A large catalogue is left alone for so many times as long as it took to read.
const CATALOG_BACKOFF_FACTOR: u32 = 20;

/// For ever.
pub async fn watch_catalog(backend: Arc<Backend>) {
    let mut took = Duration::ZERO;
    loop {
        let begun = Instant::now();
        backend.learn_disguises().await;
        // One slow answer does not make a catalogue large.
        let before = std::mem::replace(&mut took, begun.elapsed());
        tokio::time::sleep(PROBE_INTERVAL.max(took.min(before) * CATALOG_BACKOFF_FACTOR)).await;
    }
}

/// For ever.
pub async fn watch(backend: Arc<Backend>, coordinator: Client) {
    loop {
        if tokio::time::timeout(PROBE_INTERVAL, backend.doubted()).await.is_ok() {
            tokio::time::sleep(DEBOUNCE).await;
        }
        let looked = backend.look().await;
        backend.metrics().reached(looked.is_ok());
        match looked {
            // Also one that is refused: it is not the primary, but neither is the one before it now.
            Ok(sight) => coordinator.sees(backend.name(), &sight.primary),
            Err(error) => {
                tracing::debug!(resource = backend.name(), %error, "cannot see who the primary is");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

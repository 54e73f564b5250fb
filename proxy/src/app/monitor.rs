//! Looks who the primary of a database is, every second and when a connection has broken, and tells the coordinator; and
//! what was defined there past the proxy.

use crate::backend::{Backend, RETRY_PAUSE};
use atone_protocol::Client;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// Between two looks without any doubt. A failover that breaks no connection is seen this late.
const EVERY: Duration = Duration::from_secs(1);
/// Many connections that break together are one reason to look.
const TOGETHER: Duration = Duration::from_millis(10);

/// A large catalogue is left alone for so many times as long as it took to read.
const REST: u32 = 20;

/// For ever.
pub async fn watch_definitions(backend: Arc<Backend>) {
    let mut took = Duration::ZERO;
    loop {
        let begun = Instant::now();
        backend.learn_disguises().await;
        // One slow answer does not make a catalogue large.
        let before = std::mem::replace(&mut took, begun.elapsed());
        tokio::time::sleep(EVERY.max(took.min(before) * REST)).await;
    }
}

/// For ever.
pub async fn watch(backend: Arc<Backend>, coordinator: Client) {
    loop {
        if tokio::time::timeout(EVERY, backend.doubted()).await.is_ok() {
            tokio::time::sleep(TOGETHER).await;
        }
        let looked = backend.look().await;
        backend.measured().reached(looked.is_ok());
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

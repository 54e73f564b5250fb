//! The ids of sagas that are no longer retained in full.
//!
//! A *saga* is a transaction whose steps are calls to services. A client may give its saga an id, so that a repeated request
//! starts no second saga. That holds for a day after the saga's end.
//!
//! There can be millions, so only a hash of the id is kept. They are grouped by the time when they expire. Each group is behind
//! an `Arc`, so that copying the state for a snapshot is cheap.

use super::{Decision, Millis, Transaction};
use atone_protocol::Xid;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::sync::Arc;

const RETENTION_MS: u64 = 86_400_000;
/// The sagas that end within one such period expire together.
const GROUP_MS: u64 = 15 * 60_000;

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct EndedSaga {
    pub xid: Xid,
    /// The hash of its steps, which tells a repeated request from another saga that reuses the id.
    pub digest: [u8; 16],
    pub committed: bool,
}

/// The ended sagas by the time when they expire, and then by the hash of their tenant and id.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct EndedSagas(BTreeMap<Millis, Arc<BTreeMap<[u8; 16], EndedSaga>>>);

/// The hash under which a saga is kept. The tenant's length keeps `("ab", "c")` apart from `("a", "bc")`.
fn key(tenant: &str, id: &str) -> [u8; 16] {
    let hash = Sha256::digest(format!("{}:{tenant}{id}", tenant.len()));
    std::array::from_fn(|at| hash[at])
}

impl EndedSagas {
    /// Adds a finished transaction, if it is a saga with an id.
    pub(crate) fn insert(&mut self, xid: Xid, tx: &Transaction) {
        let (Some(saga), Some(finished_at)) = (&tx.saga, tx.finished_at) else { return };

        // Round up to the end of the period, so that each id stays for at least `RETENTION_MS`.
        let expiry = (finished_at - finished_at % GROUP_MS).saturating_add(GROUP_MS + RETENTION_MS);
        let ended = EndedSaga { xid, digest: saga.digest, committed: tx.decision == Some(Decision::Commit) };
        Arc::make_mut(self.0.entry(expiry).or_default()).insert(key(&tx.tenant, &saga.id), ended);
    }

    pub(crate) fn find(&self, tenant: &str, id: &str) -> Option<EndedSaga> {
        let key = key(tenant, id);
        self.0.values().find_map(|group| group.get(&key)).copied()
    }

    /// Whether `expire` has anything to drop at `now`.
    pub(crate) fn has_expired(&self, now: Millis) -> bool {
        self.0.keys().next().is_some_and(|expiry| *expiry <= now)
    }

    pub(crate) fn expire(&mut self, now: Millis) {
        self.0.retain(|expiry, _| *expiry > now);
    }
}

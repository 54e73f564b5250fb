//! Tells proxies what the prepared XA branches of a transaction have written, since its later statements cannot see those rows.

use crate::leader::Leader;
use atone_protocol::{BranchId, Xid, targets::MAX_XA_WRITES};

impl Leader {
    /// Keeps the description of a branch that has just been registered, and sends it in the feed, the stream of lock events. A
    /// description that is too large is left out, which means that the writes are unknown.
    pub(super) fn publish_xa_writes(&self, xid: Xid, branch: BranchId, resource: &str, writes: Vec<u8>) {
        self.with(|state, memory| {
            let Some(tx) = state.transaction(xid) else { return };
            if tx.decision.is_some() || tx.branch(branch).is_none() {
                return;
            }
            if writes.len() <= MAX_XA_WRITES {
                memory.xa_writes.insert(xid, branch, writes);
            }

            // The database has a new branch, so it needs a *maintainer*: the proxy that probes it and sweeps it for all the others.
            memory.proxies.note_use(resource, tokio::time::Instant::now());
            memory.feed.xa_registered(xid, tx, branch, &memory.xa_writes);
        });
    }
}

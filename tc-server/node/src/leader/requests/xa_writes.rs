//! Tells proxies what the prepared XA branches of a transaction have written, since its later statements cannot see those rows.

use crate::leader::Leader;
use atone_protocol::{BranchId, Xid, messages::Answer, targets::MAX_XA_WRITES};
use atone_tc_server_raft::state::Kind;

impl Leader {
    /// Keeps and feeds the description of a branch that has just been registered. Returns when no session of an older proxy relies
    /// on an answer without it.
    pub(super) async fn publish_xa_writes(
        &self,
        xid: Xid,
        branch: BranchId,
        resource: &str,
        session: u64,
        writes: Vec<u8>,
    ) {
        let lease_end = self.with(|state, memory| {
            let tx =
                state.transaction(xid).filter(|tx| tx.decision.is_none() && tx.branch(branch).is_some())?;
            if writes.len() <= MAX_XA_WRITES {
                memory.xa_writes.insert(xid, branch, writes);
            }
            memory.proxies.note_use(resource, tokio::time::Instant::now());
            memory.feed.xa_registered(xid, tx, branch, &memory.xa_writes);
            memory.xa_writes.last_lease_end(xid, resource, session)
        });
        if let Some(end) = lease_end {
            tokio::time::sleep_until(end).await;
        }
    }

    /// Answers a proxy of release 0.5, whose feed has no XA branches.
    pub(super) async fn list_xa_writes(&self, xid: Xid, resource: String, session: u64) -> Answer {
        if let Err(why) = self.node.linearize().await {
            return Answer::Unavailable(why);
        }
        self.with(|state, memory| {
            let active = state.transaction(xid).filter(|tx| tx.decision.is_none());
            let branches = active.into_iter().flat_map(|tx| tx.branches.iter());
            let prepared =
                branches.filter(|(_, branch)| matches!(branch.kind, Kind::Xa) && branch.resource == resource);
            let writes = prepared.map(|(id, _)| memory.xa_writes.of(xid, *id).to_vec()).collect();
            memory.xa_writes.lease(xid, resource, session);
            Answer::XaWrites(writes)
        })
    }
}

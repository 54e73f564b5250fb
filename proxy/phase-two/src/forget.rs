//! Deletes the undo records of committed branches, in batches.

use atone_protocol::{BranchId, TxStatus, Xid, dyn_future};
use atone_proxy_coordinator_client::Client;
use atone_proxy_database::{Backend, BackendError};
use futures_util::future::join_all;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// How long shutdown waits for deletions, and how often it looks.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
const FLUSH_POLL: Duration = Duration::from_millis(50);

/// Deletes the records, and returns the identity of the server that has done so: a text that changes with each restart or
/// failover.
pub(crate) async fn forget(
    backend: &Backend,
    branches: &[(Xid, BranchId)],
) -> Result<Arc<str>, BackendError> {
    // The database first records the time of this deletion in `atone.progress`. After a failover, the coordinator can then tell a
    // deleted record from a lost branch: if the new primary's time is older than a transaction's commit, the record cannot have
    // been deleted there. `writability` says whether that write has shown the server to be writable, which spares the deletion
    // its own check.
    let writability = backend.advance_progress().await?;
    backend.delete_records(branches, writability).await
}

/// For the proxy's shutdown: waits up to `FLUSH_TIMEOUT` until any proxy has deleted the records of the transactions that are
/// committed now.
#[dyn_future]
pub async fn await_deletions(backend: &Backend, coordinator: &Client) {
    let xids = async || -> BTreeSet<Xid> {
        backend.recorded_branches().await.into_iter().flatten().map(|(xid, _)| xid).collect()
    };
    let if_committed = async |xid| {
        matches!(coordinator.status(xid).await, Ok(Some((TxStatus::Committed, _)))).then_some(xid)
    };
    let flush = async {
        let committed: BTreeSet<Xid> =
            join_all(xids().await.into_iter().map(&if_committed)).await.into_iter().flatten().collect();
        while !committed.is_empty() && !xids().await.is_disjoint(&committed) {
            tokio::time::sleep(FLUSH_POLL).await;
        }
    };
    if tokio::time::timeout(FLUSH_TIMEOUT, flush).await.is_err() {
        tracing::warn!(
            resource = backend.name(),
            "undo records of committed transactions are left for the next proxy"
        );
    }
}

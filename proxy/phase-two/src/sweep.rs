//! Deletes guards and undone records that are no longer needed.
//!
//! Their global transaction must be finished. For a guard, every older database transaction must also have
//! ended, because one of those could be the branch, about to insert its undo record.

use atone_protocol::{TxStatus, Xid};
use atone_proxy_coordinator_client::Client;
use atone_proxy_database::{Backend, BackendError};
use futures_util::future::join_all;

/// Transactions per round.
const BATCH: usize = 500;
const CONCURRENT_CALLS: usize = 100;

/// One round, starting after `cursor`. Records of transactions that the coordinator does not know are kept,
/// and the next round continues after them. Returns whether that should follow at once.
pub(crate) async fn sweep(
    backend: &Backend,
    coordinator: &Client,
    cursor: &mut String,
) -> Result<bool, BackendError> {
    let found = backend.with_leftovers(cursor, BATCH).await?;
    *cursor = found.last().filter(|_| found.len() == BATCH).cloned().unwrap_or_default();
    let if_finished = async |xid: Xid| {
        matches!(coordinator.status(xid).await, Ok(Some((TxStatus::RolledBack | TxStatus::Committed, _))))
            .then_some(xid)
    };
    let mut finished = Vec::new();
    for xids in
        Vec::<Xid>::from_iter(found.iter().filter_map(|xid| xid.parse().ok())).chunks(CONCURRENT_CALLS)
    {
        finished.extend(join_all(xids.iter().copied().map(&if_finished)).await.into_iter().flatten());
    }
    if finished.is_empty() {
        return Ok(false);
    }
    backend.sweep(&finished).await.map(|()| !cursor.is_empty())
}

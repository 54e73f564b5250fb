//! Deletes guards and undone records that are no longer needed.
//!
//! Their global transaction must be finished. For a guard, every older database transaction must also have
//! ended, because one of those could be the branch, about to insert its undo record.

use crate::backend::{Backend, BackendError};
use atone_protocol::{Client, TxStatus, Xid};

/// Transactions per round.
const BATCH: usize = 500;

/// One round, starting after `cursor`. Records of transactions that the coordinator does not know are kept,
/// and the next round continues after them.
pub(super) async fn sweep(
    backend: &Backend,
    coordinator: &Client,
    cursor: &mut String,
) -> Result<(), BackendError> {
    let mut finished = Vec::new();
    let found = backend.with_leftovers(cursor, BATCH).await?;
    *cursor = found.last().filter(|_| found.len() == BATCH).cloned().unwrap_or_default();
    for xid in found {
        let Ok(xid) = xid.parse::<Xid>() else { continue };
        if let Ok(Some((TxStatus::RolledBack | TxStatus::Committed, _))) = coordinator.status(xid).await {
            finished.push(xid);
        }
    }
    if finished.is_empty() { Ok(()) } else { backend.sweep(&finished).await }
}

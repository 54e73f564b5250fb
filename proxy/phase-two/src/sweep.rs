//! Deletes the rows that finished transactions have left in the undo table: guards and undone records.
//!
//! A *guard* takes the place of a branch's undo record, so that the branch can never commit (`guard`). An *undone record* is the
//! row that remains of an undo record after its undo.
//!
//! Their global transaction must be finished. For a guard, every older database transaction must also have ended, because one of
//! those could be the branch, about to insert its undo record. This file checks the first condition, and `Backend::sweep` the
//! second.
//!
//! An undone record stays for [`UNDONE_RETENTION`] after its transaction is found to be finished. A proxy that has lost the
//! coordinators learns of an undo only by listing the undo table, and must not miss one between two of its lists.

use atone_protocol::{TxStatus, Xid};
use atone_proxy_coordinator_client::Client;
use atone_proxy_database::{Backend, BackendError, UNDONE_RETENTION};
use futures_util::future::join_all;
use std::{collections::VecDeque, time::Instant};

/// Transactions per round.
const BATCH: usize = 500;
const CONCURRENT_CALLS: usize = 100;

/// The state that lasts from one round to the next.
#[derive(Default)]
pub(crate) struct Sweeper {
    /// The next round lists the xids after this one.
    cursor: String,
    /// The batches to delete, oldest first.
    finished: VecDeque<Batch>,
}

/// Transactions that were known to be finished at this time.
struct Batch {
    found_at: Instant,
    xids: Vec<Xid>,
}

impl Sweeper {
    /// One round. Returns whether the next one should follow at once.
    pub(crate) async fn sweep(
        &mut self,
        backend: &Backend,
        coordinator: &Client,
    ) -> Result<bool, BackendError> {
        // Delete the batches that have waited long enough. After an error, a later round finds the batch's records again.
        while let Some(batch) = self.finished.front()
            && batch.found_at.elapsed() >= UNDONE_RETENTION
            && let Some(batch) = self.finished.pop_front()
        {
            backend.sweep(&batch.xids).await?;
        }

        // List the next transactions that have a guard or an undone record. Those that the coordinator does not know keep theirs,
        // so the next round continues after this page.
        let found = backend.with_leftovers(&self.cursor, BATCH).await?;
        self.cursor = found.last().filter(|_| found.len() == BATCH).cloned().unwrap_or_default();
        let xids = finished_among(&found, coordinator).await;
        if xids.is_empty() {
            return Ok(false);
        }
        self.finished.push_back(Batch { found_at: Instant::now(), xids });
        Ok(!self.cursor.is_empty())
    }
}

/// The transactions that the coordinator reports as committed or rolled back.
async fn finished_among(xids: &[String], coordinator: &Client) -> Vec<Xid> {
    let if_finished = async |xid: Xid| {
        matches!(coordinator.status(xid).await, Ok(Some((TxStatus::RolledBack | TxStatus::Committed, _))))
            .then_some(xid)
    };
    let xids = Vec::<Xid>::from_iter(xids.iter().filter_map(|xid| xid.parse().ok()));
    let mut finished = Vec::new();
    for xids in xids.chunks(CONCURRENT_CALLS) {
        finished.extend(join_all(xids.iter().copied().map(&if_finished)).await.into_iter().flatten());
    }
    finished
}

//! Fails a write that may overwrite a commit which an earlier read has not seen. [`atone_proxy_isolation::stale_rows`] has an example.
//!
//! A plain read may return the before image of an undecided change, which *hides* that change. If the application then *saves*
//! values that it has computed from the row, it overwrites the change. That is harmless only if the hidden change rolls back.

use crate::ClientError;
use atone_protocol::dependencies::NextStep;
use atone_proxy_isolation::{
    lock_check::{CheckError, LockCheck},
    restricted::Constants,
    stale_rows::Reader,
    table_uses::TableUses,
};
use std::time::{Duration, Instant};

/// Waits up to `limit` for the transactions whose hidden changes a write may overwrite. Returns the client's error unless all
/// have rolled back.
///
/// `saved` describes the rows that the write may save. `None` means any row. `constants` converts the values in its conditions,
/// so that they can be compared with the rows that were read.
pub async fn check_save(
    check: &mut LockCheck<'_>,
    saved: Option<&TableUses>,
    constants: &dyn Constants,
    limit: Duration,
) -> Result<Option<ClientError>, CheckError> {
    // `stale_rows` remembers the rows of which this session or transaction has read before images, each with its hidden writer.
    let reader = Reader { connection: check.connection, xid: check.xid };
    let stale_rows = check.undecided.stale_rows();
    let writers = Vec::from_iter(stale_rows.overwritten_by(reader, saved, constants));
    if writers.is_empty() {
        return Ok(None);
    }

    // `ReadWithRowLocks` tells the coordinator that the session may hold a row that an undo needs, so it waits only briefly for
    // an undo. A writer that is in none of the answer's lists has committed.
    let decisions =
        check.await_decisions(writers.clone(), NextStep::ReadWithRowLocks, Instant::now(), limit).await?;
    // A committed writer is forgotten too, so it fails a write only once. The client may take the values of its next write from
    // another source than the stale read.
    let decided = writers.iter().copied().filter(|writer| !decisions.undecided.contains(writer));
    stale_rows.forget_writers(reader, &Vec::from_iter(decided));

    // After a rollback, the before images are the committed rows for good.
    let rolled_back = [decisions.undone, decisions.rolling_back].concat();
    Ok(writers.into_iter().find(|writer| !rolled_back.contains(writer)).map(ClientError::stale_save))
}

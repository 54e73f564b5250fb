//! The check of the rows that a write reads at `read_committed`, such as those of its subqueries.

use super::{
    rows_read::{Sources, is_being_undone},
    state::Transaction,
};
use crate::{
    mysql::{
        link::{End, Link},
        settings::SETTING,
    },
    txn::ClientError,
};
use atone_protocol::CallError;

/// Waits for the writers of the rows that the next write will read, and notes the mark for the check after it.
pub async fn renew_sources(link: &mut Link, tx: &mut Transaction) -> Result<Result<(), CallError>, End> {
    let xid = tx.xid();
    let Some(Sources::Unchecked(rows, _)) = tx.sources.take() else { return Ok(Ok(())) };
    let mut since = link.resource.undecided.mark();
    let mut waited = Ok(());
    // A check that reports an earlier undo has not waited for anybody.
    for _ in 0..2 {
        match rows.await_writers(link, (xid, since), false, link.lock_wait()).await? {
            Ok(Some(mark)) => since = Some(mark),
            other => {
                waited = other.map(drop);
                break;
            }
        }
    }
    tx.sources = Some(Sources::Unchecked(rows, link.resource.undecided.mark()));
    Ok(waited)
}

/// Checks what the running write has read. After the inner `Err` it must be rolled back.
pub async fn check_sources(link: &mut Link, tx: &mut Transaction) -> Result<Result<(), ClientError>, End> {
    let xid = tx.xid();
    let Some(Sources::Unchecked(rows, since)) = tx.sources.take() else { return Ok(Ok(())) };
    let (sources, checked) = match Box::pin(rows.await_writers(link, (xid, since), true, link.lock_wait()))
        .await?
    {
        // The write may yet run again.
        Ok(None) => (Some(Sources::Unchecked(rows, since)), Ok(())),
        Ok(Some(_)) => (Some(Sources::Undone), Err(ClientError::undone(SETTING, link.state.autocommits()))),
        Err(error) => {
            (is_being_undone(&error).then_some(Sources::Undone), Err(ClientError::read(SETTING, xid, &error)))
        }
    };
    tx.sources = sources;
    Ok(checked)
}

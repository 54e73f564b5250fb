//! The check of the rows that a write reads at `read_committed`, such as those of its subqueries.
//!
//! Those rows are the write's *sources*. A *mark* is a moment in the lock view's history. The one from before the write shows
//! whether a writer of its sources was undone while it ran.

use super::{
    rows_read::{ReadVerdict, Sources, is_being_undone, read_failure},
    state::Transaction,
};
use crate::{
    link::{Check, End, Link},
    settings::SETTING,
};
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::view::Window;
use atone_proxy_isolation::writer_wait::RowLocks;

/// Waits for the writers of the rows that the next write will read, and notes the mark for the check after it.
pub(crate) async fn renew_sources(link: &mut Link, tx: &mut Transaction) -> Result<ReadVerdict, End> {
    let xid = tx.xid();
    let Some(Sources::Unchecked(rows, _) | Sources::Passed(rows, _)) = tx.sources.take() else {
        return Ok(ReadVerdict::Stands);
    };
    let mut since = link.resource.undecided.mark();
    let mut waited = ReadVerdict::Stands;

    // A check that reports an earlier undo has not waited for anybody. So it is made once more, from a new mark.
    for _ in 0..2 {
        match rows.await_writers(link, xid, Window::since(since), RowLocks::None, link.lock_wait()).await? {
            ReadVerdict::Undone(mark) => since = mark,
            other => {
                waited = other;
                break;
            }
        }
    }
    link.turn.forget_undos();
    tx.sources = Some(Sources::Unchecked(rows, link.resource.undecided.mark()));
    Ok(waited)
}

/// Checks what the running write has read. If the check fails, the write must be rolled back.
pub(crate) async fn check_sources(link: &mut Link, tx: &mut Transaction) -> Result<Check, End> {
    let xid = tx.xid();
    let Some(Sources::Unchecked(rows, since) | Sources::Passed(rows, since)) = tx.sources.take() else {
        return Ok(Check::Passed);
    };
    match Box::pin(rows.await_writers(link, xid, Window::since(since), RowLocks::Held, link.lock_wait()))
        .await?
    {
        ReadVerdict::Stands => {
            tx.sources = Some(Sources::Passed(rows, since));
            Ok(Check::Passed)
        }
        ReadVerdict::Undone(_) => {
            tx.sources = Some(Sources::Undone);
            Ok(Check::Failed(ClientError::undone(SETTING, link.state.autocommits())))
        }
        ReadVerdict::Failed(error) => {
            // The write holds row locks, so it could not wait for that undo. `Undone` lets the caller run it again.
            tx.sources = is_being_undone(&error).then_some(Sources::Undone);
            Ok(Check::Failed(read_failure(xid, &error)))
        }
    }
}

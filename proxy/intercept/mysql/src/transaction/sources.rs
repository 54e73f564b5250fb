//! The check of the rows that a write reads at `read_committed`, such as those of its subqueries.
//!
//! Those rows are the write's *sources*. For example, `INSERT INTO report SELECT n FROM stock` must not keep an `n` that a global
//! transaction has written and then undoes. So `await_writers` waits for the decisions of the sources' writers, once before the
//! write and once after it.
//!
//! A *mark* is a moment in the history of the proxy's copy of the global locks. The one from before the write shows whether a
//! writer of its sources was undone while it ran.
//!
//! `tx.sources` has the state of the check. It is `None` if the write has no sources to check, and otherwise one of these:
//!
//! * `Unchecked`: the write has yet to be checked. `renew_sources` sets this, with a new mark.
//! * `Passed`: `check_sources` has found no undo. The rows and the mark are kept, because the write may run again.
//! * `Undone`: the check has failed because of an undo. The result of `check_sources` has the error for the client, and this
//!   state tells the caller that it may run the write again instead.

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

/// Waits for the writers of the rows that the next write will read, and notes the mark for the check after it. It is called
/// before the write, and again after the write has waited for a reservation. The verdict `Stands` means that no wait has failed.
pub(crate) async fn renew_sources(link: &mut Link, tx: &mut Transaction) -> Result<ReadVerdict, End> {
    let xid = tx.xid();
    let Some(Sources::Unchecked(rows, _) | Sources::Passed(rows, _)) = tx.sources.take() else {
        return Ok(ReadVerdict::Stands);
    };
    let mut since = link.resource.undecided.mark();
    let mut waited = ReadVerdict::Stands;

    // `Undone` reports an undo since the mark, and the check has then not waited for any of the writers. So it is made once more,
    // from the new mark. After a second undo the write runs anyway, and `check_sources` decides. `RowLocks::None` says that the
    // write holds no row locks yet.
    for _ in 0..2 {
        match rows.await_writers(link, xid, Window::since(since), RowLocks::None, link.lock_wait()).await? {
            ReadVerdict::Undone(mark) => since = mark,
            other => {
                waited = other;
                break;
            }
        }
    }

    // `link.turn` notes the undos that have failed a statement, so that it does not starve. The write has not run yet, so the
    // undos that it has waited for must not count.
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
            // The `bool` only chooses the message: in autocommit it says that every attempt has failed, and otherwise that the
            // transaction cannot read the rows again.
            Ok(Check::Failed(ClientError::undone(SETTING, link.state.autocommits())))
        }
        ReadVerdict::Failed(error) => {
            // The wait may have failed only because a writer is rolling back (`is_being_undone`). The write holds row locks, so
            // it could not wait for that undo. `Undone` then lets the caller run it again.
            tx.sources = is_being_undone(&error).then_some(Sources::Undone);
            Ok(Check::Failed(read_failure(xid, &error)))
        }
    }
}

//! The guard row, which determines whether a branch committed locally.
//!
//! A guard is a row in the undo table with the same primary key as the branch's undo record. The branch inserts that record in
//! its own local transaction, so only one of the two can exist.
//!
//! Inserting the guard waits for the outcome of any uncommitted undo record of the branch. Once the guard is committed, the
//! branch can never commit. There is no SELECT … FOR UPDATE first: on MySQL, two of those on a missing row deadlock when both
//! insert.

use atone_protocol::{BranchId, Xid, dyn_future};
use atone_proxy_database::{Backend, BackendError, Tx};
use std::{sync::Arc, time::Duration};

/// What the guard insert found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// A guard exists: the branch never committed and never will.
    Guarded,
    /// The undo record exists: the branch is locally committed.
    Committed,
    /// The branch was committed and has been undone.
    Undone,
}

/// A guard insert that waits this long is assumed to be blocked by a dead client's transaction.
const ZOMBIE_AFTER: Duration = Duration::from_secs(2);

/// Finds out whether a branch has committed locally, and keeps it from doing so later. Also returns the identity of the server
/// that was asked, because the result holds only there.
#[dyn_future]
pub async fn resolve(
    backend: &Backend,
    xid: Xid,
    branch: BranchId,
) -> Result<(Probe, Arc<str>), BackendError> {
    let mut tx = backend.begin().await?;
    let primary = tx.primary().clone();
    let probe = place(backend, &mut tx, xid, branch).await?;
    tx.commit().await?;
    Ok((probe, primary))
}

/// Begins the transaction with the guard insert, and locks the row that it finds or creates.
pub(crate) async fn place(
    backend: &Backend,
    tx: &mut Tx,
    xid: Xid,
    branch: BranchId,
) -> Result<Probe, BackendError> {
    Ok(match insert(backend, tx, xid, branch).await?.as_deref() {
        Some("NORMAL") => Probe::Committed,
        Some("UNDONE") => Probe::Undone,
        Some(_) => Probe::Guarded,
        // Deleted meanwhile. That happens only to finished transactions, so nothing is left to resolve.
        None => Probe::Undone,
    })
}

/// Runs the insert, and terminates sessions that block it for too long. Returns the status of the branch's row, if it has one.
async fn insert(
    backend: &Backend,
    tx: &mut Tx,
    xid: Xid,
    branch: BranchId,
) -> Result<Option<String>, BackendError> {
    let (waiter, primary) = (tx.session(), tx.primary().clone());
    let insert = tx.place_guard(xid, branch);
    tokio::pin!(insert);
    loop {
        tokio::select! {
            done = &mut insert => return done,
            () = tokio::time::sleep(ZOMBIE_AFTER) => end_zombie(backend, waiter, &primary, xid).await,
        }
    }
}

/// Terminates the session whose uncommitted undo row blocks the guard insert. `waiter` is the id of the connection that runs that
/// insert, and `primary` is the identity of its server.
async fn end_zombie(backend: &Backend, waiter: u64, primary: &str, xid: Xid) {
    let resource = backend.name();
    match backend.end_blockers(waiter, primary).await {
        Ok(sessions) => {
            for session in sessions {
                tracing::warn!(%xid, resource, session, "terminated a stale session that held an uncommitted undo record");
            }
        }
        Err(error) => {
            tracing::warn!(%xid, resource, %error, "cannot terminate the session that holds an uncommitted undo record")
        }
    }
}

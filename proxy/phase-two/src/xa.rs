//! Phase two of XA branches: it commits or rolls back the local transactions that the database keeps prepared.
//!
//! A rollback may arrive before its branch is prepared, and must then keep it from ever being prepared. For that it inserts a
//! *guard*, a row in the undo table with the branch's key (`guard`). An XA branch inserts an empty undo record with the same key
//! before it is prepared, so whichever row comes first excludes the other. But a guard insert waits for as long as the branch
//! stays prepared, so the list of prepared transactions is watched meanwhile. `Probe` says which row the insert has found.
//!
//! The `Arc<str>` in the results, called `primary`, is the identity of the server that has answered: a text that changes with
//! each restart or failover. The *sweep* is a background task that finishes the branches which are left prepared, and deletes the
//! rows which committed branches have left in the undo table. A *failpoint* lets a test crash or pause the proxy at that line.

use super::{
    LIMIT,
    guard::{self, Probe},
};
use atone_protocol::{
    BranchId, TaskOutcome, TxStatus, Xid, dyn_future, failpoint,
    planted::{Bug, planted},
};
use atone_proxy_coordinator_client::Client;
use atone_proxy_database::{Backend, BackendError};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// How often the list of prepared transactions is read while a guard insert waits.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// Why a rollback is blocked if another session has committed the prepared branch.
const HEURISTIC: &str = "the prepared transaction was committed outside Atone, and has no undo record. Correct its rows \
    by hand, then use --give-up";

/// The values for the last argument of `Backend::finish_prepared`. That call does nothing if the branch is not prepared.
const COMMIT: bool = true;
pub(crate) const ROLL_BACK: bool = false;

/// Finds out whether a branch is prepared. If it is, the result is [`Probe::Committed`], as for a branch with an undo record that
/// has committed locally. If it is not, this inserts the guard, so it never will be.
#[dyn_future]
pub async fn resolve(
    backend: &Backend,
    xid: Xid,
    branch: BranchId,
) -> Result<(Probe, Arc<str>), BackendError> {
    let listed = async {
        loop {
            let (prepared, primary) = backend.prepared().await?;
            if prepared.contains(&(xid, branch)) {
                return Ok((Probe::Committed, primary));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };

    // Usually the first read of the list finds the branch, so the guard insert starts later. If the list wins after that, the
    // abandoned insert occupies its connection until the branch is finished.
    let guarded = async {
        tokio::time::sleep(POLL_INTERVAL).await;
        guard::resolve(backend, xid, branch).await
    };
    tokio::select! {
        resolved = listed => resolved,
        resolved = guarded => resolved,
    }
}

/// Commits a prepared branch. Its row in the undo table is deleted later, in a batch or by the sweep.
pub(crate) async fn commit(
    backend: &Backend,
    xid: Xid,
    branch: BranchId,
) -> Result<(TaskOutcome, Arc<str>), BackendError> {
    failpoint::reach("proxy.before_xa_finish").await;

    let primary = backend.finish_prepared(xid, branch, COMMIT).await?;
    failpoint::reach("proxy.after_xa_finish").await;
    Ok((TaskOutcome::Done, primary))
}

/// Rolls a branch back, and makes sure that it is not prepared later.
pub(crate) async fn roll_back(
    backend: &Backend,
    xid: Xid,
    branch: BranchId,
) -> Result<(TaskOutcome, Arc<str>), BackendError> {
    failpoint::reach("proxy.before_xa_finish").await;

    // Only test builds plant this bug, to show that the tests find it.
    if planted(Bug::XaRollbackCommits) {
        // The commit leaves the branch's row in the undo table. Delete it here, because no batch or sweep would do that for a
        // transaction that has rolled back.
        let done = commit(backend, xid, branch).await?;
        super::forget::forget(backend, &[(xid, branch)]).await?;
        return Ok(done);
    }
    backend.finish_prepared(xid, branch, ROLL_BACK).await?;
    failpoint::reach("proxy.after_xa_finish").await;

    // Insert the guard. A branch that is prepared meanwhile would block that insert, so it is rolled back as well.
    let guarded = async {
        let mut tx = backend.begin().await?;
        let primary = tx.primary().clone();
        let outcome = match guard::place(backend, &mut tx, xid, branch).await? {
            Probe::Guarded => TaskOutcome::Done,
            // The branch's own row is there, so another session has committed the prepared transaction.
            Probe::Committed | Probe::Undone => {
                // This lets the sweep delete the row once the operator has given the branch up.
                tx.mark_undone(xid, branch).await?;
                TaskOutcome::Blocked(HEURISTIC.to_owned())
            }
        };
        tx.commit().await.map(|()| (outcome, primary))
    };
    let prepared_late = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Err(error) = backend.finish_prepared(xid, branch, ROLL_BACK).await {
                tracing::debug!(%xid, %branch, %error, "cannot roll back an XA branch; will retry");
            }
        }
    };
    tokio::select! {
        done = guarded => done,
        never = prepared_late => never,
    }
}

/// Finishes prepared branches for which no task will come, forever. A crash or failover of the database can bring back
/// a branch that was finished.
///
/// Every proxy that can prepare branches does this. It is not left to the *maintainer*, the proxy that does the database's other
/// background work, because that one may use only undo records (`mode = "at"`), and then lacks the privileges for XA.
pub(crate) async fn sweep_loop(backend: &Backend, coordinator: &Client) {
    // What the last round has found: the prepared branches, and those with a row in the undo table.
    let mut prepared = BTreeSet::new();
    let mut recorded = BTreeSet::new();
    let mut reported = BTreeSet::new();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;

        // Background tasks pause while the database is unused.
        backend.await_wake().await;
        let round = async {
            sweep(backend, coordinator, &mut prepared, &mut reported).await?;
            delete_leftover_rows(backend, coordinator, &mut recorded).await
        };

        // A round that exceeds `LIMIT`, the time limit for any database operation of phase two, is abandoned.
        if let Ok(Err(error)) = tokio::time::timeout(LIMIT, round).await {
            tracing::debug!(resource = backend.name(), %error, "XA sweep failed; will retry");
        }
    }
}

/// Deletes the undo table's rows of committed branches, if the previous round has `seen` them too. They are normally deleted in a
/// batch after the commit, but a proxy may have stopped before its batch.
async fn delete_leftover_rows(
    backend: &Backend,
    coordinator: &Client,
    seen: &mut BTreeSet<(Xid, BranchId)>,
) -> Result<(), BackendError> {
    let before = std::mem::replace(seen, BTreeSet::from_iter(backend.recorded_branches().await?));
    let mut committed = Vec::new();
    for &(xid, branch) in before.intersection(seen) {
        if matches!(coordinator.status(xid).await, Ok(Some((TxStatus::Committed, _)))) {
            committed.push((xid, branch));
        }
    }
    if !committed.is_empty() {
        super::forget::forget(backend, &committed).await?;
    }
    Ok(())
}

/// One round of the sweep. It finishes only the prepared branches that the previous round has `seen` too, and leaves newer ones
/// to their phase-two tasks. `reported` has the branches that were logged as unknown to the coordinator, so each is logged once.
async fn sweep(
    backend: &Backend,
    coordinator: &Client,
    seen: &mut BTreeSet<(Xid, BranchId)>,
    reported: &mut BTreeSet<(Xid, BranchId)>,
) -> Result<(), BackendError> {
    let resource = backend.name();
    let (prepared, _) = backend.prepared().await?;
    let before = std::mem::replace(seen, BTreeSet::from_iter(prepared));
    reported.retain(|branch| seen.contains(branch));
    for &(xid, branch) in before.intersection(seen) {
        let finished = match coordinator.status(xid).await {
            Ok(Some((TxStatus::Committed, _))) => commit(backend, xid, branch).await.map(drop),
            Ok(Some((TxStatus::RollingBack | TxStatus::Blocked | TxStatus::RolledBack, _))) => {
                backend.finish_prepared(xid, branch, ROLL_BACK).await.map(drop)
            }
            Ok(None) if reported.insert((xid, branch)) => {
                let name = backend.xa_name(xid, branch);
                tracing::error!(%xid, resource, %name, "the coordinator does not know this prepared transaction; see atone orphans list");
                continue;
            }
            Ok(None | Some((TxStatus::Active, _))) | Err(_) => continue,
        };
        match finished {
            Ok(()) => tracing::info!(%xid, %branch, resource, "finished an XA branch that was left prepared"),
            Err(error) => {
                tracing::warn!(%xid, %branch, resource, %error, "cannot finish an XA branch; will retry")
            }
        }
    }
    Ok(())
}

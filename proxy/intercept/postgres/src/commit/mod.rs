//! The commit of a local transaction that has written. It runs at the client's COMMIT, or at the Sync that ends an implicit
//! transaction.
//!
//! In a global transaction this is phase one (`branch`): complete the images, register the branch with its lock keys, then insert the
//! undo record and commit in one round trip. Outside one it is only a check that no written row has a global lock (`local`). The
//! session holds its row locks throughout, so no global transaction can take the rows in between.
//!
//! Deferred constraints fire before the branch is registered, through `SET CONSTRAINTS ALL IMMEDIATE`. Their writes are then
//! captured, and a violation fails the transaction before the coordinator knows of the branch.
//!
//! A transaction is *counted* if the proxy has read the server's row counters, its statistics of changed rows for each table, as
//! a baseline. A later reading then shows writes that no statement has returned, such as those of triggers
//! (`transaction::counters`).

mod behind_ddl;
mod branch;
mod cascades;
mod environment;
mod evidence;
mod finish;
mod images;
mod key_changes;
mod large_objects;
mod local;
mod queries;
mod restorable;
mod search;

use super::{
    catalog::may_defer,
    link::{End, Link, ReplyAction},
    round_trip::expects_counts,
    transaction::{PROOF, Transaction},
};
use crate::transaction::Branch;
use branch::commit_branch;
pub(crate) use evidence::Evidence;
pub(crate) use finish::{Committed, FailedCommit, commit_action, commit_error_response};
use local::commit_checked;
pub(crate) use search::search_tables;

/// Commits the transaction whose writes are in `branch`. Outside a global transaction, `branch` only serves the lock check.
/// `commit` is the Execute message of the client's COMMIT, or `None` if a Sync commits.
pub(crate) async fn commit_writes(
    link: &mut Link,
    txn: &mut Transaction,
    mut branch: Branch,
    commit: Option<&[u8]>,
) -> Result<Committed, End> {
    // The client's last statement is over, so the deadlock monitor must no longer interrupt it.
    link.pipeline.forbid_interrupt().await;
    // Hold back the client's cancel requests too, since they would hit the proxy's own statements.
    let _suspended = link.server.cancellable.suspend().await;

    // The evidence is what the transaction's statements have mentioned and counted. It serves a search for rows that none has
    // returned.
    txn.writes.add_evidence_to(&mut branch);
    let committed = match txn.binding.xid() {
        Some(xid) => commit_branch(link, txn, xid, branch, commit).await?,
        None => commit_checked(link, txn, branch, commit).await?,
    };

    // Reset what belongs to this transaction. `named` has the keys of local writes that could not use RETURNING, but whose text
    // names their rows, as in `WHERE id = 7`.
    link.settings.transaction_ended();
    txn.reservations.release();
    txn.writes.counters.forget();
    txn.writes.named = Default::default();
    Ok(committed)
}

/// Queues the *proof* if the commit needs nothing else, and returns whether it did. The proof is a query that fails if the row
/// counters show any write. The transaction then commits in the same round trip.
///
/// The proof suffices for a counted transaction (`expects_counts`) that is believed to have only read. It does not suffice where
/// local writes are checked, since a write must then be checked against the global locks rather than fail.
pub(crate) fn queue_proof(link: &mut Link, txn: &Transaction) -> bool {
    let suffices =
        expects_counts(link, txn) && !txn.writes.may_have_written() && !txn.checks_local_writes(link);
    if suffices {
        link.queue_prepared(PROOF, Vec::new(), ReplyAction::Drop);
    }
    suffices
}

/// Fires deferred triggers and constraints before the last reading of the row counters. Their writes belong to the branch, and
/// their errors come before it is registered.
///
/// With `always`, a counted transaction does so even if the catalog shows no deferrable triggers. The proxy's knowledge of the
/// catalog may be a second old, so that is the safer choice. At a Sync, checked local writes and XA branches pass false, because
/// some server versions log a warning for SET CONSTRAINTS outside a block.
pub(crate) async fn fire_deferred(link: &mut Link, txn: &Transaction, always: bool) {
    // Deferred code matters to a counted transaction, and to a branch that may have written. `may_defer` says whether the
    // database has deferrable triggers at all.
    let is_counted = expects_counts(link, txn);
    let is_branch = txn.binding.is_bound() && txn.writes.may_have_written() && !link.block.has_failed();
    if !is_counted && !is_branch {
        return;
    }
    if (is_counted && always) || may_defer(&link.resource).await {
        // The client sees the reply only if it is an error, and then as the reply to its COMMIT.
        link.pipeline.command("SET CONSTRAINTS ALL IMMEDIATE", ReplyAction::Commits);
    }
}

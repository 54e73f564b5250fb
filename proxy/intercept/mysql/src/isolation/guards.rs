//! Makes `SELECT … FOR UPDATE` wait for the undecided changes of its rows' children.
//!
//! A child is a row whose foreign key refers to the locked row. For example, an application locks a room, counts its bookings, and
//! adds one if there is space. In one database, that lock waits for every open transaction that has added or removed a booking. A
//! branch gives up its row locks at its local commit, so the proxy must make the read wait for the global decision.
//!
//! The application *guards* its check with that lock. This is unrelated to the guard row of an undo. [`atone_proxy_branch::guards`] has
//! the part that both dialects share.

use crate::{
    link::Link,
    plan::Keyed,
    reserve::{WaitError, timeouts},
    transaction::Transaction,
};
use atone_proxy_branch::guards::{CHILD_ROW, await_holders, child_writers};
use atone_proxy_config::Isolation;
use atone_proxy_isolation::writer_wait::RowLocks;
use std::collections::BTreeSet;

/// Waits for the undecided children of the rows that a read has reserved, and is about to lock FOR UPDATE. `tables` are the
/// tables that it locks. A session at `read_uncommitted` does not wait.
pub(super) async fn await_children(
    link: &mut Link,
    tx: &mut Transaction,
    tables: &[Keyed],
) -> Result<(), WaitError> {
    if tx.isolation != Isolation::ReadCommitted {
        return Ok(());
    }
    let xid = tx.xid();

    // Find the undecided transactions that have added or removed children of the reserved rows.
    let mut writers = BTreeSet::new();
    for (entry, _) in tables {
        let rows = tx.reservations.expected().exclusive.iter();
        writers.append(&mut child_writers(&link.resource.undecided, entry, rows, xid));
    }
    if writers.is_empty() {
        return Ok(());
    }

    // `timeouts` also checks that the account may read the tables. If it may not, it gets the server's error, and no wait.
    let Some(timeouts) = Box::pin(timeouts(link, tables)).await? else { return Ok(()) };

    // The first statement of a transaction holds no row lock yet, so its wait cannot hold up an undo. `CHILD_ROW` describes the
    // awaited row in an error.
    let is_at_start = link.transaction_start.is_first(link.state.in_transaction());
    let locks = RowLocks::held_if(!is_at_start);
    let waited =
        Box::pin(await_holders(&mut link.lock_check(xid), CHILD_ROW, writers, locks, timeouts.shortest()))
            .await;

    // Such a transaction also takes its snapshot only after the wait. `snapshot_mark` is the moment before that snapshot.
    if is_at_start {
        tx.snapshot_mark = link.resource.undecided.mark();
    }
    WaitError::of_check(xid, waited)
}

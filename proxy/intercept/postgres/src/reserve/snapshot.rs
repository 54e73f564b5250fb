//! The snapshot of a block at REPEATABLE READ or SERIALIZABLE, when a branch has been undone since it was taken.
//!
//! The snapshot may include a branch's undecided change. The undo of that change is a later write, which the snapshot does not
//! show. For example, a branch has set `state` from 'open' to 'paid' before the snapshot, and is undone after it. An UPDATE of
//! that row by its key then fails with a serialization error, but one with `WHERE state = 'open'` would silently miss it.
//!
//! If the client has read nothing yet, the block can begin anew. Otherwise a write or locking read that may miss a restored row
//! fails with a serialization error.
//!
//! A *block* is a transaction between BEGIN and COMMIT. The proxy opens an *internal* one where the client has none. A *mark* is
//! a point in the order in which this proxy has learned of registrations and undos. `txn.snapshot_mark` is a mark from before the
//! snapshot.

use crate::{
    error,
    link::{Link, ReplyAction, Stop},
    round_trip::{Place, read_settings, send},
    statement::Execution,
    transaction::Transaction,
};
use atone_proxy_isolation::missed_rows::MissCheck;

/// Asks whether the transaction keeps one snapshot. It returns a row only at REPEATABLE READ and SERIALIZABLE. The row's value is
/// NULL if the transaction has written.
const KEPT: &str = "SELECT CASE WHEN pg_catalog.pg_current_xact_id_if_assigned() IS NULL THEN 'unwritten' END \
    WHERE pg_catalog.current_setting('transaction_isolation') IN ('repeatable read', 'serializable')";

/// Makes the next statement see all that has committed so far, if possible. Returns whether it does.
pub(crate) async fn renew_snapshot(link: &mut Link, txn: &mut Transaction) -> Result<bool, Stop> {
    let place = Place::before_statement(link);

    // No transaction is open, so the statement takes a new snapshot.
    if place == Place::Idle {
        txn.snapshot_begins(&link.resource);
        return Ok(true);
    }

    // At READ COMMITTED each statement takes a new snapshot anyway.
    let mark = link.resource.undecided.mark();
    let Some(kept) = read_settings(link, txn, place, KEPT).await?.pop() else {
        txn.snapshot_mark = mark;
        return Ok(true);
    };

    // Otherwise begin the transaction again, if this is its first statement and the server confirms that it has not written. The
    // rollback destroys its portals, so `portals` has the Binds that create them again.
    let may_begin =
        txn.is_at_start(link) && kept.iter().all(Option::is_some) && !link.batch.has_unknown_portals();
    let Some(portals) = link.binds().filter(|_| may_begin) else { return Ok(false) };
    link.pipeline.command("ROLLBACK AND CHAIN", ReplyAction::Drop);
    send(link, txn).await?;

    // `skips` means that a message has failed, and the client has its error. Otherwise a new transaction has begun, to which the
    // earlier reading of the server's row counters does not apply.
    if !link.skips() {
        txn.snapshot_mark = mark;
        txn.writes.counters.forget();
        portals.iter().for_each(|bind| link.bind(bind, ReplyAction::DropUnlessError));
    }
    Ok(true)
}

/// Call it if a branch that concerns the next statement has been undone since its block began. Renews the snapshot if possible.
/// Otherwise it fails if the statement may miss a restored row. `check` is the statement's check for missed rows, which has its
/// conditions.
pub(crate) async fn check_old_snapshot(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    check: &mut MissCheck,
) -> Result<(), Stop> {
    if renew_snapshot(link, txn).await? {
        return Ok(());
    }
    let resource = link.resource.clone();
    let mark = txn.snapshot_mark;

    if check.uses_old_snapshot(&resource.undecided, execution, mark).await {
        return Err(error::undone_after_snapshot().into());
    }
    Ok(())
}

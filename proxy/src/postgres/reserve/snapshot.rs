//! Renews the snapshot of a block at REPEATABLE READ or SERIALIZABLE, after its first statement has waited.
//!
//! In one database a rollback leaves such a snapshot valid. Here the undo is a later write, which fails the statement or
//! stays invisible to it. The client has read nothing yet, so the block can begin anew.

use crate::postgres::{
    link::{Link, ReplyAction, Stop},
    round_trip::{Place, send, side_query},
    transaction::Transaction,
};

/// Returns a row at those levels, which says whether the transaction has written nothing.
const KEPT: &str = "SELECT CASE WHEN pg_catalog.pg_current_xact_id_if_assigned() IS NULL THEN 'unwritten' END \
    WHERE pg_catalog.current_setting('transaction_isolation') IN ('repeatable read', 'serializable')";

/// Makes the next statement see all that has committed so far, if possible. Returns whether it does.
pub async fn renew_snapshot(link: &mut Link, txn: &mut Transaction) -> Result<bool, Stop> {
    let place = Place::before_statement(link);
    if place == Place::Idle {
        return Ok(true);
    }
    let Some(kept) = side_query(link, txn, place, KEPT, &[], 1).await?.pop() else { return Ok(true) };
    let may_begin =
        txn.is_at_start(link) && kept.iter().all(Option::is_some) && !link.batch.has_unknown_portals();
    let Some(portals) = link.binds().filter(|_| may_begin) else { return Ok(false) };
    link.pipeline.command("ROLLBACK AND CHAIN", ReplyAction::Drop);
    send(link, txn).await?;
    if !link.skips() {
        txn.writes.counters.forget();
        portals.iter().for_each(|bind| link.pipeline.bind(bind, ReplyAction::DropUnlessError));
    }
    Ok(true)
}

//! Renews the snapshot of a block at REPEATABLE READ or SERIALIZABLE, after its first statement has waited.
//!
//! In one database a rollback leaves such a snapshot valid. Here the undo is a later write, which fails the statement or
//! stays invisible to it. The client has read nothing yet, so the block can begin anew.

use super::side_query::{self, Place, Stop};
use crate::postgres::{Connection, Transaction, block_start::BlockStart, reply_action::ReplyAction};

/// Returns a row at those levels, which says whether the transaction has written nothing.
const KEPT: &str = "SELECT CASE WHEN pg_catalog.pg_current_xact_id_if_assigned() IS NULL THEN 'unwritten' END \
    WHERE pg_catalog.current_setting('transaction_isolation') IN ('repeatable read', 'serializable')";

/// Whether the next statement is the first of the client's block.
pub fn is_first(conn: &Connection, txn: &Transaction) -> bool {
    conn.state.block
        && !conn.state.text_block
        && conn.state.block_start == BlockStart::First
        && !txn.writes.may_have_written()
}

/// Makes the next statement see all that has committed so far, if possible. Returns whether it does.
pub async fn renew(conn: &mut Connection, txn: &mut Transaction) -> Result<bool, Stop> {
    let place = Place::of(conn, txn);
    if place == Place::Idle {
        return Ok(true);
    }
    let Some(kept) = side_query::run(conn, txn, place, KEPT, &[], 1).await?.pop() else { return Ok(true) };
    let may_begin = is_first(conn, txn) && kept.iter().all(Option::is_some) && !txn.skip_locked.bound_unseen;
    let Some(portals) = conn.statements.all_bound().filter(|_| may_begin) else { return Ok(false) };
    conn.queue_statement("ROLLBACK AND CHAIN");
    txn.send(conn).await?;
    if !conn.state.skipping {
        txn.writes.counters.forget();
        portals.iter().for_each(|bind| conn.pipeline.bind(bind, ReplyAction::DropUnlessError));
    }
    Ok(true)
}

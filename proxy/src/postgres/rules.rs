//! Local writes to a table or view with rules, in a simple Query.
//!
//! A rule may turn a write into a SELECT. The server returns those rows only in the simple protocol, so the statement
//! is sent as a Query. A block keeps it from committing before its lock check.

use super::{
    Connection, End, Transaction, capture::counting::rely_on_counts, prepared::Prepared,
    reply_action::ReplyAction,
};
use crate::wire::postgres::message::LIMIT;

/// Rows are forwarded when this much is buffered.
const BUFFER_LIMIT: usize = 1 << 20;

pub async fn write_with_rules(
    conn: &mut Connection,
    txn: &mut Transaction,
    prepared: &Prepared,
) -> Result<(), End> {
    if !conn.state.block && !conn.state.text_block {
        conn.queue_block_control("BEGIN", ReplyAction::Drop);
        conn.state.text_block = true;
    }
    rely_on_counts(conn, txn, false);
    txn.send(conn).await?;
    if conn.state.skipping {
        return Ok(());
    }
    conn.send_query(&format!("{}\0", prepared.text)).await?;
    loop {
        let message = conn.server.packets.message(LIMIT).await?;
        match message.tag {
            b'Z' => return Ok(()),
            b'S' => {
                conn.forward_parameter(&message.frame);
                continue;
            }
            b'C' => conn.reply.complete = Some(conn.reply.bytes.len()),
            b'E' => conn.state.skipping = true,
            b'D' if conn.reply.bytes.len() > BUFFER_LIMIT => conn.flush_reply().await?,
            _ => {}
        }
        conn.reply.bytes.extend(&message.frame);
    }
}

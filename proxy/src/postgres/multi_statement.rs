//! Multi-statement queries outside BEGIN … COMMIT.
//!
//! The server treats them as an implicit block: VACUUM is refused, LOCK TABLE and DECLARE CURSOR work, and a
//! procedure cannot commit. Run one by one in the extended protocol they are no block, so the proxy opens one
//! where the difference could show.

use super::{
    Connection, End, Transaction,
    capture::commit::run_commit,
    pipeline::bind_of,
    prepared::Prepared,
    reply_action::ReplyAction,
    scan::{first_word, prepares_transaction},
};
use crate::wire::postgres::{
    build,
    message::{LIMIT, Message},
};
use atone_undo_log::postgres::{Class, Counted};
use std::{io, sync::Arc};

/// A statement with no effect.
const NOTHING: &str = "SELECT WHERE false";

/// What the session does with the next statement.
pub enum Step {
    Run,
    /// It is a PREPARE TRANSACTION that ends the proxy's block. Run it, then call [`finish_prepare`].
    Prepare,
    /// It has been handled, or is skipped after an error.
    Done,
}

impl Step {
    fn unless(skipping: bool) -> Self {
        if skipping { Self::Done } else { Self::Run }
    }
}

/// Prepares for the first statement in `rest`, at the start and around each transaction control statement.
pub async fn next_step(
    conn: &mut Connection,
    txn: &mut Transaction,
    rest: &[Arc<Prepared>],
) -> Result<Step, End> {
    let Some(next) = rest.first().filter(|_| !conn.state.block) else { return Ok(Step::Run) };
    match next.class() {
        Class::Begin => {
            if conn.state.text_block {
                // The proxy's block becomes the client's, unless it has failed.
                txn.send(conn).await?;
            }
            Ok(Step::unless(conn.state.skipping))
        }
        Class::Rollback { chain: false } => {
            txn.send(conn).await?;
            if conn.state.text_block && !conn.state.skipping {
                txn.writes.branch = None;
                txn.writes.counters.forget();
                conn.queue_block_control("ROLLBACK", ReplyAction::Drop);
                txn.send(conn).await?;
                conn.state.text_block = false;
            }
            Ok(Step::unless(conn.state.skipping))
        }
        Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_)
        | Class::Rollback { chain: true }
        | Class::Commit { chain: true } => {
            out_of_block(conn, txn, &next.text).await?;
            Ok(Step::Done)
        }
        Class::Commit { chain: false } => {
            commit_without_block(conn, txn).await?;
            Ok(Step::Done)
        }
        Class::Unsupported(_) if ends_block(next) && txn.checks_local_writes(&conn.settings) => {
            open_prepared(conn, txn).await?;
            txn.send(conn).await?;
            if !conn.state.skipping {
                conn.reply.bytes.append(&mut conn.state.no_block);
                // Treat the proxy's block as the client's.
                (conn.state.text_block, conn.state.block) = (false, true);
                return Ok(Step::Prepare);
            }
            Ok(Step::Done)
        }
        // In a global transaction it is refused, and the earlier statements are rolled back.
        Class::Unsupported(_) if ends_block(next) => Ok(Step::Run),
        _ if ends_block(next) => {
            if conn.state.text_block {
                commit_block(conn, txn).await?;
            }
            Ok(Step::unless(conn.state.skipping))
        }
        _ => {
            let (stretch, end) = rest.split_at(rest.iter().position(ends_block).unwrap_or(rest.len()));
            let prepared = matches!(end.first().map(|end| end.class()), Some(Class::Unsupported(_)));
            if prepared && txn.checks_local_writes(&conn.settings) {
                open_prepared(conn, txn).await?;
            } else if !conn.state.text_block && stretch.iter().any(needs_block) {
                conn.queue_block_control("BEGIN", ReplyAction::Drop);
                conn.state.text_block = true;
            }
            Ok(Step::unless(conn.state.skipping))
        }
    }
}

/// After a failed [`Step::Prepare`] the block is the proxy's again.
pub async fn finish_prepare(conn: &mut Connection, txn: &mut Transaction) -> Result<(), End> {
    txn.send(conn).await?;
    if conn.state.skipping {
        (conn.state.text_block, conn.state.block) = (true, false);
    }
    Ok(())
}

/// Opens a block for statements that end in PREPARE TRANSACTION without a BEGIN. The server prepares
/// those, with a notice that there is no block.
async fn open_prepared(conn: &mut Connection, txn: &mut Transaction) -> Result<(), End> {
    if conn.state.text_block {
        return Ok(());
    }
    txn.send(conn).await?;
    // After other statements of a pipeline, provoking the notice would commit them.
    let first = !conn.state.executed && txn.writes.branch.is_none();
    if !conn.state.skipping && first {
        let at = conn.reply.bytes.len();
        emit_no_block_notice(conn, false).await?;
        conn.state.no_block = conn.reply.bytes.split_off(at);
    }
    conn.queue_block_control("BEGIN", ReplyAction::Drop);
    conn.state.text_block = true;
    Ok(())
}

/// Queues the COMMIT of the proxy's block before the Sync. Its error counts as the query's.
pub fn queue_block_commit(conn: &mut Connection) {
    if conn.state.text_block && !conn.state.skipping {
        conn.queue_block_control("COMMIT", ReplyAction::Commits);
    }
}

/// Commits the proxy's block before the client's own transaction control statement.
async fn commit_block(conn: &mut Connection, txn: &mut Transaction) -> Result<(), End> {
    let name = conn.server.own_name();
    conn.pipeline.parse(&name, "COMMIT", &[], ReplyAction::Drop);
    conn.pipeline.bind(&bind_of(&name), ReplyAction::Drop);
    let mut frame = Vec::new();
    build::execute(&mut frame, &name, 0);
    run_commit(conn, txn, &frame, false).await?;
    if !conn.state.skipping {
        conn.state.text_block = false;
        conn.pipeline.close(b'S', &name);
    }
    Ok(())
}

/// A COMMIT without a block: commits the earlier statements, then provokes the server's notice. The
/// notice must come from a multi-statement query, because it names its source location.
async fn commit_without_block(conn: &mut Connection, txn: &mut Transaction) -> Result<(), End> {
    // This hides the result of the real COMMIT from the client.
    conn.state.text_block = true;
    commit_block(conn, txn).await?;
    txn.send(conn).await?;
    if conn.state.skipping {
        return Ok(());
    }
    emit_no_block_notice(conn, true).await
}

/// Sends COMMIT as the second of two statements.
async fn emit_no_block_notice(conn: &mut Connection, tagged: bool) -> Result<(), End> {
    conn.send_query(&format!("{NOTHING};COMMIT\0")).await?;
    let mut first = true;
    loop {
        let Message { tag, frame } = conn.server.packets.message(LIMIT).await?;
        match tag {
            b'Z' => return Ok(()),
            b'T' if first => {}
            b'C' if std::mem::take(&mut first) || !tagged => {}
            b'S' => conn.forward_parameter(&frame),
            b'N' | b'A' | b'C' => conn.reply.bytes.extend(&frame),
            b'E' => {
                conn.reply.bytes.extend(&frame);
                conn.state.skipping = true;
            }
            _ => {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected reply to COMMIT").into());
            }
        }
    }
}

/// Runs a statement that the server refuses outside a block, in the simple protocol so that the error has
/// the same source location. The earlier statements of the query are rolled back.
async fn out_of_block(conn: &mut Connection, txn: &mut Transaction, text: &str) -> Result<(), End> {
    txn.send(conn).await?;
    if conn.state.skipping {
        return Ok(());
    }
    txn.abandon(conn).await?;
    conn.send_query(&format!("{text}\n;EXECUTE \"atone refused the statement before\"\0")).await?;
    loop {
        let Message { tag, frame } = conn.server.packets.message(LIMIT).await?;
        match tag {
            b'Z' => break,
            b'S' => conn.forward_parameter(&frame),
            b'E' | b'N' | b'A' => conn.reply.bytes.extend(&frame),
            _ => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the server accepted a statement that needs a block",
                )
                .into());
            }
        }
    }
    conn.state.skipping = true;
    Ok(())
}

/// Whether it begins or ends a block, or needs one.
pub fn ends_block(prepared: &Arc<Prepared>) -> bool {
    match prepared.class() {
        Class::Begin
        | Class::Commit { .. }
        | Class::Rollback { .. }
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_) => true,
        Class::Unsupported(_) => prepares_transaction(&prepared.text),
        Class::Empty
        | Class::Read
        | Class::Locking(_)
        | Class::Session
        | Class::Write(_)
        | Class::Counted(_)
        | Class::DiscardAll
        | Class::ResetAll
        | Class::Control(_) => false,
    }
}

/// Whether it may behave differently inside a block.
fn needs_block(prepared: &Arc<Prepared>) -> bool {
    let word = first_word(prepared.text.as_bytes());
    let is = |words: &[&[u8]]| words.iter().any(|w| word.eq_ignore_ascii_case(w));
    match prepared.class() {
        Class::Unsupported(_) | Class::DiscardAll | Class::Counted(Counted::Procedure) => true,
        Class::Read | Class::Counted(_) | Class::Locking(_) => is(&[b"DECLARE"]),
        Class::Session => is(&[b"LOCK", b"SET"]),
        Class::Empty
        | Class::Write(_)
        | Class::ResetAll
        | Class::Control(_)
        | Class::Begin
        | Class::Commit { .. }
        | Class::Rollback { .. }
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_) => false,
    }
}

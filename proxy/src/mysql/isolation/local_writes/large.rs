//! Large commands outside global transactions, which are buffered only if necessary.

use super::{
    commit::forget_if_ended,
    fenced::{check_and_fence, lift_fence},
    unparsed::finish_relayed,
    write_set::{WriteEntry, WriteSet},
};
use crate::{
    backend::Reach,
    mysql::{
        Connection, End, STATEMENT_LIMIT, autocommit::run_large_in_transaction, relay, relay::await_whole,
    },
    wire::mysql::{
        command, packet,
        packet::{HEADER, MAX_PAYLOAD},
        scan,
    },
};
use bytes::Bytes;

/// The offset of the data in COM_STMT_SEND_LONG_DATA.
const LONG_DATA: usize = 7;

/// How much of a large command is inspected first.
const PREFIX_LENGTH: usize = 256;

/// How a large command is handled.
pub enum Large {
    /// Streamed.
    Passed,
    /// Buffered and analysed like a small one.
    Held,
    /// Streamed, and assumed to write any table.
    Guarded,
    /// Buffered but not analysed, and assumed to write and commit anything.
    Fenced,
}

/// Classifies a large command by its first bytes.
pub async fn classify_large(conn: &mut Connection, length: usize) -> Result<Large, End> {
    if !conn.resource.checks_writes {
        return Ok(Large::Passed);
    }
    conn.client.fill_to(HEADER + PREFIX_LENGTH).await?;
    let payload = Bytes::copy_from_slice(&conn.client.arrived()[HEADER..HEADER + PREFIX_LENGTH]);
    Ok(match payload[0] {
        command::QUERY | command::STMT_PREPARE | command::STMT_EXECUTE | command::STMT_BULK_EXECUTE
            if length < MAX_PAYLOAD =>
        {
            Large::Held
        }
        command::QUERY if await_whole(&mut conn.client).await?.0 <= STATEMENT_LIMIT => Large::Held,
        command::QUERY => Large::Fenced,
        command::STMT_EXECUTE | command::STMT_BULK_EXECUTE => Large::Guarded,
        command::STMT_PREPARE => {
            conn.statements.has_oversized = true;
            Large::Passed
        }
        command::STMT_SEND_LONG_DATA => {
            conn.statements.too_long(&payload);
            Large::Passed
        }
        _ => Large::Passed,
    })
}

/// Runs an unanalysed query behind a fence around the whole database.
pub async fn fence_large(conn: &mut Connection, writes: &mut WriteSet, length: usize) -> Result<(), End> {
    match check_and_fence(conn, writes, Reach::Everything).await? {
        Ok(fence) => {
            conn.state.tables_locked = false;
            let relayed = relay_large(conn, length).await;
            lift_fence(&mut conn.server, fence, relayed).await?;
            // It may have failed and left a transaction open.
            forget_if_ended(conn, writes, 0).await
        }
        Err(failure) => {
            let (bytes, sequence) = await_whole(&mut conn.client).await?;
            conn.client.take(bytes);
            conn.state.reply_sequence = sequence.wrapping_add(1);
            conn.fail(&failure).await
        }
    }
}

/// Streams a command that may write anything.
pub async fn run_large_checked(
    conn: &mut Connection,
    writes: &mut WriteSet,
    length: usize,
) -> Result<(), End> {
    // A check before the statement would have to buffer it in order to refuse it.
    conn.state.tables_locked = false;
    if !conn.state.autocommits() {
        writes.add(vec![WriteEntry::anything(Reach::Everything)]);
        return relay_large(conn, length).await;
    }
    conn.statements.by_name.clear();
    conn.settings.note_effect(scan::Effect::Everything, None);
    conn.statements.forget_types();
    conn.server.found = None;
    let (relayed, end, passed) = run_large_in_transaction(conn, length).await?;
    let written = (!passed).then_some(WriteEntry::anything(Reach::Everything));
    let failed = relayed.outcome.error.is_some();
    finish_relayed(conn, written.as_slice(), Vec::new(), end.sequence, &end.payload, failed).await
}

/// Streams a large command outside a global transaction.
pub async fn relay_large(conn: &mut Connection, length: usize) -> Result<(), End> {
    let beginning = packet::HEADER + LONG_DATA;
    conn.client.fill_to(beginning).await?;
    let payload = &conn.client.arrived()[packet::HEADER..beginning];
    if payload[0] == command::STMT_SEND_LONG_DATA {
        conn.statements.too_long(payload);
    } else {
        // For a large COM_STMT_PREPARE, only the server knows the statement id.
        conn.statements.note(payload);
        // The command is not inspected, so assume that it changes everything.
        conn.settings.note_effect(scan::Effect::Everything, None);
        conn.statements.by_name.clear();
        conn.statements.forget_types();
        conn.server.found = None;
    }
    let relayed = relay::relay_large(&mut conn.client, &mut conn.server, length).await?;
    conn.observe_reply(&relayed);
    Ok(())
}

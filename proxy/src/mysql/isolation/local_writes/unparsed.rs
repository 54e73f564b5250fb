//! Local statements of which only the names are known. Every table that they may reach must be free of global
//! locks, or the whole database if even that is unknown.

use super::{
    commit::{abandon_writes, check_and_commit, check_so_far},
    fenced::{commits_by_itself, run_fenced},
    relay_local, relay_local_with_settings,
    write_set::{WriteEntry, WriteSet},
};
use crate::{
    backend::Reach,
    isolation::{lock_check::LockRequest, read_committed::BUFFER_LIMIT},
    mysql::{
        Command, Connection, End, Settings,
        autocommit::{ended_outside, run_in_transaction},
        diagnostics::{NO_ROWS, PendingDiagnostics},
        isolation::{
            await_free,
            reach::{SideEffect, reach_by, reach_of, reach_unless, side_effect},
        },
        server_errors::TOO_LARGE,
        sql_prepare::{executed_text, invalidate_prepared, named_by, stays_within},
        statement::{
            kind,
            parts::may_be_multi_statement,
            read_kind::{SETTING, may_lock, surely_free},
        },
    },
    txn::ClientError,
    wire::{
        mysql::{packet::HEADER, reply::OkPacket, scan::first_word},
        text::{mentions, places},
    },
};
use atone_undo_log::mysql::analyze::names_in;
use bytes::Bytes;

/// Errors that reveal no data: lock wait timeout, deadlock, KILL QUERY and NOWAIT.
const STOPPED: [u16; 4] = [1205, 1213, 1317, 3572];

pub async fn run_unparsed(
    conn: &mut Connection,
    writes: &mut WriteSet,
    text: &Bytes,
    command: Command,
) -> Result<(), End> {
    if !conn.state.tables_locked && commits_by_itself(conn, text).await {
        return Box::pin(run_fenced(conn, writes, text, command)).await;
    }
    let predicted = conn.predicted_settings();
    let mut reach = match &predicted {
        Some(predicted) => reach_by(conn, predicted, text, &command).await,
        None => reach_of(conn, text, &command).await?,
    };
    if predicted.is_some() && reach.is_nothing() {
        // With the session's real default schema it may reach some tables.
        reach = reach_of(conn, text, &command).await?;
    }
    run_reaching(conn, writes, reach, predicted.as_deref(), text, command).await
}

/// Whether it is a read that returns rows which it locks.
pub async fn is_locking_read(conn: &mut Connection, text: &Bytes) -> Result<bool, End> {
    let mode = conn.settings.mode();
    let text = &executed_text(conn, text).unwrap_or(text).clone();
    let reads = !may_be_multi_statement(text) && kind::only_reads(text, mode);
    Ok(reads && (may_lock(text) && !surely_free(text) || side_effect(conn, text).await? == SideEffect::Locks))
}

/// Runs a statement whose `reach` was computed from settings that may be only `predicted`.
pub async fn run_reaching(
    conn: &mut Connection,
    writes: &mut WriteSet,
    reach: Reach,
    predicted: Option<&Settings>,
    text: &Bytes,
    command: Command,
) -> Result<(), End> {
    let executes = first_word(text).eq_ignore_ascii_case(b"EXECUTE");
    let unclear = may_be_multi_statement(text) || !stays_within(conn, text);
    if unclear {
        writes.forget_savepoints();
        invalidate_prepared(conn, text, &reach);
    }
    if conn.state.tables_locked {
        // A multi-statement may release the table locks.
        let says = |word: &[u8]| mentions(text, word);
        conn.state.tables_locked =
            !(may_be_multi_statement(text) && (says(b"UNLOCK") || says(b"BEGIN") || says(b"START")));
        return run_under_table_locks(conn, writes, &reach, command).await;
    }
    // It may commit the earlier writes with a statement that the proxy does not see.
    if (may_be_multi_statement(text) || executes && unclear)
        && let Err(failure) = check_so_far(conn, writes).await?
    {
        return conn.fail(&failure).await;
    }
    if reach.is_nothing() {
        return relay_local(conn, command).await.map(drop);
    }
    run_with_entry(conn, writes, WriteEntry::Reach(reach), predicted, text, command).await
}

/// Whether it may return the result of a locking read, directly or from a routine.
async fn returns_locked_rows(conn: &Connection, text: &Bytes) -> bool {
    let text = named_by(conn, text).map_or(text, |(_, prepared)| prepared);
    // LOAD DATA requests a file midway, so its reply cannot be buffered.
    if kind::writes(text) || may_load(text) {
        return false;
    }
    let mode = conn.settings.mode();
    match names_in(text, mode) {
        Some(names) => conn.frontend.mysql.calls_lock(&names).await,
        None => true,
    }
}

/// Sends a buffered reply once no table that the statement may reach has a global lock.
async fn send_when_free(
    conn: &mut Connection,
    writes: &mut WriteSet,
    wanted: LockRequest,
    held: Option<Vec<u8>>,
) -> Result<(), End> {
    let Some(held) = held else {
        return fail_all(conn, writes, ClientError::result_too_large(Some(SETTING))).await;
    };
    if let Some(&[0xff, low, high]) = held.get(HEADER..HEADER + 3)
        && STOPPED.contains(&u16::from_le_bytes([low, high]))
    {
        return Ok(conn.client.write(&held).await?);
    }
    match await_free(conn, None, wanted, conn.lock_wait()).await {
        Ok(()) => Ok(conn.client.write(&held).await?),
        Err(failure) => fail_all(conn, writes, failure).await,
    }
}

/// Fails the statement and rolls back the local transaction.
async fn fail_all(conn: &mut Connection, writes: &mut WriteSet, failure: ClientError) -> Result<(), End> {
    let local_writes = std::mem::take(writes);
    abandon_writes(conn, writes, local_writes).await?;
    conn.fail(&failure.for_whole_transaction()).await
}

/// Runs a statement that writes at most `write_entry`, provided the settings are as `predicted`.
pub async fn run_with_entry(
    conn: &mut Connection,
    writes: &mut WriteSet,
    mut write_entry: WriteEntry,
    predicted: Option<&Settings>,
    text: &Bytes,
    command: Command,
) -> Result<(), End> {
    let predicted = predicted.filter(|_| conn.settings.current.is_none());
    let locks = Box::pin(returns_locked_rows(conn, text)).await;
    if !conn.state.autocommits() {
        let mut wanted = LockRequest::default();
        if let (WriteEntry::Reach(reach), true) = (&write_entry, locks) {
            wanted.reach(reach);
        }
        // Record it even if it fails: a procedure may have written before the error.
        writes.add(vec![write_entry]);
        if locks {
            conn.client.hold_up_to(BUFFER_LIMIT);
        }
        let run = relay_local_with_settings(conn, command.clone(), predicted.is_some()).await;
        let held = locks.then(|| conn.client.release_whole());
        run?;
        if let Some(predicted) = predicted
            && let Some(other) = reach_unless(conn, predicted, text, &command).await
        {
            wanted.reach(&other);
            writes.add(vec![WriteEntry::Reach(other)]);
        }
        let Some(held) = held else { return Ok(()) };
        return Box::pin(send_when_free(conn, writes, wanted, held)).await;
    }
    // A multi-statement that fails midway has still written.
    let one = ["INSERT", "UPDATE", "DELETE", "REPLACE", "LOAD", "WITH"];
    let one = one.iter().any(|word| first_word(text).eq_ignore_ascii_case(word.as_bytes()));
    let more = conn.server.multi_statements && may_be_multi_statement(text);
    // LOAD DATA requests a file midway, so the earlier results cannot be buffered.
    let buffers_all = more && !may_load(text);
    // No result is sent before all statements are committed.
    if buffers_all || locks {
        conn.client.hold_up_to(if buffers_all { usize::MAX } else { BUFFER_LIMIT });
    }
    let run = run_in_transaction(conn, &command, predicted.is_some()).await;
    let held = if buffers_all || locks { conn.client.release_whole() } else { Some(Vec::new()) };
    let (relayed, end, passed) = run?;
    let Some(held) = held else {
        return fail_all(conn, writes, ClientError::result_too_large(Some(SETTING))).await;
    };
    if let Some(predicted) = predicted {
        write_entry =
            reach_unless(conn, predicted, text, &command).await.map_or(write_entry, WriteEntry::Reach);
    }
    conn.note_counts(&command, relayed.outcome.error.is_some());
    let failed = relayed.outcome.error.is_some();
    let written = (!(passed || failed && one && !more)).then_some(write_entry);
    finish_relayed(conn, written.as_slice(), held, end.sequence, &end.payload, failed).await
}

/// Checks and commits a statement whose reply was relayed except for the last packet.
pub async fn finish_relayed(
    conn: &mut Connection,
    entries: &[WriteEntry],
    held: Vec<u8>,
    sequence: u8,
    end: &Bytes,
    failed: bool,
) -> Result<(), End> {
    if failed && end.get(1..3) == Some(&TOO_LARGE.to_le_bytes()) {
        conn.client.send(end, sequence).await?;
        return Err(End::Done);
    }
    let deprecate_eof = conn.server.deprecates_eof();
    let ok = OkPacket::read(end).filter(|_| end.first() == Some(&0));
    let last = OkPacket::read(end).filter(|_| deprecate_eof && end.first() == Some(&0xfe)).or(ok.clone());
    let (rows, warned) = match (&ok, failed) {
        (_, true) => (NO_ROWS, true),
        (Some(ok), _) => (ok.affected.cast_signed(), ok.warnings > 0),
        (None, _) => (NO_ROWS, last.as_ref().is_none_or(|ok| ok.warnings > 0)),
    };
    let left = PendingDiagnostics::of(rows, warned);
    let reply = match check_and_commit(conn, entries, ok.as_ref().map(|ok| (ok, end)), left).await? {
        Ok(reply) if ok.is_some() => reply,
        Ok(_) => ended_outside(end, failed, deprecate_eof),
        // The error either replaces the buffered reply or ends the rows already sent.
        Err(failed) if !held.is_empty() => return conn.send_reply(&failed).await,
        Err(failed) => failed,
    };
    conn.client.write(&held).await?;
    conn.send_last_packet(&reply, sequence).await
}

/// Runs a statement under LOCK TABLES, which a BEGIN would release. No other session can write these
/// tables, so a check before the statement is as good as one after it.
async fn run_under_table_locks(
    conn: &mut Connection,
    writes: &mut WriteSet,
    reach: &Reach,
    command: Command,
) -> Result<(), End> {
    let mut wanted = LockRequest::default();
    wanted.reach(reach);
    if let Err(failure) = await_free(conn, None, wanted, conn.lock_wait()).await {
        conn.roll_back().await?;
        writes.clear();
        return conn.fail(&failure).await;
    }
    relay_local(conn, command).await.map(drop)
}

/// Whether it may be a LOAD statement. A version comment's number may directly precede the word.
fn may_load(text: &[u8]) -> bool {
    let within = |byte: Option<&u8>| byte.is_some_and(|b| b.is_ascii_alphabetic() || *b == b'_');
    places(text, b"LOAD").any(|at| !within(text[..at].last()) && !within(text.get(at + 4)))
}

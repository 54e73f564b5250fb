//! Local statements of which only the names are known. They are relayed, and checked against the undecided rows of the
//! tables that they may reach, or of the whole database if even those are unknown.
//!
//! In a transaction the check comes before the commit. A statement whose reply makes the client act on rows is checked at
//! once: a claim, or a routine that returns the rows of a locking read.

use super::{
    behavior::Behavior,
    commit::{Checked, abandon_writes, check_and_commit, check_so_far, check_statement},
    fenced::{commits_by_itself, run_fenced},
    relay_local, relay_local_with_settings,
    write_set::{WriteEntry, WriteSet},
};
use crate::{
    backend::{Hold, Reach},
    isolation::{lock_check::LockRequest, locks::Locks, read_committed::BUFFER_LIMIT},
    mysql::{
        Command, Connection, End, Settings,
        autocommit::{ended_outside, run_in_transaction},
        capture::write::Attempt,
        connection::DEADLOCK,
        diagnostics::{NO_ROWS, PendingDiagnostics},
        isolation::{
            await_free,
            reach::{SideEffect, reach_by, reach_of, reach_unless, side_effect},
            rerun::Rerun,
            skipping::{Skipped, literals_of},
        },
        reserve::{Reserved, reserve_for_routines},
        server_errors::TOO_LARGE,
        sql_prepare::{executed_text, invalidate_prepared, named_by, stays_within},
        statement::{
            kind,
            parts::may_be_multi_statement,
            read_kind::{SETTING, may_lock, surely_free},
        },
        write::{Writer, reserve},
    },
    txn::ClientError,
    wire::{
        mysql::{command, packet::HEADER, params::Param, reply::OkPacket, scan::first_word},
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
    run_unknown(conn, writes, text, command, None).await
}

/// Like [`run_unparsed`]. With `params`, it is a write that has reserved its rows.
pub async fn run_unknown(
    conn: &mut Connection,
    writes: &mut WriteSet,
    text: &Bytes,
    command: Command,
    params: Option<&[Param]>,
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
    run_reaching(conn, writes, reach, predicted.as_deref(), text, command, params).await
}

/// Whether it is a read that returns rows which it locks.
pub async fn is_locking_read(conn: &mut Connection, text: &Bytes) -> Result<bool, End> {
    let mode = conn.settings.mode();
    let text = &executed_text(conn, text).unwrap_or(text).clone();
    let reads = !may_be_multi_statement(text) && kind::only_reads(text, mode);
    Ok(reads && (may_lock(text) && !surely_free(text) || side_effect(conn, text).await? == SideEffect::Locks))
}

/// Whether a statement has SKIP LOCKED, itself or in what it reaches.
pub async fn skips_locked(conn: &Connection, text: &Bytes) -> bool {
    Box::pin(Behavior::of(conn, conn.settings.current.as_deref(), text, &[])).await.skips.is_some()
}

/// Runs a statement whose `reach` was computed from settings that may be only `predicted`.
pub async fn run_reaching(
    conn: &mut Connection,
    writes: &mut WriteSet,
    reach: Reach,
    predicted: Option<&Settings>,
    text: &Bytes,
    command: Command,
    params: Option<&[Param]>,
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
    let current = conn.settings.current.clone();
    let settings = predicted.or(current.as_deref()).filter(|_| reach != Reach::Everything);
    let arguments = match command.code() {
        command::STMT_EXECUTE => conn.statements.params(&command.payload, conn.server.has_attributes()),
        _ => None,
    };
    let behavior = Box::pin(Behavior::of(conn, settings, text, &arguments.unwrap_or_default())).await;
    // LOAD DATA requests a file midway, so its reply cannot be buffered.
    let is_checked_at_once =
        (behavior.is_claim || Box::pin(returns_locked_rows(conn, text)).await) && !may_load(text);
    let mut rerun = behavior.rerun(conn, &command, !writes.is_clear()).await?;
    let mut run =
        Run { text, command: &command, reach, predicted, behavior, is_checked_at_once, searched: Vec::new() };
    loop {
        if let Some(settings) = settings.filter(|_| !run.behavior.searches.is_empty()) {
            let reserved = reserve_for_routines(conn, writes, (&run.behavior.searches, settings), &run.reach);
            let Some(searched) = Box::pin(reserved).await? else { return Ok(()) };
            run.searched = searched;
        }
        let skipped = Box::pin(Skipped::of(conn, None, &run.reach, &rerun)).await;
        let literals = |write: &_, charset: &_| {
            literals_of(params.filter(|_| run.behavior.writes_what_it_locks)?, write, charset)
        };
        let rewritten = Box::pin(skipped.exclude(conn, (text, &command), literals)).await?;
        // The locks of an autocommit statement delay no undo for long.
        let hold = if rewritten.is_some() && conn.state.autocommits() {
            None
        } else {
            Box::pin(skipped.hold(conn)).await
        };
        let sent = (rewritten.as_ref().map_or(&command, |(_, query)| query), hold);
        let attempt = match conn.state.autocommits() {
            true => run.in_autocommit(conn, writes, sent, &mut rerun).await?,
            false => run.in_transaction(conn, writes, sent, &mut rerun).await?,
        };
        if attempt == Attempt::Answered
            || reserve(conn, &mut Writer::Local(writes), text, params).await? == Reserved::Refused
        {
            return Ok(());
        }
    }
}

/// Whether it may return the result of a locking read, directly or from a routine.
async fn returns_locked_rows(conn: &Connection, text: &Bytes) -> bool {
    let text = named_by(conn, text).map_or(text, |(_, prepared)| prepared);
    if kind::writes(text) {
        return false;
    }
    let mode = conn.settings.mode();
    match names_in(text, mode) {
        Some(names) => conn.frontend.mysql.calls_lock(&names).await,
        None => true,
    }
}

/// Fails the statement and rolls back the local transaction.
async fn fail_all(conn: &mut Connection, writes: &mut WriteSet, failure: ClientError) -> Result<(), End> {
    let local_writes = std::mem::take(writes);
    abandon_writes(conn, writes, local_writes).await?;
    conn.fail(&failure.for_whole_transaction()).await
}

/// A statement that writes at most the tables of `reach`, provided the settings are as `predicted`.
struct Run<'a> {
    text: &'a Bytes,
    command: &'a Command,
    reach: Reach,
    predicted: Option<&'a Settings>,
    behavior: Behavior,
    is_checked_at_once: bool,
    /// The entries for the searches of its routines.
    searched: Vec<WriteEntry>,
}

impl Run<'_> {
    fn reads_settings(&self, conn: &Connection) -> bool {
        self.predicted.is_some() && conn.settings.current.is_none()
    }

    /// What it has written, given the last packet of its reply.
    async fn entries(&self, conn: &Connection, end: &[u8]) -> Vec<WriteEntry> {
        if let Some(predicted) = self.predicted
            && let Some(other) = reach_unless(conn, predicted, self.text, self.command).await
        {
            return vec![WriteEntry::anything(other)];
        }
        [&[WriteEntry::Unknown(self.reach.clone(), self.behavior.trace(end))], &self.searched[..]].concat()
    }

    async fn in_transaction(
        &self,
        conn: &mut Connection,
        writes: &mut WriteSet,
        (sent, hold): (&Command, Option<Hold>),
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        let (buffers, reads_settings) =
            (self.is_checked_at_once || self.behavior.counts_changes, self.reads_settings(conn));
        if buffers {
            conn.client.hold_up_to(BUFFER_LIMIT);
        }
        let (run, _) =
            Hold::around(hold, relay_local_with_settings(conn, sent.clone(), reads_settings)).await;
        let held = if buffers { conn.client.release_whole() } else { Some(Vec::new()) };
        run?;
        let first = held.as_ref().and_then(|held| held.get(HEADER..)).unwrap_or_default();
        // It counts even if it has failed: a procedure may have written before the error.
        let mut entries = self.entries(conn, first).await;
        let error = if let [0xff, low, high, ..] = first { u16::from_le_bytes([*low, *high]) } else { 0 };
        if error == DEADLOCK && self.behavior.is_claim && rerun.after_miss(conn).await? {
            return Ok(Attempt::Repeat);
        }
        let mut failure = held.is_none().then(|| ClientError::result_too_large(Some(SETTING)));
        if self.is_checked_at_once && !STOPPED.contains(&error) && failure.is_none() {
            let ok = OkPacket::read(first).filter(|_| first.first() == Some(&0));
            let mut left = PendingDiagnostics::Unfetched(ok.map_or(NO_ROWS, |ok| ok.affected.cast_signed()));
            match check_statement(conn, &entries, &mut left, rerun).await? {
                Ok(true) => {
                    conn.diagnostics.saved = left.known();
                    let has_written = !is_locking_read(conn, self.text).await?;
                    entries = Vec::from_iter(has_written.then(|| WriteEntry::Keys(Locks::default())));
                }
                Ok(false) => return Ok(Attempt::Repeat),
                Err(refusal) => failure = Some(refusal),
            }
        }
        writes.add(entries);
        match failure {
            Some(failure) => fail_all(conn, writes, failure).await?,
            None => conn.client.write(&held.unwrap_or_default()).await?,
        }
        Ok(Attempt::Answered)
    }

    async fn in_autocommit(
        &self,
        conn: &mut Connection,
        writes: &mut WriteSet,
        (sent, hold): (&Command, Option<Hold>),
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        let (Self { text, command, .. }, reads_settings) = (self, self.reads_settings(conn));
        // A multi-statement that fails midway has still written.
        let one = ["INSERT", "UPDATE", "DELETE", "REPLACE", "LOAD", "WITH"];
        let one = one.iter().any(|word| first_word(text).eq_ignore_ascii_case(word.as_bytes()));
        let more = conn.server.multi_statements && may_be_multi_statement(text);
        // No result is sent before all statements are committed. LOAD DATA requests a file midway, so the results before it
        // cannot be buffered.
        let buffers = (more || self.is_checked_at_once) && !may_load(text);
        if buffers {
            conn.client.hold_up_to(if more { usize::MAX } else { BUFFER_LIMIT });
        }
        let (run, _) = Hold::around(hold, run_in_transaction(conn, sent, reads_settings)).await;
        let held = if buffers { conn.client.release_whole() } else { Some(Vec::new()) };
        let (relayed, end, passed) = run?;
        let Some(held) = held else {
            let failure = ClientError::result_too_large(Some(SETTING));
            return fail_all(conn, writes, failure).await.map(|()| Attempt::Answered);
        };
        if !buffers && (relayed.rows > 0 || end.sequence != conn.state.reply_sequence) {
            rerun.stop();
        }
        if relayed.outcome.error == Some(DEADLOCK) && self.behavior.is_claim && rerun.after_miss(conn).await?
        {
            return Ok(Attempt::Repeat);
        }
        let failed = relayed.outcome.error.is_some();
        conn.note_counts(command, failed);
        let written = if passed || failed && one && !more {
            Vec::new()
        } else {
            self.entries(conn, &end.payload).await
        };
        finish_or_repeat(conn, &written, held, (end.sequence, &end.payload), failed, rerun).await
    }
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
    finish_or_repeat(conn, entries, held, (sequence, end), failed, &mut Rerun::default()).await.map(drop)
}

async fn finish_or_repeat(
    conn: &mut Connection,
    entries: &[WriteEntry],
    held: Vec<u8>,
    (sequence, end): (u8, &Bytes),
    failed: bool,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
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
    let reply = match check_and_commit(conn, entries, ok.as_ref().map(|ok| (ok, end)), left, rerun).await? {
        Checked::Passed(reply) if ok.is_some() => reply,
        Checked::Passed(_) => ended_outside(end, failed, deprecate_eof),
        Checked::Repeat => return Ok(Attempt::Repeat),
        // The error either replaces the buffered reply or ends the rows already sent.
        Checked::Failed(failed) if !held.is_empty() => {
            return conn.send_reply(&failed).await.map(|()| Attempt::Answered);
        }
        Checked::Failed(failed) => failed,
    };
    conn.client.write(&held).await?;
    conn.send_last_packet(&reply, sequence).await.map(|()| Attempt::Answered)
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

//! Plain reads under `@atone_isolation = 'read_committed'`.
//!
//! The result is buffered until the coordinator confirms that no writer of its rows is undecided. The read
//! is repeated if one was undone meanwhile. What a write reads is checked in the same way, before it commits.
//!
//! Where a statement uses views or routines, any row counts of the tables that its names can reach. If those are
//! uncertain, all tables count. A session that never mentions the variable has no overhead.

use super::{
    local_writes::{
        unparsed::{finish_relayed, run_unparsed, skips_locked},
        write_set::{WriteEntry, WriteSet},
    },
    lock_check,
    locking_reads::{end_read, only_locks},
    reach::{calls_writers, reach_of},
};
use crate::{
    isolation::{
        lock_check::CheckError,
        read_committed,
        read_committed::{BUFFER_LIMIT, MAX_READS},
        read_set::Writers,
    },
    mysql::{
        Command, Connection, End, QueryResult, Settings, Statement,
        autocommit::BEGIN,
        control, relay,
        rows_read::{RowsRead, Sources, check_sources, is_being_undone, renew_sources},
        sql_prepare::executed_text,
        statement::{
            kind,
            parts::{Parts, may_be_multi_statement, parts},
            read_kind::{ReadKind, SETTING, invalid_value, names_setting, read_kind_of, reads_nothing},
        },
    },
    txn::ClientError,
    wire::{
        mysql::{
            command, packet, params,
            scan::{first_word, names_schema},
        },
        text::{mentions, mentions_atone},
    },
};
use atone_protocol::{CallError, UndoMark, Xid};
use atone_undo_log::mysql::{analyze::Class, capture::conditions};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};

/// A session's state for checked reads.
#[derive(Default)]
pub struct Reads {
    /// The session has mentioned the variable.
    pub enabled: bool,
    /// The running statement may set it.
    pub named: bool,
    /// The undo mark from before the transaction began.
    pub since: Option<UndoMark>,
    /// The variable's value, valid while these settings are current.
    known: Option<(Arc<Settings>, Result<bool, ClientError>)>,
}

/// A read to check.
pub struct Reading {
    xid: Option<Xid>,
    rows: RowsRead,
    /// It locks rows.
    locks: bool,
    nowait: bool,
    /// It calls functions, which may write.
    pub calls: bool,
    /// It may be repeated.
    repeats: bool,
}

impl Reading {
    fn failure(&self, error: &CallError) -> ClientError {
        if self.locks {
            ClientError::local_write_check(error)
        } else {
            ClientError::read(SETTING, self.xid, error)
        }
    }
}

/// How a command is handled.
pub enum ReadRoute {
    /// It needs no check.
    Other,
    Read(Reading),
    /// A write that reads other rows too.
    Write(Reading),
    /// A multi-statement, which is inspected statement by statement.
    MultiStatement(Parts),
    Refused(ClientError),
}

/// What becomes of a buffered result.
pub enum Verdict {
    Send,
    Repeat,
    Fail(ClientError),
}

/// Inspects SQL that mentions `atone`, and refuses an invalid value for a setting.
pub fn inspect_settings(reads: &mut Reads, text: &[u8]) -> Result<(), ClientError> {
    if names_setting(text) {
        (reads.enabled, reads.named) = (true, true);
    }
    match invalid_value(text) {
        Some(why) => Err(ClientError::invalid_value(&why)),
        None => Ok(()),
    }
}

/// Like [`note_mark`], but first brings the mark up to date.
pub async fn refresh_mark(conn: &Connection, reads: &mut Reads, text: &[u8]) {
    if !conn.state.in_transaction() {
        let is = |word: &[u8]| first_word(text).eq_ignore_ascii_case(word);
        conn.resource.refresh_mark(is(b"BEGIN") || is(b"START") || !conn.state.autocommit()).await;
        note_mark(conn, reads);
    }
}

pub async fn classify_read(
    conn: &mut Connection,
    reads: &mut Reads,
    xid: Option<Xid>,
    statement: &Statement,
    command: &Command,
) -> Result<ReadRoute, End> {
    let text = match command.code() {
        command::QUERY => conn.text_at(command).map(|at| command.payload.slice(at..)),
        command::STMT_EXECUTE | command::STMT_BULK_EXECUTE => {
            if conn.statements.control(&command.payload).is_some() {
                return Ok(ReadRoute::Other);
            }
            conn.statements.text(&command.payload)
        }
        _ => return Ok(ReadRoute::Other),
    };
    let unknown =
        command.code() == command::QUERY || params::statement_id(&command.payload) == Some(u32::MAX);
    if text.as_ref().is_some_and(|text| reads_nothing(text)) || text.is_none() && !unknown {
        return Ok(ReadRoute::Other);
    }
    if let Some(text) = text.as_ref().filter(|text| mentions_atone(text)) {
        // The statement may set the variable without changing any other setting.
        reads.named |= names_setting(text);
        // Reads may follow the SET in the same query.
        if names_setting(text)
            && command.code() == command::QUERY
            && conn.server.multi_statements
            && may_be_multi_statement(text)
            && let Some(parts) = parts(text, conn.settings().await?.mode)
            && parts.ranges.len() > 1
        {
            return Ok(ReadRoute::MultiStatement(parts));
        }
        // The proxy itself executes the first kind and refuses the second.
        if control::read(text, conn.settings.mode()).is_some() || names_schema(text) {
            return Ok(ReadRoute::Other);
        }
    }
    let wants = wants_committed(conn, reads).await?;
    if let Ok(false) = wants {
        return Ok(ReadRoute::Other);
    }
    let uncheckable = |what: &str| Ok(ReadRoute::Refused(ClientError::uncheckable(SETTING, what)));
    let Some(text) = text else { return uncheckable("a statement that the proxy has not seen") };
    let settings = conn.settings().await?;
    if let Err(failure) = wants {
        // With an invalid value the client must still be able to SET it again and to end its transaction.
        let reads = !matches!(read_kind_of(statement, settings.mode), ReadKind::Other)
            && !first_word(&text).eq_ignore_ascii_case(b"SET");
        return Ok(if reads { ReadRoute::Refused(failure) } else { ReadRoute::Other });
    }
    if !settings.readable(&text) {
        return uncheckable("non-ASCII text in a character set that may hide quotes");
    }
    let is_query = command.code() == command::QUERY;
    if is_query && may_be_multi_statement(&text) {
        match parts(&text, settings.mode) {
            Some(parts) if conn.server.multi_statements => return Ok(ReadRoute::MultiStatement(parts)),
            // The server will reject the multi-statement.
            Some(parts) if parts.ranges.len() > 1 => return Ok(ReadRoute::Other),
            Some(_) => {}
            None if kind::defines_routine(&text, settings.mode) => return Ok(ReadRoute::Other),
            None if kind::ends_plainly(&text, settings.mode) => {}
            None => return uncheckable("a multi-statement query that cannot be split"),
        }
    }
    let read = match read_kind_of(statement, settings.mode) {
        ReadKind::Other if *statement.class(settings.mode) == Class::Write => {
            return Box::pin(classify_write(conn, &settings, xid, &text, command)).await;
        }
        ReadKind::Other => return Ok(ReadRoute::Other),
        // In a global transaction a locking read takes global locks or is refused.
        ReadKind::Locks if xid.is_some() || only_locks(conn, &text, command, &settings) => {
            return Ok(ReadRoute::Other);
        }
        ReadKind::Uncheckable(what) => return uncheckable(what),
        ReadKind::Read | ReadKind::Locks => text,
        ReadKind::Executes => match executed_text(conn, &text).cloned() {
            Some(prepared) => match read_kind_of(&Statement::new(prepared.clone()), settings.mode) {
                ReadKind::Read if !calls_writers(conn, &prepared).await? => prepared,
                ReadKind::Other => return Ok(ReadRoute::Other),
                ReadKind::Read | ReadKind::Locks | ReadKind::Executes | ReadKind::Uncheckable(_) => {
                    return uncheckable("EXECUTE of a statement that calls functions, or cannot be parsed,");
                }
            },
            None => return uncheckable("EXECUTE of a statement whose text the proxy has not seen"),
        },
    };
    if command.code() == command::STMT_BULK_EXECUTE {
        return uncheckable("a bulk execution of a read");
    }
    let rows = rows_read(conn, &settings, &read, command).await?;
    if rows.reach().is_nothing() {
        return Ok(ReadRoute::Other);
    }
    let calls = calls_writers(conn, &read).await?;
    let repeats = !conn.statements.sent_ahead(&command.payload);
    Ok(ReadRoute::Read(Reading { xid, rows, locks: false, nowait: false, calls, repeats }))
}

async fn rows_read(
    conn: &mut Connection,
    settings: &Settings,
    text: &Bytes,
    command: &Command,
) -> Result<RowsRead, End> {
    match Box::pin(RowsRead::of(conn, settings, text, command)).await? {
        Some(rows) => Ok(rows),
        None => reach_of(conn, text, command).await.map(RowsRead::whole),
    }
}

async fn classify_write(
    conn: &mut Connection,
    settings: &Settings,
    xid: Option<Xid>,
    text: &Bytes,
    command: &Command,
) -> Result<ReadRoute, End> {
    let conditions = std::str::from_utf8(text).ok().and_then(|sql| conditions(sql, settings.mode, &[]));
    let has_sources = conditions.map_or_else(
        || mentions(text, b"SELECT") || mentions(text, b"JOIN"),
        |all| all.uses().any(|one| one.is_only_read()),
    );
    if !has_sources || command.code() == command::STMT_BULK_EXECUTE {
        return Ok(ReadRoute::Other);
    }
    let (rows, calls) = (rows_read(conn, settings, text, command).await?, calls_writers(conn, text).await?);
    let repeats = !conn.statements.sent_ahead(&command.payload) && !calls && !mentions(text, b":=");
    Ok(ReadRoute::Write(Reading { xid, rows, locks: false, nowait: false, calls, repeats }))
}

/// Before a write, waits for the writers of the rows that it will read.
pub async fn await_sources(conn: &mut Connection, reading: &Reading) -> Result<Result<(), ClientError>, End> {
    conn.sources = Some(Sources::Unchecked(Box::new(reading.rows.clone()), None));
    let waited = renew_sources(conn, reading.xid).await?;
    if waited.is_err() {
        conn.sources = None;
    }
    Ok(waited.map_err(|error| reading.failure(&error)))
}

/// After a write with this reply. If it autocommits, its commit has checked its sources. Otherwise it runs again only if
/// its transaction `can_restart`.
pub async fn judge_sources(
    conn: &mut Connection,
    reading: &Reading,
    reply: &[u8],
    (autocommit, can_restart): (bool, bool),
    round: usize,
) -> Result<Verdict, End> {
    let mut verdict = Verdict::Send;
    if !autocommit
        && reply.get(packet::HEADER) != Some(&0xff)
        && let Err(failure) = check_sources(conn, reading.xid).await?
    {
        verdict = Verdict::Fail(failure);
    }
    let may_repeat = (autocommit || can_restart) && reading.repeats && round < MAX_READS;
    Ok(if may_repeat && matches!(conn.sources, Some(Sources::Undone)) { Verdict::Repeat } else { verdict })
}

/// Whether the session wants `read_committed`. It is queried again whenever the settings may have
/// changed.
async fn wants_committed(conn: &mut Connection, reads: &mut Reads) -> Result<Result<bool, ClientError>, End> {
    let settings = conn.settings().await?;
    if let Some((of, known)) = &reads.known
        && Arc::ptr_eq(of, &settings)
    {
        return Ok(known.clone());
    }
    let level = if conn.frontend.mysql.is_mariadb() { "@@tx_isolation" } else { "@@transaction_isolation" };
    let result = conn.server.query_one(&format!("SELECT {SETTING}, {level} LIMIT 1")).await?;
    let QueryResult::Rows(rows) = result else { return Err(End::Done) };
    let text = |at: usize| {
        let value = rows.first()?.get(at)?.as_deref()?;
        Some(String::from_utf8_lossy(value).into_owned())
    };
    let wants = match read_committed::read(SETTING, text(0).as_deref()) {
        Err(why) => Err(ClientError::invalid_value(&why)),
        Ok(true) if text(1).is_some_and(|level| level.eq_ignore_ascii_case("READ-UNCOMMITTED")) => {
            let what = "a read at isolation level READ UNCOMMITTED, which shows uncommitted rows,";
            Err(ClientError::uncheckable(SETTING, what))
        }
        Ok(wants) => Ok(wants),
    };
    reads.known = Some((settings, wants.clone()));
    Ok(wants)
}

/// `Ok(None)`: the result may be sent. `Ok(Some)`: its rows may have been undone.
async fn check_read(
    conn: &mut Connection,
    reading: &Reading,
    since: Option<UndoMark>,
    holds_rows: bool,
) -> Result<Result<Option<UndoMark>, CallError>, End> {
    let wait = if reading.nowait { Duration::ZERO } else { conn.lock_wait() };
    reading.rows.await_writers(conn, (reading.xid, since), holds_rows, wait).await
}

/// Whether a multi-statement may set the variable.
pub fn sets_before_others(conn: &Connection, command: &Command) -> bool {
    let text = conn.text_at(command).map(|at| &command.payload[at..]).unwrap_or_default();
    command.code() == command::QUERY && may_be_multi_statement(text) && names_setting(text)
}

/// Remembers the undo mark before a transaction begins, in case the session turns on `read_committed`
/// within it.
pub fn note_mark(conn: &Connection, reads: &mut Reads) {
    if !conn.state.in_transaction() {
        reads.since = conn.resource.marks.known();
    }
}

/// Checks a buffered result. In a transaction the read cannot be repeated, because the snapshot is fixed.
pub async fn judge_read(
    conn: &mut Connection,
    reading: &Reading,
    result: &[u8],
    since: Option<UndoMark>,
    autocommit: bool,
    round: usize,
) -> Result<Verdict, End> {
    if result.get(packet::HEADER) == Some(&0xff) {
        return Ok(Verdict::Send);
    }
    Ok(match check_read(conn, reading, since, !autocommit).await? {
        Ok(None) => Verdict::Send,
        Ok(Some(_)) if autocommit && reading.repeats && !reading.calls && round < MAX_READS => {
            Verdict::Repeat
        }
        Ok(Some(_)) => Verdict::Fail(ClientError::undone(SETTING, autocommit)),
        Err(error) => Verdict::Fail(reading.failure(&error)),
    })
}

/// Runs an autocommit read that may write or lock, in a transaction that can be rolled back. If a writer
/// is being undone, the read releases its row locks first and runs again afterwards.
pub async fn checked_autocommit_read(
    conn: &mut Connection,
    writes: &mut WriteSet,
    reading: &Reading,
    command: Command,
) -> Result<(), End> {
    for round in 1.. {
        let since = conn.resource.marks.known();
        if let QueryResult::Error(error) = conn.server.query_one(BEGIN).await? {
            return conn.send_reply(&error.payload).await;
        }
        conn.client.hold_up_to(BUFFER_LIMIT);
        let run = relay::relay_but_end(&mut conn.client, &mut conn.server, &command, true).await;
        let held = conn.client.release_whole();
        let (relayed, end) = run?;
        let Some(held) = held else {
            return stop_checked(conn, writes, ClientError::result_too_large(Some(SETTING)), false).await;
        };
        let failed = relayed.outcome.error.is_some();
        conn.note_counts(&command, failed);
        let mut checked =
            if failed && reading.locks { Ok(None) } else { check_read(conn, reading, since, true).await? };
        if let Ok(None) = checked {
            let calls = conn.resource.checks_writes && reading.calls;
            let written = calls.then(|| WriteEntry::anything(reading.rows.reach().clone()));
            return finish_relayed(conn, written.as_slice(), held, end.sequence, &end.payload, failed).await;
        }
        conn.roll_back().await?;
        if checked.as_ref().is_err_and(is_being_undone) {
            checked = check_read(conn, reading, since, false).await?;
        }
        match checked {
            Ok(_) if reading.repeats && round < MAX_READS => {}
            Ok(_) => return stop_checked(conn, writes, ClientError::undone(SETTING, true), true).await,
            Err(error) => {
                let failure = reading.failure(&error);
                return stop_checked(conn, writes, failure, true).await;
            }
        }
    }
    Ok(())
}

/// Runs a local locking read whose rows cannot be identified. It waits for every current lock holder in
/// the tables that it may reach.
pub async fn run_opaque_locking_read(
    conn: &mut Connection,
    writes: &mut WriteSet,
    text: &Bytes,
    command: Command,
) -> Result<(), End> {
    if conn.state.tables_locked {
        return run_unparsed(conn, writes, text, command).await;
    }
    let reach = reach_of(conn, text, &command).await?;
    if reach.is_nothing() {
        return conn.relay(command).await.map(drop);
    } else if skips_locked(conn, text).await {
        return run_unparsed(conn, writes, text, command).await;
    }
    let nowait = mentions(text, b"NOWAIT");
    let repeats = !conn.statements.sent_ahead(&command.payload);
    let reading =
        Reading { xid: None, rows: RowsRead::whole(reach), locks: true, nowait, calls: false, repeats };
    if conn.state.autocommits() {
        return checked_autocommit_read(conn, writes, &reading, command).await;
    }
    let since = conn.resource.marks.known();
    conn.client.hold_up_to(BUFFER_LIMIT);
    let run = relay::relay_but_end(&mut conn.client, &mut conn.server, &command, false).await;
    let held = conn.client.release_whole();
    let (relayed, end) = run?;
    let failed = relayed.outcome.error.is_some();
    conn.note_counts(&command, failed);
    let Some(held) = held else {
        return stop_checked(conn, writes, ClientError::result_too_large(Some(SETTING)), false).await;
    };
    if !failed {
        let wait = if reading.nowait { Duration::ZERO } else { conn.lock_wait() };
        match lock_check(conn, reading.xid)
            .await_holders(reading.rows.reach(), Writers::ANY, since, wait)
            .await
        {
            Ok(()) => {}
            Err(CheckError::ClientGone) => return Err(End::Done),
            Err(error) => {
                return stop_checked(conn, writes, ClientError::lock_check(None, &error), false).await;
            }
        }
    }
    conn.client.write(&held).await?;
    end_read(conn, writes, &relayed, &WriteSet::default(), &end).await
}

pub async fn stop_checked(
    conn: &mut Connection,
    writes: &mut WriteSet,
    failure: ClientError,
    autocommit: bool,
) -> Result<(), End> {
    conn.diagnostics.saved = None;
    let failure = if autocommit { failure } else { failure.for_whole_transaction() };
    if !autocommit {
        conn.roll_back().await?;
        writes.clear();
    }
    conn.fail(&failure).await
}

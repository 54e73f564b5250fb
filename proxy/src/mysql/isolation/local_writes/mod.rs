//! Local writes: transactions that write outside any global transaction.
//!
//! Before such a transaction commits, the coordinator is asked whether one of its rows has a global lock. The
//! session holds the row locks during the check, so no global transaction can lock the rows afterwards.
//!
//! Only keys are captured, and nothing is registered. A write that cannot be captured is not refused: every
//! table that it may reach is checked instead.

mod by_key;
pub mod commit;
mod compared;
mod ddl;
mod entries;
mod fenced;
pub mod large;
mod predicted;
mod prepared;
mod returning;
mod trailing;
mod unenlisted;
pub mod unparsed;
mod upsert;
mod write;
pub mod write_set;

use super::{
    locking_reads::run_local_locking_read,
    reach::{SideEffect, side_effect},
    read_committed::run_opaque_locking_read,
};
use crate::{
    backend::Reach,
    mysql::{
        Command, Connection, End, Next, Statement,
        capture::write::Execution,
        settings_cache::send_after,
        sql_prepare::{executed_text, note_prepared},
        statement::{
            kind,
            kind::{Inspection, Kind},
            parts::{may_be_multi_statement, parts},
            read_kind::{may_lock, surely_free},
        },
    },
    wire::{
        mysql::{command, scan},
        text::mentions,
    },
};
use atone_undo_log::mysql::{
    analyze::split,
    sql::{SqlMode, is_unconditional},
};
use bytes::Bytes;
use commit::{forget_if_ended, resolve_keys, run_committing};
use ddl::run_ddl;
use fenced::run_fenced;
use std::ops::Range;
use unenlisted::admit_unchecked;
use unparsed::{is_locking_read, run_reaching, run_unparsed};
use write::run_local_write;
use write_set::WriteSet;

/// The variable that makes the server report each change of transaction state.
const TRACKING: &[u8] = b"session_track_transaction_info";

/// Handles a statement outside a global transaction.
async fn check_statement(
    conn: &mut Connection,
    writes: &mut WriteSet,
    statement: &Statement,
    command: Command,
    execution: Option<Execution>,
) -> Result<Next, End> {
    let text = &statement.text;
    conn.state.tracked |= mentions(text, TRACKING);
    let open = !writes.is_clear() || conn.state.tables_locked;
    let look = kind::look(text, open);
    let concerns = look != Inspection::None || may_lock(text);
    if let Some(code) = conn.state.unverified_error.take_if(|_| concerns) {
        forget_if_ended(conn, writes, code).await?;
    }
    if conn.state.autocommits() {
        writes.clear();
    }
    note_prepared(conn, text).await?;
    let look = match look {
        Inspection::None if kind::is_read(text) && conn.frontend.mysql.catalog.had_writing_views() => {
            Inspection::Calls
        }
        look => look,
    };
    match look {
        Inspection::None if !may_lock(text) => return Ok(Next::Pass(command)),
        Inspection::None => return run_local_locking_read(conn, writes, text, command, execution).await,
        Inspection::Calls => return run_by_kind(conn, writes, Kind::Read, text, command, execution).await,
        Inspection::Full => {}
    }
    let mode = conn.mode_of(text).await?;
    if matches!(execution, Some(Execution::Text)) && may_be_multi_statement(text) {
        let settings = conn.settings.current.clone().or_else(|| conn.predicted_settings());
        if settings.is_some_and(|settings| !settings.readable(text)) {
            return run_by_kind(conn, writes, Kind::Unparsed, text, command, None).await;
        }
        let ranges = split(text, mode).unwrap_or_default();
        if only_read(conn, writes, text, &ranges, mode).await? {
            return Ok(Next::Pass(command));
        }
        if let Some(parts) = parts(text, mode) {
            return Ok(Next::Split(parts, command));
        }
        if kind::defines_routine(text, mode) {
            if conn.server.multi_statements && !conn.state.tables_locked && kind::goes_on(text, mode) {
                return Box::pin(run_fenced(conn, writes, text, command)).await.map(|()| Next::Done);
            }
            let kind = match kind::kind(text, mode) {
                // A trigger definition.
                defines @ Kind::Ddl(_) => defines,
                _ => Kind::Commits { chain: false },
            };
            return run_by_kind(conn, writes, kind, text, command, None).await;
        }
        if !kind::ends_plainly(text, mode) {
            return run_by_kind(conn, writes, Kind::Unparsed, text, command, None).await;
        }
    }
    run_by_kind(conn, writes, kind::of_class(&statement.class(mode), text, mode), text, command, execution)
        .await
}

async fn run_by_kind(
    conn: &mut Connection,
    writes: &mut WriteSet,
    kind: Kind,
    text: &Bytes,
    command: Command,
    execution: Option<Execution>,
) -> Result<Next, End> {
    let mode = conn.settings.mode();
    if matches!(kind, Kind::Commits { .. } | Kind::Ddl(_))
        && kind::computes(text, mode)
        && (may_lock(text) && !surely_free(text) || side_effect(conn, text).await? != SideEffect::Nothing)
    {
        match conn.state.tables_locked {
            true => run_unparsed(conn, writes, text, command).await?,
            false => Box::pin(run_fenced(conn, writes, text, command)).await?,
        }
        return Ok(Next::Done);
    }
    match kind {
        Kind::Pass => return Ok(Next::Pass(command)),
        Kind::Read => match side_effect(conn, text).await? {
            SideEffect::Writes => run_unparsed(conn, writes, text, command).await?,
            SideEffect::Locks => run_opaque_locking_read(conn, writes, text, command).await?,
            SideEffect::Nothing if may_lock(text) => {
                return run_local_locking_read(conn, writes, text, command, execution).await;
            }
            SideEffect::Nothing => return Ok(Next::Pass(command)),
        },
        Kind::Write if !conn.state.tables_locked => match admit_unchecked(conn, text, &command).await {
            Some(_running) => conn.state.last_relayed = conn.relay(command).await?.outcome.error.is_none(),
            None => run_local_write(conn, writes, text, command, execution).await?,
        },
        Kind::Unparsed if is_locking_read(conn, text).await? => {
            run_opaque_locking_read(conn, writes, text, command).await?
        }
        Kind::Write | Kind::Unparsed => run_unparsed(conn, writes, text, command).await?,
        Kind::Ddl(taken) => run_ddl(conn, writes, taken, command).await?,
        Kind::Commits { chain } => run_committing(conn, writes, command, chain, None).await?,
        Kind::XaCommits(name) => run_committing(conn, writes, command, false, Some(name)).await?,
        Kind::Lock => {
            run_committing(conn, writes, command, false, None).await?;
            conn.state.tables_locked = conn.state.last_relayed;
        }
        Kind::Unlock => {
            run_committing(conn, writes, command, true, None).await?;
            conn.state.tables_locked &= !conn.state.last_relayed;
        }
        Kind::Rollback | Kind::XaRollback => {
            if relay_local(conn, command).await? {
                writes.clear();
            }
        }
        Kind::XaEnd => {
            if let Err(failure) = resolve_keys(conn, writes).await? {
                return conn.fail(&failure).await.map(|()| Next::Done);
            }
            relay_local(conn, command).await?;
        }
        Kind::Savepoint(name) => {
            if relay_local(conn, command).await? {
                writes.savepoint(name);
            }
        }
        Kind::UnnamedSavepoint => {
            writes.forget_savepoints();
            return Ok(Next::Pass(command));
        }
        Kind::RollbackTo(name) => {
            if relay_local(conn, command).await? {
                writes.rollback_to(&name);
            }
        }
        Kind::Release(name) => {
            if relay_local(conn, command).await? {
                writes.release(&name);
            }
        }
    }
    Ok(Next::Done)
}

/// Like [`check_statement`], for a prepared statement.
async fn check_execution(
    conn: &mut Connection,
    writes: &mut WriteSet,
    statement: &Statement,
    command: Command,
) -> Result<Next, End> {
    let attributes = conn.server.has_attributes();
    let Some(text) = conn.statements.text(&command.payload) else {
        // It may be one that was too large to remember. Any other unknown id is unknown to the server
        // too.
        if !conn.statements.has_oversized {
            return Ok(Next::Pass(command));
        }
        return run_reaching(conn, writes, Reach::Everything, None, &Bytes::new(), command)
            .await
            .map(|()| Next::Done);
    };
    let open = !writes.is_clear() || conn.state.tables_locked;
    let by_view = kind::is_read(&text) && conn.frontend.mysql.catalog.had_writing_views();
    if kind::look(&text, open) == Inspection::None && !may_lock(&text) && !by_view {
        conn.statements.note_types(&command.payload, attributes);
        return Ok(Next::Pass(command));
    }
    let payload = command.payload.clone();
    let execution = match command.code() {
        command::STMT_EXECUTE => conn.statements.params(&payload, attributes).map(Execution::Prepared),
        _ => None,
    };
    let left = check_statement(conn, writes, statement, command, execution).await?;
    if matches!(left, Next::Done) {
        conn.statements.forget_long_data(&payload);
    }
    Ok(left)
}

/// Whether this is a multi-statement in which nothing writes or ends a transaction.
async fn only_read(
    conn: &mut Connection,
    writes: &WriteSet,
    text: &[u8],
    parts: &[Range<usize>],
    mode: SqlMode,
) -> Result<bool, End> {
    let quiet = |part: &Range<usize>| {
        let part = &text[part.clone()];
        !may_lock(part)
            && (matches!(kind::kind(part, mode), Kind::Pass | Kind::Read)
                || !conn.state.tables_locked && kind::look(part, !writes.is_clear()) == Inspection::None)
    };
    // A SET may change how the rest is lexed.
    let ends = parts.split_last().map_or(&[][..], |(_, before)| before);
    if ends.iter().any(|part| scan::effect(&text[part.clone()]) != scan::Effect::None) {
        return Ok(false);
    }
    // A piece of a version comment means something else on its own.
    Ok(is_unconditional(text, mode)
        && !parts.is_empty()
        && parts.iter().all(quiet)
        && side_effect(conn, text).await? == SideEffect::Nothing)
}

/// Relays a statement. Returns true if it succeeded.
pub async fn relay_local(conn: &mut Connection, command: Command) -> Result<bool, End> {
    relay_local_with_settings(conn, command, false).await
}

/// Like [`relay_local`]. With `asks`, the settings are queried in the same round trip.
pub async fn relay_local_with_settings(
    conn: &mut Connection,
    command: Command,
    asks: bool,
) -> Result<bool, End> {
    let text = conn.text_of(&command).unwrap_or_default();
    let effect = scan::effect(&text);
    let relayed = match asks {
        true => {
            send_after(conn, &[], true, &command).await?;
            conn.relay_reply(command).await?
        }
        false => conn.relay(command).await?,
    };
    let done = relayed.outcome.error.is_none();
    if matches!(effect, scan::Effect::TemporaryTables | scan::Effect::Everything) {
        conn.frontend.mysql.catalog.forget();
    }
    conn.state.last_relayed = done;
    Ok(done)
}

/// Runs a statement outside a global transaction, and checks it if it writes or locks.
pub async fn run_local(
    conn: &mut Connection,
    writes: &mut WriteSet,
    statement: &Statement,
    command: Command,
) -> Result<Next, End> {
    let (effect, prepared) = (note_effect(conn, &command), command.code() != command::QUERY);
    let next = match (conn.resource.checks_writes, prepared) {
        (true, false) => check_statement(conn, writes, statement, command, Some(Execution::Text)).await?,
        (true, true) => check_execution(conn, writes, statement, command).await?,
        (false, _) => {
            if prepared {
                conn.statements.note_types(&command.payload, conn.server.has_attributes());
            }
            conn.state.note_lock(&statement.text);
            Next::Pass(command)
        }
    };
    let Next::Pass(command) = next else { return Ok(next) };
    let executed = (command.code() == command::STMT_EXECUTE).then(|| command.payload.clone());
    conn.relay(command).await?;
    if let Some(payload) = executed {
        conn.statements.forget_long_data(&payload);
    }
    if matches!(effect, scan::Effect::TemporaryTables | scan::Effect::Everything) {
        // It may have been DDL. Other sessions must not wait for the catalog cache to expire.
        conn.frontend.mysql.catalog.forget();
    }
    Ok(Next::Done)
}

/// Records what a statement may do to the session's settings.
fn note_effect(conn: &mut Connection, command: &Command) -> scan::Effect {
    let (text, prepared) = (conn.text_of(command), command.code() != command::QUERY);
    let quiet = |text: &Bytes| {
        !prepared && executed_text(conn, text).is_some_and(|text| scan::effect(text) == scan::Effect::None)
    };
    let effect =
        text.as_ref().filter(|text| !quiet(text)).map_or(scan::Effect::None, |text| scan::effect(text));
    if let Some(text) = text.as_ref().filter(|_| effect != scan::Effect::None) {
        // The parameters follow the statement id.
        let values = command.payload.get(5..).filter(|_| prepared).unwrap_or_default();
        conn.settings.note_effect(effect, Some(&[text, values].concat()));
    }
    conn.settings.note_unchecked(text.as_deref(), || conn.frontend.mysql.catalog.had_writing_views());
    effect
}

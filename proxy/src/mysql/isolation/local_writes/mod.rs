//! Local writes: transactions that write outside any global transaction.
//!
//! Before such a transaction commits, the coordinator is asked whether one of its rows has a global lock. The
//! session holds the row locks during the check, so no global transaction can lock the rows afterwards.
//!
//! Nothing is registered, and no write is refused. There are two ways to its keys:
//!
//! * A plain write to one table gives them, or they are read with it ([`write`]).
//! * Any other write is relayed ([`unparsed`]), and the undecided rows of the tables that it may reach are inspected
//!   afterwards ([`touched`]).

pub mod behavior;
pub mod commit;
mod ddl;
mod entries;
mod fenced;
pub mod large;
pub mod lookups;
pub mod touched;
mod unenlisted;
pub mod unparsed;
pub mod write;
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
        settings_cache::send_between,
        sql_prepare::{executed_text, note_prepared},
        statement::{
            kind,
            kind::Inspection,
            local_route::{LocalRoute, LocalState, route_local},
            parts::may_be_multi_statement,
            read_kind::may_lock,
        },
        write::{Writer, plan_and_execute},
    },
    wire::{
        mysql::{command, scan},
        text::mentions,
    },
};
use bytes::Bytes;
use commit::{forget_if_ended, resolve_keys, run_committing};
use ddl::{queue_table_lock, run_ddl};
use fenced::run_fenced;
use unenlisted::admit_unchecked;
use unparsed::{is_locking_read, run_reaching, run_unparsed};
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
    let inspection = kind::inspection(text, open);
    let concerns = inspection != Inspection::None || may_lock(text);
    if let Some(code) = conn.state.unverified_error.take_if(|_| concerns) {
        forget_if_ended(conn, writes, code).await?;
    }
    if conn.state.autocommits() {
        writes.clear();
    }
    note_prepared(conn, text).await?;
    let inspection = match inspection {
        Inspection::None if kind::is_read(text) && conn.frontend.mysql.catalog.had_writing_views() => {
            Inspection::Calls
        }
        inspection => inspection,
    };
    let lexes = inspection == Inspection::Full;
    let sql_mode = if lexes { conn.mode_of(text).await? } else { conn.settings.mode() };
    let may_split = lexes && matches!(execution, Some(Execution::Text)) && may_be_multi_statement(text);
    let settings = || conn.settings.current.clone().or_else(|| conn.predicted_settings());
    let state = LocalState {
        sql_mode,
        has_writes: !writes.is_clear(),
        tables_locked: conn.state.tables_locked,
        multi_statements: conn.server.multi_statements,
        may_split,
        unreadable: may_split && settings().is_some_and(|settings| !settings.readable(text)),
    };
    follow_route(conn, writes, route_local(statement, inspection, state), text, command, execution).await
}

async fn follow_route(
    conn: &mut Connection,
    writes: &mut WriteSet,
    route: LocalRoute,
    text: &Bytes,
    command: Command,
    execution: Option<Execution>,
) -> Result<Next, End> {
    match route {
        LocalRoute::Relay => return Ok(Next::Pass(command)),
        LocalRoute::Split(parts) => return Ok(Next::Split(parts, command)),
        LocalRoute::BySideEffect(routes) => {
            let [without, with] = *routes;
            let route = if side_effect(conn, text).await? == SideEffect::Nothing { without } else { with };
            return Box::pin(follow_route(conn, writes, route, text, command, execution)).await;
        }
        LocalRoute::Fenced => Box::pin(run_fenced(conn, writes, text, command)).await?,
        LocalRoute::LockingRead => {
            return run_local_locking_read(conn, writes, text, command, execution).await;
        }
        LocalRoute::Read => match side_effect(conn, text).await? {
            SideEffect::Writes => run_unparsed(conn, writes, text, command).await?,
            SideEffect::Locks => run_opaque_locking_read(conn, writes, text, command).await?,
            SideEffect::Nothing if may_lock(text) => {
                return run_local_locking_read(conn, writes, text, command, execution).await;
            }
            SideEffect::Nothing => return Ok(Next::Pass(command)),
        },
        LocalRoute::Write => match admit_unchecked(conn, text, &command).await {
            Some(_running) => conn.state.last_relayed = conn.relay(command).await?.outcome.error.is_none(),
            None => plan_and_execute(conn, Writer::Local(writes), text, command, execution).await?,
        },
        LocalRoute::Unparsed if is_locking_read(conn, text).await? => {
            run_opaque_locking_read(conn, writes, text, command).await?
        }
        LocalRoute::Unparsed => run_unparsed(conn, writes, text, command).await?,
        LocalRoute::Ddl(taken) => Box::pin(run_ddl(conn, writes, taken, command)).await?,
        LocalRoute::Commits { chain } => run_committing(conn, writes, command, chain, None).await?,
        LocalRoute::XaCommits(name) => run_committing(conn, writes, command, false, Some(name)).await?,
        LocalRoute::Lock => {
            Box::pin(queue_table_lock(conn, text)).await?;
            run_committing(conn, writes, command, false, None).await?;
            conn.state.tables_locked = conn.state.last_relayed;
        }
        LocalRoute::Unlock => {
            run_committing(conn, writes, command, true, None).await?;
            conn.state.tables_locked &= !conn.state.last_relayed;
        }
        LocalRoute::Rollback => relay_then(conn, command, || writes.clear()).await?,
        LocalRoute::XaEnd => {
            if let Err(failure) = resolve_keys(conn, writes).await? {
                return conn.fail(&failure).await.map(|()| Next::Done);
            }
            relay_local(conn, command).await?;
        }
        LocalRoute::Savepoint(name) => relay_then(conn, command, || writes.savepoint(name)).await?,
        LocalRoute::UnnamedSavepoint => {
            writes.forget_savepoints();
            return Ok(Next::Pass(command));
        }
        LocalRoute::RollbackTo(name) => {
            relay_then(conn, command, || writes.rollback_to(&name)).await?;
            // The server may have freed the rows. Those that stay locked are still checked at the commit.
            conn.reservations.release();
        }
        LocalRoute::Release(name) => relay_then(conn, command, || writes.release(&name)).await?,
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
        return run_reaching(conn, writes, Reach::Everything, None, &Bytes::new(), command, None)
            .await
            .map(|()| Next::Done);
    };
    let open = !writes.is_clear() || conn.state.tables_locked;
    let by_view = kind::is_read(&text) && conn.frontend.mysql.catalog.had_writing_views();
    if kind::inspection(&text, open) == Inspection::None && !may_lock(&text) && !by_view {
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

async fn relay_then(conn: &mut Connection, command: Command, on_success: impl FnOnce()) -> Result<(), End> {
    if relay_local(conn, command).await? {
        on_success();
    }
    Ok(())
}

/// Relays a statement. Returns true if it succeeded.
pub async fn relay_local(conn: &mut Connection, command: Command) -> Result<bool, End> {
    relay_local_with_settings(conn, command, false).await
}

/// Like [`relay_local`]. With `reads_settings`, the settings are queried in the same round trip.
pub async fn relay_local_with_settings(
    conn: &mut Connection,
    command: Command,
    reads_settings: bool,
) -> Result<bool, End> {
    let text = conn.text_of(&command).unwrap_or_default();
    let effect = scan::effect(&text);
    let relayed = match reads_settings {
        true => {
            send_between(conn, &[], true, &command, &[]).await?;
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

//! Statements that may commit internally: procedures, EXECUTE, and multi-statements that cannot be split.
//! Earlier writes are checked first, and the statement runs behind a fence (`crate::isolation::fence`).

use super::{
    commit::{check_so_far, forget_if_ended},
    relay_local,
    write_set::WriteSet,
};
use crate::{
    backend::Reach,
    isolation::fence::Fence,
    mysql::{
        Command, Connection, End, ServerConnection,
        interrupt::interrupter,
        isolation::reach::reach_of,
        sql_prepare::{executed_text, invalidate_prepared, stays_within},
        statement::{kind, parts::may_be_multi_statement},
    },
    txn::ClientError,
    wire::mysql::scan::first_word,
};
use atone_undo_log::mysql::{
    analyze::{may_commit, names_in},
    sql::SqlMode,
};
use bytes::Bytes;

/// Whether the statement may end the transaction that it runs in.
pub async fn commits_by_itself(conn: &Connection, text: &Bytes) -> bool {
    let settings = conn.settings.current.clone().or_else(|| conn.predicted_settings());
    let mode = settings.as_ref().map_or_else(SqlMode::default, |settings| settings.mode);
    if may_be_multi_statement(text) && settings.as_ref().is_some_and(|settings| !settings.readable(text)) {
        return conn.server.multi_statements;
    }
    let is_multi_statement = may_be_multi_statement(text) && !kind::ends_plainly(text, mode);
    if !is_multi_statement && stays_within(conn, text) {
        return false;
    }
    let text = executed_text(conn, text).unwrap_or(text);
    let schema = settings.and_then(|settings| Some(settings.schema.as_ref()?.to_lowercase()));
    let Some(names) = names_in(text, mode) else {
        return is_multi_statement || first_word(text).eq_ignore_ascii_case(b"CALL");
    };
    may_commit(text, mode) == Some(true) || conn.frontend.mysql.calls_commit(&names, schema.as_deref()).await
}

/// Runs a statement behind a fence.
pub async fn run_fenced(
    conn: &mut Connection,
    writes: &mut WriteSet,
    text: &Bytes,
    command: Command,
) -> Result<(), End> {
    let reach = reach_of(conn, text, &command).await?;
    let fence = match check_and_fence(conn, writes, reach.clone()).await? {
        Ok(fence) => fence,
        Err(failure) => return conn.fail(&failure).await,
    };
    invalidate_prepared(conn, text, &reach);
    // It needs no BEGIN and no later check: anything left uncommitted keeps its row locks, so nobody can
    // lock those rows globally.
    relay_fenced(conn, fence, command).await?;
    if !conn.state.last_relayed {
        // An error does not show whether a transaction is still open, which the proxy's next BEGIN would
        // commit.
        forget_if_ended(conn, writes, 0).await?;
    }
    Ok(())
}

/// Checks the writes so far and raises a fence. If either fails, the local transaction is rolled back.
pub async fn check_and_fence(
    conn: &mut Connection,
    writes: &mut WriteSet,
    reach: Reach,
) -> Result<Result<Option<Fence>, ClientError>, End> {
    if let Err(failure) = check_so_far(conn, writes).await? {
        return Ok(Err(failure));
    }
    match raise_fence(conn, reach).await {
        Err(failure) if !conn.state.autocommits() => {
            conn.roll_back().await?;
            Ok(Err(failure.for_whole_transaction()))
        }
        fenced => Ok(fenced),
    }
}

/// Raises a fence. `None`: the statement reaches no table.
pub async fn raise_fence(conn: &Connection, reach: Reach) -> Result<Option<Fence>, ClientError> {
    if reach.is_nothing() {
        return Ok(None);
    }
    let site = conn.resource.fence_site(reach, conn.server.id);
    let fenced = Box::pin(site.fence(conn.lock_wait(), interrupter(conn))).await;
    fenced.map(Some).map_err(|error| ClientError::local_write_check(&error))
}

/// Relays a statement, then lifts its fence.
pub async fn relay_fenced(conn: &mut Connection, fence: Option<Fence>, command: Command) -> Result<(), End> {
    let relayed = relay_local(conn, command).await;
    lift_fence(&mut conn.server, fence, relayed.map(drop)).await
}

/// Lifts the fence once the statement has ended, whatever the result of relaying it.
pub async fn lift_fence(
    server: &mut ServerConnection,
    fence: Option<Fence>,
    relayed: Result<(), End>,
) -> Result<(), End> {
    if let Some(fence) = fence {
        if relayed.is_err() {
            // The statement keeps running without its client.
            server.packets.close_and_wait().await;
        }
        fence.lift().await;
    }
    relayed
}

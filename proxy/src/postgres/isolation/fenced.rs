//! Local statements that cannot be checked at commit, and so run behind a fence (`crate::isolation::fence`)
//! until their transaction ends: procedures that commit, FunctionCall messages, cursors WITH HOLD, and DDL
//! that changes tables without locking them.
//!
//! CONCURRENTLY only waits for the current lock holders, because its purpose is to let others keep writing.

use super::{ddl::queue_ddl, local_writes::FIRST_USER_OID, read_committed::Reads, skip_locked::SkipLocked};
use crate::{
    backend::{Follow, Reach},
    isolation::fence::Fence,
    postgres::{
        Connection, End, FAILED, IDLE, Transaction,
        capture::{
            counters::InternalQuery,
            counting::{check_counters, queue_query},
            results::process_results,
        },
        connection::Admission,
        reply_action::ReplyAction,
        run_result::RunResult,
        scan::first_word,
        server::ServerConnection,
        state::ProtocolState,
        statements::may_define,
    },
    txn::ClientError,
    wire::{
        postgres::message::Message,
        text::{fields, mentions, places},
    },
};
use atone_undo_log::{
    postgres::{split, tokens},
    token::Kind,
};

pub const PATH: &str = "SHOW search_path";

/// A session's fences.
#[derive(Default)]
pub struct Fences {
    pub standing: Vec<(Reach, Fence)>,
    /// How many belong to statements that have succeeded.
    succeeded: usize,
    /// The search path, if nothing has run since it was queried.
    path: Option<String>,
}

/// The protection that a statement needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Fence(Follow),
    /// A fence, whether or not it commits.
    Call,
    /// A fence if it is known to write. The query of a cursor WITH HOLD runs inside the COMMIT.
    Cursor,
    Wait,
}

/// What each statement of a query needs. A procedure is fenced only if it commits.
fn needs(text: &[u8]) -> Vec<Need> {
    let begins = |word: &&str| first_word(text).eq_ignore_ascii_case(word.as_bytes());
    let anywhere = || mentions(text, b"ALTER") || mentions(text, b"DECLARE");
    if !["CALL", "DO", "CREATE", "DROP"].iter().any(begins) && !anywhere() {
        return Vec::new();
    }
    let parts = split(text, true).or_else(|_| split(text, false)).unwrap_or_default();
    let mut needs: Vec<Need> = parts.iter().filter_map(|part| need(&text[part.clone()])).collect();
    needs.extend(parts.iter().flat_map(|part| within_block(&text[part.clone()])));
    // A multi-statement query is an implicit block, in which nothing can commit.
    needs.retain(|need| parts.len() == 1 || *need != Need::Fence(Follow::Writes));
    needs.dedup();
    needs
}

/// What the ALTER statements in a DO block need. Migrations often put them inside an IF.
fn within_block(sql: &[u8]) -> Vec<Need> {
    if !first_word(sql).eq_ignore_ascii_case(b"DO") {
        return Vec::new();
    }
    let altering = |at: usize| {
        let statement = sql[at..].iter().take_while(|byte| **byte != b';');
        need(&statement.map(|byte| if b"'$".contains(byte) { b' ' } else { *byte }).collect::<Vec<_>>())
    };
    places(sql, b"ALTER").filter_map(altering).collect()
}

fn need(sql: &[u8]) -> Option<Need> {
    let all = tokens(sql, true).or_else(|_| tokens(sql, false)).ok()?;
    let word = |at: usize| all.get(at).map(|token| token.text(sql).to_ascii_uppercase()).unwrap_or_default();
    let says = |words: &str| words.split(' ').any(|word| all.iter().any(|token| token.is_word(sql, word)));
    Some(match (word(0).as_slice(), word(1).as_slice()) {
        (b"CALL" | b"DO", _) => Need::Fence(Follow::Writes),
        (b"DECLARE", _) if (1..all.len()).any(|at| word(at - 1) == b"WITH" && word(at) == b"HOLD") => {
            Need::Cursor
        }
        (b"ALTER", b"SCHEMA") if says("RENAME") => Need::Fence(Follow::Schemas),
        (b"ALTER", b"INDEX" | b"TYPE") if says("RENAME SCHEMA ATTRIBUTE") => Need::Fence(Follow::Parts),
        (b"ALTER", b"DOMAIN") if says("RENAME SCHEMA ADD NULL") => Need::Fence(Follow::Parts),
        (b"ALTER", b"TABLE") | (b"CREATE", b"UNIQUE") | (b"DROP", b"INDEX") if says("CONCURRENTLY") => {
            Need::Wait
        }
        _ => return None,
    })
}

/// Reads the result of [`PATH`].
fn read_path(ran: &mut RunResult) -> Option<String> {
    let path = std::mem::take(&mut ran.kept).into_iter().flatten().flatten().flatten().next()?;
    String::from_utf8(path).ok()
}

/// The text to search for names. The string arguments of a CALL are left out.
fn naming(text: &[u8]) -> String {
    let calls = first_word(text).eq_ignore_ascii_case(b"CALL") && !text.contains(&b'\\');
    let Some(all) = tokens(text, true).ok().filter(|_| calls) else {
        return String::from_utf8_lossy(text).into_owned();
    };
    let names: Vec<&[u8]> =
        all.iter().filter(|token| token.kind != Kind::String).map(|token| token.text(text)).collect();
    String::from_utf8_lossy(&names.join(&b' ')).into_owned()
}

/// Raises the fences for a Query or Bind.
pub async fn raise_fences(
    conn: &mut Connection,
    txn: &mut Transaction,
    fences: &mut Fences,
    reads: &Reads,
    message: &Message,
) -> Result<Admission, End> {
    let tag = message.tag;
    if matches!(tag, b'E' | b'S' | b'Q') {
        fences.path = None;
    }
    if tag == b'F' && txn.checks_local_writes(&conn.settings) {
        return fence_call(conn, txn, fences, reads, message).await;
    }
    if !matches!(tag, b'Q' | b'P' | b'B') || !txn.checks_local_writes(&conn.settings) {
        return Ok(Admission::Run);
    }
    let field = fields(message.body()).nth(usize::from(tag != b'Q')).unwrap_or_default();
    let bound = if tag == b'B' { conn.statements.statement(field) } else { None };
    let text = bound.as_ref().map_or(field, |prepared| prepared.text.as_bytes());
    for need in needs(text) {
        if let Err(failure) =
            Box::pin(raise_fence(conn, txn, fences, reads, need, &naming(text), tag != b'P')).await?
        {
            return Ok(Admission::Refuse(failure));
        }
    }
    if tag != b'P'
        && (may_define(text) || mentions(text, b"TRUNCATE"))
        && !conn.state.failed()
        && let Err(failure) = Box::pin(queue_ddl(conn, txn, fences, text)).await?
    {
        return Ok(Admission::Refuse(failure));
    }
    // The queued messages may have failed meanwhile.
    Ok(if conn.state.skipping { Admission::Skip } else { Admission::Run })
}

/// Like [`raise_fences`], for a FunctionCall. Most are built-in large-object functions.
async fn fence_call(
    conn: &mut Connection,
    txn: &mut Transaction,
    fences: &mut Fences,
    reads: &Reads,
    message: &Message,
) -> Result<Admission, End> {
    let oid = message.body().first_chunk().map_or(0, |oid| u32::from_be_bytes(*oid));
    let resource = conn.resource.clone();
    let Some(backend) = resource.backend.postgres().filter(|_| oid >= FIRST_USER_OID) else {
        return Ok(Admission::Run);
    };
    let fenced = match backend.call_of(oid).await {
        Ok(text) => Box::pin(raise_fence(conn, txn, fences, reads, Need::Call, &text, true)).await?,
        Err(error) => Err(ClientError::backend(&error)),
    };
    let Err(failure) = fenced else {
        return Ok(if conn.state.skipping { Admission::Skip } else { Admission::Run });
    };
    Ok(Admission::Refuse(failure))
}

/// Raises one fence. For a statement that is only being parsed and will not `run` yet, it just queries
/// the search path.
async fn raise_fence(
    conn: &mut Connection,
    txn: &mut Transaction,
    fences: &mut Fences,
    reads: &Reads,
    need: Need,
    text: &str,
    run: bool,
) -> Result<Result<(), ClientError>, End> {
    let resource = conn.resource.clone();
    let Some(backend) = resource.backend.postgres().filter(|_| !conn.state.failed()) else {
        return Ok(Ok(()));
    };
    let how = match need {
        Need::Fence(how) => how,
        Need::Cursor if !backend.side_effects().lead_to_a_write(text.as_bytes()) => return Ok(Ok(())),
        Need::Call | Need::Cursor => Follow::Writes,
        Need::Wait => Follow::Parts,
    };
    let procedure = need == Need::Fence(Follow::Writes);
    if procedure && (conn.state.block || !backend.commits(text).await.unwrap_or(true)) {
        return Ok(Ok(()));
    }
    query_search_path(conn, &txn.skip_locked, fences, reads).await?;
    if !run {
        return Ok(Ok(()));
    }
    let path = match fences.path.take() {
        None if need != Need::Wait => path_within(conn, txn).await?,
        path => path,
    };
    let mut reach = match backend.reach(text, path.as_deref(), how).await {
        Ok(reach) => reach,
        Err(error) => return Ok(Err(ClientError::backend(&error))),
    };
    if procedure && txn.writes.may_have_written() {
        // The procedure also commits the earlier writes of its pipeline.
        check_counters(conn, txn).await?;
        if let (Reach::Tables(tables), Some(branch)) = (&mut reach, &txn.writes.branch) {
            branch.tables.iter().for_each(|entry| tables.whole(entry));
            tables.written.extend(branch.postgres.uncaptured.iter().cloned());
            tables.referred.extend(branch.postgres.referred.iter().cloned());
        }
    }
    if conn.state.skipping || reach.is_nothing() || fences.standing.iter().any(|(around, _)| *around == reach)
    {
        return Ok(Ok(()));
    }
    let site = resource.fence_site(reach.clone(), conn.server.id);
    let free = match need {
        Need::Wait => site.await_free(conn.lock_wait()).await,
        Need::Fence(_) | Need::Call | Need::Cursor => {
            let fence = site.fence(conn.lock_wait(), conn.server.cancellable.interrupt()).await;
            fence.map(|fence| fences.standing.push((reach, fence)))
        }
    };
    Ok(free.map_err(|error| ClientError::local_write_check(&error)))
}

/// Queries the search path with its own Sync, because these statements must be first in their pipeline.
/// So it runs only where a Sync ends nothing.
async fn query_search_path(
    conn: &mut Connection,
    skip_locked: &SkipLocked,
    fences: &mut Fences,
    reads: &Reads,
) -> Result<(), End> {
    let begun = conn.state.unsynced || conn.state.pipelined() || skip_locked.bound_unseen;
    if reads.ended && !begun && conn.pipeline.is_empty() {
        fences.path = read_path(&mut conn.query_with_sync(PATH).await?);
    }
    Ok(())
}

/// The search path within a pipeline. From PostgreSQL 18 on, a query would prevent the commit, but the
/// server reports the value at each Sync.
async fn path_within(conn: &mut Connection, txn: &mut Transaction) -> Result<Option<String>, End> {
    if conn.settings.major() >= 18 {
        return Ok(conn.settings.parameters.get("search_path").filter(|_| !txn.targets.moved).cloned());
    }
    txn.send(conn).await?;
    if conn.state.skipping {
        return Ok(None);
    }
    queue_query(conn, &mut txn.writes, InternalQuery::Path, ReplyAction::Keep);
    let mut ran = txn.run_pipeline(conn).await?;
    let path = read_path(&mut ran);
    process_results(conn, txn, ran).await?;
    Ok(path)
}

/// Lifts fences after ReadyForQuery: all if the transaction is over, and those of its last statements if
/// it has failed.
pub async fn lift_fences(state: &ProtocolState, fences: &mut Fences) {
    let Fences { standing, succeeded, .. } = fences;
    *succeeded = match state.status {
        _ if state.skipping => return,
        IDLE => 0,
        FAILED => *succeeded,
        _ => standing.len(),
    };
    for (_, fence) in standing.split_off(*succeeded) {
        fence.lift().await;
    }
}

/// Closes the server connection. A fenced statement keeps running without its client, so it is awaited
/// first.
pub async fn leave_database(server: &mut ServerConnection, fences: &Fences) {
    match fences.standing.is_empty() {
        true => server.packets.close().await,
        false => server.packets.close_and_wait().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_name_nothing() {
        assert_eq!(naming(b"CALL note('rollback') -- commit"), "CALL note ( )");
        assert_eq!(naming(b"DO 'BEGIN COMMIT; END'"), "DO 'BEGIN COMMIT; END'");
    }

    #[test]
    fn statements_that_need_a_fence_are_recognized() {
        for (text, need) in [
            ("DO $$BEGIN COMMIT; END$$;", Some(Need::Fence(Follow::Writes))),
            ("CALL p(); CALL p()", None),
            ("BEGIN; DECLARE c CURSOR with hold FOR SELECT f()", Some(Need::Cursor)),
            ("DECLARE c NO SCROLL CURSOR WITHOUT HOLD FOR SELECT f(), hold FROM t", None),
            ("BEGIN; alter schema a rename to b; COMMIT", Some(Need::Fence(Follow::Schemas))),
            ("ALTER TYPE mood RENAME VALUE 'a' TO 'b'", Some(Need::Fence(Follow::Parts))),
            ("ALTER TYPE mood ADD VALUE 'b'", None),
            ("CREATE UNIQUE INDEX CONCURRENTLY ON t (v)", Some(Need::Wait)),
            ("CREATE INDEX CONCURRENTLY ON t (v)", None),
            ("UPDATE t SET s = 'a; ALTER SCHEMA a RENAME TO b'", None),
        ] {
            assert_eq!(needs(text.as_bytes()), Vec::from_iter(need), "{text}");
        }
    }
}

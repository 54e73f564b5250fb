//! A prepared local write, pipelined with the queries that must precede it.
//!
//! An execution cannot join a multi-statement, and the server runs it even if the commands before it failed.
//! After a killed BEGIN or a deadlock, the write would autocommit unchecked. A [`LATCH`] in between prevents
//! that.

use super::{
    batch::{Outcome, leading_queries},
    trailing::{keys_after, trailing_queries, trailing_results},
    write::Job,
};
use crate::{
    mysql::{
        Connection, End, QueryResult,
        autocommit::log_unchecked_commit,
        interrupt::INTERRUPTED,
        server::with_found,
        server_errors::{TOO_LARGE, raise_again},
        settings_cache::{settings_query, store_settings},
    },
    txn::ServerError,
    wire::mysql::{capability::IN_TRANS, command, packet},
};
use std::time::Duration;
use tokio::time::timeout;

/// In a transaction this fails (1568) without effect. Outside one it makes the next statement read-only
/// (1792).
const LATCH: &str = "SET TRANSACTION READ ONLY";
/// It is repeated because on MariaDB one KILL QUERY can hit the BEGIN and another the latch.
const LATCHES: usize = 2;

/// The write's error if a latch took effect.
const READ_ONLY: u16 = 1792;
/// Lock wait timeout.
const TIMED_OUT: u16 = 1205;
/// Timeout of an interrupt.
const STOP_LIMIT: Duration = Duration::from_secs(2);

pub async fn run_pipelined(conn: &mut Connection, job: Job<'_>) -> Result<Outcome, End> {
    let Job { plan, command, autocommit, .. } = job;
    let reads_settings = conn.settings.current.is_none();
    let ours = leading_queries(job, reads_settings.then(|| settings_query(conn, None)));
    if ours.is_empty() {
        return Outcome::of(plan, Vec::new(), conn.server.run_raw(&command.frames).await?, None);
    }
    // Without autocommit nothing commits by itself, and no transaction is open before the first
    // statement.
    let latches = if autocommit || conn.state.in_transaction() { LATCHES } else { 0 };
    let after = keys_after(conn, job);
    let mut before: Vec<&str> = ours.iter().map(String::as_str).collect();
    let found = with_found(&mut before, conn.server.found);
    let mut all = conn.server.frames_of(&before);
    all.extend(conn.server.frames_of(&[LATCH; LATCHES][..latches]));
    all.extend(&command.frames[..]);
    all.extend(after.as_ref().map(|after| trailing_queries(&conn.server, after)).unwrap_or_default());
    conn.server.executed |= command.code() == command::STMT_EXECUTE;
    conn.server.write(&all).await?;

    let mut results = conn.server.results(before.len()).await?;
    let found = found.map(|at| results.remove(at));
    if reads_settings {
        store_settings(conn, results.remove(usize::from(autocommit)));
    }
    let failed = results.iter().find_map(error).cloned();
    // The write would wait for the same row a second time.
    let interrupted =
        failed.as_ref().is_some_and(|error| error.code == TIMED_OUT) && stop_waiting(conn).await;
    let latched = conn.server.results(latches).await?;
    let own = conn.server.single_result().await?;
    if let QueryResult::Error(error) = &own
        && error.code == TOO_LARGE
    {
        // The server has closed the connection.
        return Ok(Outcome::Failed(error.clone(), None));
    }
    let behind = match after {
        Some(after) => Some(trailing_results(&mut conn.server, after.len()).await?),
        None => None,
    };
    if let Some(found) = found {
        // The trailing FOUND_ROWS() query counted the rows of the proxy's own queries.
        conn.server.found = None;
        conn.server.note_found(found);
    }
    if interrupted {
        // The interrupt may have missed the statement. A ping absorbs it.
        conn.server.run_raw(&packet::frames(&[command::PING], 0).0).await?;
    }
    let barred = latched.iter().any(|result| matches!(result, QueryResult::Ok(..)));
    match (own, failed) {
        (QueryResult::Ok(ok, payload), _) if latches > 0 && ok.status & IN_TRANS == 0 => {
            log_unchecked_commit(&conn.resource);
            conn.state.status = ok.status;
            Ok(Outcome::Committed(payload))
        }
        (QueryResult::Ok(ok, payload), _) => {
            conn.state.status = ok.status;
            Outcome::of(
                plan,
                results.split_off(usize::from(autocommit)),
                QueryResult::Ok(ok, payload),
                behind,
            )
        }
        // The transaction had already ended.
        (QueryResult::Error(error), None) if barred && error.code == READ_ONLY => {
            conn.roll_back().await?;
            Ok(Outcome::Unreadable)
        }
        // The proxy's query failed, and the client's statement would have hit the same error.
        (QueryResult::Error(error), Some(first))
            if barred && error.code == READ_ONLY || interrupted && error.code == INTERRUPTED =>
        {
            if barred && !autocommit {
                // The latch would also apply to the client's next statement.
                conn.server.roll_back().await?;
            }
            raise_again(&mut conn.server, &first).await?;
            Ok(Outcome::Failed(first, None))
        }
        (own, _) => Outcome::of(plan, Vec::new(), own, behind),
    }
}

/// Interrupts the running statement. Returns true if the interrupt may have been sent.
async fn stop_waiting(conn: &Connection) -> bool {
    let Some(server_identity) = &conn.server.identity else { return false };
    match timeout(STOP_LIMIT, conn.frontend.mysql.interrupt(conn.server.id, server_identity)).await {
        Ok(Err(why)) => {
            tracing::warn!(
                resource = conn.resource.backend.name(),
                "cannot interrupt a statement, which will wait for its row lock again: {why}"
            );
            false
        }
        // After a timeout it may still arrive.
        Ok(Ok(())) | Err(_) => true,
    }
}

pub fn error(result: &QueryResult) -> Option<&ServerError> {
    match result {
        QueryResult::Error(error) => Some(error),
        _ => None,
    }
}

//! Runs a prepared local write, pipelined with the queries that must precede it.
//!
//! A COM_STMT_EXECUTE cannot be a part of a multi-statement query, and the server runs it even if the commands before it failed.
//! After a killed BEGIN or a deadlock, the write would autocommit unchecked. A *latch* in between prevents that:
//! `SET TRANSACTION READ ONLY`, which takes effect only if no transaction is open, and then makes the write fail.
//!
//! A *local write* is one outside any global transaction. Its *leading* queries begin the transaction and read its keys
//! (`super::batch`). Its *trailing* ones read its diagnostics and its new keys (`super::trailing`). The write is *barred* if a
//! latch has taken effect.

use super::{
    batch::{KeyedOutcome, leading_queries},
    job::Job,
    trailing::{Trailing, keys_after, trailing_queries, trailing_results},
};
use crate::{
    error::{INTERRUPTED, STOPPED, TOO_LARGE},
    link::{End, Link, QueryResult, log_unchecked_commit, raise_again, settings_query, store_settings},
    statement::Statement,
};
use atone_proxy_branch::ServerError;
use atone_proxy_io::wire::mysql::capability::IN_TRANS;
use std::time::Duration;
use tokio::time::timeout;

/// In a transaction this fails (1568) without effect. Outside one it makes the next statement read-only
/// (1792).
const LATCH: &str = "SET TRANSACTION READ ONLY";
/// The latch is repeated because on MariaDB one KILL QUERY can hit the BEGIN and another the latch.
const LATCHES: usize = 2;

/// The write's error if a latch took effect.
const READ_ONLY: u16 = 1792;
/// The server's error for a lock wait timeout.
const TIMED_OUT: u16 = 1205;
/// How long the proxy waits for its KILL QUERY to be answered.
const STOP_LIMIT: Duration = Duration::from_secs(2);

/// Sends the leading queries, the latches, the write and its trailing queries at once, and reads all their results. The outcome
/// has the keys of the written rows, for the lock check, or says why there are none.
pub(crate) async fn run_pipelined(link: &mut Link, job: Job<'_>) -> Result<KeyedOutcome, End> {
    let Job { plan, statement: Statement { command, .. }, autocommit, .. } = job;

    // If the session's settings are not known, a leading query reads them.
    let reads_settings = link.settings.current().is_none();
    let predicted_settings = None;
    let own_queries = leading_queries(job, reads_settings.then(|| settings_query(link, predicted_settings)));
    if own_queries.is_empty() {
        return KeyedOutcome::of(plan, Vec::new(), link.server.run(command).await?, None);
    }
    // A session with `autocommit = 0` gets no latch before the first statement of a transaction. No transaction is open yet, so a
    // latch would bar the write. None is needed either, because nothing commits by itself there.
    let latches = if autocommit || link.state.in_transaction() { LATCHES } else { 0 };

    let key_queries_after = keys_after(link, job);
    let mut queries_before: Vec<&str> = own_queries.iter().map(String::as_str).collect();

    // The proxy's queries overwrite FOUND_ROWS(). So add a query that saves the client's value, if that is needed.
    let found_rows_at = link.server.found.add_query(&mut queries_before);
    let leading = link.server.frames_of(&[&queries_before[..], &[LATCH; LATCHES][..latches]].concat());
    let trailing = trailing_queries(&link.server, key_queries_after.as_deref());
    link.server.send_between(&leading, command, &trailing).await?;

    // Read the results in the order in which the commands were sent. The settings come first, or second if there is a BEGIN,
    // which only an `autocommit` write has.
    let mut results = link.server.results(queries_before.len()).await?;
    let found_rows = found_rows_at.map(|at| results.remove(at));
    if reads_settings {
        store_settings(link, &results.remove(usize::from(autocommit)));
    }
    // Take the first error of the leading queries, but a kill or a time limit (`STOPPED`) ranks last. Those end only one
    // query, while a later error, such as a deadlock, may have ended the transaction.
    let errors = results.iter().filter_map(QueryResult::error);
    let leading_error = errors.min_by_key(|error| STOPPED.contains(&error.code)).cloned();

    // If a leading query has timed out on a row lock, the write is now waiting for the same row a second time. So it is
    // interrupted.
    let interrupted =
        leading_error.as_ref().is_some_and(|error| error.code == TIMED_OUT) && stop_waiting(link).await;
    let latch_results = link.server.results(latches).await?;

    let write_result = link.server.single_result().await?;
    if let QueryResult::Error(error) = &write_result
        && error.code == TOO_LARGE
    {
        // The packet exceeded `max_allowed_packet`, so the server has closed the connection. No further results follow.
        return Ok(KeyedOutcome::Failed(error.clone(), None));
    }
    let behind = trailing_results(&mut link.server, key_queries_after).await?;
    if let Some(found_rows) = found_rows {
        // The leading FOUND_ROWS() query has the client's value. The trailing one has counted the rows of the proxy's own
        // queries.
        link.server.found.queried_first(&found_rows);
    }
    if interrupted {
        // The interrupt may have missed the statement. A ping absorbs it.
        link.server.ping().await?;
    }

    let replies =
        Replies { leading: results, leading_error, latches: latch_results, interrupted, write: write_result };
    outcome_of(link, job, replies, behind).await
}

/// The server's replies, up to that of the write.
struct Replies {
    /// The results of the leading queries, without those that have read the settings and FOUND_ROWS().
    leading: Vec<QueryResult>,
    /// The error among those that counts.
    leading_error: Option<ServerError>,
    latches: Vec<QueryResult>,
    /// The proxy may have interrupted the write.
    interrupted: bool,
    write: QueryResult,
}

/// Works out from the replies whether the write has run, and whether it has run in a transaction. `behind` has the results of the
/// trailing queries.
async fn outcome_of(
    link: &mut Link,
    job: Job<'_>,
    replies: Replies,
    behind: Option<Trailing>,
) -> Result<KeyedOutcome, End> {
    let Job { plan, autocommit, .. } = job;
    let Replies { mut leading, leading_error, latches, interrupted, write } = replies;

    // A latch that has succeeded shows that no transaction was open, and has barred the write.
    let barred = latches.iter().any(|result| matches!(result, QueryResult::Ok(..)));
    match (write, leading_error) {
        // No transaction is open after the write, so it has committed: the latches were killed too.
        (QueryResult::Ok(ok, payload), _) if !latches.is_empty() && ok.status & IN_TRANS == 0 => {
            log_unchecked_commit(&link.resource);
            link.state.server_replied(ok.status);
            Ok(KeyedOutcome::Committed(payload))
        }
        // The usual case. The first result is that of BEGIN, if one was sent. The error of a leading query is not lost: it stays
        // among the results, and `write_entries` then counts the write's keys as unknown.
        (QueryResult::Ok(ok, payload), _) => {
            link.state.server_replied(ok.status);
            let queries = leading.split_off(usize::from(autocommit));
            KeyedOutcome::of(plan, queries, QueryResult::Ok(ok, payload), behind)
        }
        // The write is barred although no leading query has failed, so the transaction had already ended before them.
        // `Unreadable` tells the caller that the write has not run.
        (QueryResult::Error(error), None) if barred => {
            link.roll_back().await?;
            match error.code {
                READ_ONLY => Ok(KeyedOutcome::Unreadable),
                _ => KeyedOutcome::of(plan, Vec::new(), QueryResult::Error(error), behind),
            }
        }
        // The proxy's query failed, and the client's statement would have hit the same error. The write's own error comes only
        // from the latch or the interrupt, so the client gets the first one. `raise_again` makes SHOW WARNINGS return it too.
        (QueryResult::Error(error), Some(first)) if barred || (interrupted && error.code == INTERRUPTED) => {
            if barred && !autocommit {
                // The latch would also apply to the client's next statement.
                link.server.roll_back().await?;
            }
            raise_again(&mut link.server, &first).await?;
            Ok(KeyedOutcome::Failed(first, None))
        }
        // The write has failed with an error of its own, or has returned rows.
        (write, _) => KeyedOutcome::of(plan, Vec::new(), write, behind),
    }
}

/// Interrupts the running statement. Returns true if the interrupt may have been sent.
async fn stop_waiting(link: &Link) -> bool {
    // The *identity* names this server and its current run. After a failover or restart, the connection id could be another
    // session's.
    let Some(server_identity) = link.server.identity() else { return false };
    match timeout(STOP_LIMIT, link.mysql.interrupt(link.server.id(), server_identity)).await {
        Ok(Err(why)) => {
            tracing::warn!(
                resource = link.resource.backend.name(),
                "cannot interrupt a statement, which will wait for its row lock again: {why}"
            );
            false
        }
        // After a timeout it may still arrive.
        Ok(Ok(())) | Err(_) => true,
    }
}

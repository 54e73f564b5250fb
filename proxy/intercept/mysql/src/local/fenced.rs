//! Statements that may commit internally: procedures, EXECUTE, and multi-statements that cannot be split.
//! Earlier writes are checked first, and the statement runs behind a fence (`atone_proxy_isolation::fence`).
//!
//! A *fence* keeps global transactions out of the tables that the statement may write, which are its *reach*. It is needed
//! because no lock check can come between such a statement's writes and its commit.

use super::check::check_so_far;
use crate::{
    link::{Check, End, Link, ServerConnection, Stop},
    plan::Sql,
    reach::reach_of,
    sql_prepare::{executed_sql, invalidate_prepared, stays_within},
    statement::Statement,
    transaction::Transaction,
};
use atone_proxy_branch::ClientError;
use atone_proxy_database::Reach;
use atone_proxy_isolation::{ddl_queue, server_wait::WaitKind};
use std::time::Instant;

/// Whether the statement may end the transaction that it runs in.
pub(crate) async fn commits_by_itself(link: &Link, sql: &Sql) -> bool {
    // Read the text under the session's known or predicted settings, which costs no query.
    let settings = link.likely_settings();
    let sql = settings.as_ref().map_or_else(|| sql.clone(), |settings| link.sql_under(sql, settings));

    // The proxy cannot tell where the statements of this text end. It may hold a COMMIT if the client may send several.
    if sql.plan.may_be_multi_statement() && !sql.is_readable() {
        return link.server.multi_statements();
    }

    // A text `ends_plainly` if the lexer finds only one statement in it, as when its semicolon is inside a string.
    let is_multi_statement = sql.plan.may_be_multi_statement() && !sql.plan.ends_plainly();

    // The functions and triggers of one read or write cannot commit.
    if !is_multi_statement && stays_within(link, &sql.plan) {
        return false;
    }

    // Otherwise it depends on the words of the text, or of the one that an EXECUTE runs, and on the procedures that it names. If
    // its names cannot be read, a multi-statement or a CALL is assumed to commit.
    let plan = executed_sql(link, &sql.plan).unwrap_or(sql).plan;
    let schema = settings.as_ref().and_then(|settings| settings.lowercase_schema());
    let Some(names) = plan.names() else {
        return is_multi_statement || plan.starts_with(&["CALL"]);
    };
    plan.may_commit() || link.mysql.calls_commit(names, schema).await
}

/// Runs a statement behind a fence.
pub(crate) async fn run_fenced(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<(), End> {
    let command = &statement.command;
    let reach = reach_of(link, statement).await?;
    match check_and_fence(link, tx, reach.clone()).await {
        Ok(()) => {}
        Err(Stop::Refused(failure)) => return link.fail(&failure).await,
        Err(Stop::End(end)) => return Err(end),
    }

    // A procedure may PREPARE statements anew, so the proxy may have to forget the names that it knows.
    invalidate_prepared(link, statement.plan(), &reach);
    // The proxy needs neither a transaction of its own around the statement, nor a lock check after it. Any row that the
    // statement leaves uncommitted keeps its row lock, so no global transaction can lock that row.
    let relayed = tx.relay(link, command).await;
    // The statement may have committed, and begun another transaction. So the transaction gives up its reservations, which are
    // its places in the queues for global locks. That is safe, because they only spare others a wait behind its row locks.
    tx.reservations.release();
    if !lift_fence(&mut link.server, relayed).await? {
        // The statement has failed. An error does not show whether a transaction is still open, which the proxy's next BEGIN
        // would commit. So this pings the server. The code 0 stands for an error whose number is not known.
        tx.forget_if_ended(link, 0).await?;
    }
    Ok(())
}

/// Checks the writes so far and raises a fence. If either fails, the local transaction is rolled back.
pub(crate) async fn check_and_fence(link: &mut Link, tx: &mut Transaction, reach: Reach) -> Result<(), Stop> {
    if let Check::Failed(failure) = check_so_far(link, tx).await? {
        return Err(failure.into());
    }
    match raise_fence(link, reach).await {
        Err(failure) if !link.state.autocommits() => {
            link.roll_back().await?;
            Err(failure.for_whole_transaction().into())
        }
        fenced => Ok(fenced?),
    }
}

/// Raises a fence, unless the statement reaches no table. It stands until `lift_fence`.
pub(crate) async fn raise_fence(link: &mut Link, reach: Reach) -> Result<(), ClientError> {
    if reach.is_nothing() {
        return Ok(());
    }

    // Raising the fence may have to wait for the global transactions that have locks in those tables. With `Optional`, the
    // server's lock timeout does not end that wait.
    let site = link.resource.fence_site(reach, link.server.id());
    let raised = ddl_queue::raise_fence(site, link.lock_wait(), link.interrupter());
    let waited = Box::pin(link.waiter().wait(WaitKind::Optional, Instant::now(), raised)).await;
    let fenced = waited.map_err(|stopped| ClientError::stopped(&stopped))?;
    link.server.fence = Some(fenced.map_err(|error| ClientError::local_write_check(&error))?);
    Ok(())
}

/// Lifts the fence once the statement has ended, and returns `relayed`, the result of relaying it. `Err` there means that the
/// session is ending.
pub(crate) async fn lift_fence<T>(server: &mut ServerConnection, relayed: Result<T, End>) -> Result<T, End> {
    if relayed.is_err() && server.fence.is_some() {
        // The statement may keep running without its client, so the fence must stay until the server has closed the connection.
        server.packets.close_and_wait().await;
    }
    if let Some(fence) = server.fence.take() {
        fence.lift().await;
    }
    relayed
}

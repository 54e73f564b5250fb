//! Statements that may commit internally: procedures, EXECUTE, and multi-statements that cannot be split.
//! Earlier writes are checked first, and the statement runs behind a fence (`crate::isolation::fence`).

use super::check::check_so_far;
use crate::{
    backend::Reach,
    isolation::{ddl_queue, fence::Fence},
    mysql::{
        link::{End, Link, ServerConnection},
        plan::{executed_text, invalidate_prepared, reach_of, stays_within},
        statement::{Statement, ends_plainly},
        transaction::Transaction,
    },
    txn::ClientError,
    wire::mysql::scan::{may_be_multi_statement, starts_with},
};
use atone_undo_log::mysql::{
    analyze::{may_commit, names_in},
    sql::SqlMode,
};
use bytes::Bytes;

/// Whether the statement may end the transaction that it runs in.
pub async fn commits_by_itself(link: &Link, text: &Bytes) -> bool {
    let settings = link.likely_settings();
    let mode = settings.as_ref().map_or_else(SqlMode::default, |settings| settings.mode);
    if may_be_multi_statement(text) && settings.as_ref().is_some_and(|settings| !settings.readable(text)) {
        return link.server.multi_statements();
    }
    let is_multi_statement = may_be_multi_statement(text) && !ends_plainly(text, mode);
    if !is_multi_statement && stays_within(link, text) {
        return false;
    }
    let text = executed_text(link, text).unwrap_or(text);
    let schema = settings.and_then(|settings| Some(settings.schema.as_ref()?.to_lowercase()));
    let Some(names) = names_in(text, mode) else {
        return is_multi_statement || starts_with(text, &["CALL"]);
    };
    may_commit(text, mode) == Some(true) || link.mysql.calls_commit(&names, schema.as_deref()).await
}

/// Runs a statement behind a fence.
pub async fn run_fenced(link: &mut Link, tx: &mut Transaction, statement: &Statement) -> Result<(), End> {
    let Statement { text, command, .. } = statement;
    let reach = reach_of(link, statement).await?;
    let fence = match check_and_fence(link, tx, reach.clone()).await? {
        Ok(fence) => fence,
        Err(failure) => return link.fail(&failure).await,
    };
    invalidate_prepared(link, text, &reach);
    // It needs no BEGIN and no later check: anything left uncommitted keeps its row locks, so nobody can
    // lock those rows globally.
    let relayed = tx.relay(link, command).await;
    if !lift_fence(&mut link.server, fence, relayed).await? {
        // An error does not show whether a transaction is still open, which the proxy's next BEGIN would
        // commit.
        tx.forget_if_ended(link, 0).await?;
    }
    Ok(())
}

/// Checks the writes so far and raises a fence. If either fails, the local transaction is rolled back.
pub async fn check_and_fence(
    link: &mut Link,
    tx: &mut Transaction,
    reach: Reach,
) -> Result<Result<Option<Fence>, ClientError>, End> {
    if let Err(failure) = check_so_far(link, tx).await? {
        return Ok(Err(failure));
    }
    match raise_fence(link, reach).await {
        Err(failure) if !link.state.autocommits() => {
            link.roll_back().await?;
            Ok(Err(failure.for_whole_transaction()))
        }
        fenced => Ok(fenced),
    }
}

/// Raises a fence. `None`: the statement reaches no table.
pub async fn raise_fence(link: &Link, reach: Reach) -> Result<Option<Fence>, ClientError> {
    if reach.is_nothing() {
        return Ok(None);
    }
    let site = link.resource.fence_site(reach, link.server.id());
    let fenced = Box::pin(ddl_queue::raise_fence(site, link.lock_wait(), link.interrupter())).await;
    fenced.map(Some).map_err(|error| ClientError::local_write_check(&error))
}

/// Lifts the fence once the statement has ended, whatever the result of relaying it.
pub async fn lift_fence<T>(
    server: &mut ServerConnection,
    fence: Option<Fence>,
    relayed: Result<T, End>,
) -> Result<T, End> {
    if let Some(fence) = fence {
        if relayed.is_err() {
            // The statement keeps running without its client.
            server.packets.close_and_wait().await;
        }
        fence.lift().await;
    }
    relayed
}

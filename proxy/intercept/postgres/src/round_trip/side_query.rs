//! Runs a query with the client's rights and settings, ahead of the client's next statement. It leaves no locks, and
//! its error does not fail the client's transaction.
//!
//! The proxy uses such *side queries* to resolve names, read settings and find the keys that a statement will lock. In a
//! transaction block the query runs under a savepoint that is rolled back. In an idle session it is a transaction of its own.
//! The exception is an *implicit* transaction, which statements form up to a Sync if there is no BEGIN. It has no savepoints, so
//! the query's locks stay there, and its error fails the client's statement.
//!
//! The client's own messages wait in the queue `link.pipeline`. A side query gets a separate queue (`beside`), and its replies do
//! not reach the client. The exception is the notifications and changed settings among them (`keep_async`). `link.skips()` says
//! that a message of the client has failed, so the server skips all others up to the next Sync.

use super::sending::send_statements;
use crate::{
    link::{FirstError, Link, Pipeline, ReplyAction, Rewind, RunResult, Stop},
    statement::Param,
    transaction::Transaction,
};
use atone_proxy_database::Version;
use atone_proxy_io::wire::postgres::Message;
use atone_proxy_io::wire::postgres::{Fault, Rows};

const SAVEPOINT: Rewind = Rewind::Savepoint("atone reserve");
/// The SQLSTATEs that the client gets although a side query has raised them: cancellation and shutdown (class 57), deadlock, lock
/// timeout and internal errors. The statement itself would have met them.
const CLIENT_ERRORS: [&str; 4] = ["57", "40P01", "55P03", "XX"];

/// The server's transaction state before the statement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// No transaction is open, so the query can be one of its own.
    Idle,
    /// In a transaction block, where the query can run under a savepoint.
    Block,
    /// In an implicit transaction, which has no savepoints. Only a query that cannot fail may run.
    Implicit,
}

impl Place {
    /// The state before a client's message is handled. `link.batch` has the client's messages since its last Sync. Any
    /// earlier one may have reached the server, so only the first message of a batch is `Idle`.
    pub(crate) fn before_message(link: &Link) -> Self {
        if link.block.is_open() {
            Self::Block
        } else if link.batch.has_begun() || link.batch.awaits_sync() {
            Self::Implicit
        } else {
            Self::Idle
        }
    }

    /// The state after a statement was executed.
    pub(crate) fn after_statement(link: &Link) -> Self {
        if link.block.is_open() { Self::Block } else { Self::Implicit }
    }

    /// The state before a statement is executed. It is `Idle` only if the proxy may put a query with its own Sync before that
    /// statement. The statement's Parse and Bind have begun the batch by now, so the test of `before_message` would never give
    /// `Idle`. But while those messages are still in the proxy's queue, the server has no transaction, and a query can overtake them.
    pub(crate) fn before_statement(link: &Link) -> Self {
        if link.block.is_open() {
            Self::Block
        } else if link.batch.allows_own_sync() && !link.pipeline.is_unsynced() {
            Self::Idle
        } else {
            Self::Implicit
        }
    }
}

/// Up to `limit` rows of the query, or none if it fails. A `limit` of 0 means all rows.
pub(crate) async fn side_query(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    sql: &str,
    params: &[Param],
    limit: usize,
) -> Result<Rows, Stop> {
    side_query_keeping(link, txn, place, sql, params, Extent::rows(limit)).await
}

/// How much of a query's result the proxy needs.
#[derive(Clone, Copy)]
pub(crate) struct Extent {
    /// The most rows, or 0 for all.
    pub rows: usize,
    /// How many columns to keep, counted from the end of the row.
    pub columns: usize,
}

impl Extent {
    fn rows(rows: usize) -> Self {
        Self { rows, columns: usize::MAX }
    }
}

/// Like [`side_query`], for a query that also returns the client's own columns. Only the last `wanted.columns` are kept.
pub(crate) async fn side_query_keeping(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    sql: &str,
    params: &[Param],
    wanted: Extent,
) -> Result<Rows, Stop> {
    let queue = |pipeline: &mut Pipeline| {
        pipeline.query(sql, params, wanted.rows, ReplyAction::KeepLast(wanted.columns))
    };
    let ran = run_aside(link, txn, place, &queue).await?;
    Ok(ran.and_then(|mut ran| ran.kept.pop()).unwrap_or_default())
}

/// Like [`side_query`], for a frequent query, which stays prepared on the connection. It is reused only while its table has this
/// schema `version`.
pub(crate) async fn recurring_query(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    sql: &str,
    params: &[Param],
    wanted: Extent,
    version: Option<Version>,
) -> Result<Rows, Stop> {
    // The client's queued statements may deallocate the prepared query, so they run first.
    if place != Place::Idle {
        send_statements(link, txn).await?;
    }
    let types = Vec::from_iter(params.iter().map(|param| param.kind));

    // Take the prepared statement for this text out of the session's cache, or get a name for a new one (`is_new`). It goes back
    // into the cache only if it succeeds.
    link.drop_outdated_statements();
    let kept = link.statements.own.take(sql, &types, version);
    let queue = |pipeline: &mut Pipeline| {
        if kept.is_new {
            pipeline.parse(&kept.name, sql.as_bytes(), &types, ReplyAction::Drop);
        }
        pipeline.bind_params(&kept.name, params);
        pipeline.execute(&kept.name, wanted.rows, ReplyAction::KeepLast(wanted.columns));
        pipeline.close(b'P', &kept.name);
    };
    match run_aside(link, txn, place, &queue).await {
        Ok(Some(ran)) => {
            link.statements.own.put_back(kept);
            Ok(ran.kept.concat())
        }
        failed => {
            link.statements.own.close_later(kept.name);
            failed?;

            // A statement that was prepared earlier may have failed only because of DDL, so it is tried once more as a new one.
            if kept.is_new {
                Ok(Rows::new())
            } else {
                side_query_keeping(link, txn, place, sql, params, wanted).await
            }
        }
    }
}

/// Runs a query for the session's settings, and returns at most one row. Such a query takes no lock and cannot fail, so it needs
/// no savepoint. `Block` is therefore replaced by `Implicit`, which sets none.
pub(crate) async fn read_settings(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    sql: &'static str,
) -> Result<Rows, Stop> {
    let place = if place == Place::Block { Place::Implicit } else { place };
    Box::pin(recurring_query(link, txn, place, sql, &[], Extent::rows(1), None)).await
}

/// Like [`run_aside`], for messages that bind a portal which must stay open. So in a block the savepoint is released, and not
/// rolled back. Returns the replies, or `None` if a message fails. `place` is the state before the client's current statement,
/// which has run and has only read.
///
/// With `Place::Idle`, that statement has opened an implicit transaction, which a failure here ends. Nothing is lost, because the
/// read was its only statement. So the failure counts as repaired, unlike one with `Place::Implicit`.
pub(crate) async fn bind_aside(
    link: &mut Link,
    place: Place,
    queue: &(dyn Fn(&mut Pipeline) + Sync),
) -> Result<Option<Vec<u8>>, Stop> {
    let mut pipeline = link.pipeline.beside();
    if place == Place::Block {
        SAVEPOINT.mark(&mut pipeline);
    }
    queue(&mut pipeline);
    if place == Place::Block {
        SAVEPOINT.release(&mut pipeline);
    }

    let mut replies = Vec::new();
    let ran = link.run_into(&mut pipeline, &mut replies).await?;
    link.reply.keep_async(&replies);
    let Some(FirstError { message: error, .. }) = ran.error else { return Ok(Some(replies)) };
    let is_synced = false;
    recover(link, pipeline, place, error, is_synced).await?;
    Ok(None)
}

/// Runs the messages that `queue` adds. Returns their result, or `None` if one fails.
async fn run_aside(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    queue: &(dyn Fn(&mut Pipeline) + Sync),
) -> Result<Option<RunResult>, Stop> {
    if place != Place::Idle {
        send_statements(link, txn).await?;
        if link.skips() {
            return Ok(None);
        }
    }
    let mut pipeline = link.pipeline.beside();

    if place == Place::Block {
        SAVEPOINT.mark(&mut pipeline);
    }
    queue(&mut pipeline);
    match place {
        Place::Idle => pipeline.sync(),
        Place::Block => leave_no_trace(&mut pipeline),
        Place::Implicit => {}
    }
    let mut replies = Vec::new();
    let mut ran = link.run_into(&mut pipeline, &mut replies).await?;
    link.reply.keep_async(&replies);
    let Some(FirstError { message: error, .. }) = ran.error.take() else { return Ok(Some(ran)) };
    let is_synced = place == Place::Idle;
    recover(link, pipeline, place, error, is_synced).await?;
    Ok(None)
}

/// Queues the rollback and release of the savepoint, which frees the query's locks.
fn leave_no_trace(pipeline: &mut Pipeline) {
    SAVEPOINT.roll_back(pipeline);
    SAVEPOINT.release(pipeline);
}

/// Restores the transaction's state after a side query has failed. The client gets the error if that is impossible, or if the
/// error is among `CLIENT_ERRORS`. `is_synced` says that a Sync has followed the query already.
async fn recover(
    link: &mut Link,
    mut pipeline: Pipeline,
    place: Place,
    error: Message,
    is_synced: bool,
) -> Result<(), Stop> {
    // After an error the server skips all messages up to a Sync. A block has also failed, which the rollback to the savepoint
    // repairs. An implicit transaction with earlier statements of the client cannot be repaired.
    let mut recovered = is_synced;
    if !recovered {
        pipeline.sync();
        if place == Place::Block {
            leave_no_trace(&mut pipeline);
            pipeline.sync();
        }
        recovered = link.run_own(&mut pipeline).await?.error.is_none() && place != Place::Implicit;
    }

    let state = Fault::read(error.body()).state;
    if recovered && !CLIENT_ERRORS.iter().any(|class| state.starts_with(class)) {
        return Ok(());
    }

    Err(Stop::Server(error.frame))
}

//! Runs a query with the client's rights and settings, ahead of the client's next statement. It leaves no locks, and
//! its error does not fail the client's transaction.

use super::sending::send_statements;
use crate::{
    link::{Link, Pipeline, ReplyAction, Rewind, RunResult, Stop, own_name},
    statement::{Execution, Param, Statement, equated_value, matched_images, matching_query},
    transaction::Transaction,
};
use atone_proxy_backend::Version;
use atone_proxy_io::wire::postgres::{
    Fault, HEADER, Rows, messages,
    result_rows::{ResultColumn, result_columns},
};
use atone_proxy_txn::isolation::matching::{Evaluator, Restricted};
use atone_undo_log::condition::Equality;
use atone_undo_log::table::{Datum, Row};

const SAVEPOINT: Rewind = Rewind::Savepoint("atone reserve");
/// Cancellation, shutdown, deadlock, lock timeout and internal errors. The statement itself would have met them.
const CLIENT_ERRORS: [&str; 4] = ["57", "40P01", "55P03", "XX"];

/// The server's transaction state before the statement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Idle,
    Block,
    /// In an implicit transaction, which has no savepoints. Only a query that cannot fail may run.
    Implicit,
}

impl Place {
    /// Before a client's message is handled.
    pub(crate) fn before_message(link: &Link) -> Self {
        if link.block.is_open() {
            Self::Block
        } else if link.batch.has_begun() || link.batch.awaits_sync() {
            Self::Implicit
        } else {
            Self::Idle
        }
    }

    /// After a statement was executed.
    pub(crate) fn after_statement(link: &Link) -> Self {
        if link.block.is_open() { Self::Block } else { Self::Implicit }
    }

    /// Before a statement is executed.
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

/// Up to `limit` rows of the query, or none if it fails.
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
    /// The number of the last columns.
    pub columns: usize,
}

impl Extent {
    fn rows(rows: usize) -> Self {
        Self { rows, columns: usize::MAX }
    }
}

/// Like [`side_query`], for a query that also returns the client's own columns.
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
    Ok(ran.map(|(mut ran, _)| ran.kept.pop().unwrap_or_default()).unwrap_or_default())
}

/// Like [`side_query`], for a query that stays prepared while its table has this `version`.
pub(crate) async fn recurring_query(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    sql: &str,
    params: &[Param],
    wanted: Extent,
    version: Option<Version>,
) -> Result<Rows, Stop> {
    // The client's queued statements may deallocate it.
    if place != Place::Idle {
        send_statements(link, txn).await?;
    }
    let types = Vec::from_iter(params.iter().map(|param| param.kind));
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
        Ok(Some((ran, _))) => {
            link.statements.own.put_back(kept);
            Ok(ran.kept.concat())
        }
        failed => {
            link.statements.own.close_later(kept.name);
            failed?;
            // An older statement may have failed only because of DDL.
            if kept.is_new {
                Ok(Rows::new())
            } else {
                side_query_keeping(link, txn, place, sql, params, wanted).await
            }
        }
    }
}

/// The row of a query for the session's settings. It takes no lock and cannot fail, so it needs no savepoint.
pub(crate) async fn read_settings(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    sql: &'static str,
) -> Result<Rows, Stop> {
    let place = if place == Place::Block { Place::Implicit } else { place };
    Box::pin(recurring_query(link, txn, place, sql, &[], Extent::rows(1), None)).await
}

/// The columns of a statement's result, without running it. `None` if it has none, or cannot be prepared.
pub(crate) async fn describe(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    statement: &Statement,
) -> Result<Option<Vec<ResultColumn>>, Stop> {
    let name = own_name();
    let queue = |pipeline: &mut Pipeline| {
        pipeline.parse(&name, statement.sent(), &statement.types, ReplyAction::Drop);
        pipeline.describe_statement(&name, ReplyAction::DropNoData);
        pipeline.close(b'S', &name);
    };
    let Some((_, replies)) = run_aside(link, txn, place, &queue).await? else { return Ok(None) };
    Ok(messages(&replies)
        .find(|(tag, _)| *tag == b'T')
        .and_then(|(_, frame)| result_columns(&frame[HEADER..])))
}

/// Runs the messages that `queue` adds. Returns their result and the replies that their actions forward, or `None` if one fails.
async fn run_aside(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    queue: &(dyn Fn(&mut Pipeline) + Sync),
) -> Result<Option<(RunResult, Vec<u8>)>, Stop> {
    if place != Place::Idle {
        send_statements(link, txn).await?;
        if link.skips() {
            return Ok(None);
        }
    }
    let mut pipeline = link.pipeline.beside();
    let leave_no_trace = |pipeline: &mut Pipeline| {
        SAVEPOINT.roll_back(pipeline);
        SAVEPOINT.release(pipeline);
    };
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
    let Some((error, _)) = ran.error.take() else { return Ok(Some((ran, replies))) };
    let mut recovered = place == Place::Idle;
    if !recovered {
        pipeline.sync();
        if place == Place::Block {
            leave_no_trace(&mut pipeline);
            pipeline.sync();
        }
        recovered = link.run_own(&mut pipeline).await?.error.is_none() && place == Place::Block;
    }
    let state = Fault::read(error.body()).state;
    if recovered && !CLIENT_ERRORS.iter().any(|class| state.starts_with(class)) {
        return Ok(None);
    }
    Err(Stop::Server(error.frame))
}

/// Evaluates a statement's condition on row images, by side queries.
pub(crate) struct InSession<'a> {
    pub link: &'a mut Link,
    pub txn: &'a mut Transaction,
    pub execution: &'a Execution,
    pub place: Place,
}

impl Evaluator for InSession<'_> {
    type Stop = Stop;

    fn image_value(&self, table: &Restricted, equality: &Equality) -> Option<Datum> {
        equated_value(table, equality, self.execution)
    }

    async fn choose(&mut self, table: &Restricted, images: &[Row]) -> Result<Option<Vec<usize>>, Stop> {
        let Some((sql, params)) = matching_query(table, images, self.execution) else { return Ok(None) };
        Ok(matched_images(&side_query(self.link, self.txn, self.place, &sql, &params, 0).await?))
    }
}

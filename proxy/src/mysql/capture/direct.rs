//! Captures a write to one table whose rows are known in advance: reads the before images, runs the statement, and
//! compares the row counts.

use super::{
    auto_increment,
    by_key::{capture_by_key, captures_by_key},
    computed_keys::{
        keys_are_taken, plan_move, read_inserted, read_moved, resolved_keys, save_diagnostics,
        with_generated_keys,
    },
    images,
    plan::Plan,
    write::{Job, Ran, first_queries, refuse_inexact, refuse_too_large, run_write},
    write_error::{StatementError, WriteError, altered, rows_of, write_error},
};
use crate::{
    mysql::{Connection, QueryResult, ServerConnection, TextRow},
    txn::{Branch, ClientError},
    wire::mysql::{capability::FOUND_ROWS, reply::OkPacket},
};
use atone_undo_log::{
    mysql::{analyze::Verb, capture, capture::Computed},
    table::{Captured, Table},
};
use std::time::Instant;

/// A condition's value is invalid for its column, such as a zero date. MySQL raises this for a SELECT, but a
/// write with the same condition may succeed or raise another error.
const WRONG_VALUE: u16 = 1525;

/// Runs the write, and adds its rows to `branch`.
pub async fn capture_directly(
    conn: &mut Connection,
    branch: &mut Branch,
    job: Job<'_>,
) -> Result<Ran, WriteError> {
    let (plan, write) = (job.plan, &job.plan.write);
    let (table, description) = (branch.table(&plan.entry), plan.entry.table.as_ref().map_err(|_| altered())?);
    if plan.image.is_some() {
        // This write may change rows that were inserted earlier.
        images::read_inserts(&mut conn.server, branch, Some(table)).await.map_err(write_error)?;
    }
    if captures_by_key(conn, branch, description, job)
        && let Some(ran) = capture_by_key(conn, branch, job).await?
    {
        return Ok(ran);
    }
    let queries = Vec::from_iter(plan.key_queries().into_iter().chain(plan.image.clone()));
    let mut results = first_queries(conn, &[&plan.entry], job.autocommit, &queries).await?;
    let (mut captured, mut computed, mut keys, mut image_error) = (Vec::new(), Vec::new(), Vec::new(), None);
    match results.pop_if(|_| plan.image.is_some()) {
        None => keys = resolved_keys(plan, description, results)?,
        Some(QueryResult::Error(error)) if error.code == WRONG_VALUE => image_error = Some(error.message()),
        Some(result) => (captured, computed) = before_images(plan, description, rows_of(result)?)?,
    }
    branch.mysql.locked = (plan.image.is_some() && image_error.is_none()).then(Instant::now);
    let written = |column: usize| {
        write.verb == Verb::Delete
            || write.assigned.iter().any(|name| description.column(name) == Some(column))
    };
    refuse_inexact(&mut conn.server, description, &captured, written).await?;
    let bytes = captured.iter().map(|row| row.row.size()).sum();
    refuse_too_large(&conn.resource, branch, captured.len() + plan.inserted.len(), bytes)?;
    let moving = plan_move(&mut conn.server, description, plan, &captured, &computed).await?;
    let occupied = keys_are_taken(&mut conn.server, description, plan, &keys).await?;
    let unstable = !write.stable && plan.image.is_some() && image_error.is_none();
    let rewritten =
        unstable.then(|| capture::on_captured_rows(description, job.sql, write, &plan.params, &captured));
    let mut ran = run_write(conn, job, rewritten.flatten(), auto_increment::generated(&keys) > 0).await?;
    if let (Some(why), 1..) = (image_error, ran.ok.affected) {
        return Err(StatementError::Aborted(ClientError::no_before_image(&plan.entry.name, &why)).into());
    }
    let (expected, written) =
        ((captured.len() + plan.inserted.len()) as u64, rows_matched(&conn.server, write.verb, &ran.ok));
    if written != expected {
        return Err(
            StatementError::Aborted(ClientError::rows_changed(&plan.entry.name, expected, written)).into()
        );
    }
    if moving.is_some() || !plan.key_expressions.is_empty() || auto_increment::mixes(&keys) {
        ran.diagnostics = Some(save_diagnostics(&mut conn.server, &ran).await?);
    }
    branch.relinked |= write.verb == Verb::Update && description.assigns_references(&write.assigned);
    match (write.verb, moving) {
        (Verb::Insert, _) => {
            let keys = with_generated_keys(
                &mut conn.server,
                description,
                keys,
                &ran.ok,
                job.settings.auto_increment_increment,
            )
            .await?;
            let there = match plan.key_expressions.is_empty() {
                true => None,
                false => Some(read_inserted(&mut conn.server, description, &keys, occupied).await?),
            };
            branch.inserted(table, keys, there);
        }
        (Verb::Update, Some(moving)) => {
            branch
                .moved(table, read_moved(&mut conn.server, description, moving, captured, &computed).await?);
        }
        (Verb::Update, None) => branch.captured(table, captured, false),
        (Verb::Delete, _) => branch.captured(table, captured, true),
    }
    Ok(ran)
}

/// The number of rows that a statement matched, whether or not it changed them.
pub fn rows_matched(server: &ServerConnection, verb: Verb, ok: &OkPacket) -> u64 {
    match verb {
        Verb::Update if server.capabilities & FOUND_ROWS != 0 => ok.affected,
        // MariaDB omits the matched count if it knows in advance that no row matches, as with LIMIT 0.
        Verb::Update => ok.matched().unwrap_or(if ok.affected == 0 { 0 } else { u64::MAX }),
        Verb::Insert | Verb::Delete => ok.affected,
    }
}

/// Splits the rows of the image query into before images and the new key values computed for each.
pub fn before_images(
    plan: &Plan,
    table: &Table,
    rows: Vec<TextRow>,
) -> Result<(Vec<Captured>, Vec<Computed>), WriteError> {
    let more = plan.key_change.as_ref().map_or(0, |change| change.expressions.len());
    let split = |mut row: TextRow| {
        let computed = row.split_off(row.len().saturating_sub(more));
        Ok((capture::decode(table, row).ok_or_else(altered)?, computed))
    };
    rows.into_iter().map(split).collect()
}

//! Captures a write to one table whose rows can be found before it runs. It reads the before images, runs the statement, and
//! compares the row counts.
//!
//! Equal counts do not prove equal rows: the query for the before images has literals in place of the client's parameters, and
//! the server may compare those in another way. So the branch notes how many rows the server has changed, and the commit confirms
//! that as many of the captured rows differ. A statement that could pick other rows a second time (`LIMIT`, subqueries,
//! variables) runs on the captured keys instead.
//!
//! A `Job` is the planned write. For an UPDATE or DELETE, its plan has the `image` query, which locks and reads the matching
//! rows. For an INSERT, it has the keys of the new rows in `inserted`, and the `key_expressions` that the server must evaluate
//! first.

use super::{
    by_key::{Shortcut, capture_by_key, capture_locked_row, captures_by_key},
    computed_keys::{
        keys_are_taken, plan_move, read_inserted, read_moved, resolved_keys, save_diagnostics,
        with_generated_keys,
    },
    images,
    job::{Job, Ran},
    steps::{
        before_images, first_queries_with_image, refuse_converted, refuse_inexact, refuse_too_large,
        rows_matched, send_write, verify_count,
    },
    write_error::{WriteError, rows_of, table_of},
};
use crate::{
    error,
    link::{Link, QueryResult},
    plan::auto_increment,
    transaction::Branch,
};
use atone_sql::mysql::analyze::Verb;
use atone_sql::table::{ColumnKind, Table};
use atone_undo_log::images::mysql as mysql_images;
use std::time::Instant;

/// A condition's value is invalid for its column, such as a zero date. MySQL raises this for a SELECT, but a
/// write with the same condition may succeed or raise another error.
const WRONG_VALUE: u16 = 1525;

/// Runs the write, and adds its rows to `branch`.
pub(crate) async fn capture_directly(
    link: &mut Link,
    branch: &mut Branch,
    job: Job<'_>,
) -> Result<Ran, WriteError> {
    let plan = job.plan;
    let write = &job.plan.write;
    let table_index = branch.table(&plan.entry);
    let table = table_of(&plan.entry)?;
    if plan.image.is_some() {
        // This write may change rows that were inserted earlier, of which the branch has only the keys. So those are read first.
        images::read_inserts(&mut link.server, branch, Some(table_index)).await?;
    }

    // Two shorter paths: a locking read has taken the row's image already, or the write names its row by key.
    if let Shortcut::Captured(ran) = capture_locked_row(link, branch, table_index, job).await? {
        return Ok(ran);
    }
    if captures_by_key(link, branch, table, job)
        && let Shortcut::Captured(ran) = capture_by_key(link, branch, job).await?
    {
        return Ok(ran);
    }

    // Read the before images into `captured`. After a `WRONG_VALUE` there are none, but the write still runs. If an UPDATE
    // changes the key, the same query gives each row's new key, in `computed`. For an INSERT, find the `keys` of its rows
    // instead.
    let queries = Vec::from_iter(plan.key_queries().into_iter().chain(plan.image.clone()));
    let mut results = first_queries_with_image(link, &[&plan.entry], job, queries).await?;
    let mut captured = Vec::new();
    let mut computed = Vec::new();
    let mut keys = Vec::new();
    let mut image_error = None;
    match results.pop_if(|_| plan.image.is_some()) {
        None => keys = resolved_keys(plan, table, results)?,
        Some(QueryResult::Error(error)) if error.code == WRONG_VALUE => image_error = Some(error.message()),
        Some(result) => (captured, computed) = before_images(plan, table, rows_of(result)?)?,
    }

    // The image query has taken the table's metadata lock, so no DDL can change the table from this moment on.
    let has_before_images = plan.image.is_some() && image_error.is_none();
    branch.specific.last_statement.locked = has_before_images.then(Instant::now);

    // Refuse what could not be undone, while nothing has changed yet: the loss of a JSON value that its text does not restore
    // exactly, and a branch that would grow too large.
    let is_overwritten = |column: usize| {
        let mut assigned = write.assigned.iter().chain(plan.entry.columns_set_by_triggers());
        write.verb == Verb::Delete || assigned.any(|name| table.column(name) == Some(column))
    };
    refuse_inexact(&mut link.server, table, &captured, is_overwritten).await?;
    let bytes = captured.iter().map(|row| row.row.size()).sum();
    refuse_too_large(&link.resource, branch, captured.len() + plan.inserted.len(), bytes)?;

    // Compute the new keys of an UPDATE that changes keys. For an INSERT with computed keys, `occupied` notes whether rows have
    // them already. If such an INSERT still succeeds, the keys were computed wrongly, and `read_inserted` fails.
    let moving = plan_move(&mut link.server, table, plan, &captured, &computed).await?;
    let occupied = keys_are_taken(&mut link.server, table, plan, &keys).await?;

    // Run the write. If it is not `stable`, its condition may choose other rows this time, so its text is restricted to the
    // captured ones.
    let rewritten = if !write.stable && has_before_images {
        mysql_images::on_captured_rows(table, job.sql(), write, &plan.params, &captured)
    } else {
        None
    };
    let generates_keys = auto_increment::generated(&keys) > 0;
    let mut ran = send_write(link, job, rewritten, generates_keys).await?;

    // Without before images, the write is acceptable only if it has changed nothing.
    if let Some(why) = image_error
        && ran.ok.affected > 0
    {
        return Err(WriteError::Aborted(error::no_before_image(&plan.entry.name, &why)));
    }

    // The write must have found as many rows as were captured. Other rows come from a race with another session, which a retry
    // cures, or from a parameter that the server has converted. The captured rows are locked, so no race can have taken one away
    // (`has_fewer`). `refuse_converted` fails if a race cannot be the cause. Otherwise `mismatch` reports one.
    if let Err(mismatch) = verify_count(&link.server, plan, captured.len() + plan.inserted.len(), &ran.ok) {
        let has_fewer = rows_matched(&link.server, write.verb, &ran.ok) < captured.len() as u64;
        refuse_converted(link, job, has_fewer).await?;
        return Err(mismatch);
    }

    // Further queries follow at once if keys have moved, if they are expressions, or if only some of them were generated. Those
    // queries would clear the write's warnings and ROW_COUNT().
    if moving.is_some() || !plan.key_expressions.is_empty() || auto_increment::mixes(&keys) {
        ran.diagnostics = Some(save_diagnostics(&mut link.server, &ran).await?);
    }

    // Add its rows to the branch. The last argument of `captured` says that they were deleted. The branch also notes whether the
    // write assigns a column on either side of a foreign key.
    let first_change = branch.changes.len();
    branch.may_change_references |= write.verb == Verb::Update && table.assigns_references(&write.assigned);
    match (write.verb, moving) {
        (Verb::Insert, _) => {
            let keys = with_generated_keys(&mut link.server, table, keys, &ran).await?;

            // The rows will be read by the literals of their keys. If the server may have stored other values, those literals may
            // equal other rows' keys, so the commit must confirm that the rows are new. Even if the form of the values rules a
            // conversion out, a string may have been cut if the server has warned.
            let may_have_cut_string = ran.ok.warnings > 0 && !has_numeric_key(table);
            if !plan.has_proven_values || may_have_cut_string {
                branch.specific.has_unproven_keys = true;
            }

            // `step` is the `auto_increment_increment` from which the generated keys were derived.
            branch.specific.steps.extend(ran.step);

            // Rows whose keys are expressions are read at once. The others are read at the commit.
            let rows = if plan.key_expressions.is_empty() {
                None
            } else {
                Some(read_inserted(&mut link.server, table, &keys, occupied).await?)
            };
            branch.inserted(table_index, keys, rows);
        }
        (Verb::Update, Some(moving)) => {
            let moved = read_moved(&mut link.server, table, moving, captured, &computed).await?;
            branch.moved(table_index, moved);
        }
        (Verb::Update, None) => branch.captured(table_index, captured, false),
        (Verb::Delete, _) => branch.captured(table_index, captured, true),
    }

    // Note the number of changed rows for the commit. An UPDATE's info is `Rows matched: 3  Changed: 2  Warnings: 0`, whose
    // second number is that count, whatever the client's flags are.
    match write.verb {
        Verb::Update => {
            branch.note_changed_rows(first_change, ran.ok.info_number(1).unwrap_or(ran.ok.affected))
        }
        Verb::Delete => branch.note_changed_rows(first_change, ran.ok.affected),
        Verb::Insert => {}
    }
    Ok(ran)
}

fn has_numeric_key(table: &Table) -> bool {
    table.key.parts.iter().all(|part| table.columns[part.column].kind == ColumnKind::Number)
}

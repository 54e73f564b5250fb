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
    plan::{RunPlan, auto_increment},
    transaction::Branch,
};
use atone_proxy_io::wire::mysql::reply::OkPacket;
use atone_sql::mysql::analyze::Verb;
use atone_sql::table::{Captured, ColumnKind, Table};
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
    let table_index = branch.table(&plan.entry);
    let table = table_of(&plan.entry)?;
    if plan.image.is_some() {
        // This write may change rows that were inserted earlier, of which the branch has only the keys. Once it has deleted or
        // moved such a row, that key would find nothing. So those rows are read first.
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

    match &plan.image {
        None => capture_insert(link, branch, job, table_index, table).await,
        Some(image_query) => {
            capture_update_or_delete(link, branch, job, table_index, table, image_query).await
        }
    }
}

/// Runs an INSERT, and adds the keys of its rows to `branch`.
async fn capture_insert(
    link: &mut Link,
    branch: &mut Branch,
    job: Job<'_>,
    table_index: usize,
    table: &Table,
) -> Result<Ran, WriteError> {
    let plan = job.plan;

    // Find the keys. The server evaluates those that are expressions. In the same round trip, `first_queries_with_image` begins
    // the transaction of an autocommit write, and checks that no temporary table hides the table.
    let results = first_queries_with_image(link, &[&plan.entry], job, plan.key_queries()).await?;
    let keys = resolved_keys(plan, table, results)?;

    // `locked` is the time since which the table's metadata lock has kept DDL out. The commit's check for DDL uses it. An INSERT
    // has no image query that would have taken that lock by now, so the time is unknown.
    branch.specific.last_statement.locked = None;

    // The rows have no images yet, so only their number counts towards the branch's limits.
    refuse_too_large(&link.resource, branch, plan.inserted.len(), 0)?;

    // If the table already has a row at one of the computed keys, the INSERT should fail as a duplicate. If it succeeds, the keys
    // were computed wrongly, and `read_inserted` fails below.
    let were_keys_taken = keys_are_taken(&mut link.server, table, plan, &keys).await?;

    let generates_keys = auto_increment::generated(&keys) > 0;
    let mut ran = send_write(link, job, None, generates_keys).await?;
    verify_count(&link.server, plan, plan.inserted.len(), &ran.ok)?;

    // Further queries follow at once if keys are expressions, or if only some of them were generated. Those queries would clear
    // the write's warnings and ROW_COUNT().
    let has_key_expressions = !plan.key_expressions.is_empty();
    if has_key_expressions || auto_increment::mixes(&keys) {
        ran.diagnostics = Some(save_diagnostics(&mut link.server, &ran).await?);
    }
    let keys = with_generated_keys(&mut link.server, table, keys, &ran).await?;

    // A wrong key may find an older row, which the undo would then delete. With this flag, the commit calls `confirm_new_rows`,
    // which fails if a row at one of the keys has existed before.
    if may_have_converted_key(plan, table, &ran.ok) {
        branch.specific.has_unproven_keys = true;
    }

    // Generated keys may be wrong too. They were derived from the `step`, which is `auto_increment_increment` as it was read just
    // before the INSERT, and Galera may change that at any moment. So the branch keeps the step. At the commit,
    // `images::read_after_images` reads the variable again, and sets `has_unproven_keys` if it differs.
    branch.specific.steps.extend(ran.step);

    // Rows whose keys are expressions are read at once. The others are read at the commit, or before a write that may change them.
    let rows = if has_key_expressions {
        Some(read_inserted(&mut link.server, table, &keys, were_keys_taken).await?)
    } else {
        None
    };
    branch.inserted(table_index, keys, rows);
    Ok(ran)
}

/// Whether an INSERT may have stored another key than its literal, by which the proxy will read the row. For example, a
/// `DECIMAL(5,1)` column stores `1.25` as `1.3`, and a `VARCHAR(3)` outside strict mode stores `'abcd'` as `'abc'`.
///
/// The plan rules out the first kind of conversion if the values are *proven*: their form shows that the column stores them as
/// they are, as for `7` in an integer column. A string that is cut shows only in a warning.
fn may_have_converted_key(plan: &RunPlan, table: &Table, ok: &OkPacket) -> bool {
    let may_have_cut_string = ok.warnings > 0 && !has_numeric_key(table);
    !plan.has_proven_values || may_have_cut_string
}

/// Locks and reads the rows that an UPDATE or DELETE matches, runs it, and adds those rows to `branch`.
async fn capture_update_or_delete(
    link: &mut Link,
    branch: &mut Branch,
    job: Job<'_>,
    table_index: usize,
    table: &Table,
    image_query: &str,
) -> Result<Ran, WriteError> {
    let plan = job.plan;
    let write = &plan.write;

    // Read the before images. If an UPDATE assigns key columns, the same query computes each row's new values for them. After a
    // `WRONG_VALUE` there are no images, but the write still runs, so that the client gets the server's own result.
    let mut results =
        first_queries_with_image(link, &[&plan.entry], job, vec![image_query.to_owned()]).await?;
    let mut image_error = None;
    let image_rows = match results.pop() {
        Some(QueryResult::Error(error)) if error.code == WRONG_VALUE => {
            image_error = Some(error.message());
            Vec::new()
        }
        Some(result) => rows_of(result)?,
        None => Vec::new(),
    };
    let (captured, new_key_values) = before_images(plan, table, image_rows)?;

    // The image query has taken the table's metadata lock, so no DDL can change the table from this moment on.
    let has_before_images = image_error.is_none();
    branch.specific.last_statement.locked = has_before_images.then(Instant::now);

    refuse_unrestorable(link, branch, plan, table, &captured).await?;

    // `moving` is set only for an UPDATE that gives some row another key.
    let moving = plan_move(&mut link.server, table, plan, &captured, &new_key_values).await?;

    // Run the write. If it is not `stable`, its condition may choose other rows this time, so its text is restricted to the
    // captured ones.
    let rewritten = if !write.stable && has_before_images {
        mysql_images::on_captured_rows(table, job.sql(), write, &plan.params, &captured)
    } else {
        None
    };
    let generates_keys = false;
    let mut ran = send_write(link, job, rewritten, generates_keys).await?;

    // Without before images, the write is acceptable only if it has changed nothing.
    if let Some(why) = image_error
        && ran.ok.affected > 0
    {
        return Err(WriteError::Aborted(error::no_before_image(&plan.entry.name, &why)));
    }
    verify_matched_rows(link, job, captured.len(), &ran.ok).await?;

    // Add its rows to the branch. The branch also notes whether an UPDATE assigns a column on either side of a foreign key. Its
    // lock keys then depend on the after images, so phase one must read those before it registers.
    if moving.is_some() {
        // The query for the moved rows would clear the write's warnings and ROW_COUNT().
        ran.diagnostics = Some(save_diagnostics(&mut link.server, &ran).await?);
    }
    let first_change = branch.changes.len();
    let deletes = write.verb == Verb::Delete;
    branch.may_change_references |= !deletes && table.assigns_references(&write.assigned);
    match moving {
        Some(moving) => {
            let moved = read_moved(&mut link.server, table, moving, captured, &new_key_values).await?;
            branch.moved(table_index, moved);
        }
        None => branch.captured(table_index, captured, deletes),
    }

    // The commit confirms that as many captured rows differ as the server has changed. An UPDATE's info is
    // `Rows matched: 3  Changed: 2  Warnings: 0`, whose second number is that count, whatever the client's flags are.
    let changed_rows =
        if deletes { ran.ok.affected } else { ran.ok.info_number(1).unwrap_or(ran.ok.affected) };
    branch.note_changed_rows(first_change, changed_rows);
    Ok(ran)
}

/// Refuses an UPDATE or DELETE that could not be undone, while nothing has changed yet. It either overwrites a JSON value that its
/// text does not restore exactly, or makes the branch too large.
async fn refuse_unrestorable(
    link: &mut Link,
    branch: &mut Branch,
    plan: &RunPlan,
    table: &Table,
    captured: &[Captured],
) -> Result<(), WriteError> {
    let is_overwritten = |column: usize| {
        let mut assigned = plan.write.assigned.iter().chain(plan.entry.columns_set_by_triggers());
        plan.write.verb == Verb::Delete || assigned.any(|name| table.column(name) == Some(column))
    };
    refuse_inexact(&mut link.server, table, captured, is_overwritten).await?;
    let bytes = captured.iter().map(|row| row.row.size()).sum();
    refuse_too_large(&link.resource, branch, captured.len(), bytes)
}

/// Fails unless an UPDATE or DELETE has matched as many rows as were captured.
///
/// A difference has two possible causes. In a *race*, another session has added a matching row after the image query, and a retry
/// helps. In a *conversion*, the server has compared a parameter of the write differently from its literal in the image query,
/// and no retry helps.
///
/// | The write has matched | Cause | Error |
/// |---|---|---|
/// | fewer rows | a conversion, since the captured rows are locked | `converted_value` |
/// | more rows, and the gaps are locked too, as at REPEATABLE READ | a conversion | `converted_value` |
/// | more rows, perhaps at READ COMMITTED | a race or a conversion | `rows_changed` |
///
/// A condition that may choose other rows by itself, as with LIMIT or a subquery, always gets `rows_changed`.
async fn verify_matched_rows(
    link: &mut Link,
    job: Job<'_>,
    captured_rows: usize,
    ok: &OkPacket,
) -> Result<(), WriteError> {
    let Err(rows_changed) = verify_count(&link.server, job.plan, captured_rows, ok) else { return Ok(()) };
    let has_fewer = rows_matched(&link.server, job.plan.write.verb, ok) < captured_rows as u64;
    refuse_converted(link, job, has_fewer).await?;
    Err(rows_changed)
}

fn has_numeric_key(table: &Table) -> bool {
    table.key.parts.iter().all(|part| table.columns[part.column].kind == ColumnKind::Number)
}

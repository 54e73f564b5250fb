//! Captures an UPDATE or DELETE of one row in the round trip that runs it.
//!
//! The before image, the statement and, in autocommit, the after image form one multi-statement, which stops at its first
//! error. If a locking read has taken the before image already, the statement runs alone.
//!
//! These are the two *shortcuts* of direct capture (`super::direct`). Both need a WHERE clause that gives the whole key, as in
//! `WHERE id = 7`. The plan then has that key in `named`. A write is `stable` if its condition chooses the same rows twice in a
//! row, so it has no LIMIT, subquery, variable or volatile function.

use super::{
    batch::Batch,
    job::{Job, Ran},
    steps::{before_images, refuse_too_large, rows_matched, send_write, verify_count},
    write_error::{WriteError, aborted, table_of},
};
use crate::{
    error::{LOCKED, SYNTAX},
    link::{Link, QueryResult, ServerConnection, TextRow},
    transaction::{Branch, take_image},
};
use atone_proxy_branch::{AfterImages, BRANCH_BYTES};
use atone_proxy_io::wire::mysql::{capability::MORE_RESULTS, changes, reply::OkPacket};
use atone_sql::{
    mysql::analyze::Verb,
    table::{ColumnKind, Table},
};
use atone_undo_log::images::mysql as mysql_images;
use bytes::Bytes;
use std::time::Instant;

/// Longer statements gain little, and may not fit into one packet with their queries.
const MAX_LENGTH: usize = 16 << 10;

/// The result of trying one of the two shortcuts.
#[expect(
    clippy::large_enum_variant,
    reason = "it is only returned, and a box would cost each write an allocation"
)]
pub(crate) enum Shortcut {
    /// The write has run, and its row is in the branch.
    Captured(Ran),
    /// The write has not run, or has been taken back. The caller must capture it step by step.
    NeedsSteps,
}

/// The results of a multi-statement whose write has succeeded.
struct Replies {
    before_rows: Vec<TextRow>,
    ok: OkPacket,
    /// The bytes of `ok`, for the client.
    payload: Bytes,
    /// The result of the after image's query, if one was sent.
    after_image: Option<QueryResult>,
}

impl Replies {
    /// Reads the result of the before image's query, and the results from the write's own onward. `None` if the write must run
    /// again by itself, so that the client gets the server's own error. `WriteError::Failed` is an error of the write, and
    /// `WriteError::Server` one of the proxy's query.
    fn read(
        before_image: Option<QueryResult>,
        from_write: Vec<QueryResult>,
    ) -> Result<Option<Self>, WriteError> {
        let mut from_write = from_write.into_iter();
        let write = from_write.next();
        match (before_image, write) {
            (Some(QueryResult::Rows(before_rows)), Some(QueryResult::Ok(ok, payload))) => {
                Ok(Some(Self { before_rows, ok, payload, after_image: from_write.next() }))
            }
            // The write has failed. The message of a syntax error would quote the proxy's query, so that write runs again by
            // itself.
            (_, Some(QueryResult::Error(error))) if error.code == SYNTAX => Ok(None),
            (_, Some(QueryResult::Error(error))) => Err(WriteError::Failed(error)),
            // The before image's query has failed, so the write has not run. After a lock error, the client gets that error,
            // because the write would have met it too.
            (Some(QueryResult::Error(error)), None) if LOCKED.contains(&error.code) => {
                Err(WriteError::Server(error))
            }
            (Some(QueryResult::Error(_)), None) => Ok(None),
            _ => Err(aborted("its row cannot be read")),
        }
    }
}

/// Whether `capture_by_key` can capture the write. It runs the write before the proxy has seen the before image, so nothing in
/// that image may be a reason to refuse the write. The conditions are:
///
/// * The write is sent as text, names its row by key, keeps that key, and returns no rows.
/// * It is stable. Otherwise the rest of its condition could be false in the image query, and true in the write.
/// * It fits into one packet with two image queries.
/// * The client does not use `session_track_transaction_info`, with which it would see the proxy's queries.
/// * It is known that no temporary table hides the table.
/// * The table has no JSON column, because some JSON values cannot be restored exactly.
/// * The branch has room for one more row, and has used less than half of its limit in bytes. The row's size is not known in
///   advance, so the other half is left for it.
pub(crate) fn captures_by_key(link: &Link, branch: &Branch, table: &Table, job: Job<'_>) -> bool {
    let plan = job.plan;
    let write = &job.plan.write;
    let length = job.statement.command.payload.len() + 2 * plan.image.as_ref().map_or(0, String::len);
    job.statement.command.is_query()
        && plan.named.is_some()
        && plan.key_change.is_none()
        && write.stable
        && !write.returning
        && length < MAX_LENGTH.min(job.settings.max_allowed_packet / 2)
        && !link.state.is_tracked()
        && link.settings.is_real_table(&plan.entry.name)
        && table.columns.iter().all(|column| column.kind != ColumnKind::Json)
        && branch.rows() < link.resource.max_rows
        && branch.bytes < BRANCH_BYTES / 2
}

/// Runs the write between the queries for its images, and adds its row to `branch`.
pub(crate) async fn capture_by_key(
    link: &mut Link,
    branch: &mut Branch,
    job: Job<'_>,
) -> Result<Shortcut, WriteError> {
    let plan = job.plan;
    let write = &job.plan.write;
    let table_index = branch.table(&plan.entry);
    let table = table_of(&plan.entry)?;

    // Build the multi-statement. `Batch` has the write with the queries before it.
    let after_query = after_image_query(table, job);
    let Some(mut batch) = Batch::new(link, job) else { return Ok(Shortcut::NeedsSteps) };
    if let Some(query) = &after_query {
        batch.payload.extend_from_slice(b"\n; ");
        batch.payload.extend_from_slice(query.as_bytes());
    }

    // Run it. In autocommit, also get the server's count of opened tables. DDL closes its table, so the next use of that table
    // raises the count. An unchanged count therefore proves cheaply to the commit that the table's definition is still the known
    // one.
    let (mut leading, opened) = link.server.run_counting_opens(&batch.payload, job.autocommit).await?;

    // `split` takes the results from the write's own onward, so the last one left in `leading` is the before image.
    let from_write = batch.split(link, &mut leading);
    let Some(Replies { before_rows, ok, payload, after_image }) = Replies::read(leading.pop(), from_write)?
    else {
        return start_over(&mut link.server, job).await;
    };

    // The after image's query has cleared the write's warnings. So the write is taken back, and the caller runs it again without
    // that query.
    if after_query.is_some() && ok.warnings > 0 {
        return start_over(&mut link.server, job).await;
    }

    // Decode the images, and fail unless the write has matched as many rows as were read.
    let (before, _) = before_images(plan, table, before_rows)?;
    verify_count(&link.server, plan, before.len(), &ok)?;
    let after = match after_image {
        Some(QueryResult::Rows(rows)) => {
            rows.into_iter().map(|row| mysql_images::decode(table, row)).collect()
        }
        Some(QueryResult::Error(error)) => return Err(WriteError::Server(error)),
        _ => None,
    };
    let has_same_keys = |after: &Vec<_>| after.iter().map(key_of).eq(before.iter().map(key_of));

    // An autocommit write is the whole branch, so these are all its after images. A DELETE has none. If they are left at `None`,
    // as when the query has found other rows than were captured, phase one reads them.
    let statement = &mut branch.specific.last_statement;
    statement.after = match write.verb {
        Verb::Delete => job.autocommit.then(AfterImages::default),
        Verb::Update | Verb::Insert => after
            .filter(has_same_keys)
            .map(|after| after.into_iter().map(|row| ((table_index, row.key.bytes.clone()), row)).collect()),
    };

    // Add the row to the branch. `locked` is the time since which the transaction has held the table's metadata lock, and so has
    // kept DDL out. `may_change_references` notes that a foreign-key column or a referenced one was assigned.
    statement.locked = Some(Instant::now());
    statement.opened = opened;
    branch.may_change_references |= write.verb == Verb::Update && table.assigns_references(&write.assigned);
    branch.captured(table_index, before, write.verb == Verb::Delete);

    // Keep what the client would see without the proxy's queries: FOUND_ROWS(), and the tracked state of its transaction.
    link.note_matched(write.verb, &ok);
    link.server.tracked.wrote();

    // The write's OK packet says that more results follow, but the client does not get the after image. So that flag is cleared,
    // and the packet is rebuilt with its changes of session state.
    let final_ok = OkPacket { status: ok.status & !MORE_RESULTS, ..ok.clone() };
    let payload = if after_query.is_some() {
        changes::replaced(&payload, &final_ok, &changes::of(&payload, &ok)).into()
    } else {
        payload
    };
    Ok(Shortcut::Captured(Ran { payload, ok: final_ok, returned: None, diagnostics: None, step: None }))
}

/// The query for the after image, if it is to follow the write in the same multi-statement. That saves an autocommit UPDATE a
/// round trip at its commit.
fn after_image_query(table: &Table, job: Job<'_>) -> Option<String> {
    // The query clears the write's warnings, and only a second run could get them back. So the write must be repeatable.
    if !job.autocommit || job.plan.write.verb != Verb::Update || !job.is_repeatable() {
        return None;
    }

    // Despite its name, `image_of_inserts` reads any rows by their keys.
    let key = job.plan.named.as_ref()?;
    mysql_images::image_of_inserts(table, std::slice::from_ref(key)).pop()
}

/// Runs a write whose before image an earlier `SELECT … FOR UPDATE` of the transaction has read, if there is such an image.
/// `table_index` is the index of its table in the branch.
pub(crate) async fn capture_locked_row(
    link: &mut Link,
    branch: &mut Branch,
    table_index: usize,
    job: Job<'_>,
) -> Result<Shortcut, WriteError> {
    let plan = job.plan;
    let write = &job.plan.write;
    let Some(key) = &plan.named else { return Ok(Shortcut::NeedsSteps) };
    // A change of the key needs the image query, which computes the new key. And if a temporary table hides the table, the write
    // would not reach the row that the image shows.
    if plan.key_change.is_some() || !write.stable || !link.settings.is_real_table(&plan.entry.name) {
        return Ok(Shortcut::NeedsSteps);
    }
    let Some(row) = take_image(branch, table_index, key) else { return Ok(Shortcut::NeedsSteps) };
    refuse_too_large(&link.resource, branch, 1, row.row.size())?;

    // The write runs as it is, without a rewritten text.
    let generates_keys = false;
    let ran = send_write(link, job, None, generates_keys).await?;
    // The write names the row by key, but the rest of its condition may not hold. It then matches nothing, and no image is kept.
    let has_matched = rows_matched(&link.server, write.verb, &ran.ok) > 0;
    let captured = if has_matched { vec![row] } else { Vec::new() };
    verify_count(&link.server, plan, captured.len(), &ran.ok)?;
    branch.specific.last_statement.locked = Some(Instant::now());
    branch.may_change_references |=
        write.verb == Verb::Update && table_of(&plan.entry)?.assigns_references(&write.assigned);
    branch.captured(table_index, captured, write.verb == Verb::Delete);
    Ok(Shortcut::Captured(ran))
}

/// Prepares for the capture step by step. For an autocommit write, it rolls back the transaction that the multi-statement has
/// begun. In any other transaction it is called only if the write has had no effect.
async fn start_over(server: &mut ServerConnection, job: Job<'_>) -> Result<Shortcut, WriteError> {
    if job.autocommit {
        server.roll_back().await?;
    }
    Ok(Shortcut::NeedsSteps)
}

fn key_of(row: &atone_sql::table::Captured) -> &[u8] {
    &row.key.bytes
}

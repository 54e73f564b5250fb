//! Captures an UPDATE or DELETE of one row in the round trip that runs it.
//!
//! The before image, the statement and, in autocommit, the after image form one multi-statement, which stops at its first
//! error. If a locking read has taken the before image already, the statement runs alone.

use super::{
    batch::Batch,
    job::{Job, Ran},
    steps::{before_images, refuse_too_large, rows_matched, send_write, verify_count},
    write_error::{WriteError, aborted, table_of},
};
use crate::{
    error::{LOCKED, SYNTAX},
    link::{Link, QueryResult, ServerConnection},
    transaction::{Branch, take_image},
};
use atone_proxy_branch::{AfterImages, BRANCH_BYTES};
use atone_proxy_io::wire::mysql::{capability::MORE_RESULTS, changes, reply::OkPacket};
use atone_sql::{
    mysql::analyze::Verb,
    table::{ColumnKind, Table},
};
use atone_undo_log::images::mysql as mysql_images;
use std::time::Instant;

/// Longer statements gain little, and may not fit into one packet with their queries.
const MAX_LENGTH: usize = 16 << 10;

/// Whether nothing in the before image can be a reason to refuse the write.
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

/// Runs the write, and adds its row to `branch`. `None`: nothing has happened, and it must be captured step by step.
pub(crate) async fn capture_by_key(
    link: &mut Link,
    branch: &mut Branch,
    job: Job<'_>,
) -> Result<Option<Ran>, WriteError> {
    let plan = job.plan;
    let write = &job.plan.write;
    let table = branch.table(&plan.entry);
    let description = table_of(&plan.entry)?;
    // The after image clears the statement's warnings. To get them it must be run again.
    let key =
        plan.named.as_ref().filter(|_| job.autocommit && write.verb == Verb::Update && job.is_repeatable());
    let after =
        key.and_then(|key| mysql_images::image_of_inserts(description, std::slice::from_ref(key)).pop());
    let Some(mut batch) = Batch::new(link, job) else { return Ok(None) };
    batch.payload.extend(after.iter().flat_map(|after| "\n; ".bytes().chain(after.bytes())));

    let (mut results, opened) = link.server.run_counting_opens(&batch.payload, job.autocommit).await?;
    let mut rest = batch.split(link, &mut results).into_iter();
    let (rows, ok, payload) = match (results.pop(), rest.next()) {
        (Some(QueryResult::Rows(rows)), Some(QueryResult::Ok(ok, payload))) => (rows, ok, payload),
        // Its message would quote the proxy's query.
        (_, Some(QueryResult::Error(error))) if error.code == SYNTAX => {
            return start_over(&mut link.server, job).await;
        }
        (_, Some(QueryResult::Error(error))) => return Err(WriteError::Failed(error)),
        (Some(QueryResult::Error(error)), None) if LOCKED.contains(&error.code) => {
            return Err(WriteError::Server(error));
        }
        (Some(QueryResult::Error(_)), None) => return start_over(&mut link.server, job).await,
        _ => {
            return Err(aborted("its row cannot be read"));
        }
    };
    if after.is_some() && ok.warnings > 0 {
        return start_over(&mut link.server, job).await;
    }
    let captured = before_images(plan, description, rows)?.0;
    verify_count(&link.server, plan, captured.len(), &ok)?;
    let now = match rest.next() {
        Some(QueryResult::Rows(rows)) => {
            rows.into_iter().map(|row| mysql_images::decode(description, row)).collect()
        }
        Some(QueryResult::Error(error)) => return Err(WriteError::Server(error)),
        _ => None,
    };
    let same_rows = |now: &Vec<_>| now.iter().map(key_of).eq(captured.iter().map(key_of));
    branch.specific.last_statement.after = match write.verb {
        Verb::Delete => job.autocommit.then(AfterImages::default),
        Verb::Update | Verb::Insert => now
            .filter(same_rows)
            .map(|now| now.into_iter().map(|row| ((table, row.key.bytes.clone()), row)).collect()),
    };
    (branch.specific.last_statement.locked, branch.specific.last_statement.opened) =
        (Some(Instant::now()), opened);
    branch.may_change_references |=
        write.verb == Verb::Update && description.assigns_references(&write.assigned);
    branch.captured(table, captured, write.verb == Verb::Delete);
    link.note_matched(write.verb, &ok);
    link.server.tracked.wrote();
    let last = OkPacket { status: ok.status & !MORE_RESULTS, ..ok.clone() };
    let payload = if after.is_some() {
        changes::replaced(&payload, &last, &changes::of(&payload, &ok)).into()
    } else {
        payload
    };
    Ok(Some(Ran { payload, ok: last, returned: None, diagnostics: None, step: None }))
}

/// Runs a write whose before image a locking read has taken. `None`: there is no such image, and nothing has happened.
pub(crate) async fn capture_locked_row(
    link: &mut Link,
    branch: &mut Branch,
    table: usize,
    job: Job<'_>,
) -> Result<Option<Ran>, WriteError> {
    let plan = job.plan;
    let write = &job.plan.write;
    let is_plain = plan.key_change.is_none() && write.stable && link.settings.is_real_table(&plan.entry.name);
    let key = plan.named.as_ref().filter(|_| is_plain);
    let Some(row) = key.and_then(|key| take_image(branch, table, key)) else { return Ok(None) };
    refuse_too_large(&link.resource, branch, 1, row.row.size())?;
    let ran = send_write(link, job, None, false).await?;
    // The rest of its condition may not hold.
    let captured = Vec::from_iter((rows_matched(&link.server, write.verb, &ran.ok) > 0).then_some(row));
    verify_count(&link.server, plan, captured.len(), &ran.ok)?;
    branch.specific.last_statement.locked = Some(Instant::now());
    branch.may_change_references |=
        write.verb == Verb::Update && table_of(&plan.entry)?.assigns_references(&write.assigned);
    branch.captured(table, captured, write.verb == Verb::Delete);
    Ok(Some(ran))
}

async fn start_over(server: &mut ServerConnection, job: Job<'_>) -> Result<Option<Ran>, WriteError> {
    if job.autocommit {
        server.roll_back().await?;
    }
    Ok(None)
}

fn key_of(row: &atone_sql::table::Captured) -> &[u8] {
    &row.key.bytes
}

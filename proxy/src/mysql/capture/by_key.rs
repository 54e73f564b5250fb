//! Captures an UPDATE or DELETE of one row in the round trip that runs it.
//!
//! The before image, the statement and, in autocommit, the after image form one multi-statement, which stops at its first
//! error.

use super::{
    batch::Batch,
    direct::{before_images, rows_matched},
    write::{Job, Ran},
    write_error::{StatementError, WriteError, altered},
};
use crate::{
    mysql::{Connection, QueryResult, ServerConnection, multi_statement::SYNTAX, server_errors::LOCKED},
    txn::{AfterImages, BRANCH_BYTES, Branch, ClientError},
    wire::mysql::{capability::MORE_RESULTS, changes, command, reply::OkPacket},
};
use atone_undo_log::{
    mysql::{analyze::Verb, capture},
    table::{ColumnKind, Table},
};
use std::time::Instant;

/// Longer statements gain little, and may not fit into one packet with their queries.
const MAX_LENGTH: usize = 16 << 10;

/// Whether nothing in the before image can be a reason to refuse the write.
pub fn captures_by_key(conn: &Connection, branch: &Branch, table: &Table, job: Job<'_>) -> bool {
    let (plan, write) = (job.plan, &job.plan.write);
    let length = job.command.payload.len() + 2 * plan.image.as_ref().map_or(0, String::len);
    job.command.code() == command::QUERY
        && plan.named.is_some()
        && plan.key_change.is_none()
        && write.stable
        && !write.returning
        && length < MAX_LENGTH.min(job.settings.max_allowed_packet / 2)
        && !conn.state.tracked
        && conn.settings.real_tables.contains(&plan.entry.name)
        && table.columns.iter().all(|column| column.kind != ColumnKind::Json)
        && branch.rows() < conn.resource.max_rows
        && branch.bytes < BRANCH_BYTES / 2
}

/// Runs the write, and adds its row to `branch`. `None`: nothing has happened, and it must be captured step by step.
pub async fn capture_by_key(
    conn: &mut Connection,
    branch: &mut Branch,
    job: Job<'_>,
) -> Result<Option<Ran>, WriteError> {
    let (plan, write) = (job.plan, &job.plan.write);
    let (table, description) = (branch.table(&plan.entry), plan.entry.table.as_ref().map_err(|_| altered())?);
    // The after image clears the statement's warnings. To get them it must be run again.
    let key =
        plan.named.as_ref().filter(|_| job.autocommit && write.verb == Verb::Update && job.is_repeatable());
    let after = key.and_then(|key| capture::image_of_inserts(description, std::slice::from_ref(key)).pop());
    let Some(mut batch) = Batch::new(conn, job) else { return Ok(None) };
    batch.payload.extend(after.iter().flat_map(|after| "\n; ".bytes().chain(after.bytes())));

    let (mut results, opened) = conn.server.run_counting_opens(&batch.payload, job.autocommit).await?;
    let mut rest = batch.split(conn, &mut results).into_iter();
    let (rows, ok, payload) = match (results.pop(), rest.next()) {
        (Some(QueryResult::Rows(rows)), Some(QueryResult::Ok(ok, payload))) => (rows, ok, payload),
        // Its message would quote the proxy's query.
        (_, Some(QueryResult::Error(error))) if error.code == SYNTAX => {
            return start_over(&mut conn.server, job).await;
        }
        (_, Some(QueryResult::Error(error))) => return Err(StatementError::Failed(error).into()),
        (Some(QueryResult::Error(error)), None) if LOCKED.contains(&error.code) => {
            return Err(StatementError::Server(error).into());
        }
        (Some(QueryResult::Error(_)), None) => return start_over(&mut conn.server, job).await,
        _ => {
            return Err(StatementError::Aborted(ClientError::rolled_back("its row cannot be read")).into());
        }
    };
    if after.is_some() && ok.warnings > 0 {
        return start_over(&mut conn.server, job).await;
    }
    let captured = before_images(plan, description, rows)?.0;
    let (expected, written) = (captured.len() as u64, rows_matched(&conn.server, write.verb, &ok));
    if written != expected {
        return Err(
            StatementError::Aborted(ClientError::rows_changed(&plan.entry.name, expected, written)).into()
        );
    }
    let now = match rest.next() {
        Some(QueryResult::Rows(rows)) => {
            rows.into_iter().map(|row| capture::decode(description, row)).collect()
        }
        Some(QueryResult::Error(error)) => return Err(StatementError::Server(error).into()),
        _ => None,
    };
    let same_rows = |now: &Vec<_>| now.iter().map(key_of).eq(captured.iter().map(key_of));
    branch.mysql.after = match write.verb {
        Verb::Delete => job.autocommit.then(AfterImages::new),
        Verb::Update | Verb::Insert => now
            .filter(same_rows)
            .map(|now| now.into_iter().map(|row| ((table, row.key.bytes.clone()), row)).collect()),
    };
    (branch.mysql.locked, branch.mysql.opened) = (Some(Instant::now()), opened);
    branch.relinked |= write.verb == Verb::Update && description.assigns_references(&write.assigned);
    branch.captured(table, captured, write.verb == Verb::Delete);
    conn.note_matched(write.verb, &ok);
    conn.server.tracked.wrote();
    let last = OkPacket { status: ok.status & !MORE_RESULTS, ..ok.clone() };
    let payload = if after.is_some() {
        changes::replaced(&payload, &last, &changes::of(&payload, &ok)).into()
    } else {
        payload
    };
    Ok(Some(Ran { payload, ok: last, given: None, diagnostics: None }))
}

async fn start_over(server: &mut ServerConnection, job: Job<'_>) -> Result<Option<Ran>, WriteError> {
    if job.autocommit {
        server.roll_back().await?;
    }
    Ok(None)
}

fn key_of(row: &atone_undo_log::table::Captured) -> &[u8] {
    &row.key.bytes
}

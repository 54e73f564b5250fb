//! The steps that all capture methods share: the first queries, the limits, and the write itself.

use super::{
    job::{Job, Ran},
    returning::{run_returning, run_returning_instead},
    write_error::{WriteError, aborted, altered, refused, rows_of},
};
use crate::{
    error,
    link::{Link, QueryResult, ServerConnection, TextRow, show_create},
    plan::RunPlan,
    transaction::Branch,
};
use atone_proxy_backend::Entry;
use atone_proxy_io::wire::mysql::reply::OkPacket;
use atone_proxy_txn::{BRANCH_BYTES, ClientError, resource::Resource};
use atone_undo_log::{
    mysql::{
        analyze::Verb,
        capture::{self, Computed},
    },
    table::{Captured, Table},
};

/// Runs the first queries of a write. In the same round trip it checks that no temporary table shadows one of
/// these tables and, with `begin`, begins the transaction.
pub(crate) async fn first_queries(
    link: &mut Link,
    entries: &[&Entry],
    begin: bool,
    queries: &[String],
) -> Result<Vec<QueryResult>, WriteError> {
    let unchecked = entries.iter().filter(|entry| !link.settings.is_real_table(&entry.name));
    let unchecked: Vec<&Table> = unchecked.filter_map(|entry| entry.table.as_ref().ok()).collect();
    let show = |table: &&Table| show_create(&table.schema, &table.name);
    let shows: Vec<String> = unchecked.iter().map(show).chain(begin.then(|| "BEGIN".into())).collect();
    let mut results = link.server.query(&Vec::from_iter(shows.iter().chain(queries))).await?.into_iter();
    for (table, shown) in unchecked.iter().zip(results.by_ref()) {
        refuse_temporary(&table.full_name(), shown)?;
        link.settings.table_confirmed(table.full_name());
    }
    if let Some(Some(QueryResult::Error(error))) = begin.then(|| results.next()) {
        return Err(WriteError::Server(error));
    }
    Ok(results.collect())
}

/// Runs the write itself, or the `rewritten` text in its place. `generated`: the server may generate keys.
pub(crate) async fn send_write(
    link: &mut Link,
    job: Job<'_>,
    rewritten: Option<String>,
    generated: bool,
) -> Result<Ran, WriteError> {
    let rewritten = rewritten.map(|sql| job.statement.sql.with_options(sql));
    let ran = match (rewritten, job.plan.write.returning) {
        (None, false) => reply(link.server.run(&job.statement.command).await?)?,
        (Some(sql), false) => reply(link.server.query_one(&sql).await?)?,
        (None, true) => run_returning(link, &job.statement.command, generated, job.autocommit).await?,
        (Some(sql), true) => run_returning_instead(link, job, &sql, generated).await?,
    };
    link.note_matched(job.plan.write.verb, &ran.ok);
    link.server.tracked.wrote();
    if ran.returned.is_some() {
        link.server.tracked.read();
    }
    Ok(ran)
}

/// Refuses to add this many rows and bytes to the branch, if they exceed a limit.
pub(crate) fn refuse_too_large(
    resource: &Resource,
    branch: &mut Branch,
    rows: usize,
    bytes: usize,
) -> Result<(), WriteError> {
    let max_rows = resource.max_rows;
    let what = if branch.bytes + bytes > BRANCH_BYTES {
        "256 MiB of rows".to_owned()
    } else if branch.rows() + rows > max_rows {
        format!("{max_rows} rows (max_rows)")
    } else {
        return branch.make_room(rows, bytes).map_err(|_| WriteError::Refused(ClientError::out_of_memory()));
    };
    Err(WriteError::Refused(ClientError::too_large(&format!(
        "the local transaction would change over {what}"
    ))))
}

/// Refuses to overwrite a value that the undo could not restore exactly. `written` selects the columns.
pub(crate) async fn refuse_inexact(
    server: &mut ServerConnection,
    table: &Table,
    rows: &[Captured],
    written: impl Fn(usize) -> bool,
) -> Result<(), WriteError> {
    let mut doubtful = Vec::new();
    for (at, column) in table.columns.iter().enumerate().filter(|(at, _)| written(*at)) {
        let inexact =
            |row: &&Captured| row.row.0[at].as_ref().is_some_and(|value| !column.kind.is_exact(value));
        doubtful.extend(rows.iter().filter(inexact).map(|row| (row, at)));
    }
    for (row, at) in doubtful {
        let confirmed = match capture::restorable(table, &row.row, at) {
            Some(query) => rows_of(server.query_one(&query).await?)? == [[Some("1".into())]],
            None => false,
        };
        if !confirmed {
            let why = format!(
                "row {} holds JSON in {} with a date, time or binary value, whose type an undo cannot \
                 restore (store it as a string)",
                row.key.shown, table.columns[at].name
            );
            return Err(refused(&table.full_name(), &why));
        }
    }
    Ok(())
}

/// Reads a write's own result.
fn reply(result: QueryResult) -> Result<Ran, WriteError> {
    match result {
        QueryResult::Ok(ok, payload) => Ok(Ran { payload, ok, returned: None, diagnostics: None }),
        QueryResult::Error(error) => Err(WriteError::Failed(error)),
        QueryResult::Rows(_) | QueryResult::TooMany => Err(aborted("the server returned rows for a write")),
    }
}

/// Refuses a temporary table that shadows the real one, since it cannot be undone.
fn refuse_temporary(table: &str, shown: QueryResult) -> Result<(), WriteError> {
    match shown {
        QueryResult::Rows(rows) => {
            let text = rows.first().and_then(|r| r.get(1)).cloned().flatten().unwrap_or_default();
            if text.starts_with(b"CREATE TABLE") {
                Ok(())
            } else {
                Err(WriteError::Refused(error::no_table(table)))
            }
        }
        QueryResult::Error(error) => Err(WriteError::Server(error)),
        QueryResult::Ok(..) | QueryResult::TooMany => Err(WriteError::Refused(error::no_table(table))),
    }
}

/// The number of rows that a statement matched, whether or not it changed them.
pub(crate) fn rows_matched(server: &ServerConnection, verb: Verb, ok: &OkPacket) -> u64 {
    match verb {
        Verb::Update if server.counts_matched() => ok.affected,
        // MariaDB omits the matched count if it knows in advance that no row matches, as with LIMIT 0.
        Verb::Update => ok.matched().unwrap_or(if ok.affected == 0 { 0 } else { u64::MAX }),
        Verb::Insert | Verb::Delete => ok.affected,
    }
}

/// Splits the rows of the image query into before images and the new key values computed for each.
pub(crate) fn before_images(
    plan: &RunPlan,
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

/// Fails unless the write has matched as many rows as were captured.
pub(crate) fn verify_count(
    server: &ServerConnection,
    plan: &RunPlan,
    captured: usize,
    ok: &OkPacket,
) -> Result<(), WriteError> {
    match rows_matched(server, plan.write.verb, ok) {
        written if written == captured as u64 => Ok(()),
        written => Err(WriteError::Aborted(error::rows_changed(&plan.entry.name, captured as u64, written))),
    }
}

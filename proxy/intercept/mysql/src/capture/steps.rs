//! The steps that all capture methods share: the first queries, the limits, and the write itself.
//!
//! A `Job` is the planned write. Its *image query* locks and reads the rows that an UPDATE or DELETE matches. The *step* is
//! `auto_increment_increment`, the distance between generated keys.
//!
//! A `WriteError` is `Refused` if the write has had no effect, and `Aborted` if the whole local transaction must roll back.
//! `Failed` is the server's error for the write itself, and `Server` its error for one of the proxy's queries.

use super::{
    job::{Job, Ran},
    returning::{run_returning, run_returning_instead},
    write_error::{WriteError, aborted, altered, refused, rows_of},
};
use crate::{
    error,
    link::{Link, QueryResult, ServerConnection, TextRow, query_with_parameters, show_create},
    plan::Prediction,
    plan::RunPlan,
    transaction::Branch,
};
use crate::{link::send_between, plan::auto_increment::STEP_QUERY};
use atone_proxy_branch::{BRANCH_BYTES, ClientError, resource::Resource};
use atone_proxy_database::Entry;
use atone_proxy_io::wire::mysql::{command::STMT_EXECUTE, reply::OkPacket};
use atone_sql::table::{ColumnKind, Row};
use atone_sql::{
    mysql::analyze::Verb,
    table::{Captured, Table},
};
use atone_undo_log::images::{mysql as mysql_images, mysql::Computed};

/// Runs the first queries of a write. In the same round trip it checks that no temporary table shadows one of these tables and,
/// with `begin`, begins the transaction. Returns the results of `queries`.
pub(crate) async fn first_queries(
    link: &mut Link,
    entries: &[&Entry],
    begin: bool,
    queries: &[String],
) -> Result<Vec<QueryResult>, WriteError> {
    let unchecked = entries.iter().filter(|entry| !link.settings.is_real_table(&entry.name));
    let unchecked: Vec<&Table> = unchecked.filter_map(|entry| entry.table.as_ref().ok()).collect();
    let show = |table: &&Table| show_create(&table.schema, &table.name);
    let mut own_queries: Vec<String> = unchecked.iter().map(show).collect();
    if begin {
        own_queries.push("BEGIN".into());
    }
    let mut results =
        link.server.query(&Vec::from_iter(own_queries.iter().chain(queries))).await?.into_iter();
    for (table, shown) in unchecked.iter().zip(results.by_ref()) {
        refuse_temporary(&table.full_name(), shown)?;
        link.settings.table_confirmed(table.full_name());
    }
    if begin && let Some(QueryResult::Error(error)) = results.next() {
        return Err(WriteError::Server(error));
    }
    Ok(results.collect())
}

/// Like [`first_queries`], where one of the queries is the plan's image query. That query normally has the client's parameters
/// written as literals. If those might choose other rows than the parameters do, the plan also has it as a prepared statement.
/// The image query is then the last one, and runs in that form with the client's own parameters.
pub(crate) async fn first_queries_with_image(
    link: &mut Link,
    entries: &[&Entry],
    job: Job<'_>,
    mut queries: Vec<String>,
) -> Result<Vec<QueryResult>, WriteError> {
    let command = &job.statement.command;
    let Some(image) = job.plan.prepared_image.as_ref().filter(|_| command.code() == STMT_EXECUTE) else {
        return first_queries(link, entries, job.autocommit, &queries).await;
    };

    // The image query would overwrite the client's FOUND_ROWS(). The connection saves that value before the proxy's first SELECT,
    // but only among queries in text. So `SELECT 1` takes the image query's place there, and its result is replaced below.
    queries.pop();
    queries.push("SELECT 1".to_owned());
    let mut results = first_queries(link, entries, job.autocommit, &queries).await?;
    let rows = Box::pin(query_with_parameters(link, command, &image.text, &image.parameters)).await?;
    let why = "the parameters of its condition cannot be read";
    results.pop();
    results.push(rows.ok_or_else(|| refused(&job.plan.entry.name, why))?);
    Ok(results)
}

/// Runs the write itself, or the `rewritten` text in its place. `may_generate_keys` says that the server may generate keys. If
/// the plan needs the step, a query for it is sent just before the write. Only the direct capture of an INSERT uses the step, and
/// that never rewrites its statement.
pub(crate) async fn send_write(
    link: &mut Link,
    job: Job<'_>,
    rewritten: Option<String>,
    may_generate_keys: bool,
) -> Result<Ran, WriteError> {
    let rewritten = rewritten.map(|sql| job.statement.sql.with_options(sql));
    let ran = match (rewritten, job.plan.write.returning) {
        (None, false) if job.plan.needs_step() => {
            let reads_settings = false;
            let before =
                send_between(link, &[STEP_QUERY], reads_settings, &job.statement.command, &[]).await?;
            Ran { step: before[0].number(), ..reply(link.server.single_result().await?)? }
        }
        (None, false) => reply(link.server.run(&job.statement.command).await?)?,
        (Some(sql), false) => reply(link.server.query_one(&sql).await?)?,
        (None, true) => run_returning(link, &job.statement.command, may_generate_keys, job).await?,
        (Some(sql), true) => run_returning_instead(link, job, &sql, may_generate_keys).await?,
    };

    // Update the session state that the proxy keeps for the client. On MySQL, an UPDATE sets FOUND_ROWS(). `tracked` follows the
    // flags of `session_track_transaction_info`, of which the client must see only those that it has caused itself.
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

/// Refuses to overwrite a value that the undo could not restore exactly. That concerns only JSON, whose text does not tell a
/// decimal from a double, for example. The server compares each doubtful value with its text, and returns 1 if they are equal.
/// `written` says whether the write changes the column with a given index.
pub(crate) async fn refuse_inexact(
    server: &mut ServerConnection,
    table: &Table,
    rows: &[Captured],
    written: impl Fn(usize) -> bool,
) -> Result<(), WriteError> {
    for (at, column) in table.columns.iter().enumerate() {
        if column.kind != ColumnKind::Json || !written(at) {
            continue;
        }
        let is_doubtful =
            |row: &&Row| row.0[at].as_ref().is_some_and(|value| column.kind.needs_confirmation(value));
        let doubtful = Vec::from_iter(rows.iter().map(|row| &row.row).filter(is_doubtful));
        let refusal = || {
            let why = format!(
                "a row holds JSON in {} that its text does not restore exactly: a decimal, a date, binary data, or an integer \
                 that was signed or unsigned in SQL (build the document as text, and CAST that AS JSON)",
                column.name
            );
            refused(&table.full_name(), &why)
        };
        for query in mysql_images::restorable(table, &doubtful, at).ok_or_else(refusal)? {
            if rows_of(server.query_one(&query).await?)? != [[Some("1".into())]] {
                return Err(refusal());
            }
        }
    }
    Ok(())
}

/// Reads a write's own result.
fn reply(result: QueryResult) -> Result<Ran, WriteError> {
    match result {
        QueryResult::Ok(ok, payload) => {
            Ok(Ran { payload, ok, returned: None, diagnostics: None, step: None })
        }
        QueryResult::Error(error) => Err(WriteError::Failed(error)),
        QueryResult::Rows(_) | QueryResult::TooMany => Err(aborted("the server returned rows for a write")),
    }
}

/// Refuses a temporary table that shadows the real one, since it cannot be undone. `shown` is the result of SHOW CREATE TABLE,
/// whose second column starts with `CREATE TEMPORARY TABLE` for such a table.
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
        // MariaDB omits the matched count if it knows in advance that no row matches, as with LIMIT 0. If the count is missing
        // otherwise, `u64::MAX` makes each comparison with it fail.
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
    let computed_columns = plan.key_change.as_ref().map_or(0, |change| change.expressions.len());
    let split = |mut row: TextRow| {
        let computed = row.split_off(row.len().saturating_sub(computed_columns));
        Ok((mysql_images::decode(table, row).ok_or_else(altered)?, computed))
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

/// Handles a write that has found other rows than its image query. If no other session can be the cause, the server has converted
/// a value differently in the two. No retry helps then, so this returns an error that says so. Otherwise it returns `Ok`, and the
/// caller reports a race. `has_fewer` says that the write has missed a captured row.
pub(crate) async fn refuse_converted(
    link: &mut Link,
    job: Job<'_>,
    has_fewer: bool,
) -> Result<(), WriteError> {
    let plan = job.plan;

    // A difference has an ordinary cause if the condition may choose other rows the second time (it is not `stable`), or if the
    // image query has not locked all that it read (its prediction is not `Locked`). An INSERT has no image query to differ from.
    if plan.image.is_none() || !plan.write.stable || plan.prediction != Prediction::Locked {
        return Ok(());
    }

    // The captured rows are locked, so no session can have taken one away. At REPEATABLE READ the gaps are locked too, so none
    // can have added one.
    let settings = link.settings().await?;
    if has_fewer || !link.may_be_read_committed(&settings).await? {
        return Err(WriteError::Aborted(error::converted_value(&plan.entry.name)));
    }
    Ok(())
}

//! Runs a write by its plan's method, with the steps that the methods share.

use super::{
    computed_keys::abort_after_write,
    direct::capture_directly,
    inserted::capture_inserted,
    matching::capture_matching,
    plan::{Method, Plan},
    returning::{Given, run_returning, run_returning_instead},
    write_error::{StatementError, WriteError, rows_of},
};
use crate::{
    backend::Entry,
    mysql::{Command, Connection, Diagnostics, QueryResult, ServerConnection, Settings},
    resource::Resource,
    txn::{BRANCH_BYTES, Branch, ClientError},
    wire::{
        mysql::{params::Param, reply::OkPacket},
        text::mentions,
    },
};
use atone_undo_log::{
    mysql::{capture, sql::identifier},
    table::{Captured, Table},
};
use bytes::Bytes;

/// How the client sent the statement.
pub enum Execution {
    /// COM_QUERY.
    Text,
    /// COM_STMT_EXECUTE, with these parameters.
    Prepared(Vec<Param>),
}

impl Execution {
    /// Its parameters.
    pub fn params(&self) -> &[Param] {
        match self {
            Self::Text => &[],
            Self::Prepared(params) => params,
        }
    }
}

/// The result of a write.
pub struct Ran {
    /// Its OK packet, or the packet that ends its rows.
    pub payload: Bytes,
    pub ok: OkPacket,
    /// The rows of RETURNING.
    pub given: Option<Given>,
    /// Its saved diagnostics, if the proxy has run queries since.
    pub diagnostics: Option<Diagnostics>,
}

/// How one run of a write ended.
#[derive(PartialEq, Eq)]
pub enum Attempt {
    /// The client has its reply.
    Answered,
    /// It was rolled back, and must run again.
    Repeat,
}

/// A write that has run, and whether all its rows were found.
pub type Compared = (Ran, Result<(), WriteError>);

/// A planned write, and how the client sent it.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    pub plan: &'a Plan,
    pub text: &'a Bytes,
    /// Its text in UTF-8.
    pub sql: &'a str,
    pub command: &'a Command,
    pub settings: &'a Settings,
    /// It is a local transaction of its own.
    pub autocommit: bool,
}

impl Job<'_> {
    /// Whether it can run again after a rollback, without the client noticing the first run.
    pub fn is_repeatable(&self) -> bool {
        const STATEFUL: [&[u8]; 6] =
            [b"NEXT", b"SETVAL", b"_LOCK", b"LAST_INSERT_ID", b"ROW_COUNT", b"FOUND_ROWS"];
        !self.plan.write.assigns_variable && !STATEFUL.iter().any(|word| mentions(self.sql.as_bytes(), word))
    }
}

/// Runs the write, and adds its rows to `branch`.
pub async fn capture_and_run(
    conn: &mut Connection,
    branch: &mut Branch,
    job: Job<'_>,
) -> Result<Ran, WriteError> {
    let first = branch.changes.len();
    let (ran, compared) = match &job.plan.method {
        Method::Direct => (capture_directly(conn, branch, job).await?, Ok(())),
        Method::Matching(targets) => Box::pin(capture_matching(conn, branch, job, targets)).await?,
        Method::Given(given) => Box::pin(capture_inserted(conn, branch, job, given)).await?,
    };
    if job.plan.is_counter_update {
        branch.note_counter_update(first);
    }
    compared.map(|()| ran).map_err(abort_after_write)
}

/// Runs the first queries of a write. In the same round trip it checks that no temporary table shadows one of
/// these tables and, with `begin`, begins the transaction.
pub async fn first_queries(
    conn: &mut Connection,
    entries: &[&Entry],
    begin: bool,
    queries: &[String],
) -> Result<Vec<QueryResult>, WriteError> {
    let unchecked = entries.iter().filter(|entry| !conn.settings.real_tables.contains(&entry.name));
    let unchecked: Vec<&Table> = unchecked.filter_map(|entry| entry.table.as_ref().ok()).collect();
    let show = |table: &&Table| {
        format!("SHOW CREATE TABLE {}.{}", identifier(&table.schema), identifier(&table.name))
    };
    let shows: Vec<String> = unchecked.iter().map(show).chain(begin.then(|| "BEGIN".into())).collect();
    let mut results = conn.server.query(&Vec::from_iter(shows.iter().chain(queries))).await?.into_iter();
    for (table, shown) in unchecked.iter().zip(results.by_ref()) {
        refuse_temporary(&table.full_name(), shown)?;
        conn.settings.real_tables.insert(table.full_name());
    }
    if let Some(Some(QueryResult::Error(error))) = begin.then(|| results.next()) {
        return Err(StatementError::Server(error).into());
    }
    Ok(results.collect())
}

/// Runs the write itself, or the `rewritten` text in its place. `generated`: the server may generate keys.
pub async fn run_write(
    conn: &mut Connection,
    job: Job<'_>,
    rewritten: Option<String>,
    generated: bool,
) -> Result<Ran, WriteError> {
    let (ok, payload, given) = match (rewritten, job.plan.write.returning) {
        (None, false) => reply(conn.server.run_raw(&job.command.frames).await?)?,
        (Some(sql), false) => reply(conn.server.query_one(&sql).await?)?,
        (None, true) => run_returning(conn, job.command, generated, job.autocommit).await?,
        (Some(sql), true) => run_returning_instead(conn, job, &sql, generated).await?,
    };
    conn.note_matched(job.plan.write.verb, &ok);
    conn.server.tracked.wrote();
    if given.is_some() {
        conn.server.tracked.read();
    }
    Ok(Ran { payload, ok, given, diagnostics: None })
}

/// Refuses to add this many rows and bytes to the branch, if they exceed a limit.
pub fn refuse_too_large(
    resource: &Resource,
    branch: &Branch,
    rows: usize,
    bytes: usize,
) -> Result<(), StatementError> {
    let most = resource.max_rows;
    let what = if branch.bytes + bytes > BRANCH_BYTES {
        "256 MiB of rows".to_owned()
    } else if branch.rows() + rows > most {
        format!("{most} rows (max_rows)")
    } else {
        return Ok(());
    };
    Err(StatementError::Refused(ClientError::too_large(&format!(
        "the local transaction would change over {what}"
    ))))
}

/// Refuses to overwrite a value that the undo could not restore exactly. `written` selects the columns.
pub async fn refuse_inexact(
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
            Some(query) => rows_of(server.query_one(&query).await?)? == [[Some(b"1".to_vec())]],
            None => false,
        };
        if !confirmed {
            let why = format!(
                "row {} holds JSON in {} with a date, time or binary value, whose type an undo cannot \
                 restore (store it as a string)",
                row.key.shown, table.columns[at].name
            );
            return Err(StatementError::Refused(ClientError::table(&table.full_name(), &why)).into());
        }
    }
    Ok(())
}

/// Reads a write's own result.
fn reply(result: QueryResult) -> Result<(OkPacket, Bytes, Option<Given>), WriteError> {
    match result {
        QueryResult::Ok(ok, payload) => Ok((ok, payload, None)),
        QueryResult::Error(error) => Err(StatementError::Failed(error).into()),
        QueryResult::Rows(_) | QueryResult::TooMany => {
            Err(StatementError::Aborted(ClientError::rolled_back("the server returned rows for a write"))
                .into())
        }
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
                Err(StatementError::Refused(ClientError::no_table(table)).into())
            }
        }
        QueryResult::Error(error) => Err(StatementError::Server(error).into()),
        QueryResult::Ok(..) | QueryResult::TooMany => {
            Err(StatementError::Refused(ClientError::no_table(table)).into())
        }
    }
}

//! MariaDB's COM_STMT_BULK_EXECUTE in a global transaction. Each row of parameters is executed and captured by
//! itself. Together they succeed or fail as one statement, and get one reply.

use super::{
    GlobalState,
    uncaptured::run_uncaptured,
    write::{finish_write, refuse_unplanned},
};
use crate::{
    mysql::{
        Command, Connection, End, QueryResult, Statement,
        capture::{
            computed_keys::save_diagnostics,
            plan::{Scope, plan_write},
            write::{Job, Ran, capture_and_run},
            write_error::{StatementError, WriteError, aborted},
        },
        statement::route::{PREPARED_BEFORE, is_never_captured},
    },
    txn::{Branch, ClientError},
    wire::mysql::{packet, reply::OkPacket},
};
use atone_undo_log::{
    Unsupported,
    mysql::analyze::{Class, Conflict, Verb, Write},
};

const SAVEPOINT: &str = "atone_bulk";

async fn execute_bulk(
    conn: &mut Connection,
    global: &mut GlobalState,
    statement: &Statement,
    command: Command,
) -> Result<(), End> {
    let refusal = |what: &str| ClientError::unsupported(&Unsupported::new(what));
    let rows = conn.statements.bulk_rows(&command.payload);
    // If it is refused, the server has not seen its parameter types.
    conn.statements.executed(&command.payload, false);
    if let Some(why) = conn.state.aborted.clone() {
        return conn.fail(&why).await;
    }
    let (Some(text), Some(rows)) = (conn.statements.text(&command.payload), rows) else {
        let what = "a bulk execution with long data or with the indicator DEFAULT or IGNORE (execute its rows one by one)";
        return conn.fail(&refusal(what)).await;
    };
    let settings = conn.settings().await?;
    if !conn.reads_as_prepared(&command.payload, &settings) {
        return conn.fail(&refusal(PREPARED_BEFORE)).await;
    }
    match &*statement.class(settings.mode) {
        Class::Write => global.show_statement(&text, settings.mode),
        Class::Unsupported(what) => return conn.fail(&ClientError::unsupported(what)).await,
        _ => return conn.fail(&refusal("a bulk execution of a statement that is not a write")).await,
    }
    if rows.len() > conn.resource.max_rows {
        let what = format!("the bulk execution has over {} rows (max_rows)", conn.resource.max_rows);
        return conn.fail(&ClientError::too_large(&what)).await;
    }
    let (utf8, mut planned) = (settings.in_utf8(&text), Vec::with_capacity(rows.len()));
    for payload in rows {
        let params = conn.statements.params(&payload, false).unwrap_or_default();
        let row = Command::new(payload);
        match plan_write(conn, &utf8, &params, &settings, Scope::Global).await {
            Ok(plan) if plan.write.returning => {
                return conn
                    .fail(&refusal("a bulk execution with RETURNING (execute its rows one by one)"))
                    .await;
            }
            Ok(plan) => planned.push((plan, row)),
            Err(no) => return refuse_unplanned(conn, global, &text, &command, no).await,
        }
    }
    let (autocommit, opened_before) = (conn.state.autocommits(), global.branch.is_some());
    let mut branch = global.branch.take().unwrap_or_else(|| Branch::new(crate::ids::branch()));
    let sql = std::str::from_utf8(&utf8).unwrap_or_default();
    let (text, settings) = (&text, &*settings);
    let jobs: Vec<Job> = planned
        .iter()
        .map(|(plan, command)| Job { plan, text, sql, command, settings, autocommit: false })
        .collect();
    let ran = run_atomically(conn, &mut branch, &jobs, autocommit).await;
    finish_write(conn, global, branch, ran, opened_before, autocommit).await.map(drop)
}

async fn run_atomically(
    conn: &mut Connection,
    branch: &mut Branch,
    rows: &[Job<'_>],
    autocommit: bool,
) -> Result<Ran, WriteError> {
    let begin = if autocommit { "BEGIN".to_owned() } else { format!("SAVEPOINT {SAVEPOINT}") };
    if let QueryResult::Error(error) = conn.server.query_one(&begin).await? {
        return Err(StatementError::Server(error).into());
    }
    let (changes, mut replies, mut last) = (branch.changes.len(), Vec::with_capacity(rows.len()), None);
    for job in rows {
        match capture_and_run(conn, branch, *job).await {
            Ok(ran) => {
                replies.push(ran.ok.clone());
                last = Some((ran, &job.plan.write));
            }
            Err(error @ WriteError::StatementError(_)) if !autocommit && last.is_some() => {
                // After a deadlock the savepoint is gone, with the whole transaction.
                let undone = conn.server.query_one(&format!("ROLLBACK TO SAVEPOINT {SAVEPOINT}")).await?;
                return Err(match (undone, error) {
                    (QueryResult::Ok(..), error) => {
                        branch.truncate(changes);
                        error
                    }
                    (
                        _,
                        WriteError::StatementError(
                            StatementError::Server(error) | StatementError::Failed(error),
                        ),
                    ) => aborted(&error.message()),
                    _ => aborted("a part of the bulk execution could not be undone"),
                });
            }
            Err(error) => return Err(error),
        }
    }
    let (mut ran, write) = last.ok_or_else(|| aborted("the bulk execution has no rows"))?;
    let mut ids = rows.iter().zip(&replies).filter(|(job, ok)| job.plan.generates_keys() && ok.affected > 0);
    let generated = ids.find(|(job, ok)| job.plan.write.conflict != Conflict::Update || ok.affected == 1);
    let generated = generated.map(|(_, ok)| ok.last_insert_id);
    let payload = summed(write, &replies, generated.unwrap_or(ran.ok.last_insert_id));
    ran.ok = OkPacket::read(&payload).ok_or_else(|| aborted("the replies cannot be added up"))?;
    ran.payload = payload.into();
    ran.diagnostics = Some(save_diagnostics(&mut conn.server, &ran).await?);
    if let Some(first) = generated.filter(|first| *first > 0) {
        // It is the first generated number of a statement.
        conn.server.query_one(&format!("DO LAST_INSERT_ID({first})")).await?;
    }
    Ok(ran)
}

/// The OK payload for all rows together.
fn summed(write: &Write, replies: &[OkPacket], insert_id: u64) -> Vec<u8> {
    /// The status flag that announces session state changes, which are not passed on.
    const STATE_CHANGED: u16 = 1 << 14;
    let affected = replies.iter().map(|ok| ok.affected).sum();
    let status = replies.last().map_or(0, |ok| ok.status) & !STATE_CHANGED;
    let warnings = replies.iter().fold(0, |sum: u16, ok| sum.saturating_add(ok.warnings));
    let mut payload = packet::ok(affected, insert_id, status);
    payload.splice(payload.len() - 2.., warnings.to_le_bytes());
    if write.verb == Verb::Insert && replies.len() * write.rows.count > 1 {
        let duplicates = replies.iter().filter(|ok| write.rows.count == 1 && ok.affected != 1).count();
        let records = replies.len() * write.rows.count;
        let info = format!("Records: {records}  Duplicates: {duplicates}  Warnings: {warnings}");
        packet::put_lenenc(&mut payload, info.len() as u64);
        payload.extend(info.as_bytes());
    }
    payload
}

/// Runs a bulk execution, in an XA branch if the database's mode calls for that.
pub async fn run_bulk(
    conn: &mut Connection,
    global: &mut GlobalState,
    statement: &Statement,
    command: Command,
) -> Result<(), End> {
    global.open_branch(conn);
    let (text, mode) = (&statement.text, conn.settings.mode());
    if conn.state.aborted.is_none()
        && is_never_captured(conn.resource.backend.mode(), &statement.class(mode), text, mode)
    {
        conn.statements.note_types(&command.payload, false);
        return run_uncaptured(conn, global, text, command).await;
    }
    execute_bulk(conn, global, statement, command).await
}

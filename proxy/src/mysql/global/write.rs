//! One INSERT, UPDATE or DELETE in a global transaction: capture its rows for the branch, and reply. In
//! autocommit, phase one follows at once.

use super::{
    GlobalState,
    claim::Claim,
    commit::commit_branch,
    uncaptured::{run_uncaptured, runs_uncaptured},
};
use crate::{
    mysql::{
        Command, Connection, Diagnostics, End, QueryResult,
        autocommit::outside,
        capture::{
            computed_keys::save_diagnostics,
            plan::NoPlan,
            returning::{end_of, send_autocommit_reply, send_rows},
            write::{Attempt, Job, Ran, capture_and_run},
            write_error::{StatementError, WriteError, failure},
        },
        diagnostics::NO_ROWS,
        isolation::rerun::Rerun,
        multi_statement::{SYNTAX, code_of, syntax_error},
        reserve::{Reserved, await_keys},
        rows_read::check_sources,
        statement::parts::may_be_multi_statement,
        write::{Writer, reserve},
    },
    txn::{Branch, ClientError, Retry},
    wire::mysql::{command, params::Param},
};
use atone_undo_log::{
    Unsupported,
    mysql::{analyze, analyze::TableName, sql::identifier},
};
use bytes::Bytes;

pub async fn execute_global(
    conn: &mut Connection,
    global: &mut GlobalState,
    job: Job<'_>,
    params: Option<&[Param]>,
    rerun: Rerun,
) -> Result<(), End> {
    let write = &job.plan.write;
    if conn.resource.backend.mode().may_prepare()
        && (write.has_query || write.join.is_some() || write.rows.query.is_some())
    {
        let settings = conn.settings().await?;
        match Box::pin(super::prepared_rows::refuse_indirect_reads(
            conn,
            global.binding.xid(),
            job.text,
            &settings,
        ))
        .await
        {
            Ok(()) => {}
            Err(WriteError::End(end)) => return Err(end),
            Err(WriteError::StatementError(stopped)) => {
                return stop_write(conn, global, stopped, job.autocommit).await;
            }
        }
    }
    let command = job.command;
    // The server discards long data with the first execution.
    let long = || conn.statements.long_parameters(&command.payload).is_none_or(|long| long.contains(&true));
    let repeatable = job.autocommit && job.is_repeatable() && (command.code() == command::QUERY || !long());
    global.binding.retry = Retry::new(repeatable);
    let mut claim = Claim::of(conn, job, global.branch.is_some(), rerun).await?;
    while attempt_write(conn, global, job, claim.as_deref_mut()).await? == Attempt::Repeat
        && reserve(conn, &mut Writer::Global(global), job.text, params).await? != Reserved::Refused
    {}
    global.binding.retry = Retry::default();
    Ok(())
}

async fn attempt_write(
    conn: &mut Connection,
    global: &mut GlobalState,
    job: Job<'_>,
    claim: Option<&mut Claim>,
) -> Result<Attempt, End> {
    let (autocommit, opened_before) = (job.autocommit, global.branch.is_some());
    let mut branch = global.branch.take().unwrap_or_else(|| Branch::new(crate::ids::branch()));
    let ran = match claim {
        None => capture_and_run(conn, &mut branch, job).await,
        Some(claim) => {
            match Box::pin(claim.run(conn, global.binding.xid(), &mut branch, job)).await.transpose() {
                Some(ran) => ran,
                None => return Ok(Attempt::Repeat),
            }
        }
    };
    if matches!(&ran, Err(WriteError::StatementError(StatementError::Refused(why))) if runs_uncaptured(&conn.resource, why))
    {
        global.branch = (!autocommit).then_some(branch);
        if autocommit {
            global.roll_back(conn).await?;
        }
        return Box::pin(run_uncaptured(conn, global, job.text, job.command.clone()))
            .await
            .map(|()| Attempt::Answered);
    }
    finish_write(conn, global, branch, ran, opened_before, autocommit).await
}

/// Keeps or commits the branch, and replies. `opened_before`: the session had the branch before this write.
pub async fn finish_write(
    conn: &mut Connection,
    global: &mut GlobalState,
    branch: Branch,
    ran: Result<Ran, WriteError>,
    opened_before: bool,
    autocommit: bool,
) -> Result<Attempt, End> {
    match ran {
        Ok(ran) if !autocommit => {
            conn.state.status = ran.ok.status;
            global.branch = Some(branch);
            send_rows(&mut conn.client, ran.given.as_ref()).await?;
            conn.send_last_packet(&ran.payload, end_of(&conn.state, &ran)).await?;
            conn.diagnostics.saved = ran.diagnostics;
            Ok(Attempt::Answered)
        }
        Ok(ran) => commit_autocommit_write(conn, global, branch, ran).await,
        Err(WriteError::End(end)) => Err(end),
        Err(WriteError::StatementError(stopped)) => {
            global.branch = (!autocommit && (opened_before || !branch.is_empty())).then_some(branch);
            stop_write(conn, global, stopped, autocommit).await.map(|()| Attempt::Answered)
        }
    }
}

/// Commits an autocommit write's branch, then replies.
async fn commit_autocommit_write(
    conn: &mut Connection,
    global: &mut GlobalState,
    branch: Branch,
    mut ran: Ran,
) -> Result<Attempt, End> {
    conn.state.status = outside(ran.ok.status);
    let diagnostics = match ran.diagnostics.take() {
        Some(diagnostics) => diagnostics,
        None => save_diagnostics(&mut conn.server, &ran).await?,
    };
    let diagnostics = diagnostics.outside(conn.server.deprecates_eof());
    if let Err(failure) = check_sources(conn, global.binding.xid()).await? {
        global.roll_back(conn).await?;
        return conn.fail(&failure).await.map(|()| Attempt::Answered);
    }
    if branch.changes.is_empty() {
        global.roll_back(conn).await?;
        conn.diagnostics.saved = Some(diagnostics);
        return send_autocommit_reply(conn, &ran, None).await.map(|()| Attempt::Answered);
    }
    match commit_branch(conn, &mut global.binding, branch, "COMMIT AND NO CHAIN NO RELEASE").await? {
        Ok(Some(commit)) => {
            conn.diagnostics.saved = Some(diagnostics);
            send_autocommit_reply(conn, &ran, Some(&commit)).await.map(|()| Attempt::Answered)
        }
        Ok(None) => {
            send_autocommit_reply(conn, &ran, None).await?;
            Err(End::Done)
        }
        Err((failure, lost)) => {
            if let Some((locks, begun)) = global.binding.retry.due(conn.lock_wait())
                && Box::pin(await_keys(conn, global.binding.xid(), locks, begun)).await?
            {
                return Ok(Attempt::Repeat);
            }
            conn.fail(&failure).await?;
            if lost { Err(End::Done) } else { Ok(Attempt::Answered) }
        }
    }
}

/// Reports a failed write, and rolls the local transaction back if necessary.
pub async fn stop_write(
    conn: &mut Connection,
    global: &mut GlobalState,
    stopped: StatementError,
    autocommit: bool,
) -> Result<(), End> {
    let stopped = match (stopped, conn.server.deadlock_error.take()) {
        (StatementError::Server(_) | StatementError::Failed(_), Some(failure)) => {
            StatementError::Aborted(failure)
        }
        (stopped, _) => stopped,
    };
    let (payload, failed) = match stopped {
        StatementError::Refused(failure) => (failure.payload(), None),
        StatementError::Aborted(failure) => {
            conn.state.aborted = (!autocommit).then(|| failure.clone());
            (failure.payload(), None)
        }
        StatementError::Server(error) | StatementError::Failed(error) => {
            (error.payload.to_vec(), Some(error.code))
        }
    };
    if autocommit || conn.state.aborted.is_some() {
        if failed.is_some() {
            let diagnostics = Diagnostics::keep(&mut conn.server, NO_ROWS, true).await?;
            conn.diagnostics.saved = Some(diagnostics.outside(conn.server.deprecates_eof()));
        }
        global.roll_back(conn).await?;
    } else if let Some(code) = failed {
        global.check_after_error(conn, code).await?;
    }
    conn.send_reply(&payload).await
}

/// Reports why a write has no plan.
pub async fn refuse_unplanned(
    conn: &mut Connection,
    global: &mut GlobalState,
    text: &Bytes,
    command: &Command,
    no: NoPlan,
) -> Result<(), End> {
    match no {
        NoPlan::NoTable(table) => no_table(conn, &table).await,
        NoPlan::Unsupported(_) | NoPlan::Table(..) | NoPlan::TooManyRows(_)
            if conn.resource.backend.mode().may_prepare() =>
        {
            Box::pin(run_uncaptured(conn, global, text, command.clone())).await
        }
        NoPlan::Unsupported(what) => refuse(conn, text, command, &what).await,
        no => conn.fail(&failure(no)).await,
    }
}

/// The catalog has no such table. Returns the server's own error, unless it is a temporary table.
async fn no_table(conn: &mut Connection, table: &TableName) -> Result<(), End> {
    let schema = table.schema.as_deref().unwrap_or_default();
    let show = format!("SHOW CREATE TABLE {}.{}", identifier(schema), identifier(&table.name));
    match conn.server.query_one(&show).await? {
        QueryResult::Error(error) => conn.send_reply(&error.payload).await,
        QueryResult::Ok(..) | QueryResult::Rows(_) | QueryResult::TooMany => {
            conn.fail(&ClientError::no_table(&table.to_string())).await
        }
    }
}

/// Refuses a statement. If the server cannot parse it either, the client gets the server's syntax error.
pub async fn refuse(
    conn: &mut Connection,
    text: &Bytes,
    command: &Command,
    what: &Unsupported,
) -> Result<(), End> {
    let mode = conn.settings.mode();
    let is_multi_statement = may_be_multi_statement(text);
    if command.code() == command::QUERY
        && (is_multi_statement && !conn.server.multi_statements
            || !is_multi_statement && analyze::may_be_syntax_error(text, mode))
        && let Some(error) = syntax_error(&mut conn.server, text).await?
        && code_of(&error) == Some(SYNTAX)
    {
        return Ok(conn.client.write(&error).await?);
    }
    conn.fail(&ClientError::unsupported(what)).await
}

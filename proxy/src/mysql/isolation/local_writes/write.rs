//! The local side of a write's path: chooses the scope of its plan, records its keys and, in autocommit, commits.

use super::{
    commit::{Checked, check_and_commit, check_early, check_statement},
    entries::{entry_by_key, write_entries},
    relay_local,
    unparsed::{run_unknown, run_unparsed},
    write_set::{WriteEntry, WriteSet},
};
use crate::{
    backend::Reach,
    isolation::locks::Locks,
    mysql::{
        Command, Connection, End, Settings,
        capture::{
            batch::{Outcome, capture_keys},
            plan::{NoPlan, Plan, Scope, plan_write},
            write::{Attempt, Job, Ran},
        },
        diagnostics::PendingDiagnostics,
        isolation::{
            reach::{calls_writers, reach_of, reach_unless},
            rerun::Rerun,
        },
        server_errors::report_with_diagnostics,
        statement::read_kind::has_skip_locked,
    },
    wire::mysql::{command, params::Param},
};
use atone_protocol::planted::{Bug, planted};
use bytes::Bytes;
use std::sync::Arc;

/// What is checked for global locks.
pub enum LocalPlan {
    /// The rows of this plan. Its settings may be predicted ones, which the server must confirm.
    Rows(Box<Plan>, Arc<Settings>),
    /// Its keys are unknown, with the planner's reason if it gave one.
    Unknown(Option<NoPlan>),
}

pub async fn plan_local(
    conn: &mut Connection,
    text: &Bytes,
    command: &Command,
    params: Option<&[Param]>,
) -> Result<LocalPlan, End> {
    let (tracked, autocommit) = (conn.state.tracked, conn.state.autocommits());
    if tracked && !autocommit {
        return Ok(LocalPlan::Unknown(None));
    }
    let predicted = conn.predicted_settings();
    let settings = match &predicted {
        Some(predicted) => predicted.clone(),
        None => conn.settings().await?,
    };
    let readable = settings.readable(text)
        && (command.code() == command::QUERY || conn.reads_as_prepared(&command.payload, &settings));
    let Some(params) =
        params.filter(|_| readable && !has_skip_locked(text, settings.mode) && !conn.state.read_only())
    else {
        return Ok(LocalPlan::Unknown(None));
    };
    let mut plan = match plan_write(conn, &settings.in_utf8(text), params, &settings, Scope::Local).await {
        Ok(plan) => plan,
        // The table may exist in the session's real default schema.
        Err(NoPlan::NoTable(_)) if predicted.is_some() => {
            conn.settings().await?;
            return Box::pin(plan_local(conn, text, command, Some(params))).await;
        }
        Err(no) => return Ok(LocalPlan::Unknown(Some(no))),
    };
    let fits = |query: &String| query.len() + 1024 <= settings.max_allowed_packet;
    let usable = !plan.write.returning && plan.key_queries().iter().chain(&plan.image).all(fits);
    if entry_by_key(&plan).is_some() {
        plan.image = None;
    }
    Ok(if usable { LocalPlan::Rows(Box::new(plan), settings) } else { LocalPlan::Unknown(None) })
}

/// Runs a write that has no plan.
pub async fn run_unplanned(
    conn: &mut Connection,
    writes: &mut WriteSet,
    text: &Bytes,
    command: Command,
    params: Option<&[Param]>,
    no: Option<NoPlan>,
) -> Result<(), End> {
    let unchecked = match no {
        // A temporary or missing table, and no function that writes.
        Some(NoPlan::NoTable(_)) => !calls_writers(conn, text).await?,
        // Such a table never has global locks, but its triggers may reach other tables.
        Some(NoPlan::NonTransactional(table, _)) => {
            let reach = reach_of(conn, text, &command).await?;
            matches!(reach, Reach::Tables(tables) if tables.written.iter().all(|name| *name == table))
        }
        Some(_) | None => false,
    };
    if unchecked {
        return relay_local(conn, command).await.map(drop);
    }
    run_unknown(conn, writes, text, command, params).await
}

/// Runs a planned write. After [`Attempt::Repeat`] it must be planned again.
pub async fn execute_local(
    conn: &mut Connection,
    writes: &mut WriteSet,
    job: Job<'_>,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let Job { plan, text, command, settings, autocommit, .. } = job;
    if planted(Bug::CheckBeforeRowLock)
        && let Err(failure) = check_early(conn, &plan.entry.name).await
    {
        conn.roll_back().await?;
        writes.clear();
        conn.fail(&failure).await?;
    } else {
        match capture_keys(conn, job).await? {
            Outcome::Committed(payload) => conn.send_reply(&payload).await?,
            Outcome::Failed(error, reply) => report_with_diagnostics(conn, error, reply, autocommit).await?,
            Outcome::Unreadable => {
                if autocommit {
                    conn.roll_back().await?;
                }
                if conn.settings.current.is_none() {
                    // The predicted settings were wrong.
                    return conn.settings().await.map(|_| Attempt::Repeat);
                }
                run_unparsed(conn, writes, text, command.clone()).await?;
            }
            Outcome::Done { ok, payload, mut seen } => {
                conn.note_matched(plan.write.verb, &ok);
                let reply = seen.behind.as_mut().and_then(|behind| behind.reply.take());
                let diagnostics = reply.map(|reply| reply.left(ok.affected.cast_signed(), ok.warnings > 0));
                let entries = match reach_unless(conn, settings, text, command).await {
                    Some(reach) => vec![WriteEntry::anything(reach)],
                    None => write_entries(&conn.server, plan, settings, &ok, seen),
                };
                let ran = Ran { payload, ok, given: None, diagnostics };
                return finish_local(conn, writes, job, ran, entries, rerun).await;
            }
        }
    }
    Ok(Attempt::Answered)
}

/// Keeps a write's entries or, in autocommit, checks them and commits. Then it replies.
async fn finish_local(
    conn: &mut Connection,
    writes: &mut WriteSet,
    job: Job<'_>,
    ran: Ran,
    mut entries: Vec<WriteEntry>,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    if job.plan.is_counter_update {
        entries.iter_mut().for_each(WriteEntry::share_counters);
    }
    let Ran { ok, payload, diagnostics, .. } = ran;
    if !job.is_repeatable() {
        rerun.stop();
    }
    if !job.autocommit && !rerun.is_possible() {
        (conn.state.status, conn.diagnostics.saved) = (ok.status, diagnostics);
        writes.add(entries);
        return conn.send_reply(&payload).await.map(|()| Attempt::Answered);
    }
    let mut pending = match diagnostics {
        Some(diagnostics) => PendingDiagnostics::Known(diagnostics),
        None => PendingDiagnostics::of(ok.affected.cast_signed(), ok.warnings > 0),
    };
    if !job.autocommit {
        conn.state.status = ok.status;
        match Box::pin(check_statement(conn, &entries, &mut pending, rerun)).await? {
            Ok(true) => {
                conn.diagnostics.saved = pending.known();
                writes.add(vec![WriteEntry::Keys(Locks::default())]);
                conn.send_reply(&payload).await?;
            }
            Ok(false) => return Ok(Attempt::Repeat),
            Err(failure) => {
                conn.roll_back().await?;
                conn.fail(&failure.for_whole_transaction()).await?;
            }
        }
        return Ok(Attempt::Answered);
    }
    match check_and_commit(conn, &entries, Some((&ok, &payload)), pending, rerun).await? {
        Checked::Passed(reply) | Checked::Failed(reply) => {
            conn.send_reply(&reply).await.map(|()| Attempt::Answered)
        }
        Checked::Repeat => Ok(Attempt::Repeat),
    }
}

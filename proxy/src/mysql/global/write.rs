//! One INSERT, UPDATE or DELETE in a global transaction: capture its rows for the branch, and reply. In
//! autocommit, phase one follows at once.

use super::{
    claim::Claim,
    commit::{check_empty, commit_branch},
    failure::{no_table, refuse_unknown, stop_write},
    prepared_rows::refuse_indirect_reads,
    uncaptured::{run_uncaptured, runs_uncaptured},
};
use crate::{
    mysql::{
        capture::{
            Attempt, Job, Ran, WriteError, capture_and_run, save_diagnostics, send_autocommit_reply,
            send_write_reply,
        },
        isolation::Rerun,
        link::{COMMIT, End, Link},
        plan::{NoPlan, Plan, Planned, no_plan_error, plan_write},
        reserve::{Reserved, await_keys, reserve_write},
        statement::{Scope, Statement},
        transaction::{Transaction, check_sources},
    },
    txn::{Branch, Retry},
    wire::mysql::params::Param,
};

/// Plans a write. One that cannot be captured has no plan: it is refused or runs in an XA branch, and the client has its reply.
pub async fn plan_global(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    params: Option<&[Param]>,
) -> Result<Option<Planned>, End> {
    let (settings, params) = (link.settings().await?, params.unwrap_or_default());
    match plan_write(link, &settings.in_utf8(&statement.text), params, &settings, Scope::Global).await {
        Ok(plan) => Ok(Some((plan, settings))),
        Err(no) => refuse_unplanned(link, tx, statement, no).await.map(|()| None),
    }
}

/// Runs a planned write with capture, and replies. It runs again if it has lost a race for its rows.
pub async fn execute_global(
    link: &mut Link,
    tx: &mut Transaction,
    job: Job<'_>,
    params: Option<&[Param]>,
    rerun: Rerun,
) -> Result<Attempt, End> {
    let (Job { statement, autocommit, .. }, write) = (job, &job.plan.write);
    enlist(link, job.plan).await;
    if !write.has_query && write.join.is_none() && write.rows.query.is_none() {
        tx.used.uses_only(Some(&job.plan.entry));
    } else if link.resource.backend.mode().may_prepare() {
        let (settings, text) = (link.settings().await?, &statement.text);
        if let Err(stopped) = Box::pin(refuse_indirect_reads(link, tx.xid(), text, &settings)).await {
            return stop_write(link, tx, stopped, autocommit).await;
        }
    }
    tx.binding.retry =
        Retry::new(autocommit && job.is_repeatable() && !link.has_long_data(&statement.command));
    let mut claim = Claim::of(link, job, tx.has_written(), rerun).await?;
    let attempt = loop {
        let (opened_before, mut branch) = (tx.branch.is_some(), tx.take_branch());
        let ran = match &mut claim {
            None => Some(Box::pin(capture_and_run(link, &mut branch, job)).await),
            Some(claim) => Box::pin(claim.run(link, tx, &mut branch, job)).await.transpose(),
        };
        let attempt = match ran {
            Some(Err(WriteError::Refused(why))) if runs_uncaptured(&link.resource, &why) => {
                tx.branch = (!autocommit).then_some(branch);
                if autocommit {
                    tx.roll_back(link).await?;
                }
                Box::pin(run_uncaptured(link, tx, statement)).await.map(|()| Attempt::Answered)?
            }
            Some(ran) => Box::pin(finish_write(link, tx, branch, ran, opened_before, autocommit)).await?,
            None => Attempt::Repeat,
        };
        if attempt != Attempt::Repeat
            || Box::pin(reserve_write(link, tx, statement, params)).await? == Reserved::Refused
        {
            break attempt;
        }
    };
    tx.binding.retry = Retry::default();
    Ok(attempt)
}

/// Enlists the tables that a global write may change. Register would have to wait for unchecked writes that wait for its rows.
async fn enlist(link: &Link, plan: &Plan) {
    let joined = plan.targets();
    for entry in joined.iter().map(|target| &target.entry).chain([&plan.entry]) {
        link.resource.enlist(&entry.name).await;
    }
    for (key, _) in joined.iter().flat_map(|target| target.effect.cascades(&target.entry)) {
        link.resource.enlist(&key.child.1).await;
    }
}

/// Keeps or commits the branch, and replies. `opened_before`: the session had the branch before this write.
pub async fn finish_write(
    link: &mut Link,
    tx: &mut Transaction,
    branch: Branch,
    ran: Result<Ran, WriteError>,
    opened_before: bool,
    autocommit: bool,
) -> Result<Attempt, End> {
    match ran {
        Ok(ran) if !autocommit => {
            link.state.server_replied(ran.ok.status);
            tx.branch = Some(branch);
            send_write_reply(link, &ran, &ran.payload).await?;
            link.diagnostics.statement_left(ran.diagnostics);
            Ok(Attempt::Answered)
        }
        Ok(ran) => Box::pin(commit_autocommit_write(link, tx, branch, ran)).await,
        Err(stopped) => {
            tx.branch = (!autocommit && (opened_before || !branch.is_empty())).then_some(branch);
            Box::pin(stop_write(link, tx, stopped, autocommit)).await
        }
    }
}

/// Commits an autocommit write's branch, then replies.
async fn commit_autocommit_write(
    link: &mut Link,
    tx: &mut Transaction,
    branch: Branch,
    mut ran: Ran,
) -> Result<Attempt, End> {
    link.state.server_replied(ran.ok.status);
    link.state.transaction_ended();
    let diagnostics = match ran.diagnostics.take() {
        Some(diagnostics) => diagnostics,
        None => save_diagnostics(&mut link.server, &ran).await?,
    };
    if let Err(failure) = check_sources(link, tx).await? {
        tx.roll_back(link).await?;
        return link.fail(&failure).await.map(|()| Attempt::Answered);
    }
    if branch.changes.is_empty() {
        let checked = check_empty(link, tx, branch).await;
        tx.roll_back(link).await?;
        if let Err(failure) = checked {
            return link.fail(&failure).await.map(|()| Attempt::Answered);
        }
        link.autocommit_left(diagnostics);
        return send_autocommit_reply(link, &ran, None).await.map(|()| Attempt::Answered);
    }
    let committed = commit_branch(link, &mut tx.binding, branch, COMMIT).await?;
    match &committed.reply {
        Ok(commit) => {
            link.autocommit_left(diagnostics);
            send_autocommit_reply(link, &ran, commit.as_deref()).await?;
        }
        Err(failure) => {
            if let Some((locks, begun)) = tx.binding.retry.due(link.lock_wait())
                && Box::pin(await_keys(link, tx, locks, begun)).await?
            {
                return Ok(Attempt::Repeat);
            }
            link.fail(failure).await?;
        }
    }
    committed.check_connection().map(|()| Attempt::Answered)
}

/// Reports why a write has no plan.
pub async fn refuse_unplanned(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    no: NoPlan,
) -> Result<(), End> {
    match no {
        NoPlan::NoTable(table) => no_table(link, &table).await,
        NoPlan::Unsupported(_) | NoPlan::Table(..) | NoPlan::TooManyRows(_)
            if link.resource.backend.mode().may_prepare() =>
        {
            Box::pin(run_uncaptured(link, tx, statement)).await
        }
        NoPlan::Unsupported(what) => refuse_unknown(link, statement, &what).await,
        no => link.fail(&no_plan_error(no)).await,
    }
}

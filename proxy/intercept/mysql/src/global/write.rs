//! One INSERT, UPDATE or DELETE in a global transaction: capture its rows for the branch, and reply. In
//! autocommit, phase one follows at once.

use super::{
    claim::{is_checked_at_once, run_and_check},
    commit::{check_empty, commit_branch},
    failure::{
        is_temporary_join, no_table, refuse_unknown, relay_temporary_write, restate_syntax_error, stop_write,
    },
    prepared_rows::refuse_indirect_reads,
    restorable::{check_restorable, may_be_refused},
    uncaptured::{run_uncaptured, runs_uncaptured},
};
use crate::{
    capture::{
        Attempt, Job, Ran, WriteError, capture_and_run, read_after_images, save_diagnostics,
        send_autocommit_reply, send_write_reply,
    },
    isolation::{AfterRun, Rerun, check_key_error, check_missed_rows, check_skipped_duplicates},
    link::{COMMIT, Check, End, Link},
    plan::{NoPlan, RunPlan, Scope, no_plan_error},
    statement::{Statement, WriteInput},
    transaction::{Branch, Transaction, check_sources},
};
use atone_proxy_branch::{ClientError, CommitError};
use atone_proxy_io::boxed::boxed;

/// Runs a write with capture, and replies. One that cannot be captured is refused, or runs in an XA branch.
pub(crate) async fn write_in_global(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    input: &WriteInput,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let plan = match input.plan(link, Scope::Global).await {
        Ok(plan) => plan,
        Err(no) => {
            return Box::pin(refuse_unplanned(link, tx, statement, no)).await.map(|()| Attempt::Answered);
        }
    };
    let autocommit = link.state.autocommits();
    let job = Job { plan: &plan, statement, shared: &input.sql.plan, settings: &input.settings, autocommit };

    // Prepare the tables that it writes and reads.
    enlist(link, &plan).await;
    let write = &plan.write;
    if !write.has_query && write.join.is_none() && write.rows.query.is_none() {
        tx.used.uses_only(Some(&plan.entry));
    } else if link.resource.backend.mode().may_prepare()
        && let Err(stopped) = Box::pin(refuse_indirect_reads(link, tx, job.shared, &input.settings)).await
    {
        return Box::pin(stop_write(link, tx, stopped, autocommit)).await;
    }

    // Run it. Most writes are checked for global locks only by phase one.
    let is_checked_at_once = is_checked_at_once(link, job, tx.has_written(), rerun).await?;
    let opened_before = tx.branch.is_some();
    let mut branch = tx.take_branch();
    let mut ran = if is_checked_at_once {
        match boxed(|| run_and_check(link, tx, &mut branch, job, input, rerun)).await.transpose() {
            Some(ran) => ran,
            None => return Ok(Attempt::Repeat),
        }
    } else {
        capture_and_run(link, &mut branch, job).await
    };

    // Check that no row was hidden from it, and that a duplicate which it has met will stay.
    let may_repeat = autocommit && job.is_repeatable() && !link.has_long_data(&statement.command);
    if !job.is_repeatable() {
        rerun.stop();
    }
    let after_run = match &ran {
        Ok(Ran { ok, .. }) => {
            match check_missed_rows(link, tx, ok.affected, link.lock_wait(), rerun).await? {
                AfterRun::Stands if write.ignore && ok.warnings > 0 => {
                    Box::pin(check_skipped_duplicates(link, tx, &plan.entry, write, rerun)).await?
                }
                after_run => after_run,
            }
        }
        Err(WriteError::Failed(error)) => Box::pin(check_key_error(link, tx, job, error, rerun)).await?,
        // The write has no result to check. Its error is reported below.
        Err(_) => AfterRun::Stands,
    };
    match after_run {
        AfterRun::Stands => {}
        AfterRun::RunAgain => return Ok(Attempt::Repeat),
        AfterRun::Failed(error) => {
            if let Ok(Ran { ok, .. }) = &ran {
                link.state.server_replied(ok.status);
            }
            if may_repeat && Box::pin(rerun.after_autocommit_miss(link, tx, &error)).await? {
                return Ok(Attempt::Repeat);
            }
            let failure = ClientError::miss(tx.xid(), &error);
            ran =
                Err(WriteError::Aborted(if autocommit { failure } else { failure.for_whole_transaction() }));
        }
    }

    // An autocommit write is in no XA transaction, so phase one would be too late to prepare it.
    if may_repeat
        && link.resource.backend.mode().may_prepare()
        && may_be_refused(&branch)
        && let Ok(done) = &mut ran
        && let Err(error) = Box::pin(check_before_phase_one(link, &mut branch, done)).await
    {
        ran = Err(error);
    }

    // Reply, or run it without capture if it has turned out too large or otherwise unsuitable for that.
    if matches!(&ran, Err(WriteError::Refused(why)) if runs_uncaptured(&link.resource, why)) {
        tx.branch = (!autocommit).then_some(branch);
        if autocommit {
            tx.roll_back(link).await?;
        }
        return Box::pin(run_uncaptured(link, tx, statement)).await.map(|()| Attempt::Answered);
    }
    if let Err(stopped) = &mut ran {
        Box::pin(restate_syntax_error(link, statement, stopped)).await?;
    }
    finish_write(link, tx, branch, ran, opened_before, autocommit, may_repeat.then_some(rerun)).await
}

/// Refuses an autocommit write whose undo would not be exact.
async fn check_before_phase_one(
    link: &mut Link,
    branch: &mut Branch,
    ran: &mut Ran,
) -> Result<(), WriteError> {
    if ran.diagnostics.is_none() {
        ran.diagnostics = Some(save_diagnostics(&mut link.server, ran).await?);
    }
    let after = match branch.specific.last_statement.after.take() {
        Some(after) => after,
        None => read_after_images(&mut link.server, branch, true).await?,
    };
    let checked = check_restorable(&mut link.server, &link.mysql, branch, &after).await;
    branch.specific.last_statement.after = Some(after);
    if let Err(CommitError::Unrestorable(table, why)) = &checked {
        return Err(WriteError::Refused(ClientError::table(table, why)));
    }
    Ok(checked?)
}

/// Enlists the tables that a global write may change. Register would have to wait for unchecked writes that wait for its rows.
async fn enlist(link: &Link, plan: &RunPlan) {
    let joined = plan.targets();
    for entry in joined.iter().map(|target| &target.entry).chain([&plan.entry]) {
        link.resource.enlist(&entry.name).await;
    }
    for (key, _) in joined.iter().flat_map(|target| target.effect.cascades(&target.entry)) {
        link.resource.enlist(&key.child.1).await;
    }
}

/// Keeps or commits the branch, and replies. `opened_before`: the session had the branch before this write. With `rerun`,
/// an autocommit write may run again after its phase one has met a global lock.
pub(crate) async fn finish_write(
    link: &mut Link,
    tx: &mut Transaction,
    branch: Branch,
    ran: Result<Ran, WriteError>,
    opened_before: bool,
    autocommit: bool,
    rerun: Option<&mut Rerun>,
) -> Result<Attempt, End> {
    match ran {
        Ok(ran) if !autocommit => {
            link.state.server_replied(ran.ok.status);
            tx.branch = Some(branch);
            send_write_reply(link, &ran, &ran.payload).await?;
            link.diagnostics.statement_left(ran.diagnostics);
            Ok(Attempt::Answered)
        }
        Ok(ran) => Box::pin(commit_autocommit_write(link, tx, branch, ran, rerun)).await,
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
    rerun: Option<&mut Rerun>,
) -> Result<Attempt, End> {
    link.state.server_replied(ran.ok.status);
    link.state.transaction_ended();
    let diagnostics = match ran.diagnostics.take() {
        Some(diagnostics) => diagnostics,
        None => save_diagnostics(&mut link.server, &ran).await?,
    };
    if let Check::Failed(failure) = check_sources(link, tx).await? {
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
            if let (Some(rerun), Some(error)) = (rerun, &committed.error)
                && rerun.after_failed_commit(link, tx, error).await?
            {
                return Ok(Attempt::Repeat);
            }
            link.fail(failure).await?;
        }
    }
    committed.check_connection().map(|()| Attempt::Answered)
}

/// Reports why a write has no plan.
pub(crate) async fn refuse_unplanned(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    no: NoPlan,
) -> Result<(), End> {
    if is_temporary_join(link, statement).await? {
        return relay_temporary_write(link, tx, statement).await;
    }
    match no {
        NoPlan::NoTable(table) => no_table(link, tx, statement, &table).await,
        NoPlan::Unsupported(_) | NoPlan::Table(..) | NoPlan::TooManyRows(_)
            if link.resource.backend.mode().may_prepare() =>
        {
            Box::pin(run_uncaptured(link, tx, statement)).await
        }
        NoPlan::Unsupported(what) => refuse_unknown(link, statement, &what).await,
        no => link.fail(&no_plan_error(no)).await,
    }
}

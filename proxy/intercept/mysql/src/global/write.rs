//! Runs one INSERT, UPDATE or DELETE in a global transaction, and captures its rows for the branch. `finished_write` then replies.
//!
//! `WriteInput` is the statement with its values and the session's settings. `Rerun` says whether a run can be taken back and
//! repeated. The result `Attempt::Repeat` asks the caller for that next run. A row is *hidden* from the write if it met the
//! condition until another transaction's undecided change.

use super::{
    claim::{is_checked_at_once, run_and_check},
    failure::{
        is_temporary_join, no_table, refuse_unknown, relay_temporary_write, restate_syntax_error, stop_write,
    },
    finished_write::{FinishedWrite, Place},
    prepared_rows::refuse_indirect_reads,
    restorable::{check_restorable, may_be_refused},
    uncaptured::{run_uncaptured, runs_uncaptured},
};
use crate::{
    capture::{Attempt, Job, Ran, WriteError, capture_and_run, read_after_images, save_diagnostics},
    isolation::{AfterRun, Rerun, check_key_error, check_missed_rows, check_skipped_duplicates},
    link::{End, Link},
    plan::{NoPlan, RunPlan, Scope, no_plan_error},
    statement::{Statement, WriteInput},
    transaction::{Branch, Transaction},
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
        Err(reason) => {
            return Box::pin(refuse_unplanned(link, tx, statement, reason)).await.map(|()| Attempt::Answered);
        }
    };
    let autocommit = link.state.autocommits();
    let job = Job { plan: &plan, statement, shared: &input.sql.plan, settings: &input.settings, autocommit };

    enlist(link, &plan).await;
    let write = &plan.write;
    let reads_other_tables = write.has_query || write.join.is_some() || write.rows.query.is_some();
    if !reads_other_tables {
        // The proxy makes statements wait behind queued DDL on their tables. But that DDL may be waiting for this transaction's
        // metadata lock, so the transaction's later statements skip the wait on tables that it may have used. Record that this
        // statement uses only one. Otherwise it would count as having used any table.
        tx.used.uses_only(Some(&plan.entry));
    }

    // A write cannot see the rows of a prepared XA branch of its own global transaction, so it is refused if it could miss such
    // rows in another table. `may_prepare` says that the database's mode allows XA branches.
    if reads_other_tables
        && link.resource.backend.mode().may_prepare()
        && let Err(stopped) = Box::pin(refuse_indirect_reads(link, tx, job.shared, &input.settings)).await
    {
        return Box::pin(stop_write(link, tx, stopped, autocommit)).await;
    }

    // Most writes are checked for global locks only by phase one. Some are checked at once, such as a write with SKIP LOCKED by
    // which a worker takes jobs (`super::claim`).
    let is_checked_at_once = is_checked_at_once(link, job, tx.has_written(), rerun).await?;

    // Run it. `place` says whether the write autocommits, opens the transaction's branch or extends it. The branch is taken out of `tx`
    // for the run, or newly made.
    let place = Place::of(autocommit, tx);
    let mut branch = tx.take_branch();
    let ran = if is_checked_at_once {
        match boxed(|| run_and_check(link, tx, &mut branch, job, input, rerun)).await {
            Ok(Some(ran)) => Ok(ran),
            // The check has taken the run back.
            Ok(None) => return Ok(Attempt::Repeat),
            Err(error) => Err(error),
        }
    } else {
        capture_and_run(link, &mut branch, job).await
    };

    // A write cannot run again if a rollback would leave effects of it behind.
    if !job.is_repeatable() {
        rerun.stop();
    }

    // An autocommit write is a whole transaction, so it may also be rolled back and repeated after a failed check or commit. Long
    // data rules that out, because the server discards it with the first run.
    let may_repeat = autocommit && job.is_repeatable() && !link.has_long_data(&statement.command);

    // Check that no row was hidden from it, and that a duplicate which it has met will stay. There are two ways to a next run:
    //
    // * `RunAgain`: the change that hid a row has been undone, and the check has already taken this run back.
    // * `Failed`: the check could not wait for that change, as when its undo needs this write's row locks. Only an autocommit
    //   write can give those up, and wait without them.
    let checked = match check_undecided_rows(link, tx, job, &ran, rerun).await? {
        AfterRun::Stands => ran,
        AfterRun::RunAgain => return Ok(Attempt::Repeat),
        AfterRun::Failed(error) => {
            if let Ok(Ran { ok, .. }) = &ran {
                link.state.server_replied(ok.status);
            }

            if may_repeat && Box::pin(rerun.after_autocommit_miss(link, tx, &error)).await? {
                return Ok(Attempt::Repeat);
            }
            let failure = ClientError::miss(tx.xid(), &error);
            Err(WriteError::Aborted(if autocommit { failure } else { failure.for_whole_transaction() }))
        }
    };

    // Phase one refuses a branch whose undo would not be exact. Such a branch can be prepared as an XA branch instead, but an
    // autocommit write is in no XA transaction. So if phase one might refuse it (`may_be_refused`), that check runs here already.
    // After a refusal, the write runs again in an XA branch.
    let may_need_xa = may_repeat && link.resource.backend.mode().may_prepare() && may_be_refused(&branch);
    let mut result = match checked {
        Ok(mut ran) if may_need_xa => {
            Box::pin(check_before_phase_one(link, &mut branch, &mut ran)).await.map(|()| ran)
        }
        checked => checked,
    };

    // A write that has turned out too large or otherwise unsuitable for capture runs again, in an XA branch. In an open
    // transaction a refused write has had no effect, so the branch goes on. An autocommit write may have run, as before
    // `check_before_phase_one`, so it is rolled back first.
    if matches!(&result, Err(WriteError::Refused(why)) if runs_uncaptured(&link.resource, why)) {
        tx.branch = (!autocommit).then_some(branch);
        if autocommit {
            tx.roll_back(link).await?;
        }
        return Box::pin(run_uncaptured(link, tx, statement)).await.map(|()| Attempt::Answered);
    }

    // The image query copies the client's expressions, so a syntax error shows there first. The client must get the error for its
    // own text instead.
    if let Err(stopped) = &mut result {
        Box::pin(restate_syntax_error(link, statement, stopped)).await?;
    }

    // Reply. An autocommit write commits first.
    let finished = FinishedWrite { branch, result, place };
    finished.reply(link, tx, may_repeat.then_some(rerun)).await
}

/// Checks whether an undecided change of another transaction has affected the write's result, be that a success or a key error.
pub(super) async fn check_undecided_rows(
    link: &mut Link,
    tx: &mut Transaction,
    job: Job<'_>,
    ran: &Result<Ran, WriteError>,
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    let write = &job.plan.write;
    match ran {
        Ok(Ran { ok, .. }) => {
            match check_missed_rows(link, tx, ok.affected, link.lock_wait(), rerun).await? {
                // IGNORE turns a duplicate into a warning.
                AfterRun::Stands if write.ignore && ok.warnings > 0 => {
                    Box::pin(check_skipped_duplicates(link, tx, &job.plan.entry, write, rerun)).await
                }
                after_run => Ok(after_run),
            }
        }
        Err(WriteError::Failed(error)) => Box::pin(check_key_error(link, tx, job, error, rerun)).await,
        // The write has no result to check. The caller reports its error.
        Err(_) => Ok(AfterRun::Stands),
    }
}

/// Refuses an autocommit write whose undo would not be exact.
async fn check_before_phase_one(
    link: &mut Link,
    branch: &mut Branch,
    ran: &mut Ran,
) -> Result<(), WriteError> {
    // The queries below would clear the write's warnings and its `ROW_COUNT()`.
    if ran.diagnostics.is_none() {
        ran.diagnostics = Some(save_diagnostics(&mut link.server, ran).await?);
    }

    // The after images are kept in the branch, so that they are read only once. The branch also gets the server's
    // count of opened tables, which is a cheap test that no DDL has run.
    let counts_opened_tables = true;
    let after = match branch.specific.last_statement.after.take() {
        Some(after) => after,
        None => read_after_images(&mut link.server, branch, counts_opened_tables).await?,
    };
    let checked = check_restorable(&mut link.server, &link.mysql, branch, &after).await;
    branch.specific.last_statement.after = Some(after);
    if let Err(CommitError::Unrestorable(table, why)) = &checked {
        return Err(WriteError::Refused(ClientError::table(table, why)));
    }
    Ok(checked?)
}

/// Enlists the tables that a global write may change, so that local writes to them are checked for global locks. The registration
/// of the branch would enlist them too. But it would have to wait for the unchecked local writes that are running, and those may
/// be waiting for this write's row locks.
async fn enlist(link: &Link, plan: &RunPlan) {
    let targets = plan.targets();
    for entry in targets.iter().map(|target| &target.entry).chain([&plan.entry]) {
        link.resource.enlist(&entry.name).await;
    }

    // Enlist the child tables that its foreign keys cascade to.
    for (key, _) in targets.iter().flat_map(|target| target.effect.cascades(&target.entry)) {
        let (_, child_name) = &key.child;
        link.resource.enlist(child_name).await;
    }
}

/// Handles a write that has no plan for its capture, for this `reason`. A join that changes only temporary tables is
/// relayed. A write that cannot be captured runs in an XA branch, if the database's mode allows that. Otherwise the client gets
/// an error.
pub(crate) async fn refuse_unplanned(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    reason: NoPlan,
) -> Result<(), End> {
    if is_temporary_join(link, statement).await? {
        return relay_temporary_write(link, tx, statement).await;
    }
    match reason {
        NoPlan::NoTable(table) => no_table(link, tx, statement, &table).await,
        NoPlan::Unsupported(_) | NoPlan::Table(..) | NoPlan::TooManyRows(_)
            if link.resource.backend.mode().may_prepare() =>
        {
            Box::pin(run_uncaptured(link, tx, statement)).await
        }
        NoPlan::Unsupported(what) => refuse_unknown(link, statement, &what).await,
        reason => link.fail(&no_plan_error(reason)).await,
    }
}

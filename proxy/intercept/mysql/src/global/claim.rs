//! Runs a *claim* in a global transaction: a write with SKIP LOCKED or LIMIT, by which a worker takes jobs from a table.
//!
//! Its rows cannot be reserved exactly, and the worker may act on them before phase one has registered the branch. So they are
//! checked for global locks before the reply, and the write runs again if another transaction holds one.
//!
//! SKIP LOCKED should also skip undecided rows, which have no row lock. So the write's text excludes them, or the service account
//! takes a *hold*: it locks those rows while the write runs (`isolation::skipping`).
//!
//! `Rerun` is the state of the statement's runs: whether a run can be taken back, and how many more are allowed. `Behavior` says
//! whether the statement `skips` locked rows or `is_claim`. `Skipped` has the undecided rows that this run must pass. A `Job` is
//! the planned write, with the `plan` for this run's values, and the `shared` plan of all its runs.

use crate::{
    capture::{Job, Ran, WriteError, capture_and_run},
    error::DEADLOCK,
    isolation::{Behavior, Rerun, Skipped},
    link::{End, Link},
    plan::Scope,
    statement::WriteInput,
    transaction::{Branch, Transaction},
};
use atone_proxy_branch::ClientError;
use atone_proxy_branch::locks_since;
use atone_proxy_database::{Hold, Reach};
use atone_proxy_isolation::lock_check::LockRequest;
use atone_sql::mysql::analyze::Verb;
use std::collections::BTreeSet;

/// Whether a write's rows are checked for global locks before its reply, and not only in phase one.
///
/// | Write | Checked at once |
/// |---|---|
/// | UPDATE or DELETE with SKIP LOCKED | always |
/// | UPDATE or DELETE with LIMIT, in an open transaction | always |
/// | any other | only if it can run again, so that the check can still cure a conflict |
///
/// In autocommit a LIMIT needs no early check, because phase one precedes the reply. For the first two rows, this also sets up
/// `rerun`. `has_written` says that the local transaction has written before.
pub(crate) async fn is_checked_at_once(
    link: &mut Link,
    job: Job<'_>,
    has_written: bool,
    rerun: &mut Rerun,
) -> Result<bool, End> {
    // `may_claim` is a quick test for LIMIT or SKIP LOCKED. The empty set says that only the statement's own keywords are judged,
    // and none of stored code.
    if job.plan.write.verb != Verb::Insert
        && job.shared.may_claim()
        && let Some(behavior) = Behavior::of_plan(job.shared, &BTreeSet::new())
        && (behavior.skips.is_some() || (behavior.is_claim && !job.autocommit))
    {
        Box::pin(behavior.set_up(rerun, link, &job.statement.command, has_written)).await?;
        return Ok(true);
    }
    Ok(rerun.is_possible() && job.is_repeatable())
}

/// Runs a write and adds its rows to `branch`, as [`capture_and_run`] does, and then checks those rows for global locks. Returns
/// `None` if the write must run again. The local transaction has then been rolled back and begun again.
pub(crate) async fn run_and_check(
    link: &mut Link,
    tx: &mut Transaction,
    branch: &mut Branch,
    job: Job<'_>,
    input: &WriteInput,
    rerun: &mut Rerun,
) -> Result<Option<Ran>, WriteError> {
    let xid = tx.xid();

    // This write's changes will begin at this index among the branch's.
    let first = branch.changes.len();

    // With SKIP LOCKED, find the undecided rows in the write's tables, and exclude them from the text if that is possible. The
    // `rewritten` text then needs a plan of its own, and runs in place of the client's.
    let tables = job.plan.targets().iter().map(|target| &target.entry).chain([&job.plan.entry]);
    let reach = Reach::only(tables.map(|entry| entry.name.clone()).collect());
    let skipped = Skipped::of(link, xid, &reach, rerun).await;
    let rewritten = skipped.exclude(link, &job.statement.command, input);
    let mut planned = None;
    if let Some(statement) = &rewritten {
        // If the new text has no plan, the hold below keeps the client's own text from those rows.
        planned =
            WriteInput::new(link, statement, input.settings.clone()).plan(link, Scope::Global).await.ok();
    }
    let job = match (&planned, &rewritten) {
        (Some(plan), Some(statement)) => Job { plan, statement, shared: statement.plan(), ..job },
        _ => job,
    };

    // Run it while the service account holds those rows. The hold also keeps the write from leaving row locks on them, with which
    // an open transaction would block their undo. An autocommit write frees its locks soon, so it needs no hold if its text
    // excludes the rows.
    let text_excludes_rows = planned.is_some();
    let hold = if text_excludes_rows && job.autocommit { None } else { skipped.hold(link).await };
    let (ran, was_held) = Hold::run_while_held(hold, capture_and_run(link, branch, job)).await;

    // A run has *missed* if it has got no rows through no fault of its own. It then runs again.
    let has_missed = match &ran {
        // The write has changed nothing, and the hold has ended early. The write may then have selected other rows than the query
        // for its before images did, and the capture keeps it from changing those. A text that excludes the undecided rows does
        // not depend on the hold.
        Ok(_) => !was_held && !text_excludes_rows && branch.changes.len() == first,
        // The server has chosen the write as the victim of a deadlock, perhaps one with an undo. It does not count if the proxy
        // has interrupted the statement to end a deadlock (`is_victim`).
        Err(WriteError::Server(error) | WriteError::Failed(error)) => {
            error.code == DEADLOCK && !link.server.interrupts.is_victim()
        }
        Err(WriteError::Refused(_) | WriteError::Aborted(_) | WriteError::End(_)) => false,
    };
    if has_missed && rerun.after_miss(link).await? {
        return Ok(None);
    }
    let ran = ran?;

    // Check the rows that it has written. After a conflict, `after_conflict` rolls back and waits for the key, if the write may
    // run again.
    let wanted = LockRequest { locks: locks_since(branch, first), ..LockRequest::default() };
    let wait = rerun.lock_wait(link);
    match link.lock_check(xid).await_free(wanted, wait).await {
        Ok(()) => Ok(Some(ran)),
        Err(error) if rerun.after_conflict(link, tx, &error, wait).await? => Ok(None),
        Err(error) => {
            let failure = ClientError::lock_check(xid, &error);
            Err(WriteError::Aborted(if job.autocommit { failure } else { failure.for_whole_transaction() }))
        }
    }
}

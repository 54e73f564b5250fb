//! Runs a write outside any global transaction: plans it, records its keys and, in autocommit, checks them for global locks and
//! commits.
//!
//! This is the path of a plain write to one table, whose keys are known or are read in its own round trip. Any other write is
//! checked *by table*: `super::unparsed` relays it, and then looks which undecided rows of its tables it has touched. With
//! `Treat::AsOneWrite` it may rewrite the text as that of a single write, and with `Treat::AsOpaque` it may not.
//!
//! The *entries* of a write are the keys or tables that must be checked for its sake (`super::entries`). `tx.writes` keeps them
//! until then. Settings are *predicted* if they come from a cache, and the server has yet to confirm them.
//!
//! `Attempt::Repeat` asks the caller to run the write again. `Rerun` is the budget for that, and `rerun.stop()` rules it out for
//! a write whose effects a rollback would not all take back.
//!
//! A `WriteInput` is the write as it is lexed under the session's settings. A `Job` is the planned write, with the `plan` for
//! this run's values, and the `shared` plan of all its runs.

use super::{
    check::{LockVerdict, check_statement},
    commit::{Checked, check_and_commit},
    entries::{entry_by_key, write_entries},
    planted::passes_early_check,
    unparsed::{Treat, run_unparsed},
};
use crate::{
    capture::{Attempt, Job, KeyedOutcome, Ran, capture_keys},
    isolation::{AfterRun, Rerun, check_key_error, check_missed_rows},
    link::{End, Link, PendingDiagnostics, report_failure},
    plan::{NoPlan, Scope},
    reach::{calls_writers, reach_of, reach_unless},
    statement::{Statement, WriteInput},
    transaction::{Transaction, WriteEntry},
};
use atone_proxy_branch::ClientError;
use atone_proxy_database::Reach;
use atone_proxy_isolation::{locks::Locks, writer_wait::MissError};

/// The proxy's own queries stay this many bytes below the server's packet limit.
const PACKET_MARGIN: usize = 1024;

/// One run of a write. If its keys cannot be read in the round trip that runs it, it is checked by table.
pub(crate) async fn write_in_local(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    input: &WriteInput,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let WriteInput { sql, settings, .. } = input;

    // The check by table takes over in three cases:
    //
    // * The proxy cannot be sure what the text means, so it could read the wrong keys.
    // * The write has SKIP LOCKED. Only `run_unparsed` makes it skip undecided rows too.
    // * The transaction is read-only, so the locking query for the keys would fail.
    let is_readable =
        link.sql_under(&statement.sql, settings).is_readable() && link.reads_as(&statement.command, settings);
    if !is_readable || sql.plan.has_skip_locked() || link.state.read_only() {
        return Box::pin(run_unparsed(link, tx, statement, Treat::AsOneWrite, rerun)).await;
    }

    // The proxy's own queries evaluate the keys (`key_queries`) and read the rows (`image`). A write whose queries would be too
    // long is checked by table. So is one with RETURNING, because `capture_keys` expects an OK packet and relays no rows.
    let fits = |query: &String| query.len() + PACKET_MARGIN <= settings.max_allowed_packet;
    let needs_no_check = match input.plan(link, Scope::Local).await {
        Ok(mut plan) if !plan.write.returning && plan.key_queries().iter().chain(&plan.image).all(fits) => {
            // The statement gives the only key that needs a check, so its row need not be read.
            if entry_by_key(&plan).is_some() {
                plan.image = None;
            }
            let autocommit = link.state.autocommits();
            let job = Job { plan: &plan, statement, shared: &sql.plan, settings, autocommit };
            return execute_local(link, tx, job, rerun).await;
        }
        // The settings were only predicted, and the name may mean another table in the session's real default schema. So query
        // them, and start again.
        Err(NoPlan::NoTable(_) | NoPlan::NeedsNoCheck) if link.settings.current().is_none() => {
            return link.settings().await.map(|_| Attempt::Repeat);
        }
        // A temporary or missing table has no global locks. So no check is needed, unless the write calls a function that writes.
        Err(NoPlan::NoTable(_)) => !calls_writers(link, &statement.sql).await?,
        // A table without transactions never has global locks, but its triggers may reach other tables.
        Err(NoPlan::NonTransactional(table, _)) => {
            let reach = reach_of(link, statement).await?;
            matches!(reach, Reach::Tables(tables) if tables.written.iter().all(|name| *name == table))
        }
        // This is an INSERT into a table without any key, which no global lock can concern.
        Err(NoPlan::NeedsNoCheck) => true,
        // A write without a plan is still checked, by table.
        Ok(_) | Err(_) => false,
    };
    if needs_no_check {
        return tx.relay(link, &statement.command).await.map(|_| Attempt::Answered);
    }
    Box::pin(run_unparsed(link, tx, statement, Treat::AsOneWrite, rerun)).await
}

/// Runs a planned write, and reads its keys.
async fn execute_local(
    link: &mut Link,
    tx: &mut Transaction,
    job: Job<'_>,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let Job { plan, statement, settings, autocommit, .. } = job;

    // This always passes in an ordinary build. The early check is a bug that tests can plant on purpose.
    if !passes_early_check(link, tx, &plan.entry.name).await? {
        return Ok(Attempt::Answered);
    }
    match capture_keys(link, job).await? {
        // A KILL QUERY has hit the BEGIN that the proxy sent ahead of the write. So the write has autocommitted, and nothing can
        // be checked any more.
        KeyedOutcome::Committed(payload) => link.send_reply(&payload).await?,
        // The write has failed. A duplicate key or a missing parent may rest on an undecided change, which is checked first.
        KeyedOutcome::Failed(error, reply) => {
            if !job.is_repeatable() {
                rerun.stop();
            }
            match Box::pin(check_key_error(link, tx, job, &error, rerun)).await? {
                AfterRun::Stands => {}
                AfterRun::RunAgain => return Ok(Attempt::Repeat),
                AfterRun::Failed(error) => return fail_check(link, tx, &error, autocommit).await,
            }
            let attempt = Attempt::failed_with(error.code);
            return report_failure(link, error, reply, autocommit).await.map(|()| attempt);
        }
        // The write has not run, because a query before it has failed.
        KeyedOutcome::Unreadable => {
            if autocommit {
                link.roll_back().await?;
            }
            if link.settings.current().is_none() {
                // The predicted settings were wrong. Query the real ones, and start again.
                return link.settings().await.map(|_| Attempt::Repeat);
            }
            return Box::pin(run_unparsed(link, tx, statement, Treat::AsOpaque, rerun)).await;
        }
        KeyedOutcome::Done { ok, payload, mut seen } => {
            // On MySQL, an UPDATE also sets FOUND_ROWS(). Save that, since the proxy's queries would change it.
            link.note_matched(plan.write.verb, &ok);

            // `seen` has what the proxy's queries have read around the write. `behind` are those sent after it, which may have
            // fetched its warnings. Those and the row count are its *diagnostics*, for which the client may ask later.
            let reply = seen.behind.as_mut().and_then(|behind| behind.reply.take());
            let diagnostics = reply.map(|reply| reply.left(ok.affected.cast_signed(), ok.warnings > 0));

            // If the real settings differ from the planned ones, the write may have gone to other tables than the plan says.
            let entries = match reach_unless(link, settings, statement).await {
                Some(reach) => vec![WriteEntry::anything(reach)],
                None => write_entries(&link.server, plan, &ok, seen),
            };
            let ran = Ran { payload, ok, returned: None, diagnostics, step: None };
            return finish_local(link, tx, job, ran, entries, rerun).await;
        }
    }
    Ok(Attempt::Answered)
}

/// Rolls back after the check for hidden rows, or that of a key error, has failed. Then it tells the client.
async fn fail_check(
    link: &mut Link,
    tx: &mut Transaction,
    error: &MissError,
    autocommit: bool,
) -> Result<Attempt, End> {
    tx.abandon_writes(link).await?;

    // In a transaction, the error is marked as one that has rolled all of it back.
    let xid = None;
    let failure = ClientError::miss(xid, error);
    let failure = if autocommit { failure } else { failure.for_whole_transaction() };
    link.fail(&failure).await.map(|()| Attempt::Answered)
}

/// Keeps a write's entries or, in autocommit, checks them and commits. Then it replies.
async fn finish_local(
    link: &mut Link,
    tx: &mut Transaction,
    job: Job<'_>,
    ran: Ran,
    mut entries: Vec<WriteEntry>,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    // A write that only adds to declared counters need not wait for global transactions that do the same.
    if job.plan.is_counter_update {
        entries.iter_mut().for_each(WriteEntry::share_counters);
    }
    let Ran { ok, payload, diagnostics, .. } = ran;
    if !job.is_repeatable() {
        rerun.stop();
    }

    // Check that no undecided change has hidden a row from the write.
    match check_missed_rows(link, tx, ok.affected, link.lock_wait(), rerun).await? {
        AfterRun::Stands => {}
        AfterRun::RunAgain => return Ok(Attempt::Repeat),
        AfterRun::Failed(error) => {
            link.state.server_replied(ok.status);
            // If the transaction cannot be rolled back, as within XA START, its end checks this write too.
            tx.writes.add(entries);
            return fail_check(link, tx, &error, job.autocommit).await;
        }
    }

    // Within a transaction, a write that cannot run again is checked only at the commit. An earlier check could not cure a
    // conflict, and one check there serves all such writes.
    if !job.autocommit && !rerun.is_possible() {
        link.state.server_replied(ok.status);
        link.diagnostics.statement_left(diagnostics);
        tx.writes.add(entries);
        return link.send_reply(&payload).await.map(|()| Attempt::Answered);
    }

    // Any other write is checked now, while a conflict can still be solved by running it again. In autocommit, the commit follows.
    let mut pending = match diagnostics {
        Some(diagnostics) => PendingDiagnostics::Known(diagnostics),
        None => PendingDiagnostics::of(ok.affected.cast_signed(), ok.warnings > 0),
    };
    if !job.autocommit {
        link.state.server_replied(ok.status);
        match Box::pin(check_statement(link, tx, &entries, &mut pending, rerun)).await? {
            LockVerdict::Passed => {
                link.diagnostics.statement_left(pending.known());

                // The keys are checked, and the row locks keep global transactions from locking them now. So an empty entry only
                // records that the transaction has written.
                tx.writes.add(vec![WriteEntry::Keys(Locks::default())]);
                link.send_reply(&payload).await?;
            }
            LockVerdict::RunAgain => return Ok(Attempt::Repeat),
            LockVerdict::RollBack(failure) => {
                link.roll_back().await?;
                link.fail(&failure.for_whole_transaction()).await?;
            }
        }
        return Ok(Attempt::Answered);
    }
    match check_and_commit(link, tx, &entries, Some((&ok, &payload)), pending, rerun).await? {
        Checked::Passed(reply) | Checked::Failed(reply) => {
            link.send_reply(&reply).await.map(|()| Attempt::Answered)
        }
        Checked::Repeat => Ok(Attempt::Repeat),
    }
}

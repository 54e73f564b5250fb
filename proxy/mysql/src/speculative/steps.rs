//! What a session does for its speculative reads before and after each statement.

use super::{
    guards::{Access, await_writers},
    reader::{SessionReader, logged},
};
use crate::{
    link::{Check, End, Link},
    plan::{Kind, Plan, Role},
    reserve::{WaitError, fail_wait},
    statement::Statement,
    transaction::{SpeculativeReads, Transaction},
};
use atone_proxy_base::config::Isolation;
use atone_proxy_txn::{
    ClientError,
    isolation::speculative::{CommitCheck, Coverage, Failure, StartedRead, Unexamined},
};
use std::ops::ControlFlow;

/// A plain read that is about to run.
pub struct RunningRead {
    started: StartedRead,
    is_autocommit: bool,
}

/// Whether a statement reads tables without locking their rows.
fn is_plain_read(plan: &Plan) -> bool {
    let is_locking = || plan.may_lock() && plan.facts().locks_rows;
    plan.may_read_table() && !plan.is_write() && plan.role() == Role::Read && !is_locking()
}

/// Whether a statement other than a plain read may take InnoDB's snapshot. Writes and locking reads see the latest rows instead.
fn may_take_snapshot(plan: &Plan) -> bool {
    match plan.role() {
        Role::Read if plan.may_read_table() => plan.reads_more(),
        Role::Read => plan.may_call() && !plan.names_atone() && !plan.calls_only_built_ins(),
        Role::Begin => plan.says(b"SNAPSHOT"),
        Role::Write => !plan.is_write(),
        Role::Other => true,
        Role::Neutral | Role::Excluded | Role::Commit | Role::Rollback => false,
    }
}

/// Whether the session's plain reads are logged now.
fn logs_reads(link: &Link, tx: &Transaction) -> bool {
    tx.reads.isolation == Isolation::ReadSpeculative
        && (link.resource.checks_writes || tx.binding.joined().is_some())
        && link.resource.has_speculative_reads()
}

/// Checks the transaction if the statement may commit it, and begins the window of a plain read. After `Break`, the client has an
/// error, and the statement must not run.
pub async fn before_statement(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<ControlFlow<(), Option<RunningRead>>, End> {
    let plan = statement.plan();
    if !link.state.in_transaction() {
        tx.reads.transaction_ended();
    } else if link.state.unverified_error().is_some() {
        tx.reads.log.snapshot_may_have_ended();
        tx.reads.first_read = None;
    }
    if is_plain_read(plan) {
        return if logs_reads(link, tx) {
            begin_read(link, tx, statement).await
        } else {
            Ok(ControlFlow::Continue(None))
        };
    }

    // A procedure may write first, and then commit.
    let role = plan.role();
    tx.reads.may_have_written |= role == Role::Write;
    if tx.reads.log.concerns_commit()
        && !plan.is_write()
        && matches!(plan.facts().kind, Kind::Commits(_) | Kind::Ddl(_) | Kind::Unparsed | Kind::XaEnd)
        && (tx.reads.may_have_written || tx.recorded() > 0)
        && link.state.aborted().is_none()
        && let Check::Failed(failure) = Box::pin(check(link, tx, CommitCheck::Final, true)).await?
    {
        // A COMMIT that fails ends its transaction.
        let has_ended = matches!(role, Role::Commit | Role::Begin);
        return Box::pin(fail(link, tx, failure, has_ended)).await.map(ControlFlow::Break);
    }
    if matches!(role, Role::Begin | Role::Commit | Role::Rollback) {
        tx.reads.transaction_ended();
    }
    if !tx.reads.log.has_snapshot() && may_take_snapshot(plan) {
        tx.reads.log.snapshot_begins(link.resource.undecided.view());
    }
    Ok(ControlFlow::Continue(None))
}

async fn begin_read(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<ControlFlow<(), Option<RunningRead>>, End> {
    let xid = tx.binding.joined();
    let is_autocommit = link.state.autocommits();
    let mut coverage = Coverage::RestrictedTables;

    // An untagged read in autocommit needs nothing from the session before a later UPDATE.
    if xid.is_some() || !is_autocommit {
        if xid.is_some() && link.settings.current().is_none() {
            Box::pin(link.settings()).await?;
        }
        let view = link.resource.undecided.view();
        let since = tx.reads.log.snapshot_start().unwrap_or_else(|| view.now());
        if view.peek(|view| view.may_have_shown(since, xid, || statement.plan().table_names())) == Some(true)
        {
            match Box::pin(prepare_for_undecided_rows(link, tx, statement)).await {
                Ok(wanted) => coverage = wanted,
                Err(error) => return Box::pin(fail_wait(link, tx, error)).await.map(ControlFlow::Break),
            }
        } else if !is_autocommit && is_known_serializable(link, &tx.reads) {
            coverage = Coverage::AllTables;
        }
    }

    // At SERIALIZABLE a read locks its rows, and so sees the latest ones.
    let view = link.resource.undecided.view();
    let uses_snapshot = !is_autocommit && coverage == Coverage::RestrictedTables;
    if uses_snapshot && !tx.reads.log.has_snapshot() {
        tx.reads.log.snapshot_begins(view);
    }
    let started = tx.reads.log.read_begins(view, xid, coverage, uses_snapshot);
    // The client of a global transaction may go on with another connection as soon as it has this reply.
    if xid.is_some() && is_autocommit {
        link.client.keep_tail();
    }
    Ok(ControlFlow::Continue(Some(RunningRead { started, is_autocommit })))
}

/// Whether the transaction is known to be SERIALIZABLE, without a query.
fn is_known_serializable(link: &Link, reads: &SpeculativeReads) -> bool {
    let is_default = reads.variables.as_ref().is_some_and(|variables| variables.level == "SERIALIZABLE");
    link.levels().is_serializable() || is_default && !link.levels().is_lowered()
}

/// The tables of the next read have undecided rows. Reads the variables for its examination, and at SERIALIZABLE waits for those rows.
async fn prepare_for_undecided_rows(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<Coverage, WaitError> {
    if tx.reads.log.is_full() {
        // Without a leader the reads stay in the log, and the commit tries again.
        if let Err(Unexamined::Stop(end)) = examine(link, &mut tx.reads, true).await {
            return Err(end.into());
        }
    }
    let is_autocommit = link.state.autocommits();
    if !SessionReader::before_statement(link, &mut tx.reads).is_serializable().await? || is_autocommit {
        return Ok(Coverage::RestrictedTables);
    }
    await_writers(link, tx, statement).await?;
    Ok(Coverage::AllTables)
}

/// Logs a read that has run, or the sources of a write. The dependencies of a global transaction are reported at once.
pub async fn after_statement(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    read: Option<RunningRead>,
) -> Result<(), End> {
    log_running_write(link, tx);
    let mut tail = Vec::new();
    if let Some(RunningRead { started, is_autocommit }) = read {
        tail = link.client.take_tail();
        if link.state.has_relayed_result() {
            if !is_autocommit && tx.reads.first_read.is_none() {
                tx.reads.first_read = Some(statement.sql.plan.clone());
            }
            let resource = link.resource.clone();
            let names = || statement.plan().table_names();
            tx.reads.log.read_ended(resource.undecided.view(), started, is_autocommit, names, || {
                logged(link, statement)
            });
        }
    }
    if tx.reads.log.has_unreported() {
        let resource = link.resource.clone();
        let SpeculativeReads { log, variables, first_read, .. } = &mut tx.reads;
        let mut reader =
            SessionReader { link, variables, first_read: first_read.as_deref(), may_query: false };
        Box::pin(log.report(&resource.undecided, &mut reader)).await?;
    }
    if !tail.is_empty() {
        link.client.write(&tail).await?;
    }
    Ok(())
}

fn log_running_write(link: &Link, tx: &mut Transaction) {
    if let Some((started, statement)) = tx.reads.running_write.take() {
        let plan = statement.sql.plan.clone();
        tx.reads.log.read_ended(
            link.resource.undecided.view(),
            started,
            false,
            || plan.table_names(),
            || Some(statement),
        );
    }
}

/// Call it when a write has reserved its rows. It waits for the rows that the write reads, and fails the transaction if one of its
/// reads has been undone by now. After `Break`, the client has an error.
pub async fn before_write(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<ControlFlow<()>, End> {
    let plan = statement.plan();
    let has_sources = plan.has_sources() && logs_reads(link, tx);
    if !has_sources && !tx.reads.log.concerns_write() {
        return Ok(ControlFlow::Continue(()));
    }
    Box::pin(prepare_write(link, tx, statement, has_sources)).await
}

async fn prepare_write(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    has_sources: bool,
) -> Result<ControlFlow<()>, End> {
    let plan = statement.plan();
    let resource = link.resource.clone();
    if has_sources {
        match await_writers(link, tx, statement).await {
            Ok(Access::Assumed) => {}
            // The statement will fail without reading anything.
            Ok(Access::Denied) => return Ok(ControlFlow::Continue(())),
            Err(error) => return fail_wait(link, tx, error).await.map(ControlFlow::Break),
        }
    }

    if plan.starts_with(&["UPDATE"])
        && tx.reads.log.may_be_saved(plan.table_names())
        && let Some(update) = logged(link, statement)
    {
        let SpeculativeReads { log, variables, .. } = &mut tx.reads;
        let mut reader = SessionReader { link, variables, first_read: None, may_query: true };
        log.note_save(&resource.undecided, &mut reader, &update, tx.binding.xid()).await?;
    }
    if let Check::Failed(failure) = check(link, tx, CommitCheck::Early, true).await? {
        let is_autocommit = link.state.autocommits();
        return fail(link, tx, failure, is_autocommit).await.map(ControlFlow::Break);
    }

    // InnoDB reads the other rows of a write with locks, and so sees the latest ones.
    if has_sources {
        let started =
            tx.reads.log.read_begins(resource.undecided.view(), tx.xid(), Coverage::AllTables, false);
        tx.reads.running_write = logged(link, statement).map(|statement| (started, statement));
    }
    Ok(ControlFlow::Continue(()))
}

/// Checks an autocommit write that has run. If the check fails, it must be rolled back.
pub async fn before_commit(link: &mut Link, tx: &mut Transaction) -> Result<Check, End> {
    log_running_write(link, tx);
    if !tx.reads.log.concerns_commit() {
        return Ok(Check::Passed);
    }
    Box::pin(check(link, tx, CommitCheck::Final, false)).await
}

/// Finds the undecided transactions whose changes the logged reads may have seen.
async fn examine(
    link: &mut Link,
    reads: &mut SpeculativeReads,
    may_query: bool,
) -> Result<(), Unexamined<End>> {
    let resource = link.resource.clone();
    let SpeculativeReads { log, variables, first_read, .. } = reads;
    let mut reader = SessionReader { link, variables, first_read: first_read.as_deref(), may_query };
    log.examine(&resource.undecided, &mut reader).await
}

/// Examines the logged reads, and then checks the transactions that they depend on.
async fn check(
    link: &mut Link,
    tx: &mut Transaction,
    when: CommitCheck,
    may_query: bool,
) -> Result<Check, End> {
    let xid = tx.xid();
    let checked = match examine(link, &mut tx.reads, may_query).await {
        Ok(()) => tx.reads.log.check(&mut link.lock_check(xid), when).await,
        Err(Unexamined::NoLeader(error)) => Err(Failure::Unchecked(error.into())),
        Err(Unexamined::Stop(end)) => return Err(end),
    };
    Ok(match checked {
        Ok(()) => Check::Passed,
        Err(failure) => Check::Failed(ClientError::dependency(xid, &failure)),
    })
}

/// Rolls the local transaction back, and sends the error. Unless the client takes it as `ended`, its later statements in a global
/// transaction get that error too.
async fn fail(
    link: &mut Link,
    tx: &mut Transaction,
    failure: ClientError,
    has_ended: bool,
) -> Result<(), End> {
    tx.reads.transaction_ended();
    if tx.binding.is_bound() {
        return tx.abort(link, failure, has_ended).await;
    }
    tx.abandon_writes(link).await?;
    link.fail(&failure).await
}

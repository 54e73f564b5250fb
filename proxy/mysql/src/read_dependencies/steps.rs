//! What a session does for its speculative reads before and after each statement.

use super::{
    reader::{SessionReader, logged},
    returned::described,
};
use crate::{
    link::{Check, End, Link},
    plan::{Keyed, Kind, Plan, Role, Sql},
    reserve::{WaitError, fail_wait, may_reserve},
    sql_prepare::{executed_sql, stays_within},
    statement::Statement,
    transaction::{Described, LoggedStatement, SpeculativeReads, Transaction},
};
use atone_proxy_io::{config::Isolation, net::Recording, wire::mysql::packet::HEADER};
use atone_proxy_txn::{
    ClientError, HasShape,
    isolation::table_uses::any_table,
    read_dependencies::{
        Access, Coverage, Exemption, ReadOutput, Reading, StartedRead, child_writers,
        steps::{self, CommitCheck, Halt},
    },
};
use std::{cell::LazyCell, collections::BTreeSet, ops::ControlFlow};

/// A plain read that is about to run.
pub(crate) struct RunningRead {
    started: StartedRead,
    is_autocommit: bool,
}

/// Whether a statement is a query, or a SET with one, that locks no rows.
fn is_plain_read(plan: &Plan) -> bool {
    plan.role() == Role::Read
        && !(plan.may_lock() && plan.facts().locks_rows)
        && plan.reading() == Reading::Returns
}

/// Whether a statement returns rows of queries whose text the proxy does not have.
fn runs_other_text(link: &Link, plan: &Plan) -> bool {
    plan.role() == Role::Write
        && !plan.is_write()
        && plan.starts_with(&["CALL", "EXECUTE"])
        && executed_sql(link, plan).is_none()
}

/// What a statement does with the rows that it reads without a lock. For an EXECUTE, the prepared text decides.
fn reading(link: &Link, tx: &Transaction, plan: &Plan) -> Reading {
    if !logs_reads(link, tx) {
        Reading::Exempt(Exemption::Unprotected)
    } else if runs_other_text(link, plan) {
        Reading::Returns
    } else {
        executed_sql(link, plan).map_or_else(|| plan.reading(), |executed| executed.plan.reading())
    }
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

/// Whether a statement may commit its transaction. The parts of a text with a write come here again, one by one.
fn may_commit(link: &Link, statement: &Statement) -> bool {
    let plan = statement.plan();
    if plan.may_be_multi_statement() && statement.sql.parts().is_some_and(|parts| parts.ranges.len() > 1) {
        return plan.role() != Role::Read && (plan.role() != Role::Write || !statement.sql.is_readable());
    }
    let is_one_write = plan.is_write() || stays_within(link, plan) && !plan.may_be_multi_statement();
    !is_one_write
        && matches!(plan.facts().kind, Kind::Commits(_) | Kind::Ddl(_) | Kind::Unparsed | Kind::XaEnd)
}

/// Whether the session's plain reads are logged now.
fn logs_reads(link: &Link, tx: &Transaction) -> bool {
    tx.reads.isolation.makes_dependencies()
        && (link.resource.checks_writes || tx.binding.joined().is_some())
        && link.resource.has_speculative_reads()
}

/// Checks the transaction if the statement may commit it, and begins the window of a plain read. After `Break`, the client has an
/// error, and the statement must not run.
pub(crate) async fn before_statement(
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
        return match reading(link, tx, plan) {
            Reading::Returns | Reading::Copies => begin_read(link, tx, statement).await,
            Reading::Exempt(_) => Ok(ControlFlow::Continue(None)),
        };
    }

    // A procedure may write first, and then commit.
    let role = plan.role();
    let only_reads = |executed: Sql| {
        executed.plan.role() == Role::Read && executed.plan.calls_no_stored_function(link.mysql.is_mariadb())
    };
    tx.reads.may_have_written |= role == Role::Write && !executed_sql(link, plan).is_some_and(only_reads);
    if tx.reads.log.concerns_commit(tx.xid())
        && may_commit(link, statement)
        && (tx.reads.may_have_written || tx.recorded() > 0)
        && link.state.aborted().is_none()
        && let Check::Failed(failure) =
            Box::pin(check_commit(SessionReader::before_statement(link, tx))).await?
    {
        // A COMMIT that fails ends its transaction.
        let has_ended = matches!(role, Role::Commit | Role::Begin);
        return Box::pin(fail(link, tx, failure.for_whole_transaction(), has_ended))
            .await
            .map(ControlFlow::Break);
    }
    if matches!(role, Role::Begin | Role::Commit | Role::Rollback) {
        tx.reads.transaction_ended();
    }
    if !tx.reads.log.has_snapshot() && may_take_snapshot(plan) {
        tx.reads.log.snapshot_begins(link.resource.undecided.view());
    }

    // A locking read may also return rows of tables that it does not lock. So may a text that begins with a write.
    let is_locking_read = role == Role::Read && plan.may_read_table() && plan.may_lock();
    let may_return = match reading(link, tx, plan) {
        Reading::Returns => true,
        Reading::Copies => plan.may_be_multi_statement(),
        Reading::Exempt(_) => false,
    };
    let mut read = None;
    if may_return {
        if tx.binding.joined().is_some() && link.settings.current().is_none() {
            Box::pin(link.settings()).await?;
        }
        read = Some(record_read(link, tx, Coverage::Loads, true));
    }
    if is_locking_read {
        tx.reads.log.guard_taken();
    }
    Ok(ControlFlow::Continue(read))
}

/// A multi-statement is about to be split. Each of its parts is then checked by itself.
pub(crate) fn before_parts(link: &mut Link, tx: &mut Transaction) {
    tx.reads.running_write = None;
    if let Some(recording) = link.client.take_recording() {
        tx.reads.recording = recording;
    }
}

async fn begin_read(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<ControlFlow<(), Option<RunningRead>>, End> {
    let xid = tx.binding.joined();
    let is_autocommit = link.state.autocommits();
    if xid.is_some() && link.settings.current().is_none() {
        Box::pin(link.settings()).await?;
    }
    let view = link.resource.undecided.view();
    let since = tx.reads.log.snapshot_start().unwrap_or_else(|| view.now());
    let may_meet_undecided =
        view.peek(|view| view.may_have_shown(since, xid, || statement.plan().table_names())) == Some(true);

    // An untagged read in autocommit needs nothing from the session before a later UPDATE.
    let mut coverage = Coverage::Loads;
    if may_meet_undecided && (xid.is_some() || !is_autocommit) {
        match Box::pin(prepare_for_undecided_rows(link, tx, statement)).await {
            Ok(wanted) => coverage = wanted,
            Err(halt) => return Box::pin(halt_statement(link, tx, halt)).await.map(ControlFlow::Break),
        }
    } else if !is_autocommit && is_known_serializable(link, &tx.reads) {
        coverage = Coverage::AllTables;
    }
    Ok(ControlFlow::Continue(Some(record_read(link, tx, coverage, may_meet_undecided))))
}

/// Begins the window of a read, and the recording of its reply.
fn record_read(
    link: &mut Link,
    tx: &mut Transaction,
    coverage: Coverage,
    may_meet_undecided: bool,
) -> RunningRead {
    let xid = tx.binding.joined();
    let is_autocommit = link.state.autocommits();
    // At SERIALIZABLE a read locks its rows, and so sees the latest ones.
    let view = link.resource.undecided.view();
    let uses_snapshot = !is_autocommit && coverage != Coverage::AllTables;
    if uses_snapshot && !tx.reads.log.has_snapshot() {
        tx.reads.log.snapshot_begins(view);
    }
    let started = tx.reads.log.read_begins(view, xid, coverage, uses_snapshot);
    let limit = if may_meet_undecided { Recording::LONG } else { Recording::SHORT };
    link.client.record(std::mem::take(&mut tx.reads.recording), limit);
    // The client of a global transaction may go on with another connection as soon as it has this reply.
    if xid.is_some() && (is_autocommit || may_meet_undecided) {
        link.client.keep_tail();
    }
    RunningRead { started, is_autocommit }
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
) -> Result<Coverage, Halt<WaitError>> {
    let is_autocommit = link.state.autocommits();
    let mut session = SessionReader::before_statement(link, tx);
    steps::make_room(&mut session).await.map_err(Halt::Stop)?;
    if !session.is_serializable().await.map_err(|end| Halt::Stop(end.into()))? || is_autocommit {
        return Ok(Coverage::Loads);
    }
    await_writers(link, tx, statement).await?;
    Ok(Coverage::AllTables)
}

async fn await_writers(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<Access, Halt<WaitError>> {
    if !may_reserve(link, tx) {
        return Ok(Access::Unknown);
    }
    let logged = logged(link, statement);
    steps::await_writers(&mut SessionReader::before_statement(link, tx), logged).await
}

/// Waits for the undecided children of the rows that a read has reserved, and is about to lock FOR UPDATE.
pub(crate) async fn await_children(
    link: &mut Link,
    tx: &mut Transaction,
    read: &Plan,
    tables: &[Keyed],
) -> Result<(), WaitError> {
    if tx.reads.isolation == Isolation::ReadUncommitted {
        return Ok(());
    }
    let undecided = &link.resource.undecided;
    let since = undecided.mark();
    let mut writers = BTreeSet::new();
    for (entry, _) in tables {
        writers.append(&mut child_writers(
            undecided,
            entry,
            tx.reservations.expected().exclusive.iter(),
            tx.xid(),
        ));
    }
    if writers.is_empty() {
        return Ok(());
    }
    let mut session = SessionReader::before_lock(link, tx, tables);
    Box::pin(steps::await_children(&mut session, writers, &read.shape().text, since))
        .await
        .map_err(wait_error)
}

/// Logs a read that has run, or the sources of a write. The dependencies of a global transaction are reported at once.
pub(crate) async fn after_statement(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    read: Option<RunningRead>,
) -> Result<(), End> {
    log_running_write(link, tx);
    let mut tail = Vec::new();
    if let Some(read) = read {
        tail = link.client.take_tail();
        // If the query was split, each of its reads has had a recording of its own.
        if let Some(mut recording) = link.client.take_recording() {
            log_read(link, tx, statement, &read, &recording);
            recording.clear();
            tx.reads.recording = recording;
        }
    }
    if tx.reads.log.has_unreported() {
        // After any other error, the reads have been reported as unchecked.
        if let Err(WaitError::End(end)) =
            Box::pin(steps::report(&mut SessionReader::after_statement(link, tx))).await.map_err(wait_error)
        {
            return Err(end);
        }
    }
    if !tail.is_empty() {
        link.client.write(&tail).await?;
    }
    Ok(())
}

fn log_read(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    read: &RunningRead,
    recording: &Recording,
) {
    let executed = executed_sql(link, statement.plan());
    let plan = executed.as_ref().map_or(statement.plan(), |executed| &executed.plan);
    let reply = recording.recorded();
    // After an error, the client may have had no right to the rows that it names.
    if reply.bytes().get(HEADER) == Some(&0xff) {
        return;
    }
    if !read.is_autocommit && tx.reads.first_read.is_none() {
        tx.reads.first_read = Some(executed.as_ref().unwrap_or(&statement.sql).plan.clone());
    }
    let resource = link.resource.clone();
    let capabilities = link.server.capabilities();
    let is_described = runs_other_text(link, statement.plan());
    let described = LazyCell::new(|| is_described.then(|| described(reply, capabilities)));
    let names = || described.as_ref().map_or_else(|| plan.table_names(), |described| &described.tables);
    let keep = || Some(LoggedStatement { described: described.clone(), ..logged(link, statement) });
    tx.reads.log.read_ended(
        resource.undecided.view(),
        read.started,
        tx.reads.isolation,
        ReadOutput::Reply(reply),
        names,
        keep,
    );
}

fn log_running_write(link: &Link, tx: &mut Transaction) {
    if let Some((started, statement)) = tx.reads.running_write.take() {
        let plan = statement.sql.plan.clone();
        let view = link.resource.undecided.view();
        tx.reads.log.read_ended(
            view,
            started,
            tx.reads.isolation,
            ReadOutput::Write,
            || plan.table_names(),
            || Some(statement),
        );
    }
}

/// Call it when a write has reserved its rows. It waits for the rows that the write reads, and fails the transaction if one of its
/// reads has been undone by now. After `Break`, the client has an error.
pub(crate) async fn before_write(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<ControlFlow<()>, End> {
    let has_sources = reading(link, tx, statement.plan()) == Reading::Copies;
    let update = if tx.reads.log.has_recent_reads() {
        Box::pin(possible_save(link, tx, statement)).await
    } else {
        None
    };
    if !has_sources && update.is_none() && !tx.reads.log.concerns_commit(tx.xid()) {
        return Ok(ControlFlow::Continue(()));
    }
    match Box::pin(prepare_write(link, tx, statement, update, has_sources)).await {
        Ok(()) => Ok(ControlFlow::Continue(())),
        Err(halt) => Box::pin(halt_statement(link, tx, halt)).await.map(ControlFlow::Break),
    }
}

/// A copy of a write, if it may save what one of the session's reads has returned.
async fn possible_save(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Option<LoggedStatement> {
    let plan = executed_sql(link, statement.plan())
        .map_or_else(|| statement.sql.plan.clone(), |executed| executed.plan);
    if !plan.may_assign() || !tx.reads.log.may_be_saved(any_table()) {
        return None;
    }
    let described =
        SessionReader::before_statement(link, tx).may_write_view(&plan).await.then(Described::any_table);
    (described.is_some() || tx.reads.log.may_be_saved(plan.table_names()))
        .then(|| LoggedStatement { described, ..logged(link, statement) })
}

async fn prepare_write(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    update: Option<LoggedStatement>,
    has_sources: bool,
) -> Result<(), Halt<WaitError>> {
    // A denied statement will fail without reading anything.
    if has_sources && await_writers(link, tx, statement).await? == Access::Denied {
        return Ok(());
    }
    steps::prepare_write(&mut SessionReader::before_statement(link, tx), update).await?;

    // InnoDB reads the other rows of a write with locks, and so sees the latest ones.
    if has_sources {
        let started =
            tx.reads.log.read_begins(link.resource.undecided.view(), tx.xid(), Coverage::AllTables, false);
        tx.reads.running_write = Some((started, logged(link, statement)));
    }
    Ok(())
}

/// Checks an autocommit write that has run. If the check fails, it must be rolled back.
pub(crate) async fn before_commit(link: &mut Link, tx: &mut Transaction) -> Result<Check, End> {
    log_running_write(link, tx);
    if !tx.reads.log.concerns_commit(tx.xid()) {
        return Ok(Check::Passed);
    }
    Box::pin(check_commit(SessionReader::after_statement(link, tx))).await
}

async fn check_commit(mut session: SessionReader<'_>) -> Result<Check, End> {
    match steps::check(&mut session, CommitCheck::Final).await.map_err(wait_error) {
        Ok(()) => Ok(Check::Passed),
        Err(WaitError::Stopped(failure)) => Ok(Check::Failed(failure)),
        Err(WaitError::Refused(refusal)) => Ok(Check::Failed(ClientError::reservation(None, &refusal))),
        Err(WaitError::End(end)) => Err(end),
    }
}

fn wait_error(halt: Halt<WaitError>) -> WaitError {
    match halt {
        Halt::Stop(error) => error,
        Halt::Stopped(stopped) => stopped.into(),
        Halt::RollBack(failure) => WaitError::Stopped(failure),
        Halt::Disconnect(error) => End::Broken(error).into(),
    }
}

/// Gives the client the error of a statement that must not run.
async fn halt_statement(link: &mut Link, tx: &mut Transaction, halt: Halt<WaitError>) -> Result<(), End> {
    if let Halt::RollBack(failure) = halt {
        let is_autocommit = link.state.autocommits();
        return fail(link, tx, failure, is_autocommit).await;
    }
    fail_wait(link, tx, wait_error(halt)).await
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

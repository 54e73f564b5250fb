//! What a session does for its speculative reads before a statement, before a commit, and at the end of a batch.

use super::{
    guards::{await_children, await_writers, isolation},
    reader::SessionReader,
};
use crate::{
    link::{End, Link, Stop},
    round_trip::{Place, send_statements},
    statement::{Execution, Statement},
    transaction::{BatchEnd, Transaction},
};
use atone_proxy_base::config::Isolation;
use atone_proxy_txn::{
    ClientError,
    isolation::speculative::{CommitCheck, Coverage, Failure, Unexamined},
};
use atone_undo_log::postgres::Class;

/// Whether the session's plain reads are logged at `read_speculative`.
pub fn logs_reads(link: &Link, txn: &Transaction) -> bool {
    let is_checked =
        link.settings.checks_writes || txn.binding.joined().is_some() && link.settings.fit.is_ok();
    is_checked && link.resource.has_speculative_reads()
}

/// Whether one of a statement's tables seems to have undecided rows of another transaction.
fn may_meet_undecided(link: &Link, txn: &Transaction, statement: &Statement) -> bool {
    let view = link.resource.undecided.view();
    let now = view.now();
    view.peek(|view| view.may_have_shown(now, txn.binding.joined(), || statement.plan.table_names()))
        == Some(true)
}

/// Whether a statement that could otherwise be relayed needs one of the steps here.
pub fn needs_interception(link: &Link, txn: &Transaction, statement: &Statement) -> bool {
    let traits = &statement.plan.traits;
    if traits.is_plain_read {
        let may_wait = txn.reads.may_be_serializable()
            && txn.reads.isolation() == Isolation::ReadSpeculative
            && may_meet_undecided(link, txn, statement);
        return may_wait || txn.reads.log.is_full() || traits.takes_transaction_locks;
    }
    let commits = || matches!(statement.class(), Class::Commit { .. }) || statement.prepares_transaction();
    traits.takes_transaction_locks || txn.reads.concerns_commit() && txn.unchecked.any() && commits()
}

/// Call it when a statement has reserved its rows, and is about to be queued. A guarded statement waits here. A write fails if one of
/// its transaction's reads has been undone by now. `may_have_set`: the session has mentioned `atone.isolation`.
pub async fn before_statement(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    may_have_set: bool,
) -> Result<(), Stop> {
    let statement = &execution.statement;
    if !link.can_run() || !logs_reads(link, txn) {
        return Ok(());
    }
    // A session that may have set the isolation reads it with each read, and before each write that has sources.
    let is_speculative = txn.reads.isolation() == Isolation::ReadSpeculative;
    match statement.class() {
        _ if statement.plan.traits.is_plain_read => {
            if !is_speculative && !may_have_set {
                return link.proceed();
            }
            let mut coverage = Coverage::RestrictedTables;
            if txn.reads.may_be_serializable() || txn.reads.log.is_full() {
                coverage = Box::pin(prepare_read(link, txn, execution, may_have_set)).await?;
            }
            txn.reads.read_queued(link.resource.undecided.view(), txn.binding.joined(), execution, coverage);
        }
        Class::Locking(Some(locking))
            if locking.exclusive && !locking.weak && locking.waits && !locking.skips =>
        {
            let has_others =
                link.resource.undecided.view().peek(|view| view.has_other_branches(txn.binding.xid()));
            if has_others == Some(true) {
                Box::pin(await_children(link, txn, execution, may_have_set)).await?;
            }
        }
        Class::Write(_) | Class::Counted(_) => {
            let has_sources = is_speculative && statement.plan.has_sources();
            if has_sources || txn.reads.log.concerns_write() {
                Box::pin(prepare_write(link, txn, execution, has_sources)).await?;
            }
        }
        _ => {}
    }
    link.proceed()
}

/// At SERIALIZABLE a read waits for the undecided rows that it would meet, and all its tables count.
async fn prepare_read(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    may_have_set: bool,
) -> Result<Coverage, Stop> {
    let place = Place::before_statement(link);
    if txn.reads.log.is_full() {
        // Without a leader the reads stay in the log, and the commit tries again.
        if let Err(Unexamined::Stop(stop)) = examine(link, txn, place).await {
            return Err(stop);
        }
    }
    if !txn.reads.may_be_serializable() {
        return Ok(Coverage::RestrictedTables);
    }
    if !may_meet_undecided(link, txn, &execution.statement) {
        return Ok(Coverage::AllTables);
    }
    if SessionReader::new(link, txn, place).level().await?.as_deref() != Some("serializable") {
        return Ok(Coverage::RestrictedTables);
    }
    if isolation(link, txn, place, may_have_set).await? == Isolation::ReadSpeculative {
        await_writers(link, txn, execution).await?;
    }
    Ok(Coverage::AllTables)
}

async fn prepare_write(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    has_sources: bool,
) -> Result<(), Stop> {
    let resource = link.resource.clone();
    let statement = &execution.statement;
    if has_sources && may_meet_undecided(link, txn, statement) {
        await_writers(link, txn, execution).await?;
    }

    let place = Place::before_statement(link);
    let xid = txn.binding.xid();
    if statement.starts_with(&["UPDATE"]) && txn.reads.log.may_be_saved(statement.plan.table_names()) {
        let mut log = std::mem::take(&mut txn.reads.log);
        let noted = log
            .note_save(&resource.undecided, &mut SessionReader::new(link, txn, place), execution, xid)
            .await;
        txn.reads.log = log;
        noted?;
    }
    check(link, txn, place, CommitCheck::Early).await?;

    if has_sources {
        txn.reads.read_queued(resource.undecided.view(), xid, execution, Coverage::AllTables);
    }
    Ok(())
}

/// Checks a transaction that is about to commit. After an error it must be rolled back.
pub async fn before_commit(link: &mut Link, txn: &mut Transaction) -> Result<(), Stop> {
    if !txn.reads.concerns_commit()
        || !link.can_run()
        || !(txn.writes.may_have_changed_rows() || txn.unchecked.any())
    {
        return Ok(());
    }
    Box::pin(async {
        send_statements(link, txn).await?;
        if link.skips() {
            return Ok(());
        }
        txn.reads.batch_answered(link.resource.undecided.view(), BatchEnd::InTransaction);
        check(link, txn, Place::after_statement(link), CommitCheck::Final).await
    })
    .await
}

/// Tells the coordinator of the undecided rows that a global transaction has read. The client must not have its ReadyForQuery yet.
pub async fn report_reads(link: &mut Link, txn: &mut Transaction) -> Result<(), End> {
    let resource = link.resource.clone();
    let place = Place::before_statement(link);
    let mut log = std::mem::take(&mut txn.reads.log);
    let mut reader = SessionReader::new(link, txn, place);
    let reported = log.report(&resource.undecided, &mut reader).await;
    let has_queried = reader.has_queried;
    txn.reads.log = log;
    // After any other error, the reads have been reported as unchecked.
    if let Err(Stop::End(end)) = reported {
        return Err(end);
    }
    if has_queried && place == Place::Block {
        // The server must see the session as idle again.
        let mut pipeline = link.pipeline.beside();
        pipeline.sync();
        Box::pin(link.run_own(&mut pipeline)).await?;
    }
    Ok(())
}

/// Finds the undecided transactions whose changes the logged reads may have seen.
async fn examine(link: &mut Link, txn: &mut Transaction, place: Place) -> Result<(), Unexamined<Stop>> {
    let resource = link.resource.clone();
    let mut log = std::mem::take(&mut txn.reads.log);
    let examined = log.examine(&resource.undecided, &mut SessionReader::new(link, txn, place)).await;
    txn.reads.log = log;
    examined
}

/// Examines the logged reads, and then checks the transactions that they depend on.
async fn check(link: &mut Link, txn: &mut Transaction, place: Place, when: CommitCheck) -> Result<(), Stop> {
    let checked = match examine(link, txn, place).await {
        Ok(()) => {
            let mut locks = txn.lock_check(link);
            txn.reads.log.check(&mut locks, when).await
        }
        Err(Unexamined::NoLeader(error)) => Err(Failure::Unchecked(error.into())),
        Err(Unexamined::Stop(stop)) => return Err(stop),
    };
    checked.map_err(|failure| ClientError::dependency(txn.binding.xid(), &failure).into())
}

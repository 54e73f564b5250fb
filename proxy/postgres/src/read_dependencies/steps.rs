//! What a session does for its speculative reads before a statement, before a commit, and at the end of a batch.

use super::{
    guards::{await_children, await_writers, isolation},
    reader::{SessionReader, logged, stop_of},
};
use crate::{
    link::{End, Link, Stop},
    round_trip::{Place, send_statements},
    statement::{Execution, Statement},
    transaction::{LoggedStatement, Transaction, lock_names},
};
use atone_proxy_txn::read_dependencies::{
    Coverage,
    steps::{self, CommitCheck},
};
use atone_undo_log::postgres::{Class, Counted};
use std::sync::Arc;

/// Whether the session's plain reads are logged, if its isolation makes dependencies.
pub(crate) fn logs_reads(link: &Link, txn: &Transaction) -> bool {
    let is_checked =
        link.settings.checks_writes || txn.binding.joined().is_some() && link.settings.fit.is_ok();
    is_checked && link.resource.has_speculative_reads()
}

/// Whether one of a statement's tables seems to have undecided rows of another transaction.
fn may_meet_undecided(link: &Link, txn: &Transaction, statement: &Statement) -> bool {
    let view = link.resource.undecided.view();
    let now = view.now();
    view.peek(|view| view.may_have_shown(now, txn.binding.joined(), || lock_names(link, statement)))
        == Some(true)
}

/// The read that a statement runs, if it is SQL's EXECUTE of one.
pub(crate) fn executed_read<'l>(link: &'l Link, statement: &Statement) -> Option<&'l Arc<Statement>> {
    let Class::Counted(Counted::Execute(name)) = statement.class() else { return None };
    link.statements.find(name.as_bytes()).filter(|_| link.statements.reads(name))
}

/// Whether a statement that could otherwise be relayed needs one of the steps here.
pub(crate) fn needs_interception(link: &Link, txn: &Transaction, statement: &Statement) -> bool {
    let traits = &statement.plan.traits;
    if traits.is_plain_read {
        let may_wait = txn.reads.may_be_serializable()
            && txn.reads.isolation().makes_dependencies()
            && may_meet_undecided(link, txn, statement);
        return may_wait || txn.reads.log.is_full() || traits.takes_transaction_locks;
    }
    let commits = || matches!(statement.class(), Class::Commit { .. }) || statement.prepares_transaction();
    traits.takes_transaction_locks || txn.reads.concerns_commit() && txn.unchecked.any() && commits()
}

/// Call it when a statement has reserved its rows, and is about to be queued. A guarded statement waits here. A write fails if one of
/// its transaction's reads has been undone by now. `may_have_set`: the session has mentioned `atone.isolation`.
pub(crate) async fn before_statement(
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
    let is_speculative = txn.reads.isolation().makes_dependencies();
    match statement.class() {
        _ if statement.plan.traits.is_plain_read => {
            if !is_speculative && !may_have_set {
                return link.proceed();
            }
            let mut coverage = Coverage::Loads;
            if txn.reads.may_be_serializable() || txn.reads.log.is_full() {
                coverage = Box::pin(prepare_read(link, txn, execution, may_have_set)).await?;
            }
            txn.reads.read_queued(link, txn.read_context(), execution, coverage);
        }
        Class::Locking(locking) => {
            let locks_parents = locking
                .as_ref()
                .is_some_and(|locking| locking.exclusive && !locking.weak && locking.waits && !locking.skips);
            if locks_parents
                && link.resource.undecided.view().peek(|view| view.has_other_branches(txn.binding.xid()))
                    == Some(true)
            {
                Box::pin(await_children(link, txn, execution, may_have_set)).await?;
            }
            if is_speculative
                && statement.plan.traits.reads_unlocked_tables
                && statement.starts_with(&["SELECT"])
            {
                txn.reads.read_queued(link, txn.read_context(), execution, Coverage::Loads);
            }
            txn.reads.log.guard_taken();
        }
        Class::Write(_) | Class::Counted(_) => {
            if let Some(read) = executed_read(link, statement) {
                if is_speculative {
                    txn.reads.read_queued(
                        link,
                        txn.read_context(),
                        &Execution::simple(read.clone()),
                        Coverage::Loads,
                    );
                }
                return link.proceed();
            }
            let has_sources = is_speculative && statement.plan.has_sources();
            let may_save = txn.reads.log.has_recent_reads()
                && statement.starts_with(&["UPDATE"])
                && txn.reads.log.may_be_saved(lock_names(link, statement));
            if has_sources || may_save || txn.reads.log.concerns_commit() {
                let update = may_save.then(|| logged(link, txn, execution));
                Box::pin(prepare_write(link, txn, execution, update, has_sources)).await?;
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
    steps::make_room(&mut SessionReader::new(link, txn, place)).await?;
    if !txn.reads.may_be_serializable() {
        return Ok(Coverage::Loads);
    }
    if !may_meet_undecided(link, txn, &execution.statement) {
        return Ok(Coverage::AllTables);
    }
    if SessionReader::new(link, txn, place).level().await?.as_deref() != Some("serializable") {
        return Ok(Coverage::Loads);
    }
    if isolation(link, txn, place, may_have_set).await?.makes_dependencies() {
        await_writers(link, txn, execution).await?;
    }
    Ok(Coverage::AllTables)
}

async fn prepare_write(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    update: Option<LoggedStatement>,
    has_sources: bool,
) -> Result<(), Stop> {
    if has_sources && may_meet_undecided(link, txn, &execution.statement) {
        await_writers(link, txn, execution).await?;
    }
    let place = Place::before_statement(link);
    steps::prepare_write(&mut SessionReader::new(link, txn, place), update).await.map_err(stop_of)?;
    if has_sources {
        txn.reads.read_queued(link, txn.read_context(), execution, Coverage::AllTables);
    }
    Ok(())
}

/// Checks a transaction that is about to commit. After an error it must be rolled back.
pub(crate) async fn before_commit(link: &mut Link, txn: &mut Transaction) -> Result<(), Stop> {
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
        txn.reads.batch_answered(link);
        let place = Place::after_statement(link);
        steps::check(&mut SessionReader::new(link, txn, place), CommitCheck::Final).await.map_err(stop_of)
    })
    .await
}

/// Tells the coordinator of the undecided rows that a global transaction has read. The client must not have its ReadyForQuery yet.
pub(crate) async fn report_reads(link: &mut Link, txn: &mut Transaction) -> Result<(), End> {
    let has_ended = !link.block.is_open() && !link.batch.survives_query() && !link.pipeline.is_unsynced();
    let place = if has_ended { Place::Idle } else { Place::before_statement(link) };
    let mut reader = SessionReader::new(link, txn, place);
    let reported = steps::report(&mut reader).await.map_err(stop_of);
    let has_queried = reader.has_queried();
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

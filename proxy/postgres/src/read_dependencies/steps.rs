//! What a session does for its speculative reads before a statement, before a commit, and at the end of a batch.

use super::{
    guards::{await_children, await_writers, isolation},
    reader::{SessionReader, logged, stop_of},
};
use crate::{
    link::{End, Link, Stop},
    round_trip::{Place, send_statements},
    statement::{Execution, Statement},
    transaction::{Transaction, lock_names},
};
use atone_proxy_txn::isolation::table_uses::any_table;
use atone_proxy_txn::read_dependencies::{
    Coverage, Exemption, Reading,
    steps::{self, CommitCheck},
};
use atone_undo_log::postgres::Class;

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

/// What a statement does with the rows that it reads without a lock.
pub(crate) fn reading(link: &Link, txn: &Transaction, statement: &Statement) -> Reading {
    if !txn.reads.isolation().makes_dependencies() || !logs_reads(link, txn) {
        return Reading::Exempt(Exemption::Unprotected);
    }
    statement.plan.reading()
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
    traits.takes_transaction_locks
        || txn.reads.concerns_commit(txn.binding.xid()) && txn.unchecked.any() && commits()
}

/// Every intercepted statement comes here when it has reserved its rows, and is about to be queued. A guarded statement waits here. A
/// write fails if one of its transaction's reads has been undone by now. `may_have_set`: the session has mentioned `atone.isolation`.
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
    let executed = link.executed_by(statement);
    let text = executed.as_ref().unwrap_or(execution);
    let is_plain_read = statement.plan.traits.is_plain_read;
    let reading = match statement.class() {
        _ if link.portals.unfetched(&execution.bind.portal).is_some() => {
            Reading::Exempt(Exemption::Continues)
        }
        // A session that may have set the isolation reads it with each read, and before each write that has sources.
        _ if is_plain_read && may_have_set => Reading::Returns,
        _ => reading(link, txn, &text.statement),
    };

    let mut coverage = if reading == Reading::Copies { Coverage::AllTables } else { Coverage::Loads };
    let needs_preparation = txn.reads.may_be_serializable() || txn.reads.log.is_full();
    match statement.class() {
        _ if is_plain_read && reading == Reading::Returns && needs_preparation => {
            coverage = Box::pin(prepare_read(link, txn, execution, may_have_set)).await?;
        }
        _ if is_plain_read => {}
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
        }
        Class::Write(_) | Class::Counted(_)
            if !text.statement.plan.traits.returns_table_rows && reading != Reading::Returns =>
        {
            let may_save = txn.reads.log.has_recent_reads() && text.statement.plan.traits.may_assign;
            if reading == Reading::Copies || may_save || txn.reads.log.concerns_commit(txn.binding.xid()) {
                Box::pin(prepare_write(link, txn, text, reading)).await?;
            }
        }
        _ if matches!(reading, Reading::Exempt(_)) => return Ok(()),
        _ => {}
    }
    match reading {
        Reading::Returns | Reading::Copies => txn.reads.read_queued(link, txn.read_context(), text, coverage),
        Reading::Exempt(_) => {}
    }
    if let Class::Locking(_) = statement.class() {
        txn.reads.log.guard_taken();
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
    reading: Reading,
) -> Result<(), Stop> {
    let statement = &execution.statement;
    if reading == Reading::Copies && may_meet_undecided(link, txn, statement) {
        await_writers(link, txn, execution).await?;
    }
    let place = Place::before_statement(link);
    let mut update = None;
    if statement.plan.traits.may_assign && txn.reads.log.may_be_saved(any_table()) {
        if SessionReader::new(link, txn, place).may_write_view(statement).await? {
            update = Some(logged(link, txn, execution).on_any_table());
        } else if txn.reads.log.may_be_saved(lock_names(link, statement)) {
            update = Some(logged(link, txn, execution));
        }
    }
    steps::prepare_write(&mut SessionReader::new(link, txn, place), update).await.map_err(stop_of)
}

/// Checks a transaction that is about to commit. After an error it must be rolled back.
pub(crate) async fn before_commit(link: &mut Link, txn: &mut Transaction) -> Result<(), Stop> {
    if !txn.reads.concerns_commit(txn.binding.xid())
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

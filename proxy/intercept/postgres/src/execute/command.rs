//! Runs the statements that change the state of the session or of its transaction, and follows their effects.
//!
//! `txn.targets` caches which table each name means in this session, so a statement that may change that must clear it. Messages
//! for the server are queued in `link.pipeline`, and `send` runs the queue. After an error the client's messages are skipped
//! until its Sync. `link.skips()` is then true, and `link.proceed()?` stops.
//!
//! `link.open` queues the messages that precede the client's Execute. `frame` is that Execute, which `pipeline.pass` queues. A
//! *block* is a transaction that began with BEGIN, and `admit_statement` fails if the proxy has aborted it. `chain` stands for
//! `AND CHAIN`.
//!
//! The *row counters* are the server's counts of changed rows for each table. The proxy compares them with an earlier reading,
//! the *baseline*, to find writes that it has not captured.

use super::{
    block::{begin_block, roll_back_to, run_commit, run_rollback, run_savepoint},
    session_objects::run_on_session_object,
    unchanged::admit_statement,
};
use crate::{
    link::{Expected, Link, Stop},
    round_trip::{check_counters, count_what_is_deferred, send},
    statement::{Command, Execution, Statement},
    transaction::Transaction,
};

/// Runs one such statement: a setting, a reset, transaction control, or DDL on a temporary object.
pub(crate) async fn run_command(
    link: &mut Link,
    txn: &mut Transaction,
    command: Command<'_>,
    execution: &Execution,
) -> Result<(), Stop> {
    let statement = &execution.statement;
    let frame = execution.frame();
    link.open(execution);
    admit_statement(link, statement)?;
    let ran = match command {
        Command::Setting => set(link, txn, statement, frame).await,
        Command::ResetAll => reset_all(link, txn, statement, frame).await,
        Command::DiscardAll => discard_all(link, txn, statement, frame).await,
        // DDL in a global transaction that seems to concern only a temporary object. If it may reach beyond the session, the
        // client gets `refusal`.
        Command::OnSessionObject(object, refusal) => {
            Box::pin(run_on_session_object(link, txn, object, refusal, execution)).await
        }
        Command::Begin => begin_block(link, frame),
        Command::Commit { chain } => run_commit(link, txn, frame, chain).await,
        Command::Rollback { chain } => run_rollback(link, txn, frame, chain).await,
        // A `COMMIT` or `ROLLBACK` outside a global transaction, in a session whose local writes are not checked for global
        // locks. The proxy has recorded no writes, so it only notes the end of the block.
        Command::End { chain } => {
            link.pipeline.pass(frame, Expected::Execute);
            link.block.ended(chain);
            Ok(())
        }
        Command::Savepoint(name) => {
            run_savepoint(link, txn, frame, |branch| branch.savepoint_nested(name.to_owned())).await
        }
        Command::Release(name) => run_savepoint(link, txn, frame, |branch| branch.release_nested(name)).await,
        Command::RollbackTo(name) => roll_back_to(link, txn, frame, name).await,
    };
    // Note the statement's effect on what names mean. That comes last, because the checks of a COMMIT still resolve names in its
    // transaction.
    txn.targets.statement_sent(&link.resource, statement, &execution.bind.values);
    ran
}

/// Runs a statement that changes a setting or the like, which may change what names mean.
async fn set(
    link: &mut Link,
    txn: &mut Transaction,
    statement: &Statement,
    frame: &[u8],
) -> Result<(), Stop> {
    // `SET CONSTRAINTS` fires deferred triggers, whose writes the server's row counters must show.
    count_what_is_deferred(link, txn).await;
    txn.targets.forget(statement);
    link.pipeline.pass(frame, Expected::Execute);

    // DEALLOCATE may drop the proxy's own prepared statements too, so the proxy forgets that it has prepared them.
    if statement.starts_with(&["DEALLOCATE"]) {
        send(link, txn).await?;
        link.statements.own.forget_all();
    }
    Ok(())
}

/// Runs `RESET ALL`.
async fn reset_all(
    link: &mut Link,
    txn: &mut Transaction,
    statement: &Statement,
    frame: &[u8],
) -> Result<(), Stop> {
    txn.targets.forget(statement);

    // The baseline of the row counters is stored in a setting, which this clears. So the counters are compared with the baseline
    // first, and `forget_within` drops it afterwards.
    check_counters(link, txn).await?;
    link.proceed()?;
    link.pipeline.pass(frame, Expected::Execute);
    send(link, txn).await?;
    txn.writes.counters.forget_within();
    // A pool sends `RESET ALL` before it reuses a connection. So if the client has no block and no uncommitted branch, it ends
    // the session's binding to its global transaction. That transaction itself continues.
    if !link.skips() && !link.block.is_explicit() && txn.writes.branch.is_none() {
        txn.binding.unbind();
    }
    Ok(())
}

/// Runs `DISCARD ALL`, which drops the prepared statements and portals, and ends the binding to a global transaction.
async fn discard_all(
    link: &mut Link,
    txn: &mut Transaction,
    statement: &Statement,
    frame: &[u8],
) -> Result<(), Stop> {
    txn.targets.forget(statement);
    link.pipeline.pass(frame, Expected::Execute);
    send(link, txn).await?;
    link.proceed()?;
    link.statements.discarded();
    link.portals.transaction_ended();
    txn.binding.unbind();
    Ok(())
}

//! Reads outside a global transaction that lock or write, and whose rows cannot be identified. The reply is buffered, and is sent
//! once the tables that they may reach have no undecided writer.
//!
//! An example is a SELECT of a stored function that has a `FOR UPDATE` inside. A `Reading` describes the read for its check: its
//! tables, and whether it locks rows, calls functions, or may be repeated. The check gives a `ReadVerdict`: the result `Stands`,
//! a writer of its rows was `Undone`, or the wait has `Failed`.
//!
//! A read's *reach* is the tables that it may write or lock. A *holder* is a global transaction that has a global lock in one of
//! them.
//!
//! `Rerun` is the statement's budget of further runs, and `spend` takes one from it. `run_unparsed` is the general route for a
//! statement of which only the names are known.

use super::{
    check::check_writes,
    commit::finish_relayed,
    unparsed::{Treat, is_locking_read, run_unparsed, skips_locked},
};
use crate::{
    capture::Attempt,
    error,
    isolation::Rerun,
    link::{BEGIN, Check, Command, End, HeldReply, Link, QueryResult, Relayed},
    reach::{SideEffect, reach_of, side_effect},
    settings::SETTING,
    sql_prepare::executed_sql,
    statement::Statement,
    transaction::{ReadVerdict, Reading, RowsRead, Transaction, WriteEntry, check_read, is_being_undone},
};
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::view::Window;
use atone_proxy_io::net::Packet;
use atone_proxy_isolation::writer_wait::RowLocks;
use atone_proxy_isolation::{
    BUFFER_LIMIT,
    lock_check::CheckError,
    server_wait::Stopped,
    table_uses::TableUses,
    writer_wait::{Finding, MissError},
};
use atone_sql::outline::Outline;

/// Runs a local locking read whose rows cannot be identified. It waits for every current lock holder in
/// the tables that it may reach.
pub(crate) async fn lock_by_table(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let command = &statement.command;

    // Two cases go to `run_unparsed`. Under LOCK TABLES, a BEGIN of the proxy would release the table locks, so the read is
    // checked before it runs. And a read with SKIP LOCKED must skip the holders' rows, and not wait for them.
    if link.state.tables_locked() {
        return run_unparsed(link, tx, statement, Treat::AsOpaque, rerun).await;
    }
    let reach = reach_of(link, statement).await?;
    if reach.is_nothing() {
        return link.relay(command).await.map(|_| Attempt::Answered);
    } else if skips_locked(link, &statement.sql).await {
        return run_unparsed(link, tx, statement, Treat::AsOpaque, rerun).await;
    }

    // The read may use any row of its reach.
    let reading = Reading {
        locks: true,
        // A parameter that was sent as long data is used up by the first run.
        repeats: !link.has_long_data(command),
        nowait: statement.plan().outline().is_ok_and(Outline::is_nowait),
        ..Reading::new(None, RowsRead::whole(reach))
    };
    if link.state.autocommits() {
        return checked_autocommit_read(link, tx, &reading, command, rerun).await;
    }
    read_and_await_holders(link, tx, &reading, command).await.map(|()| Attempt::Answered)
}

/// Runs a locking read of unknown rows in the client's transaction. Its reply is held until the current holders of global locks
/// in its tables have finished.
///
/// Later holders do not matter: the read keeps its row locks, so they cannot have changed its rows.
async fn read_and_await_holders(
    link: &mut Link,
    tx: &mut Transaction,
    reading: &Reading,
    command: &Command,
) -> Result<(), End> {
    let Some(HeldReply { relayed, frames: held, end }) =
        relay_buffered(link, tx, command, BegunBy::Client).await?
    else {
        return Ok(());
    };
    if !relayed.failed() {
        // The session has no xid, hence `None` in these calls: the locks of every global transaction count.
        let holders =
            Finding::of_holders(&link.resource.undecided, &TableUses::whole(reading.rows.reach()), None)
                .await;
        let wait = reading.lock_wait(link);
        match link.lock_check(None).await_writers(holders, wait).await {
            Ok(()) => {}
            Err(MissError::Lock(CheckError::Stopped(Stopped::Disconnected))) => return Err(End::Done),
            Err(error) => return stop_checked(link, tx, ClientError::miss(None, &error), false).await,
        }
    }
    link.client.write(&held).await?;
    end_read(link, tx, &relayed, &[], &end).await
}

/// One run of an autocommit read that may write or lock, in a transaction that can be rolled back. If a writer
/// is being undone, the read releases its row locks first and runs again afterwards.
pub(crate) async fn checked_autocommit_read(
    link: &mut Link,
    tx: &mut Transaction,
    reading: &Reading,
    command: &Command,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let answered = |()| Attempt::Answered;

    // Run the read in a transaction, and check it. The `window` is the period in which the read may take its snapshot. It starts
    // before the read, so the check covers every branch that had not been undone by then.
    let window = Window::since(link.resource.undecided.mark());
    if let QueryResult::Error(error) = link.server.query_one(BEGIN).await? {
        return link.send_reply(&error.payload).await.map(answered);
    }
    let Some(HeldReply { relayed, frames: held, end }) =
        relay_buffered(link, tx, command, BegunBy::Proxy).await?
    else {
        return Ok(Attempt::Answered);
    };
    let failed = relayed.failed();

    let mut checked = if failed && reading.locks {
        // A locking read that has failed gives the client no complete result. It gets the server's error without a check.
        ReadVerdict::Stands
    } else {
        // `RowLocks::Held` makes the check fail as soon as a writer's rollback is decided, because the undo may need this
        // transaction's row locks.
        check_read(link, reading, window, RowLocks::Held).await?
    };

    // The result stands. If the read calls functions, they may have written any table in its reach, which is checked before the
    // commit.
    if let ReadVerdict::Stands = checked {
        let calls = link.resource.checks_writes && reading.calls;
        let written = calls.then(|| WriteEntry::anything(reading.rows.reach().clone()));
        return finish_relayed(link, tx, written.as_slice(), held, &end, failed).await.map(answered);
    }

    link.roll_back().await?;

    // The check did not wait for an undo while the read held row locks. The ROLLBACK has released those, so it can wait now.
    if matches!(&checked, ReadVerdict::Failed(error) if is_being_undone(error)) {
        checked = check_read(link, reading, window, RowLocks::None).await?;
    }

    // The result is gone even if it now `Stands`, so the read must run again or fail.
    let failure = match checked {
        ReadVerdict::Stands | ReadVerdict::Undone(_) if reading.repeats && rerun.spend() => {
            return Ok(Attempt::Repeat);
        }
        ReadVerdict::Stands | ReadVerdict::Undone(_) => {
            let on_every_attempt = true;
            ClientError::undone(SETTING, on_every_attempt)
        }
        ReadVerdict::Failed(error) => reading.failure(&error),
    };
    let autocommit = true;
    stop_checked(link, tx, failure, autocommit).await.map(answered)
}

/// Who has begun the transaction in which a read runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BegunBy {
    Client,
    /// The status flags must hide the transaction from the client.
    Proxy,
}

/// Runs a read, and buffers its reply up to the final packet. `None`: that is too large, and the client has its error.
async fn relay_buffered(
    link: &mut Link,
    tx: &mut Transaction,
    command: &Command,
    begun_by: BegunBy,
) -> Result<Option<HeldReply>, End> {
    link.client.buffer_up_to(BUFFER_LIMIT);
    let run = link.relay_but_end(command, begun_by == BegunBy::Proxy).await;
    let held = link.client.release_whole();
    let (relayed, end) = run?;

    // The read may have replaced the value of `FOUND_ROWS()` that the proxy has saved.
    link.note_counts(command, relayed.failed());
    if let Err(overflow) = held {
        // `false` asks for a rollback. An autocommit read needs it too, because the proxy's transaction is still open.
        stop_checked(link, tx, ClientError::result_too_large(overflow, Some(SETTING)), false).await?;
    }
    Ok(held.ok().map(|frames| HeldReply { frames, relayed, end }))
}

/// Fails a statement whose buffered reply is dropped, and rolls its transaction back. `autocommit` says that the statement was a
/// transaction of its own which has ended already, so that only the error is sent.
pub(crate) async fn stop_checked(
    link: &mut Link,
    tx: &mut Transaction,
    failure: ClientError,
    autocommit: bool,
) -> Result<(), End> {
    link.diagnostics.statement_discarded();
    if autocommit {
        link.fail(&failure).await
    } else {
        tx.fail_local(link, &failure.for_whole_transaction()).await
    }
}

/// Finishes a read in a transaction that stays open, by sending `end`, the reply's last packet. `more` describes rows that must
/// first be free of global locks. If that check fails, the transaction is rolled back, and an error replaces `end`.
pub(crate) async fn end_read(
    link: &mut Link,
    tx: &mut Transaction,
    relayed: &Relayed,
    more: &[WriteEntry],
    end: &Packet,
) -> Result<(), End> {
    if let Some(status) = relayed.outcome.status {
        link.state.server_replied(status);
    }
    if let Check::Failed(failure) = check_writes(link, more).await? {
        tx.abandon_writes(link).await?;
        return Ok(link.client.send(&error::payload(&failure.for_whole_transaction()), end.sequence).await?);
    }
    if let Some(code) = relayed.outcome.error {
        link.state.statement_failed(code);
    }

    // For `session_track_transaction_info`: the client has now read by itself, so that flag is no longer hidden as the proxy's.
    link.server.tracked.read();
    link.send_last_packet(&end.payload, end.sequence).await
}

/// Runs a statement that the proxy does not analyse. It may still be a locking read.
pub(crate) async fn run_unanalysed(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    if is_locking_read(link, &statement.sql).await? {
        return lock_by_table(link, tx, statement, rerun).await;
    }
    // The EXECUTE of a plain read writes nothing, so its transaction has nothing to check at its commit.
    if let Some(executed) = executed_sql(link, statement.plan())
        && executed.plan.is_plain_read()
        && side_effect(link, &executed).await? == SideEffect::Nothing
    {
        return tx.relay(link, &statement.command).await.map(|_| Attempt::Answered);
    }
    run_unparsed(link, tx, statement, Treat::AsOpaque, rerun).await
}

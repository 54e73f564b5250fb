//! Reads outside a global transaction that may lock or write. A locking read waits until its rows have no global lock.
//!
//! The usual way is by key: the read waits for its rows, a key query locks and identifies them (`crate::isolation`), and then the
//! client gets its result. A read whose rows cannot be identified is checked *by table*: it waits for all holders of global locks
//! in its tables (`super::opaque_read`).
//!
//! A read may need several runs. Each returns an `Attempt`: `Answered` if the client has its reply or its error, and `Repeat` if
//! the read must run again. `Rerun` has what it keeps from run to run.

use super::{
    commit::finish_relayed,
    opaque_read::{end_read, lock_by_table},
    unparsed::{Treat, run_unparsed},
};
use crate::{
    capture::Attempt,
    isolation::{
        LockFailure, Locked, LockedRows, NoRead, OtherRows, Read, Rerun, SentRows, analyze_read,
        found_others, lock_and_wait, reserve_read, send_locked_rows,
    },
    link::{End, Link, report_failure},
    reach::{SideEffect, side_effect},
    reserve::Reserved,
    statement::Statement,
    transaction::{Trace, Transaction, WriteEntry},
};
use atone_proxy_database::Reach;
use atone_proxy_io::wire::mysql::reply::OkPacket;
use atone_sql::mysql::analyze::Locks;

/// Runs a read. Its `SideEffect` says whether a stored function or view in it may write rows, may lock rows, or does neither.
pub(crate) async fn read_in_local(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    // A read that may write is checked by the tables that it may reach.
    match side_effect(link, &statement.sql).await? {
        SideEffect::Writes => Box::pin(run_unparsed(link, tx, statement, Treat::AsOpaque, rerun)).await,
        SideEffect::Locks => Box::pin(lock_by_table(link, tx, statement, rerun)).await,
        SideEffect::Nothing if statement.plan().may_lock() => {
            Box::pin(lock_in_local(link, tx, statement, rerun)).await
        }
        SideEffect::Nothing => tx.relay(link, &statement.command).await.map(|_| Attempt::Answered),
    }
}

/// One run of a locking read. It is only relayed if it reads no known table.
pub(crate) async fn lock_in_local(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let command = &statement.command;

    // The text only looks like a locking read, and certainly locks nothing.
    if statement.plan().is_surely_free() {
        return tx.relay(link, command).await.map(|_| Attempt::Answered);
    }

    // The proxy's BEGIN would release table locks, and a client that tracks its transaction's state would see the key query.
    if link.state.tables_locked() || link.state.is_tracked() {
        return Box::pin(lock_by_table(link, tx, statement, rerun)).await;
    }

    // Under the session's real settings, the text may turn out to have no locking clause.
    let settings = link.settings().await?;
    if *link.frontend.plans.in_utf8(&statement.sql, &settings).plan.locks() == Locks::None {
        return tx.relay(link, command).await.map(|_| Attempt::Answered);
    }

    // Find the keys that it locks. A read whose keys are unclear is checked by table. The `None` says that there is no xid.
    let read = match analyze_read(link, None, statement, &settings).await {
        Ok(read) => read,
        Err(NoRead::NoTable) => return tx.relay(link, command).await.map(|_| Attempt::Answered),
        Err(NoRead::Unclear) => return Box::pin(lock_by_table(link, tx, statement, rerun)).await,
    };

    // Wait for its rows. After `Refused`, the client has got its error.
    let reserved = reserve_read(link, tx, &read, &settings).await?;
    if reserved == Reserved::Refused {
        return Ok(Attempt::Answered);
    }

    // Two kinds of read are checked by table, because a key query cannot identify their rows. One has a table without a usable
    // key. The other *drifts*: its rows depend on the clock or on a subquery. With SKIP LOCKED or LIMIT, a drifting read is
    // restricted to the rows of its key query instead.
    if !read.plan.keyless.is_empty() || read.only_drifts() {
        return Box::pin(lock_by_table(link, tx, statement, rerun)).await;
    }
    let autocommit = link.state.autocommits();

    // Lock the rows, and check them for global locks.
    let max_rows = None;
    match lock_and_wait(link, tx, &read, reserved, max_rows, rerun).await {
        Ok(Locked::Rows(taken)) if !read.is_left_to_the_server(&taken) => {
            return_rows(link, tx, &read, taken, autocommit).await?;
        }
        Ok(Locked::RunAgain) => return Ok(Attempt::Repeat),
        Err(LockFailure::End(end)) => return Err(end),
        // The `None` says that the statement's warnings have not been fetched.
        Err(LockFailure::Server(error)) => report_failure(link, error, None, autocommit).await?,
        Err(LockFailure::Refused(failure)) => {
            let failure = if autocommit { failure } else { failure.for_whole_transaction() };
            tx.fail_local(link, &failure).await?;
        }
        // The key query has failed, or the read is an unordered join with LIMIT, which may choose other rows than the key query
        // did. The proxy does not restrict such a join to the key query's rows, because that could change the client's result.
        Ok(Locked::Rows(_)) | Err(LockFailure::Unreadable(_)) => {
            if autocommit {
                link.roll_back().await?;
            }
            return Box::pin(lock_by_table(link, tx, statement, rerun)).await;
        }
    }
    Ok(Attempt::Answered)
}

/// Gives the client its reply. Rows that the read returns beyond the locked ones are checked by table.
async fn return_rows(
    link: &mut Link,
    tx: &mut Transaction,
    read: &Read<'_>,
    mut taken: LockedRows,
    autocommit: bool,
) -> Result<(), End> {
    // Send all of the reply but its last packet, `end`. That waits for the checks below, so that an error can take its place.
    let SentRows { relayed, end, run } = send_locked_rows(link, read, &mut taken, autocommit).await?;
    let failed = relayed.failed();
    let warned = has_warnings(&end.payload, link.server.deprecates_eof());

    // Find out whether the read has returned rows that the key query did not lock. A `plain` read has no aggregation, so each of
    // its result rows is a table row or a join match.
    let others = if failed {
        OtherRows::None
    } else if warned && !read.plan.locking.plain {
        // For a read that is not `plain`, `found_others` may need a second key query, which would clear the read's warnings. For
        // a `plain` one, it can usually just compare the numbers of rows.
        OtherRows::Possible
    } else {
        found_others(link, read, &relayed, &taken, run).await?
    };
    let others = match others {
        OtherRows::None => false,
        OtherRows::Possible => true,
        OtherRows::QueryFailed(error) => {
            // The rows were already sent, so the error ends the result set.
            link.client.send(&error.payload, end.sequence).await?;
            if autocommit {
                link.roll_back().await?;
            } else {
                link.state.statement_failed(error.code);
            }
            return Ok(());
        }
    };

    // If it may have returned other rows, the lock check gets the same entry as for a write of unknown rows in its tables. The
    // check then looks for undecided rows on which this session has a lock of the strength `trace`.
    let trace = if read.plan.locking.exclusive { Trace::ExclusiveLocks } else { Trace::AnyLocks };
    let more = others.then(|| WriteEntry::Unknown(Reach::only(read.names()), trace));
    if autocommit {
        if !failed {
            // Save the value for the client's FOUND_ROWS(), which the proxy's queries would change.
            link.server.found.client_found(relayed.rows);
        }

        // Check, and commit the proxy's transaction. The empty vector says that no rows are still buffered.
        return finish_relayed(link, tx, more.as_slice(), Vec::new(), &end, failed).await;
    }
    end_read(link, tx, &relayed, more.as_slice(), &end).await
}

/// Whether a reply's final packet reports warnings. The old EOF packet has their number in bytes 1 and 2.
fn has_warnings(end: &[u8], deprecate_eof: bool) -> bool {
    match deprecate_eof {
        true => OkPacket::read(end).is_none_or(|ok| ok.warnings > 0),
        false => end.get(1..3) != Some(&[0, 0]),
    }
}

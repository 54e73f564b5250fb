//! Reads in a global transaction. A locking read takes global locks on its rows.
//!
//! The steps of a locking read are in `isolation::locked_rows`. The proxy first locks the rows with a *key query* of its own, and
//! checks them for global locks. Then it runs the client's read, and verifies that this has returned the same rows. The branch
//! records their keys, and phase one takes the global locks.
//!
//! A table is *excluded* if the setting `exclude_tables` leaves it unprotected. A statement's *reach* is the tables that it may
//! write or lock. `Rerun` is the state of the statement's runs, and `Attempt::Repeat` asks the caller for another run.

use super::{
    call::relay_call,
    commit::commit_relayed,
    uncaptured::{run_in_xa, runs_uncaptured},
};
use crate::{
    capture::Attempt,
    error,
    isolation::{
        LockFailure, Locked, LockedRows, NoRead, OtherRows, Read, Rerun, SentRows, analyze_read,
        found_others, lock_and_wait, reserve_read, send_locked_rows,
    },
    link::{Diagnostics, End, Link, NO_ROWS},
    plan::{Calls, Scope, no_plan_error},
    reach::reach_of,
    reserve::Reserved,
    settings::Settings,
    statement::Statement,
    transaction::{Branch, Transaction, keep_image},
};
use atone_proxy_branch::{Change, ClientError};
use atone_proxy_config::Mode;
use atone_proxy_database::{Reach, Tables};
use atone_proxy_io::wire::mysql::reply::OkPacket;
use atone_proxy_isolation::lock_check::LockRequest;
use std::collections::BTreeSet;

const UNCLEAR: &str = "a locking read whose rows cannot be determined (lock them first, by SELECT … FROM one table … FOR UPDATE)";

/// Runs a read, unless it calls a function that may write a protected table. `locks` says that it has FOR UPDATE or FOR SHARE.
pub(crate) async fn read_in_global(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    locks: bool,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let settings = link.settings().await?;

    // On its first run, a locking read is listed among the branch's statements for operators.
    if locks && rerun.begin() {
        tx.show_statement(statement.plan());
    }
    let mut planner = link.frontend.planner(&settings, Scope::Global);

    // A plain read may call routines that write only excluded tables. A locking read may not, because its condition also runs in
    // the key query, which would repeat their writes. Nor may a read that was prepared under other settings (`reads_as` is
    // false), since it calls the functions of the schema that it was prepared in.
    if !locks && link.reads_as(&statement.command, &settings) {
        planner.accept_routines(&link.resource.rules);
    }

    // Check the functions that the read may call. `&[]` says that it calls no procedures.
    let allowed = planner.check_calls(statement.plan().names(), &[]).await;
    match allowed.map_err(no_plan_error) {
        Ok(Calls::MayWriteExcluded) => Box::pin(relay_call(link, tx, statement)).await?,
        // An XA branch keeps its row locks until the decision, so it needs no global ones. With `mode = "auto"`, an open XA
        // transaction may still commit at once as an ordinary branch, so the next arm takes them.
        Ok(Calls::OnlyRead)
            if locks && link.resource.backend.mode() == Mode::Xa && link.server.xa().is_some() =>
        {
            run_in_xa(link, tx, statement).await?;
        }
        Ok(Calls::OnlyRead) if locks => {
            // Cut off the statement's final semicolon and what follows it. Even a comment after that semicolon would make the
            // server send a second result.
            let unterminated = statement.unterminated().filter(|_| statement.plan().may_be_multi_statement());
            let unterminated = unterminated
                .and_then(|command| Some(Statement::derived(command.clone(), link.sql_of(&command)?)));
            return lock_and_read(link, tx, unterminated.as_ref().unwrap_or(statement), &settings, rerun)
                .await;
        }
        Ok(Calls::OnlyRead) => drop(tx.relay(link, &statement.command).await?),
        // The read is refused, but the database's `mode` lets such a statement run in an XA branch, which needs no undo.
        Err(why) if runs_uncaptured(&link.resource, &why) => run_in_xa(link, tx, statement).await?,
        Err(why) => link.fail(&why).await?,
    }
    Ok(Attempt::Answered)
}

/// One run of a locking read in a global transaction.
async fn lock_and_read(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    settings: &Settings,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let answered = |()| Attempt::Answered;
    let autocommit = link.state.autocommits();
    let read = match analyze_read(link, tx.xid(), statement, settings).await {
        Ok(read) => read,
        // The read names no table of the catalog, so it reads a temporary one, which needs no global lock.
        Err(NoRead::NoTable) => return tx.relay(link, &statement.command).await.map(|_| Attempt::Answered),
        Err(NoRead::Unclear) => return link.unsupported(UNCLEAR).await.map(answered),
    };
    if !read.plan.keyless.is_empty() {
        return Box::pin(read_unprotected(link, tx, statement, &read.plan.keyless)).await.map(answered);
    }

    // Wait for its rows, and lock them. Its tables are enlisted first, so that local writes to them are checked for global locks.
    for (entry, _) in read.tables() {
        link.resource.enlist(&entry.name).await;
    }
    let reserved = reserve_read(link, tx, &read, settings).await?;
    if reserved == Reserved::Refused {
        return Ok(Attempt::Answered);
    }
    let max_rows = link.resource.max_rows.saturating_sub(tx.branch.as_ref().map_or(0, Branch::rows));
    match lock_and_wait(link, tx, &read, reserved, Some(max_rows), rerun).await {
        Ok(Locked::Rows(taken)) => return_rows(link, tx, &read, taken, autocommit).await?,
        Ok(Locked::RunAgain) => return Ok(Attempt::Repeat),
        Err(LockFailure::End(end)) => return Err(end),
        Err(LockFailure::Server(error)) => tx.report_server_error(link, error, autocommit).await?,
        Err(LockFailure::Refused(failure)) => tx.abort(link, failure, autocommit).await?,
        Err(LockFailure::Unreadable(why)) => {
            if autocommit {
                tx.roll_back(link).await?;
            }
            link.unsupported(&format!("a locking read whose keys cannot be queried ({why})")).await?;
        }
    }
    Ok(Attempt::Answered)
}

/// Runs a locking read that names tables which cannot be protected, for example because they have no key. `keyless` has their
/// names. Their rows get no global locks. The read is refused if it reaches any other table. In a `Reach`, the tables that a read
/// locks count as `written`.
async fn read_unprotected(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    keyless: &BTreeSet<String>,
) -> Result<(), End> {
    let autocommit = link.state.autocommits();
    let tables = match reach_of(link, statement).await? {
        Reach::Tables(tables) if tables.written.is_subset(keyless) => tables.written,
        Reach::Tables(_) | Reach::Everything => {
            return link
                .unsupported("a locking read of a view, or of tables that cannot all be protected,")
                .await;
        }
    };
    // These tables may still have global locks from a time when they could be protected, so the read waits for those.
    match link.await_free(tx.xid(), LockRequest::tables(Tables::only(tables))).await {
        Ok(()) => tx.relay(link, &statement.command).await.map(drop),
        Err(failure) => tx.abort(link, failure, autocommit).await,
    }
}

/// Adds the `taken` rows, which are locked and checked, to the branch, and gives the client its reply. In autocommit, phase one
/// comes first.
async fn return_rows(
    link: &mut Link,
    tx: &mut Transaction,
    read: &Read<'_>,
    mut taken: LockedRows,
    autocommit: bool,
) -> Result<(), End> {
    // A read-only transaction cannot insert an undo record, so it has no branch. Its rows have been checked, but get no global
    // locks. Only their row locks protect them, until the local transaction ends.
    let kept = if !link.state.read_only() { taken.rows.as_slice() } else { &[] };
    for (entry, row) in kept {
        let branch = tx.branch.get_or_insert_with(|| Branch::new(atone_proxy_io::ids::branch()));
        let table = branch.table(entry);
        let key = row.key.clone();
        let shared = !read.plan.locking.exclusive;
        branch.changes.push(Change::Locked { table, key, shared });

        // If the read has taken its row's whole image, a later write of the row needs no image query.
        if let Some(image) = taken.image.take() {
            keep_image(branch, table, image);
        }
    }

    // Run the read, unless it has locked the rows itself and `taken` has its reply. All of the reply is sent but `end`, its last
    // packet. In autocommit the rows are buffered in `held` instead, because phase one may still fail. Only the memory budget
    // limits that buffer.
    if autocommit {
        link.client.buffer_up_to(usize::MAX);
    }
    let given = send_locked_rows(link, read, &mut taken, autocommit).await;
    let held = if autocommit { link.client.release_whole() } else { Ok(Vec::new()) };
    let SentRows { relayed, end, run } = given?;
    let Ok(held) = held else { return tx.abort(link, ClientError::out_of_memory(), autocommit).await };

    // Fail if the read has returned other rows than those that were locked and checked.
    if relayed.outcome.error.is_none()
        && !matches!(found_others(link, read, &relayed, &taken, run).await?, OtherRows::None)
    {
        let failure = other_rows_error(link, read, taken.count, relayed.rows);
        if !autocommit {
            // The rows were already sent, so the error ends the result set.
            tx.roll_back(link).await?;
            link.state.transaction_aborted(failure.clone());
            let payload = link.error_payload(&failure);
            return Ok(link.client.send(&payload, end.sequence).await?);
        }
        return tx.abort(link, failure, autocommit).await;
    }

    // In an explicit transaction, the last packet completes the reply. `tracked` is the transaction state that a client with
    // `session_track_transaction_info` sees, and it learns here that the client has read a result set.
    if !autocommit {
        if let Some(status) = relayed.outcome.status {
            link.state.server_replied(status);
        }
        link.server.tracked.read();
        link.send_last_packet(&end.payload, end.sequence).await?;
        return match relayed.outcome.error {
            Some(code) => tx.check_after_error(link, code).await,
            None => Ok(()),
        };
    }

    // In autocommit, save the read's warnings and run phase one. Its COMMIT would clear them. The query for them is skipped only
    // if an OK packet has ended the rows and counts none.
    let has_ok = !relayed.failed() && link.server.deprecates_eof();
    let warned = !has_ok || OkPacket::read(&end.payload).is_none_or(|ok| ok.warnings > 0);
    let diagnostics = Diagnostics::keep(&mut link.server, NO_ROWS, warned).await?;
    let branch = tx.branch.take().filter(|branch| !branch.changes.is_empty());
    commit_relayed(link, tx, branch, diagnostics, &relayed, Some(held), end).await
}

/// The error for a read that may have returned other rows than the key query has locked.
///
/// The key query has literals where the client's read has parameters, and the server may convert the two differently. That must
/// be the cause if the read misses rows, since no other session can have changed the locked ones. No retry helps then, so it gets
/// an error of its own.
fn other_rows_error(link: &mut Link, read: &Read<'_>, locked_rows: u64, returned_rows: u64) -> ClientError {
    let parameters = link.params_of(&read.statement.command).unwrap_or_default();
    let may_be_converted = !parameters.iter().all(|parameter| parameter.compares_as_its_literal());

    // A read may also choose other rows by itself: with the time or a subquery (`drifts`), with SKIP LOCKED, or with LIMIT.
    let locking = &read.plan.locking;
    let may_choose_other_rows = locking.drifts || locking.skips || locking.limit.is_some();
    let table = read.first();
    if returned_rows < locked_rows && may_be_converted && !may_choose_other_rows {
        error::converted_value(&table)
    } else {
        error::rows_changed(&table, locked_rows, returned_rows)
    }
}

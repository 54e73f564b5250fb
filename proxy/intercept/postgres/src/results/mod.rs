//! Adds what a round trip has returned to the record of the local transaction's writes (`txn.writes`), before the client gets any
//! of it.
//!
//! The replies come in a fixed order: the baseline of the row counters, the rows of each captured statement, and the final
//! counts. A write's rows become images (`rows`) or keys (`keys`), and a locking read's are checked for global locks
//! (`locked_rows`). The counts then show whether anything else has changed (`counts`), and `missed_rows` looks for rows that an
//! undecided change has hidden from a statement. A failure at any step replaces the statement's buffered result with an error.
//!
//! The *row counters* are the server's counts of changed rows for each table (`transaction::counters`), and a *baseline* is a
//! reading of them with which later ones are compared. A *probe* is a small query that confirms which table a name has meant, and
//! a *stamp* does so from within a statement's own rows (`prediction`). The answer of either is a `Sighting`.
//!
//! A `Rejection` is an error of the proxy, with the offset from which it replaces the buffered reply. A captured row's `target`
//! is the OID of the table that its statement has named.

mod counts;
mod errors;
mod keys;
mod locked_rows;
pub(crate) mod missed_rows;
mod prediction;
mod rejection;
mod returned;
mod rows;
mod temporary_tables;

use super::{
    link::{CapturedRow, CompletedWrite, End, Held, Link, RunResult},
    statement::is_counter_update,
    transaction::{
        AFTER_ERROR, BaselineRequest, Confirmation, ConfirmedBy, MissedRows, PendingCheck, Running,
        Transaction,
    },
};
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_io::wire::postgres::{Fault, Rows};
use atone_sql::postgres::{Class, Locking, Verb, Write};
use counts::{compare_counts, set_baseline};
use errors::explain_error;
use keys::record_keys;
pub(crate) use locked_rows::LockedRows;
use locked_rows::check_locked_rows;
use prediction::{Sighting, is_probe_result, mispredicted};
pub(crate) use prediction::{only_locks, predicted_table, queue_confirmation};
use rejection::{AFTER_RESULTS, Rejection};
use returned::Returned;
pub(crate) use returned::keys_of;
use rows::record_rows;
use std::collections::VecDeque;

/// What a round trip leaves for the stage that has started it.
#[derive(Default)]
pub(crate) struct Outcome {
    /// The buffered reply of a read that is checked for undecided changes before the client gets it.
    pub held: Held,
    /// The globally locked rows that a read has met, if it can run again. Its result is not in the reply.
    pub locked: Option<LockedRows>,
}

/// Records `ran`, which is what the server has returned for the queued messages. After an error, the client's messages are
/// skipped until its next Sync.
pub(crate) async fn record_results(
    link: &mut Link,
    txn: &mut Transaction,
    mut ran: RunResult,
) -> Result<Outcome, End> {
    // `running` has the queued writes and locking reads, in order. `before_queue` is the moment before the first queued
    // statement that may store rows. After a key error, it shows whether a branch has been undone meanwhile.
    let running = std::mem::take(&mut txn.writes.running);
    let before_queue = txn.writes.before_queue.take();
    note_replies(link, &running, &mut ran);

    // `ran.kept` has the results of the proxy's own queries: probes of table names, and readings of the row counters. The first
    // readings answer the queued requests for `baselines`.
    let baselines = txn.writes.counters.answered();
    let (probes, counts): (Vec<_>, Vec<_>) =
        std::mem::take(&mut ran.kept).into_iter().partition(is_probe_result);
    let mut counts = counts.into_iter();
    for (request, rows) in baselines.iter().zip(&mut counts) {
        if let Err(error) = set_baseline(link, txn, request, &rows)
            && ran.error.is_none()
        {
            txn.writes.to_check.clear();
            return reject(link, txn, Rejection::after_results(error)).await;
        }
    }

    // Record the rows of each statement that has completed, even if a later one has failed.
    let captured = capture_rows(link, txn, &running, &baselines, &mut ran, probes).await;
    // `to_check` has the statements that must be checked for missed rows. `drain` lets the list keep its memory for the next
    // statement.
    let to_check = txn.writes.to_check.drain(..);
    let to_check =
        Vec::from_iter(to_check.filter(|pending| missed_rows::is_needed(pending, &ran.completions)));
    let locked = match captured {
        Ok(locked) => locked,
        Err(rejection) if ran.error.is_none() => return reject(link, txn, rejection).await,
        Err(rejection) => {
            // The server's transaction has failed already, so only the reply changes.
            link.reply.bytes.truncate(rejection.offset);
            link.refuse(&rejection.error);
            return Ok(Outcome::default());
        }
    };

    if ran.error.is_some() {
        handle_server_error(link, txn, &ran, &running, before_queue).await;
        return Ok(Outcome::default());
    }

    // The remaining readings of the counters show what has changed besides the returned rows.
    let last_complete = offset_of_last_completion(link, &ran);
    for rows in counts {
        let in_catalogs = match compare_counts(link, txn, &rows, last_complete).await {
            Ok(changes) if changes.is_empty() => continue,
            Ok(changes) => changes,
            Err(rejection) => return reject(link, txn, rejection).await,
        };

        // `compare_counts` has handled all tables but the system catalogs. Their changes pass only if they concern temporary
        // tables, which need no undo. Otherwise the client gets an error. `commit_refused` notes that a check before a commit has
        // failed: a COMMIT that the error keeps from running must still end the transaction.
        if let Err(stop) = Box::pin(temporary_tables::prove(link, &in_catalogs)).await {
            link.recovery.commit_refused();
            missed_rows::fail_check(link, txn, last_complete, stop).await?;
            return Ok(Outcome::default());
        }
    }

    // Check that no undecided change has hidden a row from a statement.
    if !to_check.is_empty() {
        Box::pin(missed_rows::check(link, txn, to_check, &ran.completions)).await?;
    }
    Ok(if link.skips() { Outcome::default() } else { Outcome { held: ran.held, locked } })
}

/// Replaces or explains the server's error, where the proxy knows more about its cause.
async fn handle_server_error(
    link: &mut Link,
    txn: &mut Transaction,
    ran: &RunResult,
    running: &[Running],
    before_queue: Option<Moment>,
) {
    let Some(error) = &ran.error else { return };

    // If the client's own statement (`is_forwarded`) has met a duplicate or a missing parent, that may be due to an undecided row.
    // The client then gets another error in its place.
    if error.is_forwarded
        && let Some(since) = before_queue
        && let Err(replacement) =
            Box::pin(missed_rows::check_key_error(link, txn, &Fault::read(error.message.body()), since)).await
    {
        link.reply.bytes.truncate(link.reply.bytes.len().saturating_sub(error.message.frame.len()));
        link.refuse(&replacement);
        return;
    }
    let first_uncompleted = running.get(ran.writes.len());
    explain_error(link, txn, ran, first_uncompleted);
}

/// The offset of the reply's last CommandComplete, which a failed comparison of the counters replaces with its error. Without
/// one it is `AFTER_RESULTS`, which replaces nothing.
///
/// In a simple Query outside a block, the CommandComplete may be that of a COPY from an earlier round trip. It must go too,
/// because pg_restore takes an error after it for a mere warning.
fn offset_of_last_completion(link: &Link, ran: &RunResult) -> usize {
    let is_autocommit_query = link.batch.is_query() && !link.block.is_explicit();
    let earlier_complete = if is_autocommit_query { link.reply.complete } else { None };
    ran.last_complete.or(earlier_complete).unwrap_or(AFTER_RESULTS)
}

/// Puts the error into the reply, and makes the server's transaction fail as one of its own errors would.
async fn reject(link: &mut Link, txn: &mut Transaction, rejection: Rejection) -> Result<Outcome, End> {
    let response = link.error_response(&rejection.error);
    txn.fail_at(link, rejection.offset, &response).await?;
    Ok(Outcome::default())
}

/// Brings the link up to date: its reply, its statements, and the rows that each portal still has.
fn note_replies(link: &mut Link, running: &[Running], ran: &mut RunResult) {
    link.observe(ran);
    link.reply.appended(ran, link.batch.is_query(), link.block.is_explicit());
    link.statements.own.answered(ran.error.is_some());

    // The client has got a part of the reply, so an autocommit write cannot run again.
    if ran.flushed {
        link.replay.forbid();
    }
    if ran.is_commit_refused {
        link.recovery.commit_refused();
    }

    // A statement that has completed and is not `suspended` has no further rows on the server. The `unfetched` rows are those
    // that the proxy has captured beyond the limit of the client's Execute. Its portal keeps them for the next Execute.
    for (number, Running { execution, .. }) in running.iter().enumerate() {
        if ran.writes.iter().any(|write| write.index == number) && !ran.suspended.contains(&number) {
            link.portals.exhausted(&execution.bind.portal);
        }
        if let Some(rest) = ran.unfetched.remove(&number) {
            link.portals.captured(&execution.bind.portal, Some(rest.frames));
        }
    }
}

/// Records the rows of each statement that has completed. `baselines` were queued between the statements. Returns the rows that
/// others hold, if a locking read has met some and will run again.
async fn capture_rows(
    link: &mut Link,
    txn: &mut Transaction,
    running: &[Running],
    baselines: &[BaselineRequest],
    ran: &mut RunResult,
    probes: Vec<Rows>,
) -> Result<Option<LockedRows>, Rejection> {
    let mut probes = probes.into_iter();
    let mut locked = None;
    let mut captured = VecDeque::from(std::mem::take(&mut ran.captured));
    for &CompletedWrite { index: number, reply_offset, row_count: count } in &ran.writes {
        // Take this statement's rows from the front of the list. Usually there is one statement, which takes the whole list.
        let own_row_count = captured.iter().take_while(|row| row.write == number).count();
        let rows = if own_row_count == captured.len() {
            Vec::from(std::mem::take(&mut captured))
        } else {
            captured.drain(..own_row_count).collect()
        };
        let Some(running) = running.get(number) else { continue };

        // `requested` are the tables for which a local statement has returned only keys. `overflow` counts rows that were not
        // kept.
        let requested = running.entries.iter().flatten().cloned().collect();
        let returned =
            Returned { rows, count, overflow: ran.overflow.remove(&number).unwrap_or_default(), requested };
        let reject = |error| Rejection { offset: reply_offset, error };

        // The statement's rows did not fit into the buffer, so some are missing.
        if let Some((overflowed_write, overflow)) = ran.unbuffered
            && overflowed_write == number
        {
            return Err(reject(match running.execution.statement.class() {
                Class::Write(_) => ClientError::returned_too_much(overflow),
                _ => ClientError::result_too_large(overflow, None),
            }));
        }

        // Find out which table the statement's name has meant, if that was only predicted.
        let sighting = match running.confirmation {
            Some(Confirmation { table, by: ConfirmedBy::Probe }) => {
                // The probe's result is missing only after an error, which has undone the statement too.
                let Some(result) = probes.next() else { continue };
                Some(Sighting::by_probe(link, table, &result).map_err(reject)?)
            }
            Some(Confirmation { by: ConfirmedBy::Stamp { .. }, .. }) => match returned.rows.first() {
                Some(row) => Sighting::by_stamp(link, row).map_err(reject)?,
                None => None,
            },
            Some(Confirmation { by: ConfirmedBy::EarlierStatement, .. }) | None => None,
        };

        // Record its rows.
        match running.execution.statement.class() {
            // `Some` says that the read's locked rows can be identified.
            Class::Locking(Some(locking)) => {
                let rerun = if ran.error.is_some() { Err(AFTER_ERROR) } else { running.rerun };
                let recorded = record_locking_read(link, txn, running, locking, &returned, sighting, rerun);
                locked = recorded.await.map_err(reject)?;
                if locked.is_some() {
                    // The read will run again, so the client does not get this result.
                    link.reply.bytes.truncate(reply_offset);
                    link.reply.complete = link.reply.complete.filter(|complete| *complete < reply_offset);
                }
            }
            Class::Write(write) => {
                record_write(link, txn, running, write, &returned, sighting).await.map_err(reject)?;

                // The write log decides whether a write repeats one that has failed, so it is told which statements have changed
                // rows.
                if count > 0 && txn.binding.is_bound() {
                    txn.binding.write_log.changed_rows(&*running.execution.statement.plan);
                }
            }
            _ => {}
        }

        // The returned rows explain what the counters gain after their baseline. If a table's baseline was read only after this
        // statement, it includes these rows already, so they explain nothing there. They are kept only for the tables that had
        // a baseline before (`counted_before`).
        if let Some(later) = baselines.iter().find(|request| number < request.earlier_writes) {
            txn.writes.counters.keep_captured_of(&later.counted_before);
        }
    }
    Ok(locked)
}

/// Checks the rows of a locking read, and records them. `rerun` says whether the read can run again, or why not. If it can, the
/// rows that other transactions hold are returned instead of waited for (see [`check_locked_rows`]).
async fn record_locking_read(
    link: &mut Link,
    txn: &mut Transaction,
    running: &Running,
    locking: &Locking,
    returned: &Returned,
    sighting: Option<Sighting>,
    rerun: Result<(), &'static str>,
) -> Result<Option<LockedRows>, ClientError> {
    let statement = &running.execution.statement;

    // Remember which table the name has meant, so that a later statement can predict it.
    if let ([name], Some(row)) = (statement.tables(), returned.rows.first())
        && txn.binding.is_bound()
    {
        txn.targets.note_written(name, row.target);
    }
    let held_by_others = check_locked_rows(link, txn, locking, returned, rerun).await?;

    // Confirm the table, unless the read runs again anyway. `is_reused`: the server had prepared it for an earlier statement.
    if held_by_others.is_none()
        && let Some(sighting) = sighting
    {
        if !returned.rows.is_empty() {
            sighting.confirm_locked(&link.resource, txn, statement).await;
        } else if running.is_reused {
            // After DDL, such a read may have missed rows, because it has read a parameter as the type that its column had
            // earlier.
            sighting.confirm_without_rows(link, txn, statement).await?;
        }
    }
    Ok(held_by_others)
}

/// Records the rows of a write: as images in a global transaction, and as keys outside one.
async fn record_write(
    link: &mut Link,
    txn: &mut Transaction,
    running: &Running,
    write: &Write,
    returned: &Returned,
    sighting: Option<Sighting>,
) -> Result<(), ClientError> {
    let execution = &running.execution;
    let Returned { rows, count, overflow, .. } = returned;
    if overflow.is_empty() && rows.len() as u64 != *count {
        return Err(ClientError::internal(&format!("{} of {count} written rows were captured", rows.len())));
    }

    // This write's changes will begin at this index among the branch's.
    let first_change = txn.writes.branch.as_ref().map_or(0, |branch| branch.changes.len());

    // `checks_local_writes`: the session is outside a global transaction, and its writes are checked for global locks.
    if txn.checks_local_writes(link) {
        record_keys(link, &mut txn.writes, write, returned).await?;
    } else {
        confirm_table(link, txn, running, rows, sighting).await?;
        record_rows(link, txn, write, rows).await?;
    }

    // An update that only adds to a counter needs no exclusive lock.
    if write.verb == Verb::Update
        && !link.resource.rules.counters.is_empty()
        && let Some(branch) = &mut txn.writes.branch
        && let Some(change) = branch.changes.get(first_change)
        && is_counter_update(&link.resource.backend, &branch.tables[change.table()], execution)
    {
        branch.note_counter_update(first_change);
    }
    Ok(())
}

/// Makes sure that a global write has changed the table that the proxy predicted from its name. Such a write runs without the row
/// counters, which is right only for that table. `sighting` is what the server has said that the name means.
async fn confirm_table(
    link: &mut Link,
    txn: &mut Transaction,
    running: &Running,
    rows: &[CapturedRow],
    sighting: Option<Sighting>,
) -> Result<(), ClientError> {
    let execution = &running.execution;
    let statement = &execution.statement;
    let Some(Confirmation { table, by }) = running.confirmation else {
        // Nothing was predicted, so it ran with the row counters.
        match rows.first() {
            Some(row) => txn.targets.note_written(&statement.tables()[0], row.target),
            // It has returned no row, but its triggers may still have written. Only the counters can show that, so `rely` makes
            // the commit read them.
            None => txn.writes.counters.rely(),
        }
        return Ok(());
    };
    match (sighting, by) {
        (Some(sighting), _) if rows.is_empty() => sighting.confirm_without_rows(link, txn, statement).await?,
        (Some(sighting), _) => sighting.confirm(link, txn, statement).await?,
        // The stamp travels in the rows, and there were none. A probe follows with the check for missed rows.
        (None, ConfirmedBy::Stamp { position }) => {
            let rows = MissedRows::Unconfirmed(table);
            txn.writes.to_check.push(PendingCheck { execution: execution.clone(), position, rows });
        }
        // An earlier statement has confirmed the name, so only the rows' table is compared.
        (None, ConfirmedBy::Probe | ConfirmedBy::EarlierStatement) => {
            if rows.iter().any(|row| row.target != table) {
                return Err(mispredicted(txn, statement));
            }
        }
    }
    Ok(())
}

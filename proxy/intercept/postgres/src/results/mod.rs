//! Adds what a round trip has returned to the write set, before the client gets any of it.
//!
//! The replies come in a fixed order: the baseline of the row counters, the rows of each captured statement, and the final counts.
//! A write's rows become images (`rows`) or keys (`keys`), and a locking read's are checked for global locks (`locked_rows`). The
//! counts then show whether anything else has changed (`counts`), and `missed_rows` looks for rows that should have. A failure at any
//! step replaces the statement's buffered result with an error.

mod counts;
mod errors;
mod keys;
mod locked_rows;
pub(crate) mod missed_rows;
mod prediction;
mod returned;
mod rows;
mod temporary_tables;

use super::{
    link::{End, Held, Link, RunResult},
    statement::is_counter_update,
    transaction::{
        AFTER_ERROR, BaselineRequest, Confirmation, ConfirmedBy, MissedRows, PendingCheck, Running,
        Transaction,
    },
};
use atone_proxy_branch::ClientError;
use atone_proxy_io::wire::postgres::{Fault, Rows};
use atone_sql::postgres::{Class, Locking, Verb, Write};
use counts::{compare_counts, set_baseline};
use errors::explain_error;
use keys::record_keys;
pub(crate) use locked_rows::LockedRows;
use locked_rows::check_locked_rows;
use prediction::{Sighting, is_probe_result, mispredicted};
pub(crate) use prediction::{only_locks, predicted_table, queue_confirmation};
use returned::Returned;
pub(crate) use returned::keys_of;
use rows::record_rows;
use std::collections::VecDeque;

/// What a round trip leaves for the stage that has started it.
#[derive(Default)]
pub(crate) struct Outcome {
    /// The reply of a checked read.
    pub held: Held,
    /// The globally locked rows that a read has met, if it can run again. Its result is not in the reply.
    pub locked: Option<LockedRows>,
}

/// An error, and the offset in the reply from which it replaces the results.
type Rejection = (usize, ClientError);

/// Records the result of a pipeline run. After an error the link skips the rest of the batch.
pub(crate) async fn record_results(
    link: &mut Link,
    txn: &mut Transaction,
    mut ran: RunResult,
) -> Result<Outcome, End> {
    let running = std::mem::take(&mut txn.writes.running);
    let before_queue = txn.writes.before_queue.take();
    note_replies(link, &running, &mut ran);
    let baselines = txn.writes.counters.answered();
    let (probes, counts): (Vec<_>, Vec<_>) =
        std::mem::take(&mut ran.kept).into_iter().partition(is_probe_result);
    let mut counts = counts.into_iter();
    for (request, rows) in baselines.iter().zip(&mut counts) {
        if let Err(failure) = set_baseline(link, txn, request, &rows)
            && ran.error.is_none()
        {
            txn.writes.to_check.clear();
            return reject(link, txn, (usize::MAX, failure)).await;
        }
    }
    let captured = capture_rows(link, txn, &running, &baselines, &mut ran, probes).await;
    // The list keeps its memory for the next statement.
    let to_check = txn.writes.to_check.drain(..);
    let to_check =
        Vec::from_iter(to_check.filter(|pending| missed_rows::is_needed(pending, &ran.completions)));
    let locked = match captured {
        Ok(locked) => locked,
        Err(rejection) if ran.error.is_none() => return reject(link, txn, rejection).await,
        Err((at, failure)) => {
            // The server is skipping already.
            link.reply.bytes.truncate(at);
            link.refuse(&failure);
            return Ok(Outcome::default());
        }
    };
    if let (Some((error, true)), Some(since)) = (&ran.error, before_queue)
        && let Err(failure) =
            Box::pin(missed_rows::check_key_error(link, txn, &Fault::read(error.body()), since)).await
    {
        link.reply.bytes.truncate(link.reply.bytes.len().saturating_sub(error.frame.len()));
        link.refuse(&failure);
        return Ok(Outcome::default());
    }
    if ran.error.is_some() {
        explain_error(link, txn, &ran, running.get(ran.writes.len()));
        return Ok(Outcome::default());
    }
    // A COPY has completed in an earlier round trip. pg_restore takes an error after its CommandComplete for a mere warning.
    let earlier = link.reply.complete.filter(|_| link.batch.is_query() && !link.block.is_explicit());
    for rows in counts {
        let last = ran.last_complete.or(earlier).unwrap_or(usize::MAX);
        let in_catalogs = match compare_counts(link, txn, &rows, last).await {
            Ok(changes) if changes.is_empty() => continue,
            Ok(changes) => changes,
            Err(rejection) => return reject(link, txn, rejection).await,
        };
        if let Err(stop) = Box::pin(temporary_tables::prove(link, &in_catalogs)).await {
            link.recovery.commit_refused();
            return missed_rows::fail_check(link, txn, last, stop).await.map(|()| Outcome::default());
        }
    }
    if !to_check.is_empty() {
        Box::pin(missed_rows::check(link, txn, to_check, &ran.completions)).await?;
    }
    Ok(if link.skips() { Outcome::default() } else { Outcome { held: ran.held, locked } })
}

async fn reject(link: &mut Link, txn: &mut Transaction, (at, failure): Rejection) -> Result<Outcome, End> {
    let response = link.error_response(&failure);
    txn.fail_at(link, at, &response).await.map(|()| Outcome::default())
}

/// Brings the link up to date: its reply, its statements, and the rows that each portal still has.
fn note_replies(link: &mut Link, running: &[Running], ran: &mut RunResult) {
    link.observe(ran);
    link.reply.appended(ran, link.batch.is_query(), link.block.is_explicit());
    link.statements.own.answered(ran.error.is_some());
    if ran.flushed {
        link.replay.forbid();
    }
    if ran.refused {
        link.recovery.commit_refused();
    }
    for (number, Running { execution, .. }) in running.iter().enumerate() {
        if ran.writes.iter().any(|(write, ..)| *write == number) && !ran.suspended.contains(&number) {
            link.portals.exhausted(&execution.bind.portal);
        }
        if let Some(rest) = ran.unfetched.remove(&number) {
            link.portals.captured(&execution.bind.portal, Some(rest.frames));
        }
    }
}

/// Records the rows of each statement that has completed. `baselines` were queued between the statements.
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
    for &(number, at, count) in &ran.writes {
        // Usually there is one statement, which takes the whole list.
        let own = captured.iter().take_while(|row| row.write == number).count();
        let rows = if own == captured.len() {
            Vec::from(std::mem::take(&mut captured))
        } else {
            captured.drain(..own).collect()
        };
        let Some(running) = running.get(number) else { continue };
        let requested = running.entries.iter().flatten().cloned().collect();
        let returned =
            Returned { rows, count, overflow: ran.overflow.remove(&number).unwrap_or_default(), requested };
        let reject = |failure| (at, failure);
        if let Some((_, overflow)) = ran.unbuffered.filter(|(write, _)| *write == number) {
            return Err(reject(match running.execution.statement.class() {
                Class::Write(_) => ClientError::returned_too_much(overflow),
                _ => ClientError::result_too_large(overflow, None),
            }));
        }

        // Find out which table the statement's name has meant, if that was only predicted.
        let sighting = match running.confirmation {
            Some(Confirmation { table, by: ConfirmedBy::Probe }) => {
                // Only an error, which undoes the statement, comes between it and this result.
                let Some(result) = probes.next() else { continue };
                Some(Sighting::by_probe(link, table, &result).map_err(reject)?)
            }
            Some(Confirmation { by: ConfirmedBy::Stamp { .. }, .. }) => match returned.rows.first() {
                Some(row) => Sighting::by_stamp(link, row).map_err(reject)?,
                None => None,
            },
            Some(Confirmation { by: ConfirmedBy::EarlierStatement, .. }) | None => None,
        };

        match running.execution.statement.class() {
            Class::Locking(Some(locking)) => {
                let rerun = if ran.error.is_some() { Err(AFTER_ERROR) } else { running.rerun };
                let recorded = record_locking_read(link, txn, running, locking, &returned, sighting, rerun);
                locked = recorded.await.map_err(reject)?;
                if locked.is_some() {
                    link.reply.bytes.truncate(at);
                    link.reply.complete = link.reply.complete.filter(|complete| *complete < at);
                }
            }
            Class::Write(write) => {
                record_write(link, txn, running, write, &returned, sighting).await.map_err(reject)?;
                if count > 0 && txn.binding.is_bound() {
                    txn.binding.write_log.changed_rows(&*running.execution.statement.plan);
                }
            }
            _ => {}
        }
        if let Some(later) = baselines.iter().find(|request| number < request.earlier_writes) {
            txn.writes.counters.keep_captured_of(&later.counted_before);
        }
    }
    Ok(locked)
}

/// Checks the rows of a locking read, and records them. See [`check_locked_rows`] for `rerun` and the result.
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
    if let ([name], Some(row)) = (statement.tables(), returned.rows.first())
        && txn.binding.is_bound()
    {
        txn.targets.note_written(name, row.target);
    }
    let held_by_others = check_locked_rows(link, txn, locking, returned, rerun).await?;
    if let Some(sighting) = sighting.filter(|_| held_by_others.is_none()) {
        if !returned.rows.is_empty() {
            sighting.confirm_locked(&link.resource, txn, statement).await;
        } else if running.is_reused {
            // It may have missed rows because it read a parameter as the type that its column had earlier.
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
    let statement = &execution.statement;
    let Returned { rows, count, overflow, .. } = returned;
    if overflow.is_empty() && rows.len() as u64 != *count {
        return Err(ClientError::internal(&format!("{} of {count} written rows were captured", rows.len())));
    }
    let first = txn.writes.branch.as_ref().map_or(0, |branch| branch.changes.len());
    if txn.checks_local_writes(link) {
        record_keys(link, &mut txn.writes, write, returned).await?;
    } else {
        match (running.confirmation, sighting, rows.first()) {
            // It ran with the row counters.
            (None, _, Some(row)) => txn.targets.note_written(&statement.tables()[0], row.target),
            // Its triggers may still have written.
            (None, _, None) => txn.writes.counters.rely(),
            (Some(_), Some(sighting), Some(_)) => sighting.confirm(link, txn, statement).await?,
            (Some(_), Some(sighting), None) => sighting.confirm_without_rows(link, txn, statement).await?,
            (Some(Confirmation { table, by: ConfirmedBy::Stamp { position } }), None, _) => {
                let rows = MissedRows::Unconfirmed(table);
                txn.writes.to_check.push(PendingCheck { execution: execution.clone(), position, rows });
            }
            (Some(Confirmation { table, .. }), None, _) => {
                if rows.iter().any(|row| row.target != table) {
                    return Err(mispredicted(txn, statement));
                }
            }
        }
        record_rows(link, txn, write, rows).await?;
    }
    if write.verb == Verb::Update
        && !link.resource.rules.counters.is_empty()
        && let Some(branch) = &mut txn.writes.branch
        && let Some(change) = branch.changes.get(first)
        && is_counter_update(&link.resource.backend, &branch.tables[change.table()], execution)
    {
        branch.note_counter_update(first);
    }
    Ok(())
}

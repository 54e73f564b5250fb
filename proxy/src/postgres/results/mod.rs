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
pub mod missed_rows;
mod returned;
mod rows;
mod uncounted;

use super::{
    link::{End, Held, Link, RunResult},
    statement::is_counter_update,
    transaction::{AFTER_ERROR, Running, Transaction, Uncounted},
};
use crate::{txn::ClientError, wire::postgres::Rows};
use atone_undo_log::postgres::{Class, Verb, Write};
use counts::{compare_counts, set_baseline};
use errors::explain_error;
use keys::record_keys;
pub use locked_rows::LockedRows;
use locked_rows::check_locked_rows;
use returned::Returned;
pub use returned::{key_parts, keys_of};
use rows::record_rows;
use uncounted::{confirm_target, mispredicted, names_target};
pub use uncounted::{only_locks, queue_target, uncounted_target};

/// What a round trip leaves for the stage that has started it.
#[derive(Default)]
pub struct Outcome {
    /// The reply of a checked read.
    pub held: Held,
    /// The globally locked rows that a read has met, if it can run again. Its result is not in the reply.
    pub locked: Option<LockedRows>,
}

/// An error, and the offset in the reply from which it replaces the results.
type Rejection = (usize, ClientError);

/// Records the result of a pipeline run. After an error the link skips the rest of the batch.
pub async fn record_results(
    link: &mut Link,
    txn: &mut Transaction,
    mut ran: RunResult,
) -> Result<Outcome, End> {
    let (running, to_check) =
        (std::mem::take(&mut txn.writes.running), std::mem::take(&mut txn.writes.to_check));
    note_replies(link, &running, &mut ran);
    let before_baseline = txn.writes.counters.answered();
    let (targets, counts): (Vec<_>, Vec<_>) =
        std::mem::take(&mut ran.kept).into_iter().partition(names_target);
    let mut counts = counts.into_iter();
    if !txn.writes.counters.known()
        && let Some(rows) = counts.next()
        && let Err(failure) = set_baseline(link, txn, &rows)
        && ran.error.is_none()
    {
        return reject(link, txn, (usize::MAX, failure)).await;
    }
    let locked = match capture_rows(link, txn, (&running, before_baseline), &mut ran, targets).await {
        Ok(locked) => locked,
        Err(rejection) if ran.error.is_none() => return reject(link, txn, rejection).await,
        Err((at, failure)) => {
            // The server is skipping already.
            link.reply.bytes.truncate(at);
            link.refuse(&failure);
            return Ok(Outcome::default());
        }
    };
    if ran.error.is_some() {
        explain_error(link, txn, &ran, ran.writes.len() < running.len());
        return Ok(Outcome::default());
    }
    for rows in counts {
        if let Err(rejection) =
            compare_counts(link, txn, &rows, ran.last_complete.unwrap_or(usize::MAX)).await
        {
            return reject(link, txn, rejection).await;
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

/// Records the rows of each statement that has completed. The first `before_baseline` statements are included in the baseline.
async fn capture_rows(
    link: &mut Link,
    txn: &mut Transaction,
    (running, before_baseline): (&[Running], usize),
    ran: &mut RunResult,
    targets: Vec<Rows>,
) -> Result<Option<LockedRows>, Rejection> {
    let (mut targets, mut locked) = (targets.into_iter(), None);
    let mut captured = std::mem::take(&mut ran.captured).into_iter().peekable();
    for &(number, at, count) in &ran.writes {
        let rows: Vec<_> = std::iter::from_fn(|| captured.next_if(|row| row.write == number)).collect();
        let Some(running) = running.get(number) else { continue };
        let requested = running.entries.iter().flatten().cloned().collect();
        let returned =
            Returned { rows, count, overflow: ran.overflow.remove(&number).unwrap_or_default(), requested };
        match running.execution.statement.class() {
            Class::Locking(Some(locking)) => {
                if let ([name], Some(row), true) =
                    (&running.execution.statement.tables()[..], returned.rows.first(), txn.binding.is_bound())
                {
                    txn.targets.written.insert((*name).to_owned(), row.target);
                }
                let rerun = if ran.error.is_some() { Err(AFTER_ERROR) } else { running.rerun };
                locked = check_locked_rows(link, txn, locking, &returned, rerun)
                    .await
                    .map_err(|failure| (at, failure))?;
                if locked.is_some() {
                    link.reply.bytes.truncate(at);
                    link.reply.complete = link.reply.complete.filter(|complete| *complete < at);
                }
            }
            Class::Write(write) => record_write(link, txn, (running, write), returned, &mut targets)
                .await
                .map_err(|failure| (at, failure))?,
            _ => {}
        }
        if number < before_baseline {
            txn.writes.counters.captured_before_baseline();
        }
    }
    Ok(locked)
}

/// `targets` has a result for each write that ran without the counters.
async fn record_write(
    link: &mut Link,
    txn: &mut Transaction,
    (running, write): (&Running, &Write),
    returned: Returned,
    targets: &mut impl Iterator<Item = Rows>,
) -> Result<(), ClientError> {
    let (execution, Returned { rows, count, overflow, .. }) = (&running.execution, &returned);
    let name = &execution.statement.text[write.table.clone()];
    if overflow.is_empty() && rows.len() as u64 != *count {
        return Err(ClientError::internal(&format!("{} of {count} written rows were captured", rows.len())));
    }
    let first = txn.writes.branch.as_ref().map_or(0, |branch| branch.changes.len());
    if txn.checks_local_writes(link) {
        record_keys(link, &mut txn.writes, write, &returned).await?;
    } else if let Some(Uncounted::Confirmed(oid)) = running.uncounted {
        if rows.iter().any(|row| row.target != oid) {
            return Err(mispredicted(txn, name));
        }
        record_rows(link, txn, write, rows).await?;
    } else if running.uncounted.is_some() {
        // Only an error, which undoes the write, comes between it and this result.
        let Some(target) = targets.next() else { return Ok(()) };
        confirm_target(link, txn, (write, name), &target, !rows.is_empty()).await?;
        record_rows(link, txn, write, rows).await?;
    } else {
        match rows.first() {
            Some(row) => txn.targets.written.insert(name.to_owned(), row.target),
            // Its triggers may still have written.
            None => txn.writes.counters.rely(),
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

//! Takes the captured rows, the counters and the errors out of a pipeline's results.

use super::{
    counter_update::is_counter_update,
    counters::{Counters, Counts, disproved, uncounted},
    counting::{compare_counts, note_lock_wait, uncountable},
    rows::record_rows,
    uncounted::{Rows, confirm_target, names_target},
    write::UNCOUNTED,
};
use crate::{
    backend::Entry,
    postgres::{
        Connection, End, Transaction,
        isolation::{
            local_writes::{record_keys, record_overflow},
            locking_reads::check_locked_rows,
        },
        missed_rows,
        run_result::{CapturedRow, RunResult},
    },
    txn::ClientError,
};
use atone_undo_log::{Unsupported, postgres::Class};
use std::{collections::BTreeMap, sync::Arc};

/// undefined_column
const UNDEFINED_COLUMN: &str = "42703";
/// undefined_function
const UNDEFINED_FUNCTION: &str = "42883";
/// feature_not_supported
const NOT_SUPPORTED: &str = "0A000";

/// Processes the result of a pipeline run: errors, captured rows and counters.
pub async fn process_results(
    conn: &mut Connection,
    txn: &mut Transaction,
    mut ran: RunResult,
) -> Result<(), End> {
    conn.observe(&mut ran);
    place_commit_notices(conn, &mut ran);
    let RunResult { kept, seen, overflow, writes, error, last_complete, .. } = ran;
    let RunResult { mut rest, suspended, refused, flushed, completions, .. } = ran;
    let to_check = std::mem::take(&mut txn.writes.to_check);
    conn.state.refused |= refused;
    if flushed {
        conn.replay.forbid();
        conn.reply.overflows += 1;
    }
    conn.reply.complete = last_complete.or(conn.reply.complete.filter(|_| !flushed));
    if let (Some((error, true)), true, Some(at)) =
        (&error, conn.state.querying && refused, conn.reply.complete)
    {
        conn.reply.bytes.truncate(at);
        conn.reply.bytes.extend(&error.frame);
    }
    for (number, running) in txn.writes.running.iter().enumerate() {
        if writes.iter().any(|(write, ..)| *write == number) && !suspended.contains(&number) {
            conn.statements.emptied(&running.portal);
        }
        let portal = conn.statements.portal(&running.portal);
        if let (Some(rest), Some(portal)) = (rest.remove(&number), portal) {
            portal.done = Some(rest.frames);
        }
    }
    txn.writes.counters.requested = false;
    txn.writes.counters.answered(error.is_some());
    conn.statements.answered(error.is_some());
    let in_rewritten = writes.len() < txn.writes.running.len();
    let begun = txn.writes.counters.known();
    let (targets, kept): (Vec<_>, Vec<_>) = kept.into_iter().partition(names_target);
    let mut kept = kept.into_iter();
    if error.is_some() {
        txn.skip_locked.give_up();
    }
    // The baseline precedes the transaction's statements. All other counts follow them.
    if !begun && let Some(rows) = kept.next() {
        if let Err(what) = note_lock_wait(&mut conn.settings, &rows)
            && error.is_none()
        {
            conn.reply.error(&ClientError::misuse(&what));
            return txn.fail_locally(conn).await;
        }
        match Counters::read_baseline(&rows) {
            Some(counts) => txn.writes.counters.begin(counts),
            // Local writes are never refused. Only the returned rows are checked.
            None if txn.checks_local_writes(&conn.settings) => txn.writes.counters.begin(Counts::new()),
            None if error.is_none() => return uncountable(conn, txn).await,
            None => {}
        }
    }
    if let Err((at, failure)) = capture_rows(conn, txn, &writes, seen, overflow, targets).await {
        conn.reply.bytes.truncate(at);
        conn.reply.error(&failure);
        if error.is_some() {
            conn.state.skipping = true;
            txn.writes.running.clear();
            return Ok(());
        }
        return txn.fail_locally(conn).await;
    }
    txn.writes.running.clear();
    if let Some((error, own)) = error {
        // A failed internal query has made the server skip the client's COMMIT.
        conn.state.refused |= !own;
        let fault = crate::wire::postgres::Fault::read(error.body());
        let concerns_client = ["57", "XX", "40P01"].iter().any(|state| fault.state.starts_with(state));
        if !own && !concerns_client && writes.is_empty() && txn.targets.speculative.is_some() {
            (conn.state.skipping, txn.targets.wrong) = (true, true);
            return Ok(());
        }
        let says = |words: &str| fault.message.contains(words);
        let refused = match fault.state.as_str() {
            UNDEFINED_COLUMN if says("tableoid") => {
                "a write to, or a read FOR UPDATE of, something other than a table (a view, most likely)"
                    .into()
            }
            NOT_SUPPORTED if says("RETURNING on relation") => {
                "a write to a table or view whose rules rewrite statements".into()
            }
            UNDEFINED_FUNCTION if says("no binary output function") => {
                format!("a write to a table with a column that cannot be captured ({})", fault.message)
            }
            _ => String::new(),
        };
        if own && in_rewritten && txn.binding.is_bound() && !refused.is_empty() {
            conn.reply.bytes.truncate(conn.reply.bytes.len().saturating_sub(error.frame.len()));
            conn.reply.error(&ClientError::unsupported(&Unsupported::new(refused)));
        }
        if !own && concerns_client {
            // A cancel, deadlock, shutdown or internal server error is the client's to see.
            conn.reply.bytes.extend(&error.frame);
        } else if !own {
            if let Some(table) = disproved(&fault.message) {
                conn.reply.bytes.truncate(last_complete.unwrap_or(conn.reply.bytes.len()));
                conn.reply.error(&ClientError::written_by_read(table));
                (conn.state.skipping, conn.state.refused) = (true, true);
                return Ok(());
            }
            if uncounted(&fault.message) {
                conn.reply.bytes.truncate(last_complete.unwrap_or(conn.reply.bytes.len()));
                conn.reply.error(&ClientError::unsupported(&Unsupported::new(UNCOUNTED)));
                (conn.state.skipping, conn.state.refused) = (true, true);
                return Ok(());
            }
            let what = format!("an internal query of the proxy failed: {} ({})", fault.message, fault.state);
            txn.writes.counters.forget_statement();
            conn.reply.error(&ClientError::internal(&what));
        }
        conn.state.skipping = true;
        return Ok(());
    }
    for rows in kept {
        if let Err(what) = note_lock_wait(&mut conn.settings, &rows) {
            conn.reply.bytes.truncate(last_complete.unwrap_or(conn.reply.bytes.len()));
            conn.reply.error(&ClientError::misuse(&what));
            return txn.fail_locally(conn).await;
        }
        match Counters::read(&rows) {
            Some(counts) => compare_counts(conn, txn, counts, &rows, last_complete).await?,
            None => return uncountable(conn, txn).await,
        }
    }
    if !to_check.is_empty() && !conn.state.skipping {
        Box::pin(missed_rows::check(conn, txn, to_check, &completions)).await?;
    }
    Ok(())
}

/// Adds the notices of deferred triggers to the reply. A simple Query commits before its last CommandComplete.
fn place_commit_notices(conn: &mut Connection, ran: &mut RunResult) {
    if ran.commit_notices.is_empty() {
        return;
    }
    let complete = ran.last_complete.or(conn.reply.complete.filter(|_| !ran.flushed));
    let complete = complete.filter(|_| conn.state.querying && !conn.state.block);
    let error = ran.error.as_ref().filter(|(_, sent)| *sent).map_or(0, |(error, _)| error.frame.len());
    let at = complete.unwrap_or(conn.reply.bytes.len().saturating_sub(error));
    ran.last_complete = complete.map(|at| at + ran.commit_notices.len()).or(ran.last_complete);
    conn.reply.bytes.splice(at..at, ran.commit_notices.drain(..));
}

/// Adds the returned rows to the branch. An error comes with the offset at which that write's result
/// starts.
async fn capture_rows(
    conn: &mut Connection,
    txn: &mut Transaction,
    writes: &[(usize, usize, u64)],
    seen: Vec<CapturedRow>,
    mut overflow: BTreeMap<usize, BTreeMap<u32, u64>>,
    targets: Vec<Rows>,
) -> Result<(), (usize, ClientError)> {
    let mut targets = targets.into_iter();
    let mut seen = seen.into_iter().peekable();
    let before = std::mem::take(&mut txn.writes.counters.before);
    for (number, at, counted) in writes {
        let mut rows = Vec::new();
        while let Some(row) = seen.next_if(|s| s.write == *number) {
            rows.push(row);
        }
        let Some(running) = txn.writes.running.get(*number) else { continue };
        txn.writes.counters.before_baseline = *number < before;
        let (statement, entries) = (running.statement.clone(), running.entries.clone());
        let entries: Vec<Arc<Entry>> = entries.into_iter().flatten().collect();
        if let Class::Locking(Some(locking)) = statement.class() {
            let overflow = overflow.remove(number).unwrap_or_default();
            check_locked_rows(conn, txn, locking, &rows, &overflow, &entries)
                .await
                .map_err(|failure| (*at, failure))?;
            if txn.skip_locked.met.is_some() {
                // Some rows are locked globally, so none are returned from this run.
                conn.reply.bytes.truncate(*at);
                conn.reply.complete = conn.reply.complete.filter(|complete| complete < at);
            }
            continue;
        }
        let Some(write) = running.write() else { continue };
        let (verb, uncounted) = ((write.verb, write.assigned.clone()), running.uncounted);
        let name = &statement.text[write.table.clone()];
        if let Some(overflow) = overflow.remove(number) {
            record_overflow(conn, &mut txn.writes, verb.0, &overflow)
                .await
                .map_err(|failure| (*at, failure))?;
        } else if rows.len() as u64 != *counted {
            let what = format!("{} of {counted} written rows were captured", rows.len());
            return Err((*at, ClientError::internal(&what)));
        }
        let first = txn.writes.branch.as_ref().map_or(0, |branch| branch.changes.len());
        let recorded = if txn.checks_local_writes(&conn.settings) {
            record_keys(conn, &mut txn.writes, verb.0, &verb.1, &rows, &entries).await
        } else if uncounted {
            // Only an error, which undoes the write, comes between it and this result.
            let Some(target) = targets.next() else { continue };
            match confirm_target(conn, txn, &statement, &target, !rows.is_empty()).await {
                Ok(()) if !rows.is_empty() => record_rows(conn, txn, verb, rows).await,
                confirmed => confirmed,
            }
        } else {
            if let Some(row) = rows.first() {
                txn.targets.written.insert(name.to_owned(), row.target);
            }
            record_rows(conn, txn, verb, rows).await
        };
        recorded.map_err(|failure| (*at, failure))?;
        if let (Some(branch), Some(bind)) = (&mut txn.writes.branch, &txn.writes.running[*number].bind)
            && let Some(change) = branch.changes.get(first)
            && is_counter_update(&conn.resource.backend, &branch.tables[change.table()], &statement, bind)
        {
            branch.note_counter_update(first);
        }
    }
    Ok(())
}

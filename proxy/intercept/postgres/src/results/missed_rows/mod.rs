//! Checks for the rows that a write did not change, which neither RETURNING nor the row counters show.
//!
//! A statement is noted when it is queued. It is checked after it has run, before the client has its result.
//!
//! A write can miss a row in four ways:
//! - An undecided branch has changed or deleted the row, which an undo may bring back (`hidden_rows`).
//! - The write has failed or was skipped because of an undecided row (`duplicates`, `skipped_inserts`).
//! - A prepared XA branch of its own global transaction has written the row, which is still invisible (`prepared_rows`).
//! - A join, subquery or trigger has searched a table that such a prepared branch has written (`indirect_reads`).
//!
//! `MissedRows` names the check that a statement needs. Its variants `Named` and `Unconfirmed` are not about missed rows, and
//! only share the moment at which they are handled. A `Completion` is the end of one statement's reply, with its row count and
//! its offset in the reply that is held back. The `position` of a pending check is the index of its completion.

mod duplicates;
mod hidden_rows;
mod indirect_reads;
mod prepared_rows;
pub(super) mod queries;
mod skipped_inserts;

use super::prediction::confirm_afterwards;
use crate::{
    link::{Completion, End, Link, Stop},
    statement::{Execution, Statement},
    transaction::{MissedRows, PendingCheck, Transaction},
};
use atone_proxy_isolation::missed_rows::MissCheck;
use atone_sql::postgres::{Class, Verb};
use atone_undo_log::images::postgres::ProposedRows;
pub(crate) use duplicates::check_key_error;
pub(crate) use queries::syncs;
use std::sync::Arc;

/// Adds the checks that the last queued statement needs to `txn.writes.to_check`. `hidden` are the checks for rows that met its
/// condition until an undecided change. `selected` is the subquery for the rows that it will store, if that has just run without
/// an error.
pub(crate) async fn note(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    selected: Option<Arc<ProposedRows>>,
    hidden: impl Iterator<Item = MissCheck>,
) {
    // After an error the statement will not run.
    if link.skips() {
        return;
    }
    let statement = &execution.statement;

    // `matches_rows`: it chooses existing rows by a condition. A *counted* statement, such as `MERGE` or `CALL`, is one whose
    // writes only the row counters show. It may both match and insert rows.
    let (matches_rows, may_insert) = match statement.class() {
        Class::Write(write) => (write.verb != Verb::Insert, write.verb == Verb::Insert),
        Class::Counted(_) => (statement.plan.traits.may_change_existing_rows, true),
        _ => (false, false),
    };
    let mut checks = Vec::new();

    // `captures`: the session is in a global transaction, or its local writes are checked for global locks.
    if (matches_rows || may_insert) && !link.block.has_failed() && txn.captures(link) {
        // `mark()` is the present moment in the proxy's copy of the global locks. After a duplicate-key error, it shows whether a
        // branch has been undone since.
        txn.writes.before_queue.get_or_insert_with(|| link.resource.undecided.mark());

        // In a global transaction whose branches can be XA, earlier branches may be prepared and invisible.
        if txn.binding.is_bound() && link.resource.backend.mode().may_prepare() {
            checks = checks_for_prepared_branches(link, txn, statement, matches_rows).await;
        }

        // An INSERT may skip duplicates, as with `ON CONFLICT DO NOTHING`.
        if may_insert && statement.plan.may_skip_inserts() {
            let mark = Box::pin(skipped_inserts::mark(link, txn, statement)).await;
            checks.push(MissedRows::SkippedInserts { mark, selected });
        }
    }
    for rows in hidden.map(Box::new).map(MissedRows::Hidden).chain(checks) {
        // This scans the whole queue, so it is done only for a statement that has a check.
        let Some(position) = link.pipeline.last_statement() else { return };
        txn.writes.to_check.push(PendingCheck { execution: execution.clone(), position, rows });
    }
}

/// The checks for rows that a prepared XA branch of the same global transaction has written.
///
/// The statement's own branch may be prepared later too. So this also notes its assigned columns in `txn.writes.marks`, which
/// become the advisory locks that those checks read.
async fn checks_for_prepared_branches(
    link: &Link,
    txn: &mut Transaction,
    statement: &Statement,
    matches_rows: bool,
) -> Vec<MissedRows> {
    txn.writes.marks.note_statement(statement.class());

    // The checks are skipped only if the proxy knows that no prepared branch has written. If it cannot reach the coordinator to
    // find out, they run. They read the advisory locks in the database, and so do not need the coordinator.
    let has_no_prepared_branch = matches!(txn.binding.prepared_writes().await, Ok(None));
    let mut checks = Vec::new();
    if !has_no_prepared_branch {
        if matches_rows {
            checks.push(MissedRows::Prepared);
        }
        checks.push(MissedRows::IndirectReads);
    } else if txn.writes.counters.are_expected() && indirect_reads::may_run_code(link, statement).await {
        // A trigger or function may assign any column, which this branch's marks must say. `IndirectReads` would note that, but
        // does not run here. `are_expected` says that the proxy reads the row counters in this transaction, as it does for a
        // table with such code.
        txn.writes.marks.note_opaque();
    }
    checks
}

/// Whether a statement that has run needs this check. Most have found all the rows that they name, and need none. Nor does a
/// statement without a completion, which has failed or was skipped.
pub(crate) fn is_needed(pending: &PendingCheck, completions: &[Completion]) -> bool {
    let Some(completion) = completions.get(pending.position) else { return false };
    !matches!(&pending.rows, MissedRows::Hidden(check) if check.has_found_all(completion.rows))
}

/// Checks statements that have run. An error replaces the first failing statement's completion, and all that follows.
pub(crate) async fn check(
    link: &mut Link,
    txn: &mut Transaction,
    pending: Vec<PendingCheck>,
    completions: &[Completion],
) -> Result<(), End> {
    for PendingCheck { execution, position, rows } in pending {
        let Some(completion) = completions.get(position) else { continue };
        let checked = match rows {
            MissedRows::SkippedInserts { mark, selected } => {
                Box::pin(skipped_inserts::check(
                    link,
                    txn,
                    &execution,
                    selected.as_deref(),
                    completion.rows,
                    mark,
                ))
                .await
            }
            MissedRows::Hidden(check) => hidden_rows::check(link, txn, &execution, &check).await,
            // A local write that could not return its keys. The commit compares its row count with the row counters.
            MissedRows::Named(rows, verb) => {
                txn.writes.named.add(*rows, verb, completion.rows.unwrap_or(0));
                Ok(())
            }
            MissedRows::IndirectReads => indirect_reads::check(link, txn, &execution.statement).await,
            // A write without rows, which has therefore not confirmed its predicted table.
            MissedRows::Unconfirmed(table) => {
                confirm_afterwards(link, txn, &execution.statement, table).await
            }
            MissedRows::Prepared => prepared_rows::check(link, txn, &execution, completion.rows).await,
        };
        if let Err(stop) = checked {
            return fail_check(link, txn, completion.offset, stop).await;
        }
    }
    Ok(())
}

/// Replaces the reply, from this offset on, with the error of a failed check. `stop` says where the error comes from: the client
/// has it already (`Skipped`), the proxy has made it (`Refused`), or one of the check's `queries` has got it (`Server`).
pub(super) async fn fail_check(
    link: &mut Link,
    txn: &mut Transaction,
    offset: usize,
    stop: Stop,
) -> Result<(), End> {
    match stop {
        Stop::Skipped => Ok(()),
        Stop::End(end) => Err(end),
        Stop::Refused(error) => txn.fail_at(link, offset, &link.error_response(&error)).await,
        // After an error the server must skip the client's messages until its Sync. If the check's query had a Sync of its own,
        // the server has stopped skipping, so `fail_at` makes it fail again. Otherwise it is still skipping.
        Stop::Server(error) if queries::syncs(link) => txn.fail_at(link, offset, &error).await,
        Stop::Server(error) => {
            link.reply.bytes.truncate(offset);
            link.fail(&error);
            Ok(())
        }
    }
}

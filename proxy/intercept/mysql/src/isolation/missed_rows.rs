//! Checks whether an undecided branch has hidden a row from the statement that has just run. See
//! [`atone_proxy_isolation::missed_rows`].
//!
//! A row is *hidden* if it met the statement's condition until an undecided change. A duplicate key or a missing parent may rest
//! on such a change too. The check gives a *finding*: the *suspects*, which are the undecided branches that may have affected the
//! result. The statement waits for them, and must run again or fail if one is undone.
//!
//! For example, a branch has set an order's `state` from 'open' to 'cancelled'. `UPDATE orders … WHERE state = 'open'` then
//! changes no row, which is wrong if the branch is undone. Likewise an INSERT must not fail as a duplicate of a row that an undo
//! then deletes.
//!
//! `Duplicate` and `MissingParent` each describe one such key error, and their `find` gives its suspects. `tx.write_mark` is the
//! moment before the write began, so a branch that was undone after it still counts. `Rerun` decides whether the statement can
//! run again. A `Job` is a write with its plan and values, and `tx.reservations.expected()` has the keys that it has reserved.

use super::rerun::Rerun;
use crate::capture::Job;
use crate::{
    error::DUPLICATE_KEY,
    link::{End, Link},
    transaction::Transaction,
};
use atone_proxy_branch::ServerError;
use atone_proxy_coordinator_client::view::Window;
use atone_proxy_database::Entry;
use atone_proxy_database::Reach;
use atone_proxy_isolation::missing_parents::MissingParent;
use atone_proxy_isolation::{
    duplicates::Duplicate,
    writer_wait::{Finding, MissError},
};
use atone_proxy_isolation::{restricted::NoConstants, table_uses::TableUses, writer_wait::RowLocks};
use atone_sql::{
    mysql::analyze::{Value, ValueKind},
    table::Column,
};
use atone_sql::{
    mysql::analyze::{Verb, Write},
    table::{KeyPart, Locked},
};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};

/// The errors for a row whose parent does not exist.
const NO_PARENT: [u16; 2] = [1216, 1452];

/// What becomes of a run after the check.
pub(crate) enum AfterRun {
    /// The statement's result is valid.
    Stands,
    /// The run has been taken back by beginning the local transaction again. The caller must run the statement again.
    RunAgain,
    /// The caller must roll back.
    Failed(MissError),
}

/// Checks a statement whose result has `found` rows, and waits up to `wait` for the branches that may have hidden others.
///
/// An earlier stage has left the check in `tx.miss_check`, together with the values for its conditions. A statement that names
/// its rows by key, and has found them all, needs none.
pub(crate) async fn check_missed_rows(
    link: &mut Link,
    tx: &mut Transaction,
    found: u64,
    wait: Duration,
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    let pending = tx.miss_check.take().filter(|(check, _)| !check.has_found_all(Some(found)));
    let Some((check, literals)) = pending else { return Ok(AfterRun::Stands) };
    let finding = check.find(&link.resource.undecided, &literals).await;
    await_suspects(link, tx, finding, wait, rerun).await
}

/// Checks a write that has failed. If it has met a duplicate or missed a parent, this waits for that row's holder.
pub(crate) async fn check_key_error(
    link: &mut Link,
    tx: &mut Transaction,
    job: Job<'_>,
    error: &ServerError,
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    let entry = &job.plan.entry;

    // An undecided branch may have deleted the missing parent. A write whose text or parameters give its parents' keys has waited
    // for them already. `None`: the missing value is not known, so any deleted or overwritten parent counts.
    if NO_PARENT.contains(&error.code) && !gives_its_parents(job) {
        let finding =
            MissingParent::new(entry, None).find(&link.resource.undecided, tx.xid(), tx.write_mark).await;
        return await_suspects(link, tx, finding, link.lock_wait(), rerun).await;
    }

    // A table in `exclude_tables` has no undecided rows, so a duplicate in it is final.
    if error.code != DUPLICATE_KEY || link.resource.rules.excludes(&entry.name) {
        return Ok(AfterRun::Stands);
    }
    let duplicate = duplicate_in(entry, &error.message(), tx);
    await_duplicate(link, tx, duplicate, rerun).await
}

/// Like [`check_key_error`], for a statement of which only the *reach* is known: the tables that it may write. `end` is its
/// reply's last packet.
pub(crate) async fn check_key_error_within(
    link: &mut Link,
    tx: &mut Transaction,
    reach: &Reach,
    end: &[u8],
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    // An ERR packet starts with 0xff and the error code. A statement of unknown reach needs no check here, because it is checked
    // against the undecided rows of all tables anyway.
    let ([0xff, low, high, ..], Reach::Tables(tables)) = (end, reach) else { return Ok(AfterRun::Stands) };
    let code = u16::from_le_bytes([*low, *high]);
    if code != DUPLICATE_KEY && !NO_PARENT.contains(&code) {
        return Ok(AfterRun::Stands);
    }
    let resource = link.resource.clone();
    let message = ServerError { code, payload: Bytes::copy_from_slice(end) }.message();
    for name in tables.written.iter().filter(|name| !resource.rules.excludes(name)) {
        let (schema, table) = name.split_once('.').unwrap_or_default();
        let finding = match link.mysql.table(schema, table).await {
            Ok(Some(entry)) if NO_PARENT.contains(&code) => {
                MissingParent::new(&entry, None).find(&resource.undecided, tx.xid(), tx.write_mark).await
            }
            Ok(Some(entry)) => {
                // The duplicate may be in another of the tables. This one counts only if it has the index that the message names.
                match duplicate_in(&entry, &message, tx).filter(Duplicate::is_in_known_index) {
                    Some(duplicate) => duplicate.find(&resource.undecided, tx.xid(), tx.write_mark).await,
                    None => continue,
                }
            }
            // Without the table's definition, any of its rows may be the cause. So there is no condition to evaluate
            // (`NoConstants`). `RowLocks::Held` makes the wait fail as soon as a rollback is decided, since the undo may need the
            // session's row locks.
            Ok(None) | Err(_) => {
                let rows = TableUses::whole(&Reach::only([name.clone()].into()));
                Finding::of_read(
                    &resource.undecided,
                    &rows,
                    &NoConstants,
                    tx.xid(),
                    Window::since(tx.write_mark),
                    RowLocks::Held,
                )
                .await
            }
        };
        match await_suspects(link, tx, finding, link.lock_wait(), rerun).await? {
            AfterRun::Stands => {}
            undone => return Ok(undone),
        }
    }
    Ok(AfterRun::Stands)
}

/// Describes the duplicate that an error's message shows, on the assumption that it is in this table. `None` if the table never
/// has global locks.
fn duplicate_in(entry: &Arc<Entry>, message: &str, tx: &Transaction) -> Option<Duplicate> {
    // The message is "Duplicate entry 'a-1' for key 'table.index'". MariaDB leaves the table out.
    let index_in_message = message.rsplit('\'').nth(1).unwrap_or_default();
    let names_index = |index: &str| {
        index_in_message.strip_suffix(index).is_some_and(|table| table.is_empty() || table.ends_with('.'))
    };
    Duplicate::new(entry, names_index, Some(message), tx.reservations.expected())
}

/// Whether the write has a literal or a parameter for each foreign key column that it sets. It has then reserved the keys of
/// those parents before it ran, and so has already waited for their holders.
fn gives_its_parents(job: Job<'_>) -> bool {
    let write = &job.plan.write;
    let Some(table) = job.plan.table() else { return false };

    // With a trigger, a key on a generated column, a source query or a join, a row may get values that the text does not show.
    if !job.plan.entry.triggers.is_empty()
        || !table.derived.is_empty()
        || write.rows.query.is_some()
        || write.join.is_some()
    {
        return false;
    }

    // An UPDATE must assign plain values to the foreign key columns.
    let is_foreign_key_column = |name: &String| {
        let mut parts = table.parents.iter().flat_map(|parent| &parent.key.parts);
        parts.any(|part| table.column(name) == Some(part.column))
    };
    let is_computed = |(name, value): (&String, &Value)| {
        is_foreign_key_column(name) && matches!(value.kind, ValueKind::Expression | ValueKind::Default)
    };
    if write.assigned.iter().zip(&write.values).any(is_computed) {
        return false;
    }

    if write.verb != Verb::Insert {
        return true;
    }

    // An INSERT must give plain values too, and must not leave such a column to its default.
    let names = write.rows.columns.as_ref().unwrap_or(&table.insert_order);
    let omits_default = |(column, default): (&Column, &Option<_>)| {
        is_foreign_key_column(&column.name)
            && default.is_some()
            && !names.iter().any(|name| name.eq_ignore_ascii_case(&column.name))
    };
    if table.columns.iter().zip(&table.defaults).any(omits_default) {
        return false;
    }
    let mut rows = write.rows.iter(job.sql().as_bytes(), job.settings.mode);
    !rows.any(|row| names.iter().zip(row.iter()).any(is_computed))
}

/// Checks a captured write with IGNORE that has warned, and so may have skipped a duplicate. Without an error message, neither
/// the index nor the value is known, so each unique index that may be the cause is checked:
///
/// | Index | INSERT | UPDATE |
/// |---|---|---|
/// | `computed`: on an expression or a generated column | all | those that depend on an assigned column |
/// | `plain`: on ordinary columns | none, because its capture locks the rows that it has met there | those with an assigned column |
pub(crate) async fn check_skipped_duplicates(
    link: &mut Link,
    tx: &mut Transaction,
    entry: &Arc<Entry>,
    write: &Write,
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    let Ok(table) = &entry.table else { return Ok(AfterRun::Stands) };

    // The table lists its computed unique indexes among its `derived` keys, as `Locked::WithRow`.
    let computed = table.derived.iter().filter(|index| index.locked == Locked::WithRow);
    let computed = computed.filter(|index| write.verb == Verb::Insert || index.follows(&write.assigned));
    let is_assigned =
        |part: &KeyPart| write.assigned.iter().any(|name| table.column(name) == Some(part.column));
    let plain =
        table.uniques.iter().filter(|key| write.verb == Verb::Update && key.parts.iter().any(is_assigned));
    let indexes = Vec::from_iter(computed.map(|index| &index.name).chain(plain.map(|key| &key.name)));
    for index in indexes {
        let duplicate = Duplicate::new(entry, |name| name == index, None, tx.reservations.expected());
        match await_duplicate(link, tx, duplicate, rerun).await? {
            AfterRun::Stands => {}
            undone => return Ok(undone),
        }
    }
    Ok(AfterRun::Stands)
}

/// Waits for the undecided branches that may have written the row which a write has met as a duplicate. `None` needs no wait.
async fn await_duplicate(
    link: &mut Link,
    tx: &mut Transaction,
    duplicate: Option<Duplicate>,
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    let Some(duplicate) = duplicate else { return Ok(AfterRun::Stands) };
    let finding = duplicate.find(&link.resource.undecided, tx.xid(), tx.write_mark).await;
    await_suspects(link, tx, finding, link.lock_wait(), rerun).await
}

/// Waits for the suspects of a finding, and takes the run back if its result does not stand.
async fn await_suspects(
    link: &mut Link,
    tx: &mut Transaction,
    finding: Finding,
    wait: Duration,
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    if finding.is_clear() {
        return Ok(AfterRun::Stands);
    }
    let Err(error) = Box::pin(link.lock_check(tx.xid()).await_writers(finding, wait)).await else {
        return Ok(AfterRun::Stands);
    };

    // Either a suspect was undone, so the result may be wrong, or the wait itself has failed.
    let runs_again = match &error {
        MissError::Undone => Box::pin(rerun.after_miss(link)).await?,
        MissError::Lock(error) => Box::pin(rerun.after_conflict(link, tx, error, wait)).await?,
    };
    Ok(if runs_again { AfterRun::RunAgain } else { AfterRun::Failed(error) })
}

//! Checks whether an undecided branch has hidden a row from the statement that has just run. See
//! [`atone_proxy_txn::isolation::missed_rows`].

use super::rerun::Rerun;
use crate::{
    error::DUPLICATE_KEY,
    link::{End, Link},
    transaction::Transaction,
};
use atone_proxy_backend::Entry;
use atone_proxy_txn::{
    ServerError,
    isolation::{
        duplicates::Duplicate,
        writer_wait::{Finding, MissError},
    },
};
use atone_undo_log::{
    mysql::analyze::{Verb, Write},
    table::{KeyPart, Locked},
};
use std::{sync::Arc, time::Duration};

/// What becomes of a run after the check.
pub(crate) enum AfterRun {
    Stands,
    /// The local transaction has been begun again, without the statement.
    RunAgain,
    /// The caller must roll back.
    Failed(MissError),
}

/// Checks a statement that has `found` so many rows, and waits up to `wait` for the branches that may have hidden others.
pub(crate) async fn check_missed_rows(
    link: &mut Link,
    tx: &mut Transaction,
    found: u64,
    wait: Duration,
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    let pending = tx.miss_check.take().filter(|(check, _)| !check.has_found_all(Some(found)));
    let Some((check, mut images)) = pending else { return Ok(AfterRun::Stands) };
    let Ok(finding) = check.find(&link.resource.undecided, &mut images).await;
    await_suspects(link, tx, finding, wait, rerun).await
}

/// Checks a write that has failed. If it has met a duplicate in this table, this waits for that row's holder.
pub(crate) async fn check_duplicate(
    link: &mut Link,
    tx: &mut Transaction,
    entry: &Arc<Entry>,
    error: &ServerError,
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    if error.code != DUPLICATE_KEY || link.resource.rules.excludes(&entry.name) {
        return Ok(AfterRun::Stands);
    }
    // The message is "Duplicate entry 'a-1' for key 'table.index'". MariaDB leaves the table out.
    let message = error.message();
    let named = message.rsplit('\'').nth(1).unwrap_or_default();
    let names_index =
        |index: &str| named.strip_suffix(index).is_some_and(|table| table.is_empty() || table.ends_with('.'));
    let duplicate = Duplicate::new(entry, names_index, Some(&message), tx.reservations.expected());
    await_duplicate(link, tx, duplicate, rerun).await
}

/// Checks a captured write with IGNORE that has warned, and so may have skipped a duplicate. The capture itself finds and locks the
/// rows that an INSERT has met in an index on columns.
pub(crate) async fn check_skipped_duplicates(
    link: &mut Link,
    tx: &mut Transaction,
    entry: &Arc<Entry>,
    write: &Write,
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    let Ok(table) = &entry.table else { return Ok(AfterRun::Stands) };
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

/// Waits for the holders of the row that a write may have met.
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
    let runs_again = match &error {
        MissError::Undone => Box::pin(rerun.after_miss(link)).await?,
        MissError::Lock(error) => Box::pin(rerun.after_conflict(link, tx, error, wait)).await?,
    };
    Ok(if runs_again { AfterRun::RunAgain } else { AfterRun::Failed(error) })
}

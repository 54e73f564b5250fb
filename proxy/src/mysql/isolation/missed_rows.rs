//! Checks whether an undecided branch has hidden a row from the statement that has just run. See
//! [`crate::isolation::missed_rows`].

use super::rerun::Rerun;
use crate::{
    backend::Entry,
    isolation::{
        duplicates::Duplicate,
        missed_rows::{Finding, MissCheck, MissError},
    },
    mysql::{
        error::DUPLICATE_KEY,
        link::{End, Link},
        transaction::Transaction,
    },
    txn::ServerError,
};
use std::{sync::Arc, time::Duration};

/// What becomes of a run after the check.
pub enum AfterRun {
    Stands,
    /// The local transaction has been begun again, without the statement.
    RunAgain,
    /// The caller must roll back.
    Failed(MissError),
}

/// Checks a statement that has `found` so many rows, and waits up to `wait` for the branches that may have hidden others.
pub async fn check_missed_rows(
    link: &mut Link,
    tx: &mut Transaction,
    found: u64,
    wait: Duration,
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    let pending = tx.miss_check.take().filter(|(check, _)| !check.has_found_all(Some(found)));
    let Some((check, mut images)) = pending else { return Ok(AfterRun::Stands) };
    let Ok(finding) = check.find(&link.resource.undecided, &mut images).await;
    settle(link, tx, &check, finding, wait, rerun).await
}

/// Checks a write that has failed. If it has met a duplicate in this table, this waits for that row's holder.
pub async fn check_duplicate(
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
    let Some(duplicate) = Duplicate::new(entry, names_index, Some(&message), tx.reservations.expected())
    else {
        return Ok(AfterRun::Stands);
    };
    let check = MissCheck::of_duplicate(duplicate, tx.xid(), tx.write_mark);
    let finding = check.find_by_keys(&link.resource.undecided).await;
    settle(link, tx, &check, finding, link.lock_wait(), rerun).await
}

/// Waits for the suspects of a finding, and takes the run back if its result does not stand.
async fn settle(
    link: &mut Link,
    tx: &mut Transaction,
    check: &MissCheck,
    finding: Finding,
    wait: Duration,
    rerun: &mut Rerun,
) -> Result<AfterRun, End> {
    if matches!(finding, Finding::Clear) {
        return Ok(AfterRun::Stands);
    }
    let Err(error) = Box::pin(link.lock_check(tx.xid()).settle(check, finding, wait)).await else {
        return Ok(AfterRun::Stands);
    };
    let runs_again = match &error {
        MissError::Undone => Box::pin(rerun.after_miss(link)).await?,
        MissError::Lock(error) => Box::pin(rerun.after_conflict(link, tx, error, wait)).await?,
    };
    Ok(if runs_again { AfterRun::RunAgain } else { AfterRun::Failed(error) })
}

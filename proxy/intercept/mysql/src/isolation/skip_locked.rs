//! Makes the SKIP LOCKED of a read also skip rows that have only a global lock, which the database does not know.
//!
//! The read's *key query* locks its rows and returns their keys. If one has a global lock, the session releases the row locks
//! that it just took. The service account takes a *hold*: it briefly locks all undecided rows of the read's tables. Then the key
//! query runs again. The database itself skips those rows, so LIMIT and ORDER BY keep their meaning.
//!
//! The locks can be released only if the read is the whole transaction (see [`super::rerun`]). Otherwise the rows stay locked and
//! are excluded by key. Their holder's undo must then wait for this transaction to end.
//!
//! Two kinds of lock must be told apart here. `HeldLocks` and `held_rows` of the lock check mean global locks of other
//! transactions. `Hold` and `HeldRows` mean the service account's row locks, which `Rerun` keeps from one run to the next.

use super::{
    locked_rows::Locked,
    locking_reads::{LockedRows, Read},
    rerun::{HeldRows, Rerun, Skips},
    row_locks::{LockFailure, LockOptions, lock_rows, wanted},
    skipping::Skipped,
};
use crate::link::Link;
use atone_proxy_branch::{ClientError, resource::Resource};
use atone_proxy_database::{Entry, Hold, Reach};
use atone_proxy_isolation::{
    lock_check::{CheckError, HELD_ROWS_PER_ATTEMPT},
    locks::lock_key,
};
use atone_sql::table::Captured;
use atone_undo_log::images::mysql as mysql_images;
use std::sync::Arc;

/// The rows on which other global transactions have global locks.
struct HeldLocks {
    /// Indexes into the rows that the read has locked.
    rows: Vec<usize>,
    /// The client's error if they cannot be skipped.
    failure: ClientError,
}

/// One run: locks the read's rows that have neither a row lock nor a global lock. With `Locked::RunAgain`, the row locks were
/// given back, and the hold stays in `rerun` for the next run. Otherwise the hold ends.
pub(crate) async fn skip_locked(
    link: &mut Link,
    read: &Read<'_>,
    options: LockOptions,
    rerun: &mut Rerun,
) -> Result<Locked, LockFailure> {
    let mut held = rerun.held_rows.take().unwrap_or_default();
    let locked = lock_free_rows(link, read, options, rerun, &mut held).await;
    if matches!(locked, Ok(Locked::RunAgain)) {
        rerun.held_rows = Some(held);
    } else if let Some(hold) = held.hold {
        hold.end().await;
    }
    locked
}

/// The steps of `skip_locked`, with the hold and the attempts that the earlier runs have left.
///
/// `Hold::during` awaits a step, and releases the hold if the step outlasts the hold's time limit.
async fn lock_free_rows(
    link: &mut Link,
    read: &Read<'_>,
    options: LockOptions,
    rerun: &mut Rerun,
    HeldRows { hold, attempts }: &mut HeldRows,
) -> Result<Locked, LockFailure> {
    let (taken, met) = Hold::during(hold, lock_and_check(link, read, options, &[])).await?;
    let Some(met) = met else { return Ok(Locked::Rows(taken)) };

    // `taken` has all rows that this run has locked, and `met` those of them that have a global lock.
    let key = |at: &usize| lock_key(&taken.rows[*at].0.name, &taken.rows[*at].1.key);

    // The row locks can be given back if there is a `restart`, which rolls back and begins again. The service account then holds
    // these rows, and the next run passes them. `attempts.with` records this run. It fails after too many runs, or if one row
    // keeps coming back although it was held.
    if let Some(restart) = rerun.restart().filter(|_| attempts.with(met.rows.iter().map(key)).is_ok()) {
        if !Hold::during(hold, restart.run(link)).await? {
            return Err(LockFailure::Refused(met.failure.because("Its row lock could not be released")));
        }

        // Without the hold, another restart would only meet the same rows. So `stop` forbids further restarts, and the next run
        // excludes them by key.
        if !hold_rows(&link.resource, read, &taken, &met, hold).await {
            rerun.stop();
        }
        hold_undecided(link, read, hold).await;
        return Ok(Locked::RunAgain);
    }
    lock_further_rows(link, read, options, hold, taken, met).await
}

/// Searches on without the rows in `met`, whose row locks this run cannot give back. Each round leaves out by key all rows with a
/// global lock that the earlier ones have taken, until a round meets none.
async fn lock_further_rows(
    link: &mut Link,
    read: &Read<'_>,
    options: LockOptions,
    hold: &mut Option<Hold>,
    mut taken: LockedRows,
    mut met: HeldLocks,
) -> Result<Locked, LockFailure> {
    // The first query has begun the transaction.
    let options = LockOptions { autocommit: false, ..options };
    let mut passed = Vec::new();
    loop {
        passed.extend(met.rows.iter().map(|at| taken.rows[*at].clone()));
        if passed.len() > link.resource.max_rows {
            let why =
                format!("SKIP LOCKED found over {} globally locked rows (max_rows)", link.resource.max_rows);
            return Err(LockFailure::Refused(met.failure.because(&why)));
        }
        hold_undecided(link, read, hold).await;
        let (next_taken, next_met) = Hold::during(hold, lock_and_check(link, read, options, &passed)).await?;
        let Some(next_met) = next_met else { return Ok(Locked::Rows(next_taken)) };
        taken = next_taken;
        met = next_met;
    }
}

/// Locks the read's rows except those in `passed`. Returns them, and those of them that other global transactions hold, if any.
/// One call looks for at most `HELD_ROWS_PER_ATTEMPT` such rows.
async fn lock_and_check(
    link: &mut Link,
    read: &Read<'_>,
    options: LockOptions,
    passed: &[(Arc<Entry>, Captured)],
) -> Result<(LockedRows, Option<HeldLocks>), LockFailure> {
    let taken = lock_rows(link, read, options, passed).await?;
    let keys = taken.rows.iter().map(|(entry, row)| lock_key(&entry.name, &row.key)).collect();
    let held = link.lock_check(read.xid).held_rows(wanted(read, &taken), keys, HELD_ROWS_PER_ATTEMPT).await;
    let failure = |error: &CheckError| ClientError::lock_check(read.xid, error);
    let held = held.map_err(|error| LockFailure::Refused(failure(&error)))?;
    Ok((taken, held.map(|held| HeldLocks { failure: failure(&held.conflict), rows: held.rows })))
}

/// The read has met an undecided row, and more are likely to follow it. This has the service account lock all undecided rows of the
/// read's tables, so that the next run skips them at once.
async fn hold_undecided(link: &mut Link, read: &Read<'_>, hold: &mut Option<Hold>) {
    let tables = Reach::only(read.names());
    let skips = if read.plan.locking.exclusive { Skips::Exclusively } else { Skips::Sharing };
    let skipped = Box::pin(Skipped::in_tables(link, read.xid, &tables, skips)).await;
    if hold.is_none() && !skipped.is_empty() {
        // Without a hold, each further run finds the next undecided row.
        *hold = Hold::begin(&link.resource.backend).await.ok();
    }
    if let Some(hold) = hold {
        skipped.add_to(hold).await;
    }
}

/// Adds the rows in `met` to the hold, which is begun if there is none. The service account locks those that have no row lock.
/// Returns false if it cannot, or if the hold has reached its time limit.
///
/// The last argument of `take` says that the read is FOR SHARE. Such a read skips only rows with an exclusive row lock, so the
/// hold must then take exclusive ones.
async fn hold_rows(
    resource: &Resource,
    read: &Read<'_>,
    taken: &LockedRows,
    met: &HeldLocks,
    hold: &mut Option<Hold>,
) -> bool {
    if hold.is_none() {
        *hold = Hold::begin(&resource.backend).await.ok();
    }
    let Some(held) = hold else { return false };
    for (entry, table) in read.tables() {
        let own = met.rows.iter().map(|at| &taken.rows[*at]).filter(|(of, _)| of.name == entry.name);
        let rows: Vec<&Captured> = own.map(|(_, row)| row).collect();
        let keys = mysql_images::keys_of(table, rows);
        if !keys.is_empty()
            && !held.take((entry, table), &keys, !read.plan.locking.exclusive).await.unwrap_or(false)
        {
            return false;
        }
    }
    true
}

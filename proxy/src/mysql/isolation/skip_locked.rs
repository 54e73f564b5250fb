//! Makes SKIP LOCKED also skip rows that have only a global lock, which the database does not know.
//!
//! The session releases the row locks that it just took. The service account briefly locks the rows in
//! question, and the key query runs again. The database itself then skips them, so LIMIT and ORDER BY keep
//! their meaning.
//!
//! The locks can be released only if the read is the whole transaction (see [`super::rerun`]). Otherwise the rows stay
//! locked and are excluded by key. Their holder's undo must then wait for this transaction to end.

use super::{
    lock_check,
    locking_reads::Read,
    rerun::Restart,
    row_locks::{LockFailure, Taken, lock_bounded, wanted},
};
use crate::{
    backend::{Entry, Hold},
    isolation::{lock_check::HELD_ROWS_PER_ATTEMPT, locks::lock_key, skip_locked::SkipAttempts},
    mysql::{Connection, End},
    resource::Resource,
    txn::ClientError,
};
use atone_undo_log::{mysql::capture, table::Captured};
use std::sync::Arc;

/// Rows that other global transactions hold.
struct HeldLocks {
    rows: Vec<usize>,
    /// The client's error if they cannot be skipped.
    failure: ClientError,
}

/// Locks the read's rows that have neither a row lock nor a global lock.
pub async fn skip_locked(
    conn: &mut Connection,
    read: &Read<'_>,
    autocommit: bool,
    most: usize,
) -> Result<Result<Taken, LockFailure>, End> {
    let how = Restart::of(conn, read.reader.has_written).await?;
    let mut hold = None;
    let taken = lock_free_rows(conn, read, (autocommit, most), how, &mut hold).await;
    if let Some(hold) = hold {
        hold.end().await;
    }
    taken
}

async fn lock_free_rows(
    conn: &mut Connection,
    read: &Read<'_>,
    (autocommit, most): (bool, usize),
    mut how: Option<Restart>,
    hold: &mut Option<Hold>,
) -> Result<Result<Taken, LockFailure>, End> {
    let (mut attempts, mut passed, mut begins) = (SkipAttempts::default(), Vec::new(), autocommit);
    loop {
        let (taken, met) = match Hold::during(hold, lock_and_check(conn, read, begins, most, &passed)).await?
        {
            Ok((taken, None)) => return Ok(Ok(taken)),
            Ok((taken, Some(met))) => (taken, met),
            Err(not) => return Ok(Err(not)),
        };
        let key = |at: &usize| lock_key(&taken.rows[*at].0.name, &taken.rows[*at].1.key);
        if let Some(way) = how.as_ref().filter(|_| attempts.with(met.rows.iter().map(key)).is_ok()) {
            if !Hold::during(hold, way.run(conn)).await? {
                return Ok(Err(LockFailure::Refused(
                    met.failure.because("Its row lock could not be released"),
                )));
            }
            if !hold_rows(&conn.resource, read, &taken, &met, hold).await {
                how = None;
            }
            continue;
        }
        (how, begins) = (None, false);
        passed.extend(met.rows.iter().map(|at| taken.rows[*at].clone()));
        if passed.len() > conn.resource.max_rows {
            let why =
                format!("SKIP LOCKED found over {} globally locked rows (max_rows)", conn.resource.max_rows);
            return Ok(Err(LockFailure::Refused(met.failure.because(&why))));
        }
    }
}

async fn lock_and_check(
    conn: &mut Connection,
    read: &Read<'_>,
    autocommit: bool,
    most: usize,
    passed: &[(Arc<Entry>, Captured)],
) -> Result<Result<(Taken, Option<HeldLocks>), LockFailure>, End> {
    let taken = match lock_bounded(conn, read, autocommit, most, passed).await? {
        Ok(taken) => taken,
        Err(not) => return Ok(Err(not)),
    };
    let met = find_held(conn, read, &taken).await;
    Ok(met.map(|met| (taken, met)).map_err(LockFailure::Refused))
}

/// Finds the rows that global transactions hold. `None`: all are free.
async fn find_held(
    conn: &mut Connection,
    read: &Read<'_>,
    taken: &Taken,
) -> Result<Option<HeldLocks>, ClientError> {
    let keys = taken.rows.iter().map(|(entry, row)| lock_key(&entry.name, &row.key)).collect();
    let held =
        lock_check(conn, read.reader.xid).held_rows(wanted(read, taken), keys, HELD_ROWS_PER_ATTEMPT).await;
    let held = held.map_err(|error| ClientError::lock_check(read.reader.xid, &error))?;
    Ok(held.map(|held| HeldLocks {
        rows: held.rows,
        failure: ClientError::lock_check(read.reader.xid, &held.conflict),
    }))
}

/// Has the service account lock those of the rows that are unlocked. Returns false if it cannot, or has
/// held them too long.
async fn hold_rows(
    resource: &Resource,
    read: &Read<'_>,
    taken: &Taken,
    met: &HeldLocks,
    hold: &mut Option<Hold>,
) -> bool {
    if hold.is_none() {
        *hold = Hold::begin(&resource.backend).await.ok();
    }
    let Some(held) = hold else { return false };
    for (entry, table) in read.tables.iter().flatten() {
        let own = met.rows.iter().map(|at| &taken.rows[*at]).filter(|(of, _)| of.name == entry.name);
        let rows: Vec<&Captured> = own.map(|(_, row)| row).collect();
        let keys = capture::keys_of(table, rows);
        if !keys.is_empty()
            && !held.take((entry, table), &keys, !read.locking.exclusive).await.unwrap_or(false)
        {
            return false;
        }
    }
    true
}

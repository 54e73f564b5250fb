//! Makes SKIP LOCKED also skip rows that have only a global lock, which the database does not know.
//!
//! The session releases the row locks that it just took. The service account briefly locks the rows in
//! question, and the statement runs again. The database itself then skips them, so LIMIT, ORDER BY and joins
//! keep their meaning.
//!
//! In a block, the locks are released by rolling back to a savepoint set before the read. Outside one, the
//! read must be first in its implicit transaction, which is rolled back. Keeping the locks would block their
//! holders' undo for as long as the client likes.
//!
//! A read that polls an empty queue without SKIP LOCKED is repeated in the same way. It has reserved nothing, so it may
//! lock a job that has just arrived. It then waits for that job without the row lock.

use super::locking_reads::{lock_check, lock_error};
use crate::{
    backend::{Entry, Hold},
    isolation::{
        lock_check::{HELD_ROWS_PER_ATTEMPT, LockRequest},
        locks::lock_key,
        skip_locked::SkipAttempts,
    },
    postgres::{
        Connection, End, Transaction,
        capture::write::{Rewritten, queue_write},
        prepared::Prepared,
        reply_action::ReplyAction,
        reserve::reserve,
        state::ProtocolState,
    },
    resource::Resource,
    txn::ClientError,
};
use atone_undo_log::{mysql::capture, postgres::Class, table::Captured};
use std::{collections::BTreeMap, sync::Arc};

const SAVEPOINT: &str = "\"atone skip locked\"";

/// The most runs of a polling read that are taken back.
const MAX_POLLS: usize = 4;

/// The state of a running SKIP LOCKED read.
pub struct SkipLocked {
    /// The current statement is the first of an implicit transaction.
    pub is_first: bool,
    /// The relay has forwarded Bind messages, whose portals are unknown here.
    pub bound_unseen: bool,
    /// It has a limit, and no row matched just before it.
    pub polls: bool,
    /// How to release the read's row locks, or why that is impossible.
    pub how: Result<LockRelease, &'static str>,
    /// The globally locked rows of its last run.
    pub met: Option<HeldLocks>,
}

/// How to release the row locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockRelease {
    /// Roll back to the proxy's savepoint.
    ToSavepoint,
    /// Roll back the implicit transaction, which holds only this read.
    Whole,
}

/// Rows that other global transactions hold.
pub struct HeldLocks {
    rows: Vec<(Arc<Entry>, Captured)>,
    /// The client's error if they cannot be skipped.
    failure: ClientError,
}

impl Default for SkipLocked {
    fn default() -> Self {
        Self { is_first: false, bound_unseen: false, polls: false, how: Err(ENDED), met: None }
    }
}

/// Nothing is repeated after an error.
const ENDED: &str = "SKIP LOCKED cannot skip it after an error";
const BEHIND_OTHERS: &str = "SKIP LOCKED cannot skip it after other statements of a pipeline or multi-statement query: put them \
     between BEGIN and COMMIT, or run the read first";
/// A second run would take the advisory locks again.
const ADVISORY: &str =
    "SKIP LOCKED cannot skip it in a read that takes advisory locks: take them in another statement";

impl SkipLocked {
    /// Rules out another run.
    pub fn give_up(&mut self) {
        self.how = Err(ENDED);
    }
}

/// Records whether the next statement is the first of an implicit transaction.
pub fn note_first(state: &ProtocolState, skip_locked: &mut SkipLocked) {
    let unsynced = state.awaits_sync();
    let begun = state.block || state.text_block || unsynced || skip_locked.bound_unseen;
    skip_locked.is_first = !begun;
}

/// Runs a SKIP LOCKED read, together with the queued messages.
pub async fn run_skip_locked(
    conn: &mut Connection,
    txn: &mut Transaction,
    read: &Rewritten,
) -> Result<(), End> {
    let how = lock_release(conn, txn, &read.prepared);
    txn.skip_locked.how = how;
    let savepoint = (how == Ok(LockRelease::ToSavepoint)).then_some(SAVEPOINT);
    queue_write(conn, txn, read, savepoint);
    txn.send(conn).await?;
    if txn.skip_locked.met.is_some() {
        let mut hold = None;
        let done = skip_held_rows(conn, txn, read, &mut hold).await;
        if let Some(hold) = hold {
            hold.end().await;
        }
        done?;
    }
    txn.skip_locked.give_up();
    if savepoint.is_some() && !conn.state.skipping {
        conn.queue_statement(&format!("RELEASE SAVEPOINT {SAVEPOINT}"));
    }
    Ok(())
}

/// Runs a read that polls an empty queue in a block.
pub async fn run_polling(conn: &mut Connection, txn: &mut Transaction, read: &Rewritten) -> Result<(), End> {
    for _ in 0..MAX_POLLS {
        if !txn.skip_locked.polls || lock_release(conn, txn, &read.prepared) != Ok(LockRelease::ToSavepoint) {
            break;
        }
        txn.skip_locked.how = Ok(LockRelease::ToSavepoint);
        queue_write(conn, txn, read, Some(SAVEPOINT));
        txn.send(conn).await?;
        txn.skip_locked.give_up();
        let has_met_job = txn.skip_locked.met.take().is_some();
        if conn.state.skipping {
            return Ok(());
        } else if has_met_job {
            conn.queue_statement(&format!("ROLLBACK TO SAVEPOINT {SAVEPOINT}"));
        }
        conn.queue_statement(&format!("RELEASE SAVEPOINT {SAVEPOINT}"));
        if !has_met_job {
            return Ok(());
        }
        txn.send(conn).await?;
        if conn.state.skipping || !Box::pin(reserve(conn, txn, &read.prepared, &read.bind, 0)).await? {
            return Ok(());
        }
    }
    queue_write(conn, txn, read, None);
    Ok(())
}

/// How to release the row locks of a statement that has not run yet, or why that is impossible.
pub fn lock_release(
    conn: &Connection,
    txn: &Transaction,
    statement: &Prepared,
) -> Result<LockRelease, &'static str> {
    if conn.state.failed() {
        return Err(ENDED);
    }
    let advisory = |word: &[u8]| word.eq_ignore_ascii_case(b"advisory");
    if statement.text.as_bytes().windows(8).any(advisory) {
        return Err(ADVISORY);
    }
    if conn.state.block || conn.state.text_block {
        return Ok(LockRelease::ToSavepoint);
    }
    // A rollback destroys the portals, so they must all be bindable again.
    let whole =
        txn.skip_locked.is_first && !txn.writes.may_have_written() && conn.statements.all_bound().is_some();
    if whole { Ok(LockRelease::Whole) } else { Err(BEHIND_OTHERS) }
}

/// Checks a SKIP LOCKED read. Returns true if global transactions hold some of its rows, which a second run will skip.
pub async fn find_held(
    conn: &mut Connection,
    txn: &mut Transaction,
    wanted: &LockRequest,
    taken: &[(Arc<Entry>, Captured)],
) -> Result<bool, ClientError> {
    let keys = taken.iter().map(|(entry, row)| lock_key(&entry.name, &row.key)).collect();
    let limit = if txn.skip_locked.how.is_ok() { HELD_ROWS_PER_ATTEMPT } else { 1 };
    let held = lock_check(conn, &txn.binding).held_rows(wanted.clone(), keys, limit).await;
    txn.skip_locked.met = match held.map_err(|error| lock_error(&txn.binding, &error))? {
        None => None,
        Some(held) => {
            let failure = lock_error(&txn.binding, &held.conflict);
            if let Err(why) = txn.skip_locked.how {
                return Err(failure.because(why));
            }
            Some(HeldLocks { rows: held.rows.iter().map(|at| taken[*at].clone()).collect(), failure })
        }
    };
    Ok(txn.skip_locked.met.is_some())
}

/// Repeats the read until none of its rows is locked globally.
async fn skip_held_rows(
    conn: &mut Connection,
    txn: &mut Transaction,
    read: &Rewritten,
    hold: &mut Option<Hold>,
) -> Result<(), End> {
    let mut attempts = SkipAttempts::default();
    while let Some(met) = txn.skip_locked.met.take() {
        let keys = met.rows.iter().map(|(entry, row)| lock_key(&entry.name, &row.key));
        let again = match attempts.with(keys) {
            Ok(()) => run_without(conn, txn, read, &met, hold).await?,
            few => few,
        };
        if let Err(why) = again {
            conn.reply.error(&met.failure.because(&why));
            return txn.fail_locally(conn).await;
        }
    }
    Ok(())
}

/// Runs it once more without these rows. The inner `Err` says why that is impossible.
async fn run_without(
    conn: &mut Connection,
    txn: &mut Transaction,
    read: &Rewritten,
    met: &HeldLocks,
    hold: &mut Option<Hold>,
) -> Result<Result<(), String>, End> {
    match txn.skip_locked.how {
        Ok(LockRelease::ToSavepoint) => {
            conn.queue_statement(&format!("ROLLBACK TO SAVEPOINT {SAVEPOINT}"));
            Hold::during(hold, Box::pin(txn.send(conn))).await?;
        }
        Ok(LockRelease::Whole) => Hold::during(hold, Box::pin(undo_implicit(conn, txn))).await?,
        Err(why) => return Ok(Err(why.to_owned())),
    }
    if conn.state.skipping {
        return Ok(Ok(()));
    }
    if let Err(why) = hold_rows(&conn.resource, read, met, hold).await {
        return Ok(Err(why));
    }
    if let Some(portal) = conn.statements.portal(&read.bind.portal) {
        // Discard the rows of the previous run.
        portal.done = portal.done.take().map(|_| std::collections::VecDeque::new());
    }
    queue_write(conn, txn, read, None);
    Hold::during(hold, Box::pin(txn.send(conn))).await?;
    Ok(Ok(()))
}

/// Rolls the implicit transaction back, and binds its portals again.
pub async fn undo_implicit(conn: &mut Connection, txn: &mut Transaction) -> Result<(), End> {
    let bound = conn.statements.all_bound().unwrap_or_default();
    conn.pipeline.poison();
    conn.pipeline.sync(ReplyAction::Drop);
    let mut ran = txn.run_pipeline(conn).await?;
    conn.observe(&mut ran);
    // The baseline belonged to that transaction.
    txn.writes.counters.forget();
    for bind in bound {
        conn.pipeline.bind(&bind, ReplyAction::Drop);
    }
    Ok(())
}

/// Has the service account lock those of the rows that are unlocked.
async fn hold_rows(
    resource: &Resource,
    read: &Rewritten,
    met: &HeldLocks,
    hold: &mut Option<Hold>,
) -> Result<(), String> {
    let failed = |error| format!("SKIP LOCKED could not skip it: {error}");
    let weak = matches!(read.prepared.class(), Class::Locking(Some(locking)) if locking.weak);
    let held = match hold {
        Some(held) => held,
        None => hold.insert(Hold::begin(&resource.backend).await.map_err(failed)?),
    };
    let mut by_table: BTreeMap<&str, (&Entry, Vec<&Captured>)> = BTreeMap::new();
    for (entry, row) in &met.rows {
        by_table.entry(&entry.name).or_insert((entry, Vec::new())).1.push(row);
    }
    for (entry, rows) in by_table.into_values() {
        let Ok(table) = &entry.table else { continue };
        if rows.iter().any(|row| row.row.0.len() != table.columns.len()) {
            return Err(format!("Table {} was altered concurrently", entry.name));
        }
        let keys = capture::keys_of(table, rows);
        if !held.take((entry, table), &keys, weak).await.map_err(failed)? {
            return Err("SKIP LOCKED timed out while skipping globally locked rows".to_owned());
        }
    }
    Ok(())
}

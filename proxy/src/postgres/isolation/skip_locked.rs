//! SELECT … SKIP LOCKED passes over rows that only a global transaction holds, too: their branch is committed locally, so that the
//! database does not know. The row locks just taken are let go of, the proxy's own account locks the rows in question for
//! a moment, and the statement is run again. It is the database that passes over them then, so that LIMIT, ORDER BY and joins mean
//! what they should; and what comes now is asked about as before.
//!
//! Row locks are let go of by going back to a savepoint, which within a block is set before each such read and in the same
//! message; outside a block the read must be the first statement of its implicit local transaction, which is then undone. To keep
//! them would keep the undo of those who hold the rows waiting for as long as the client likes.

use crate::{
    backend::{Entry, Hold},
    isolation::{
        lock_check::{HELD_ROWS_PER_ATTEMPT, LockRequest},
        locks::lock_key,
        skip_locked::SkipAttempts,
    },
    postgres::{
        End, Session, capture::write::Rewritten, multi_statement::queue_internal, pipeline::ReplyAction,
    },
    txn::ClientError,
};
use atone_undo_log::{mysql::capture, postgres::Class, table::Captured};
use std::{collections::BTreeMap, sync::Arc};

/// Our savepoint.
const SAVEPOINT: &str = "\"atone skip locked\"";

/// A read with SKIP LOCKED that is being run.
pub struct SkipLocked {
    /// The statement under way is the first of an implicit local transaction.
    pub is_first: bool,
    /// Portals were bound while messages were passed on, which are not known here.
    pub bound_unseen: bool,
    /// How its row locks can be let go of; or why they cannot.
    pub how: Result<LockRelease, &'static str>,
    /// What it met.
    pub met: Option<HeldLocks>,
}

/// How row locks are let go of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockRelease {
    /// By going back to our savepoint.
    ToSavepoint,
    /// By undoing the implicit local transaction, of which it is all.
    Whole,
}

/// Rows that others hold globally.
pub struct HeldLocks {
    rows: Vec<(Arc<Entry>, Captured)>,
    /// What the client is told if they cannot be passed over.
    failure: ClientError,
}

impl Default for SkipLocked {
    fn default() -> Self {
        Self { is_first: false, bound_unseen: false, how: Err(ENDED), met: None }
    }
}

/// Nothing is run again behind an error.
const ENDED: &str = "SKIP LOCKED cannot pass over it any more";
const BEHIND_OTHERS: &str = "SKIP LOCKED cannot pass over it behind other statements of a pipeline or text: put them between BEGIN \
    and COMMIT, or run the read first";
/// The second run would take them once more.
const ADVISORY: &str =
    "SKIP LOCKED cannot pass over it in a read that takes advisory locks: take them by another statement";

impl SkipLocked {
    /// There was an error.
    pub fn give_up(&mut self) {
        self.how = Err(ENDED);
    }
}

impl Session {
    /// Before a statement is run: is it the first of an implicit local transaction?
    pub fn note_first(&mut self) {
        let unsynced = self.state.awaits_sync();
        let begun = self.state.block || self.state.text_block || unsynced || self.skip_locked.bound_unseen;
        self.skip_locked.is_first = !begun;
    }

    /// Runs such a read, with all that was gathered before it.
    pub async fn skip_locked(&mut self, read: &Rewritten) -> Result<(), End> {
        let how = self.lock_release(read);
        self.skip_locked.how = how;
        let savepoint = (how == Ok(LockRelease::ToSavepoint)).then_some(SAVEPOINT);
        self.queue_write(read, savepoint);
        self.send().await?;
        if self.skip_locked.met.is_some() {
            let mut hold = None;
            let done = self.skip_held_rows(read, &mut hold).await;
            if let Some(hold) = hold {
                hold.end().await;
            }
            done?;
        }
        self.skip_locked.give_up();
        if savepoint.is_some() && !self.state.skipping {
            self.queue_statement(&format!("RELEASE SAVEPOINT {SAVEPOINT}"));
        }
        Ok(())
    }

    fn lock_release(&self, read: &Rewritten) -> Result<LockRelease, &'static str> {
        if self.state.failed() {
            return Err(ENDED);
        }
        let advisory = |word: &[u8]| word.eq_ignore_ascii_case(b"advisory");
        if read.prepared.text.as_bytes().windows(8).any(advisory) {
            return Err(ADVISORY);
        }
        if self.state.block || self.state.text_block {
            return Ok(LockRelease::ToSavepoint);
        }
        // Portals go with the local transaction, and must come again.
        let whole = self.skip_locked.is_first
            && !self.writes.may_have_written()
            && self.statements.all_bound().is_some();
        if whole { Ok(LockRelease::Whole) } else { Err(BEHIND_OTHERS) }
    }

    /// A statement of ours of which nobody needs the answer.
    pub fn queue_statement(&mut self, sql: &str) {
        let name = self.server.own_name();
        queue_internal(&mut self.pipeline, &name, sql, ReplyAction::Drop);
        self.pipeline.close(b'P', &name);
    }

    /// Checks a SKIP LOCKED read. Returns true if global transactions hold some of its rows, which a second run will skip.
    pub async fn find_held(
        &mut self,
        wanted: &LockRequest,
        taken: &[(Arc<Entry>, Captured)],
    ) -> Result<bool, ClientError> {
        let keys = taken.iter().map(|(entry, row)| lock_key(&entry.name, &row.key)).collect();
        let limit = if self.skip_locked.how.is_ok() { HELD_ROWS_PER_ATTEMPT } else { 1 };
        let held = self.lock_check().held_rows(wanted.clone(), keys, limit).await;
        self.skip_locked.met = match held.map_err(|error| self.lock_error(&error))? {
            None => None,
            Some(held) => {
                let failure = self.lock_error(&held.conflict);
                if let Err(why) = self.skip_locked.how {
                    return Err(failure.because(why));
                }
                Some(HeldLocks { rows: held.rows.iter().map(|at| taken[*at].clone()).collect(), failure })
            }
        };
        Ok(self.skip_locked.met.is_some())
    }

    /// Runs the read again until nobody else holds any of its rows.
    async fn skip_held_rows(&mut self, read: &Rewritten, hold: &mut Option<Hold>) -> Result<(), End> {
        let mut attempts = SkipAttempts::default();
        while let Some(met) = self.skip_locked.met.take() {
            let keys = met.rows.iter().map(|(entry, row)| lock_key(&entry.name, &row.key));
            let again = match attempts.with(keys) {
                Ok(()) => self.run_without(read, &met, hold).await?,
                few => few,
            };
            if let Err(why) = again {
                self.reply.error(&met.failure.because(&why));
                return self.fail_locally().await;
            }
        }
        Ok(())
    }

    /// Runs it once more, without these rows. Err: why that cannot be.
    async fn run_without(
        &mut self,
        read: &Rewritten,
        met: &HeldLocks,
        hold: &mut Option<Hold>,
    ) -> Result<Result<(), String>, End> {
        match self.skip_locked.how {
            Ok(LockRelease::ToSavepoint) => {
                self.queue_statement(&format!("ROLLBACK TO SAVEPOINT {SAVEPOINT}"));
                Hold::during(hold, Box::pin(self.send())).await?;
            }
            Ok(LockRelease::Whole) => Hold::during(hold, Box::pin(self.undo_implicit())).await?,
            Err(why) => return Ok(Err(why.to_owned())),
        }
        if self.state.skipping {
            return Ok(Ok(()));
        }
        if let Err(why) = self.hold_rows(read, met, hold).await {
            return Ok(Err(why));
        }
        if let Some(portal) = self.statements.portal(&read.bind.portal) {
            // What it had to give is void.
            portal.done = portal.done.take().map(|_| std::collections::VecDeque::new());
        }
        self.queue_write(read, None);
        Hold::during(hold, Box::pin(self.send())).await?;
        Ok(Ok(()))
    }

    /// The implicit local transaction is undone, and is as it was before its first statement.
    pub async fn undo_implicit(&mut self) -> Result<(), End> {
        let bound = self.statements.all_bound().unwrap_or_default();
        self.pipeline.poison();
        self.pipeline.sync(ReplyAction::Drop);
        let mut ran = self.run_pipeline().await?;
        self.observe(&mut ran);
        // They were asked within it.
        self.writes.counters.forget();
        for bind in bound {
            self.pipeline.bind(&bind, ReplyAction::Drop);
        }
        Ok(())
    }

    /// Our own account locks these rows, those that nobody else has locked.
    async fn hold_rows(
        &mut self,
        read: &Rewritten,
        met: &HeldLocks,
        hold: &mut Option<Hold>,
    ) -> Result<(), String> {
        let failed = |error| format!("SKIP LOCKED could not pass over it: {error}");
        let weak = matches!(read.prepared.class(), Class::Locking(Some(locking)) if locking.weak);
        let held = match hold {
            Some(held) => held,
            None => hold.insert(Hold::begin(&self.resource.backend).await.map_err(failed)?),
        };
        let mut by_table: BTreeMap<&str, (&Entry, Vec<&Captured>)> = BTreeMap::new();
        for (entry, row) in &met.rows {
            by_table.entry(&entry.name).or_insert((entry, Vec::new())).1.push(row);
        }
        for (entry, rows) in by_table.into_values() {
            let Ok(table) = &entry.table else { continue };
            if rows.iter().any(|row| row.row.0.len() != table.columns.len()) {
                return Err(format!("Table {} was changed meanwhile", entry.name));
            }
            let keys = capture::keys_of(table, rows);
            if !held.take((entry, table), &keys, weak).await.map_err(failed)? {
                return Err("SKIP LOCKED met other such rows for too long".to_owned());
            }
        }
        Ok(())
    }
}

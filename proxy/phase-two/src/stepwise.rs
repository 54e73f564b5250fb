//! The general way to restore a branch's rows, one step after another.
//!
//! It locks and reads the rows, compares them with the undo record, runs the reverse statements, and reads the rows again to
//! verify them. A *dirty write* is a change that bypassed the global locks. It blocks the undo, unless it is of other columns or
//! an operator has chosen a remedy. A *remedy* may overwrite the other changes (`Restore`), subtract what the branch has added
//! (`Difference`), or undo nothing (`KeepCurrent`). `Remedy::Undo` is the normal undo. The transaction around these steps belongs
//! to `restore`.
//!
//! A *step* reverses one change of a row (`steps`). A row's *first image* is its state before the branch. An *entry* is the
//! catalog's description of a table, and `at` is that table's index in the record.
//!
//! `atone.resolutions` is a table that keeps an account of each branch whose rows others had changed. `Stop::Blocked` needs an
//! operator, while `Stop::Failed` is a database error. In `.await?.map_err(Stop::Blocked)?`, the first `?` passes on the latter.

use super::{
    copies::Copies,
    inspect::{Found, Selection},
    order::Order,
    remedy,
    rows::{adapt_table, rows_of},
    triggers::{self, Difference},
};
use crate::stop::Stop;
use atone_protocol::Inspection;
use atone_protocol::resolutions::{Remedy, Summary};
use atone_proxy_database::{Backend, BackendError, Entry, Tx};
use atone_sql::table::{Row, Table};
use atone_undo_log::{
    record::{Dropped, Environment, UndoRecord},
    reverse::{Step, Verdict, dirty_rows, force, reverse},
};
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

/// If locking the rows takes this long, the table definitions are read again.
const RECHECK_AFTER: Duration = Duration::from_millis(50);

/// An undo that runs step by step.
pub(crate) struct Undo<'a> {
    pub(crate) tx: &'a mut Tx,

    /// Indexes of the record's tables for which the server's foreign key checks were off in some step. On PostgreSQL, such a step
    /// fires no triggers at all. The undo checks those keys itself afterwards.
    pub(crate) unchecked: BTreeSet<usize>,
}

/// What a table without a key must have after the undo.
struct ExpectedCopies {
    /// The table's index in the record.
    table: usize,
    /// `None` if its rows could not be counted.
    copies: Option<Copies>,
}

impl Undo<'_> {
    /// Restores the rows. Returns the branch's account for `atone.resolutions`, unless it is a normal undo of rows that nobody
    /// else has changed.
    ///
    /// `order` has the remedy, and perhaps a *digest*, which is a hash of the rows that the operator has previewed. The remedy
    /// `Restore` *forces* the undo over dirty writes. `environment` has the writer's settings on which the tables' expressions
    /// depend, such as the time zone.
    pub(crate) async fn run(
        &mut self,
        mut record: UndoRecord,
        environment: &Environment,
        backend: &Backend,
        order: &Order,
    ) -> Result<Option<(Summary, Inspection)>, Stop> {
        // Read the tables' definitions, and then lock and read the rows. `dropped` says whether a column that was dropped since
        // the branch blocks the undo or is skipped.
        let forced = order.remedy == Remedy::Restore;
        let dropped = remedy::dropped(order.remedy);
        let entries = self.entries(&mut record, dropped).await?;
        let tables: Vec<Table> = entries.iter().filter_map(|e| e.table.as_ref().ok().cloned()).collect();

        // A record may have no settings of its writer. If a table's expressions need a time zone all the same, choose one or
        // block.
        if environment.is_empty() {
            self.assume_time_zone(&record, &entries, forced).await?;
        }
        let begun = Instant::now();
        let current = self.lock_current_rows(&record, &entries).await?;
        if begun.elapsed() > RECHECK_AFTER {
            // `entries` has locked each table before it read the definition. As a precaution, confirm after a long wait that the
            // definitions still hold.
            let now = self.entries(&mut record, dropped).await?;
            if let Some((entry, _)) = entries.iter().zip(&now).find(|(before, now)| !before.acts_like(now)) {
                // This error makes the coordinator retry the undo, which then reads the new definitions.
                return Err(Stop::Failed(BackendError::Timeout(entry.name.clone())));
            }
        }

        // Check that the rows are still those of an operator's preview. Then account for what other transactions have added to
        // the same counters since.
        let known_entries = || Vec::from_iter(entries.iter().cloned().map(Some));
        order.check_digest(|| remedy::digest(backend, &record, &known_entries(), &current))?;
        record.rebase(&current, |at| backend.counters().for_undo(&entries[at])).map_err(Stop::Blocked)?;

        // Plan the steps. `direct_writes` are the rows that have changed since the branch. `found` keeps the images as they were
        // before the remedy has rewritten them, for `atone.resolutions`. Only a branch with such rows, or an operator's order,
        // needs that.
        let direct_writes = dirty_rows(&record, &tables, &current);
        let mut found = None;
        if order.remedy != Remedy::Undo || !direct_writes.is_empty() {
            found = Some(Found {
                record: record.clone(),
                current: current.clone(),
                entries: known_entries(),
                trouble: String::new(),
            });
            remedy::adjust(backend, &mut record, &entries, &current, order.remedy);
        }

        // `reverse` stops at a dirty row, and `force` overwrites it.
        let plan = if forced { force } else { reverse };
        let steps = match plan(&record, &tables, &current) {
            Verdict::Undo(steps) => steps,
            Verdict::Dirty(rows) => return Err(Stop::Blocked(remedy::in_words(&rows))),
            Verdict::Damaged(why) => return Err(Stop::Blocked(why)),
        };

        // Describe for `atone.resolutions` the rows as they were found, and what each becomes.
        let mut resolution = None;
        if let Some(found) = found {
            let becomes = Vec::from_iter(record.first_images().into_iter().map(|row| row.cloned()));
            let rows = Box::pin(found.shown(self.tx, Some(&becomes), Selection::ALL)).await?;
            resolution = Some((order.summary(remedy::in_words(&direct_writes)), rows));
        }

        // Take the steps, unless one would fire a trigger with effects beyond its own row. Rows without a key cannot be read
        // back, so the equal rows (*copies*) are counted before and after.
        triggers::check(&record, &entries, &steps, backend.rules())?;
        if entries.iter().any(|entry| !entry.triggers.is_empty()) {
            // On MySQL the undo fires triggers. Set the variable by which they recognize an undo, and give them the writer's time
            // zone.
            self.tx.announce_undo(record.time_zone.as_deref()).await?;
        }
        let expected_copies = self.expected_copies(&record, &entries, &tables, &steps).await?;
        self.tx.defer_constraints().await?;
        self.take(&record, &entries, &tables, &steps).await?;
        self.tx.check_constraints().await?;

        // Verify their result: the rows with keys, the numbers of copies, the generated columns and index values, and then the
        // constraints that the server has not checked.
        if !steps.is_empty() {
            self.check_restored(&record, &entries).await?;
            self.check_copies(&record, &entries, expected_copies).await?;
            // An operator's `Restore` accepts other computed values, as it accepts an assumed time zone above.
            if !forced {
                self.check_computed_values(&record, &entries, environment).await?;
            }
            self.check_references(&record, &entries).await?;
            self.check_deferrable_keys(&record, &entries).await?;
        }
        // The large objects that the branch has created are not rows of its tables, so no step has deleted them.
        self.tx.delete_large_objects(&record.large_objects).await?;
        Ok(resolution)
    }

    /// Counts the copies in each table without a key, and works out how many there must be after these steps.
    async fn expected_copies(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        tables: &[Table],
        steps: &[Step<'_>],
    ) -> Result<Vec<ExpectedCopies>, Stop> {
        let mut expected = Vec::new();
        for (at, entry) in entries.iter().enumerate() {
            if tables[at].is_keyless() {
                let counted = Copies::count(self.tx, record, (at, entry)).await?;
                let copies = counted.map(|counted| counted.after(record, at, steps));
                expected.push(ExpectedCopies { table: at, copies });
            }
        }
        Ok(expected)
    }

    /// Counts the copies again after the steps, and blocks the undo unless they are as expected.
    async fn check_copies(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        expected: Vec<ExpectedCopies>,
    ) -> Result<(), Stop> {
        for ExpectedCopies { table, copies } in expected {
            if Copies::count(self.tx, record, (table, &entries[table])).await? != copies {
                let name = &entries[table].name;
                return Err(Stop::Blocked(format!(
                    "rows of {name} do not match their before images after the undo"
                )));
            }
        }
        Ok(())
    }

    /// The current descriptions of the record's tables, with only the record's columns. It blocks the undo if a PostgreSQL table
    /// has a trigger that the undo would fire.
    async fn entries(&mut self, record: &mut UndoRecord, dropped: Dropped) -> Result<Vec<Arc<Entry>>, Stop> {
        let mut entries = Vec::new();
        for at in 0..record.tables.len() {
            let entry = adapt_table(self.tx, record, at, dropped).await?.map_err(Stop::Blocked)?;
            let name = &entry.name;
            if entry.has_blocking_triggers() {
                return Err(Stop::Blocked(format!(
                    "table {name} has triggers now, which the undo would fire"
                )));
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Every row of the record, locked, in the record's order.
    async fn lock_current_rows(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
    ) -> Result<Vec<Option<Row>>, Stop> {
        let mut current = vec![None; record.rows.len()];
        for (at, entry) in entries.iter().enumerate() {
            rows_of(self.tx, record, at, entry, &mut current).await?.map_err(Stop::Blocked)?;
        }
        Ok(current)
    }

    /// PostgreSQL checks a deferrable unique constraint by a trigger, so it has not checked those of the `unchecked` tables,
    /// whose triggers were suppressed. This checks them for the restored rows.
    async fn check_deferrable_keys(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
    ) -> Result<(), Stop> {
        for &at in &self.unchecked {
            let images = record.rows.iter().zip(record.first_images());
            let restored = Vec::from_iter(
                images.filter(|(row, _)| row.table as usize == at).filter_map(|(_, first)| first),
            );
            if let Some(constraint) = self.tx.violated_deferrable_key(&entries[at], &restored).await? {
                let table = &entries[at].name;
                return Err(Stop::Blocked(format!(
                    "a restored row of {table} would violate the unique constraint {constraint}"
                )));
            }
        }
        Ok(())
    }

    /// Verifies before the commit that the rows with keys were restored exactly. What a trigger has changed is corrected once.
    async fn check_restored(&mut self, record: &UndoRecord, entries: &[Arc<Entry>]) -> Result<(), Stop> {
        let differences = self.differences(record, entries).await?;
        if differences.is_empty() {
            return Ok(());
        }
        for difference in &differences {
            let correction = difference.correction().ok_or_else(|| Stop::Blocked(difference.reason()))?;

            let skips_foreign_key_checks = false;
            self.tx.take(difference.entry, &correction, skips_foreign_key_checks).await?;
        }
        match self.differences(record, entries).await?.first() {
            Some(difference) => Err(Stop::Blocked(difference.reason())),
            None => Ok(()),
        }
    }

    /// Reads the rows with keys again, and returns those that do not equal their first images. This `Difference` is one such row,
    /// and has nothing to do with the remedy of that name.
    async fn differences<'r>(
        &mut self,
        record: &'r UndoRecord,
        entries: &'r [Arc<Entry>],
    ) -> Result<Vec<Difference<'r>>, Stop> {
        let mut now = vec![None; record.rows.len()];
        for (at, entry) in entries.iter().enumerate().filter(|(at, _)| !record.tables[*at].key.is_empty()) {
            rows_of(self.tx, record, at, entry, &mut now).await?.map_err(Stop::Blocked)?;
        }
        Ok(Difference::all(record, entries, &now))
    }
}

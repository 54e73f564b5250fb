//! Builds the undo record from a branch's changes and after images.
//!
//! The record lists each changed row once, with its after image. A row's index in that list is its *place*. The changes follow in
//! order, each with a place and a before image. Rows are matched by their *canonical* key, whose bytes are the same for all
//! values that the database treats as equal.
//!
//! In a table without a key, equal rows are *copies* that cannot be told apart. Only the net number of added or removed copies is
//! recorded.

use crate::{
    AfterImages,
    branch::{Branch, Change, DialectBranch},
    commit_error::CommitError,
};
use atone_protocol::undecided::TableColumns;
use atone_proxy_database::DeclaredCounters;
use atone_proxy_database::Entry;
use atone_sql::table::{Canonical, Captured, Datum, Row, Table};
use atone_undo_log::record::{Change as Undo, CounterTable, RowEntry, Shape, UndoRecord};
use foldhash::fast::RandomState;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// Moves the branch's images into its undo record, which leaves the branch without changes. Fails if a row exists although
/// its last change deleted it, or the reverse. That indicates an uncaptured change.
pub(crate) fn record(
    branch: &mut Branch<impl DialectBranch>,
    after: AfterImages,
    counters: &DeclaredCounters,
) -> Result<UndoRecord, CommitError> {
    let mut surplus = surplus(branch);
    let changes = std::mem::take(&mut branch.changes);
    let mut record = UndoRecord {
        rows: Vec::with_capacity(after.len()),
        changes: Vec::with_capacity(changes.len()),
        ..UndoRecord::default()
    };

    // The dialect adds its own parts to the record.
    branch.specific.complete_record(&mut record);
    let rows = HashMap::with_capacity_and_hasher(changes.len(), RandomState::default());
    let mut builder = Builder { branch, after, record, rows, tables: BTreeMap::new() };

    // Give each changed row one place in the record, and each change the before image that undoes it.
    for change in changes {
        if branch.description(change.table()).is_some_and(Table::is_keyless) {
            builder.add_copies(&change, &mut surplus)?;
            continue;
        }
        match change {
            Change::Updated(table, Captured { key, row, .. }) => {
                let place = builder.place(table, key, &row, Afterwards::Exists)?;
                builder.record.changes.push(Undo { row: place, before: Some(row), moved_to: None });
            }
            Change::Deleted(table, Captured { key, row, .. }) => {
                let place = builder.place(table, key, &row, Afterwards::Gone)?;
                builder.record.changes.push(Undo { row: place, before: Some(row), moved_to: None });
            }
            // An update has changed the row's key. The row has one place under its old key, and another under its new one.
            Change::Moved(table, from, to) => {
                let to_place = builder.place(table, to.key, &to.row, Afterwards::Exists)?;
                let from_place = builder.place(table, from.key, &from.row, Afterwards::Gone)?;
                builder.record.changes.push(Undo {
                    row: from_place,
                    before: Some(from.row),
                    moved_to: Some(to_place),
                });
            }
            // `Resolved` has inserted rows that have been read back. They have no before image.
            Change::Resolved(table, rows) => {
                for Captured { key, row, .. } in rows {
                    let place = builder.place(table, key, &row, Afterwards::Exists)?;
                    builder.record.changes.push(Undo { row: place, before: None, moved_to: None });
                }
            }
            // A row that a read has only locked needs no undo.
            Change::Locked { .. } => {}
            // These changes still lack their images, and must have been replaced by the kinds above before the record is built.
            Change::Inserted(..) | Change::Returned { .. } => {
                return Err(CommitError::Malformed("inserted rows were not read"));
            }
        }
    }
    builder.describe_counters(counters)?;

    // A row must have an after image exactly if its last change has left it in the table.
    for row in builder.rows.values() {
        let has_after_image = builder.record.rows[row.place as usize].after.is_some();
        let should_exist = row.afterwards == Afterwards::Exists;
        if has_after_image != should_exist {
            return Err(CommitError::Malformed("a row's after image contradicts its captured changes"));
        }
    }
    Ok(builder.record)
}

/// What a change leaves under a row's key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Afterwards {
    Exists,
    Gone,
}

/// A row that is in the record already.
struct PlacedRow {
    place: u32,
    /// What its latest change has left.
    afterwards: Afterwards,
}

/// For each row of a table without a key: the copies that the branch added, less those that it removed.
///
/// The map's key is the table index and the row's canonical key. For example, a branch that inserts a row three times and deletes
/// it once has a surplus of 2, so its undo deletes two copies.
type Surplus = BTreeMap<(usize, Datum), i64>;

/// The copies that a change adds (1) or removes (-1).
fn copies(change: &Change) -> (&[Captured], i64) {
    match change {
        Change::Resolved(_, rows) => (rows, 1),
        Change::Deleted(_, row) => (std::slice::from_ref(row), -1),
        Change::Updated(..)
        | Change::Moved(..)
        | Change::Inserted(..)
        | Change::Returned { .. }
        | Change::Locked { .. } => (&[], 0),
    }
}

fn surplus(branch: &Branch<impl DialectBranch>) -> Surplus {
    let mut surplus = Surplus::new();
    for change in
        branch.changes.iter().filter(|c| branch.description(c.table()).is_some_and(Table::is_keyless))
    {
        let (rows, sign) = copies(change);
        for row in rows {
            *surplus.entry((change.table(), row.key.bytes.clone())).or_default() += sign;
        }
    }
    surplus
}

/// The undo record while it is being built. The branch and the record number their tables differently.
struct Builder<'a, D> {
    branch: &'a Branch<D>,
    /// The after images that are not in the record yet.
    after: AfterImages,
    record: UndoRecord,
    /// The rows that have a place, by the branch's table index and the row's key bytes.
    rows: HashMap<(usize, Datum), PlacedRow, RandomState>,
    /// For each table index of the branch: the table's index in the record.
    tables: BTreeMap<usize, u32>,
}

impl<D: DialectBranch> Builder<'_, D> {
    /// Adds each table's counter columns to the record, with the rows that got only *counter updates*. Those only add to the
    /// declared counter columns, so their undo subtracts. The `ignored` columns are those that the undo never compares. Fails if
    /// a table has such rows, but no longer has counters.
    fn describe_counters(&mut self, declared: &DeclaredCounters) -> Result<(), CommitError> {
        for (&at, &table) in &self.tables {
            let entry = &self.branch.tables[at];
            let rows = self.branch.counter_rows.iter().filter(|(row_table, _)| *row_table == at);
            let rows: BTreeSet<u32> = rows.filter_map(|id| self.rows.get(id)).map(|row| row.place).collect();
            match declared.of(entry) {
                Some(found) => {
                    let columns = found.counters.into_iter().map(|(name, _)| name).collect();
                    self.record.counters.push(CounterTable { table, columns, ignored: found.ignored, rows });
                }
                None if rows.is_empty() => {}
                None => return Err(CommitError::Changed(entry.name.clone())),
            }
        }
        Ok(())
    }

    /// Adds an entry for each copy that no other change cancels.
    fn add_copies(&mut self, change: &Change, surplus: &mut Surplus) -> Result<(), CommitError> {
        let table = change.table();
        let (rows, sign) = copies(change);
        if sign == 0 && !matches!(change, Change::Locked { .. }) {
            return Err(CommitError::Malformed("a row without a key was captured by key"));
        }
        for row in rows {
            let unrecorded = surplus.entry((table, row.key.bytes.clone())).or_default();

            // Record the copy only while a surplus in its direction is left. The other copies cancel each other.
            if unrecorded.signum() == sign {
                *unrecorded -= sign;
                let image = Some(row.row.clone());
                let (before, after) = if sign > 0 { (None, image) } else { (image, None) };
                let row = self.new_entry(table, row.key.clone(), &row.row, after)?;
                self.record.changes.push(Undo { row, before, moved_to: None });
            }
        }
        Ok(())
    }

    /// Returns the row's index in the record. The row is added with its after image when it is first seen.
    fn place(
        &mut self,
        table: usize,
        key: Canonical,
        image: &Row,
        afterwards: Afterwards,
    ) -> Result<u32, CommitError> {
        let id = (table, key.bytes);
        if let Some(placed) = self.rows.get_mut(&id) {
            placed.afterwards = afterwards;
            return Ok(placed.place);
        }
        let (canonical, after) = match self.after.remove_entry(&id) {
            Some(((_, canonical), after)) => (canonical, Some(after.row)),
            None => (id.1.clone(), None),
        };
        let place = self.new_entry(table, Canonical { bytes: canonical, ..key }, image, after)?;
        self.rows.insert(id, PlacedRow { place, afterwards });
        Ok(place)
    }

    /// Adds a row to the record. The values of its key are taken from `image`.
    fn new_entry(
        &mut self,
        table: usize,
        key: Canonical,
        image: &Row,
        after: Option<Row>,
    ) -> Result<u32, CommitError> {
        let description = self.branch.description(table).ok_or(CommitError::Malformed("an unknown table"))?;
        let tables = &mut self.record.tables;

        // Add the table's description, its `Shape`, with the first row of that table.
        let shape = *self.tables.entry(table).or_insert_with(|| {
            let cached_shape = self.branch.tables[table].shape.get_or_init(|| Shape::of(description).into());
            tables.push(cached_shape.clone());
            tables.len() as u32 - 1
        });
        let place = self.record.rows.len() as u32;

        // An *orphan* referenced a missing parent before the branch, or is that parent, which the branch has inserted. The undo
        // must bring back that broken reference, so the record lists the rows for which it must not enforce the foreign key.
        if !self.branch.orphans.is_empty() && self.branch.orphans.contains(&(table, key.bytes.clone())) {
            self.record.orphans.push(place);
        }
        self.record.rows.push(RowEntry {
            table: shape,
            key: description.key_of(image),
            canonical: key.bytes,
            shown: key.shown,
            after,
        });
        Ok(place)
    }
}

/// The tables in which a record has updated or deleted rows, with the changed columns. Phase one reports them to the coordinator.
/// The tables are named as in lock keys: a record names a partition, and a lock key its root.
pub(crate) fn overwritten_tables(record: &UndoRecord, entries: &[Arc<Entry>]) -> Vec<TableColumns> {
    let mut tables = BTreeMap::<String, Option<Vec<String>>>::new();
    for (name, columns) in record.overwritten() {
        let entry =
            entries.iter().find(|entry| entry.table.as_ref().is_ok_and(|table| table.full_name() == name));
        let lock_name = entry.map_or(name, |entry| entry.name.clone());
        let merged = tables.entry(lock_name).or_insert(Some(Vec::new()));

        // Merge the columns of several partitions. `None` means that a row was deleted, and overrides any list.
        *merged = match (merged.take(), columns) {
            (Some(earlier), Some(columns)) => {
                let distinct = BTreeSet::from_iter(earlier.into_iter().chain(columns));
                Some(distinct.into_iter().collect())
            }
            _ => None,
        };
    }
    tables.into_iter().map(|(table, columns)| TableColumns { table, columns }).collect()
}

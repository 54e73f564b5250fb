//! Builds the undo record from a branch's changes and after images.

use super::{
    AfterImages,
    branch::{Branch, Change},
    phase_one::CommitError,
};
use crate::backend::DeclaredCounters;
use atone_undo_log::{
    record::{Change as Undo, CounterTable, RowEntry, Shape, UndoRecord},
    table::{Captured, Row, Table},
};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Fails if a row exists although its last change deleted it, or the reverse. That indicates an uncaptured
/// change.
pub fn record(
    branch: &Branch,
    after: &AfterImages,
    counters: &DeclaredCounters,
) -> Result<UndoRecord, CommitError> {
    let mut builder = Builder {
        branch,
        after,
        record: UndoRecord::default(),
        rows: HashMap::with_capacity(after.len()),
        tables: BTreeMap::new(),
    };
    let mut surplus = surplus(branch);
    for change in &branch.changes {
        if branch.description(change.table()).is_some_and(Table::is_keyless) {
            builder.copies(change, &mut surplus)?;
            continue;
        }
        match change {
            Change::Updated(table, row) => builder.add(*table, row, Some(row.row.clone()), true)?,
            Change::Deleted(table, row) => builder.add(*table, row, Some(row.row.clone()), false)?,
            Change::Moved(table, from, to) => {
                let to = builder.place(*table, to, true)?;
                let from_place = builder.place(*table, from, false)?;
                let before = Some(from.row.clone());
                builder.record.changes.push(Undo { row: from_place, before, moved_to: Some(to) });
            }
            Change::Resolved(table, rows) => {
                for row in rows {
                    builder.add(*table, row, None, true)?;
                }
            }
            Change::Locked { .. } => {}
            Change::Inserted(..) | Change::Left { .. } => {
                return Err(CommitError::Malformed("inserted rows were not read"));
            }
        }
    }
    builder.describe_counters(counters)?;
    let fits =
        builder.rows.values().all(|(at, stays)| builder.record.rows[*at as usize].after.is_some() == *stays);
    if fits {
        Ok(builder.record)
    } else {
        Err(CommitError::Malformed("a row's after image contradicts its captured changes"))
    }
}

/// For each row of a table without a key: the copies that the branch added, less those that it removed.
type Surplus<'a> = BTreeMap<(usize, &'a [u8]), i64>;

/// The copies that a change adds (1) or removes (-1).
fn copies(change: &Change) -> (&[Captured], i64) {
    match change {
        Change::Resolved(_, rows) => (rows, 1),
        Change::Deleted(_, row) => (std::slice::from_ref(row), -1),
        Change::Updated(..)
        | Change::Moved(..)
        | Change::Inserted(..)
        | Change::Left { .. }
        | Change::Locked { .. } => (&[], 0),
    }
}

fn surplus(branch: &Branch) -> Surplus<'_> {
    let mut surplus = Surplus::new();
    for change in
        branch.changes.iter().filter(|c| branch.description(c.table()).is_some_and(Table::is_keyless))
    {
        let (rows, sign) = copies(change);
        rows.iter().for_each(|row| *surplus.entry((change.table(), &row.key.bytes)).or_default() += sign);
    }
    surplus
}

struct Builder<'a> {
    branch: &'a Branch,
    after: &'a AfterImages,
    record: UndoRecord,
    /// Each row's index in the record, and whether it exists after its last change.
    rows: HashMap<(usize, Vec<u8>), (u32, bool)>,
    tables: BTreeMap<usize, u32>,
}

impl Builder<'_> {
    fn describe_counters(&mut self, declared: &DeclaredCounters) -> Result<(), CommitError> {
        for (&at, &table) in &self.tables {
            let (entry, rows) =
                (&self.branch.tables[at], self.branch.counter_rows.iter().filter(|row| row.0 == at));
            let rows: BTreeSet<u32> = rows.filter_map(|id| Some(self.rows.get(id)?.0)).collect();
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
    fn copies<'c>(&mut self, change: &'c Change, surplus: &mut Surplus<'c>) -> Result<(), CommitError> {
        let (table, (rows, sign)) = (change.table(), copies(change));
        if sign == 0 && !matches!(change, Change::Locked { .. }) {
            return Err(CommitError::Malformed("a row without a key was captured by key"));
        }
        for row in rows {
            let left = surplus.entry((table, &row.key.bytes)).or_default();
            if left.signum() == sign {
                *left -= sign;
                let image = Some(row.row.clone());
                let (before, after) = if sign > 0 { (None, image) } else { (image, None) };
                let row = self.new_entry(table, row, after)?;
                self.record.changes.push(Undo { row, before, moved_to: None });
            }
        }
        Ok(())
    }

    fn add(
        &mut self,
        table: usize,
        row: &Captured,
        before: Option<Row>,
        stays: bool,
    ) -> Result<(), CommitError> {
        let row = self.place(table, row, stays)?;
        self.record.changes.push(Undo { row, before, moved_to: None });
        Ok(())
    }

    /// Returns the row's index in the record. `stays`: the row exists after this change.
    fn place(&mut self, table: usize, row: &Captured, stays: bool) -> Result<u32, CommitError> {
        let id = (table, row.key.bytes.clone());
        let place = match self.rows.get(&id) {
            Some((place, _)) => *place,
            None => self.new_entry(table, row, self.after.get(&id).map(|c| c.row.clone()))?,
        };
        self.rows.insert(id, (place, stays));
        Ok(place)
    }

    fn new_entry(&mut self, table: usize, row: &Captured, after: Option<Row>) -> Result<u32, CommitError> {
        let description = self.branch.description(table).ok_or(CommitError::Malformed("an unknown table"))?;
        let tables = &mut self.record.tables;
        let shape = *self.tables.entry(table).or_insert_with(|| {
            tables.push(Shape::of(description));
            tables.len() as u32 - 1
        });
        let place = self.record.rows.len() as u32;
        self.record.rows.push(RowEntry {
            table: shape,
            key: description.key_values(&row.row).into_iter().map(<[u8]>::to_vec).collect(),
            canonical: row.key.bytes.clone(),
            shown: row.key.shown.clone(),
            after,
        });
        if !self.branch.orphans.is_empty() && self.branch.orphans.contains(&(table, row.key.bytes.clone())) {
            self.record.orphans.push(place);
        }
        Ok(place)
    }
}

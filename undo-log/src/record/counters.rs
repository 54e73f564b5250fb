//! The undo of counter updates, which other transactions may have followed with their own.

use super::{UndoRecord, decimal::without_change};
use crate::table::Row;
use std::collections::BTreeSet;

/// The declared counters of one of a record's tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CounterTable {
    /// Index into [`UndoRecord::tables`].
    pub table: u32,
    /// The names of its counters.
    pub columns: Vec<String>,
    /// The names of the columns that are never compared.
    pub ignored: Vec<String>,
    /// Indexes into [`UndoRecord::rows`]: those that got only counter updates.
    pub rows: BTreeSet<u32>,
}

impl UndoRecord {
    /// Rewrites the images as if the branch's counter updates had come last. `current` are its rows now. An ordinary undo
    /// then subtracts what the branch added, and still notices changes to other columns.
    pub fn rebase(&mut self, current: &[Option<Row>]) -> Result<(), String> {
        for counters in std::mem::take(&mut self.counters) {
            let shape = &self.tables[counters.table as usize];
            let places = |names: &[String]| {
                Vec::from_iter((0..shape.columns.len()).filter(|at| names.contains(&shape.columns[*at].name)))
            };
            let (columns, ignored) = (places(&counters.columns), places(&counters.ignored));
            let copy = |to: &mut Row, from: &Row, places: &[usize]| {
                places.iter().for_each(|at| to.0[*at].clone_from(&from.0[*at]))
            };
            for (row, now) in self.rows.iter_mut().zip(current).filter(|(row, _)| row.table == counters.table)
            {
                if let (Some(after), Some(now)) = (&mut row.after, now) {
                    copy(after, now, &ignored);
                }
            }
            let mut seen = BTreeSet::new();
            self.changes.retain(|change| !counters.rows.contains(&change.row) || seen.insert(change.row));
            for change in self.changes.iter_mut().filter(|change| counters.rows.contains(&change.row)) {
                let (row, now) = (&mut self.rows[change.row as usize], &current[change.row as usize]);
                let (Some(before), Some(after), Some(now)) = (&mut change.before, &mut row.after, now) else {
                    continue;
                };
                copy(before, now, &ignored);
                for &at in &columns {
                    let column = &shape.columns[at];
                    before.0[at] = match (&now.0[at], &before.0[at], &after.0[at]) {
                        (now, before, after) if before == after => now.clone(),
                        (Some(now), Some(before), Some(after)) if now != after => {
                            let unfit = || {
                                format!(
                                    "the counter {} of {}.{} row {} would be out of range",
                                    column.name, shape.schema, shape.name, row.shown
                                )
                            };
                            Some(without_change(&column.kind, [now, before, after]).ok_or_else(unfit)?)
                        }
                        // It is as the branch left it, or a dirty write has set it to NULL.
                        _ => continue,
                    };
                    copy(after, now, &[at]);
                }
            }
        }
        Ok(())
    }
}

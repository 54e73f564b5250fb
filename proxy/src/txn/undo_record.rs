//! Builds the undo record from a branch's changes and after images.

use super::{
    AfterImages,
    branch::{Branch, Change},
    phase_one::CommitError,
};
use atone_undo_log::{
    record::{Change as Undo, RowEntry, Shape, UndoRecord},
    table::{Captured, Row},
};
use std::collections::BTreeMap;

/// Fails if a row exists although its last change deleted it, or the reverse. That indicates an uncaptured
/// change.
pub fn record(branch: &Branch, after: &AfterImages) -> Result<UndoRecord, CommitError> {
    let mut builder = Builder {
        branch,
        after,
        record: UndoRecord::default(),
        rows: BTreeMap::new(),
        tables: BTreeMap::new(),
    };
    for change in &branch.changes {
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
    let fits =
        builder.rows.values().all(|(at, stays)| builder.record.rows[*at as usize].after.is_some() == *stays);
    if fits {
        Ok(builder.record)
    } else {
        Err(CommitError::Malformed("a row's after image contradicts its captured changes"))
    }
}

struct Builder<'a> {
    branch: &'a Branch,
    after: &'a AfterImages,
    record: UndoRecord,
    /// Each row's index in the record, and whether it exists after its last change.
    rows: BTreeMap<(usize, Vec<u8>), (u32, bool)>,
    tables: BTreeMap<usize, u32>,
}

impl Builder<'_> {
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
        let description = self.branch.description(table).ok_or(CommitError::Malformed("an unknown table"))?;
        let tables = &mut self.record.tables;
        let shape = *self.tables.entry(table).or_insert_with(|| {
            tables.push(Shape::of(description));
            tables.len() as u32 - 1
        });
        let id = (table, row.key.bytes.clone());
        let after = self.after.get(&id).map(|c| c.row.clone());
        let rows = &mut self.record.rows;
        let place = self.rows.entry(id).or_insert_with(|| {
            rows.push(RowEntry {
                table: shape,
                key: description.key_values(&row.row).into_iter().map(<[u8]>::to_vec).collect(),
                canonical: row.key.bytes.clone(),
                shown: row.key.shown.clone(),
                after,
            });
            (rows.len() as u32 - 1, stays)
        });
        place.1 = stays;
        Ok(place.0)
    }
}

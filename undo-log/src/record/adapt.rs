//! Adapts a record to a table that was altered after it was written.
//!
//! An `ALTER TABLE` may run between a branch and its undo. The undo then works on the columns that the record has, and ignores
//! added ones. A `Conversion` turns a recorded value into the same value of the column's current type, such as `int4` into
//! `int8`. A change of type that has no conversion, or a change of the row key, is an error.

use super::{RowEntry, Shape, UndoRecord};
use atone_sql::table::{Conversion, Row, Table};

/// What to do about a recorded column that the table no longer has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dropped {
    /// Fail. It may have been renamed, and still hold the branch's change.
    Refuse,
    /// Leave it out.
    Skip,
}

impl UndoRecord {
    /// Converts the rows of the record's table with the index `at` to the types of `now`, which is that table's current
    /// definition. Returns the indexes of the columns of `now` that those rows have, for [`Table::project`]. An error describes
    /// the difference, and then nothing was changed.
    pub fn adapt(&mut self, at: usize, now: &Table, dropped: Dropped) -> Result<Vec<usize>, String> {
        // Find each recorded column in the table, with the conversion of its values. In `conversions`, `None` stands for a column
        // that is left out, and `Some(Conversion::None)` for one whose values stay as they are.
        let shape = &self.tables[at];
        let mut used = Vec::new();
        let mut conversions = Vec::new();
        for recorded in &shape.columns {
            let changed = || format!("column {} was changed or dropped", recorded.name);
            match now.columns.iter().position(|column| column.name == recorded.name) {
                Some(place) => {
                    let conversion =
                        Conversion::between(&recorded.kind, &now.columns[place].kind, now.storage(place));
                    used.push(place);
                    conversions.push(Some(conversion.ok_or_else(changed)?));
                }
                // In a table without a key, the whole row is the key, so no column can be left out.
                None if dropped == Dropped::Skip && !shape.key.is_empty() => conversions.push(None),
                None => return Err(changed()),
            }
        }

        // The row key must have the same columns.
        let recorded_key =
            shape.key.iter().map(|column| shape.columns.get(*column as usize).map(|column| &column.name));
        let current_key = now.key.parts.iter().map(|part| Some(&now.columns[part.column].name));
        if !recorded_key.eq(current_key) {
            return Err("its key was changed".into());
        }

        // If every column is still there and needs no conversion, only the description of the table is replaced.
        if conversions.iter().all(|how| matches!(how, Some(Conversion::None))) {
            self.tables[at] = Shape::of(&now.project(&used)).into();
            return Ok(used);
        }

        // Convert the images, and the keys whose integers have become wider.
        let key_conversions: Vec<Conversion> =
            shape.key.iter().filter_map(|column| conversions[*column as usize]).collect();
        let has_wider_key = key_conversions.iter().any(|how| matches!(how, Conversion::Integer(_)));
        for change in &mut self.changes {
            if self.rows[change.row as usize].table as usize == at
                && let Some(before) = &mut change.before
            {
                convert_image(before, &conversions);
            }
        }
        for row in self.rows.iter_mut().filter(|row| row.table as usize == at) {
            if let Some(after) = &mut row.after {
                convert_image(after, &conversions);
            }
            if has_wider_key {
                widen_key(row, &key_conversions);
            }
        }
        self.tables[at] = Shape::of(&now.project(&used)).into();
        Ok(used)
    }
}

/// Converts each value of an image, and drops those of the columns without a conversion.
fn convert_image(image: &mut Row, conversions: &[Option<Conversion>]) {
    let values = std::mem::take(&mut image.0).into_iter().zip(conversions);
    image.0 = values
        .filter_map(|(value, conversion)| {
            let conversion = (*conversion)?;
            Some(value.map(|value| conversion.apply(value.into()).into()))
        })
        .collect();
}

/// Converts a row's key values and its *canonical* key, which is the bytes by which keys are compared. `conversions` has one
/// element for each key column. Only PostgreSQL's integers get here, and there the canonical key has a 32-bit length and the
/// bytes of each value.
fn widen_key(row: &mut RowEntry, conversions: &[Conversion]) {
    let mut widened = Vec::new();
    let mut rest = row.canonical.as_slice();
    for (value, how) in row.key.iter_mut().zip(conversions) {
        let Some((length, after_length)) = rest.split_first_chunk() else { break };
        let length = u32::from_be_bytes(*length) as usize;
        let Some((part, after)) = after_length.split_at_checked(length) else { break };
        let part = how.apply(part.to_vec());
        widened.extend((part.len() as u32).to_be_bytes().into_iter().chain(part));
        *value = how.apply(value.to_vec()).into();
        rest = after;
    }
    row.canonical = widened.into();
}

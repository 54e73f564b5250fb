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
        let (mut used, mut conversions) = (Vec::new(), Vec::new());
        for then in &shape.columns {
            let changed = || format!("column {} was changed or dropped", then.name);
            let place = now.columns.iter().position(|column| column.name == then.name);
            used.extend(place);
            conversions.push(match place {
                Some(place) => Some(
                    Conversion::between(&then.kind, &now.columns[place].kind, now.storage(place))
                        .ok_or_else(changed)?,
                ),
                // In a table without a key, the whole row is the key, so no column can be left out.
                None if dropped == Dropped::Skip && !shape.key.is_empty() => None,
                None => return Err(changed()),
            });
        }

        // The row key must have the same columns.
        let key =
            shape.key.iter().map(|column| shape.columns.get(*column as usize).map(|column| &column.name));
        if !key.eq(now.key.parts.iter().map(|part| Some(&now.columns[part.column].name))) {
            return Err("its key was changed".into());
        }

        // If every column is still there and needs no conversion, only the description of the table is replaced.
        if conversions.iter().all(|how| matches!(how, Some(Conversion::None))) {
            self.tables[at] = Shape::of(&now.project(&used)).into();
            return Ok(used);
        }

        // Convert the images, and the keys whose integers have become wider.
        let of_key: Vec<Conversion> =
            shape.key.iter().filter_map(|column| conversions[*column as usize]).collect();
        let convert = |row: &mut Row| {
            let values = std::mem::take(&mut row.0).into_iter().zip(&conversions);
            row.0 = values
                .filter_map(|(value, how)| how.map(|how| value.map(|value| how.apply(value.into()).into())))
                .collect();
        };
        let changes =
            self.changes.iter_mut().filter(|change| self.rows[change.row as usize].table as usize == at);
        changes.filter_map(|change| change.before.as_mut()).for_each(convert);
        for row in self.rows.iter_mut().filter(|row| row.table as usize == at) {
            row.after.iter_mut().for_each(convert);
            if of_key.iter().any(|how| matches!(how, Conversion::Integer(_))) {
                widen_key(row, &of_key);
            }
        }
        self.tables[at] = Shape::of(&now.project(&used)).into();
        Ok(used)
    }
}

/// Converts a row's key values and its *canonical* key, which is the bytes by which keys are compared. `conversions` has one
/// element for each key column. Only PostgreSQL's integers get here, and there the canonical key has a 32-bit length and the
/// bytes of each value.
fn widen_key(row: &mut RowEntry, conversions: &[Conversion]) {
    let mut widened = Vec::new();
    let mut rest = row.canonical.as_slice();
    for (value, how) in row.key.iter_mut().zip(conversions) {
        let split = rest
            .split_first_chunk()
            .and_then(|(length, rest)| rest.split_at_checked(u32::from_be_bytes(*length) as usize));
        let Some((part, after)) = split else { break };
        let part = how.apply(part.to_vec());
        widened.extend((part.len() as u32).to_be_bytes().into_iter().chain(part));
        *value = how.apply(value.to_vec()).into();
        rest = after;
    }
    row.canonical = widened.into();
}

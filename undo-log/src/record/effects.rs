//! The net effect of a branch on each row: its image before the first change and after the last.
//!
//! A *counter update* only adds to declared counters. A before image is *hidden* if statements no longer see it, although an undo
//! may bring it back.

use super::{RowEntry, Shape, UndoRecord};
use atone_sql::table::{Column, Row, Table};

/// What a branch did to one row.
#[derive(Debug, Clone, Copy)]
pub struct Effect<'r> {
    /// Its key and after image.
    pub row: &'r RowEntry,
    /// Its image before the branch. None if it did not exist.
    pub before: Option<&'r Row>,
    /// It got only counter updates.
    pub is_counter_update: bool,
}

impl<'r> Effect<'r> {
    /// Whether the branch has added or removed the row, or changed one of these `columns`. Without a list, any written row
    /// counts. `shape` describes the row's table.
    pub fn changes(&self, shape: &Shape, columns: Option<&[String]>) -> bool {
        let (Some(before), Some(after), Some(columns)) = (self.before, &self.row.after, columns) else {
            return true;
        };
        let mut values = shape.columns.iter().zip(before.0.iter().zip(&after.0));
        values.any(|(column, (before, after))| before != after && columns.contains(&column.name))
    }

    /// The before image, if the branch has replaced it. A counter update hides nothing: its undo subtracts from the current
    /// value and does not restore the before image, so other statements use the row as it is.
    pub fn hidden(&self) -> Option<&'r Row> {
        self.before.filter(|before| !self.is_counter_update && Some(*before) != self.row.after.as_ref())
    }
}

impl Shape {
    /// Translates a `column` index of the table as it is `now` into an index in the recorded images. DDL may have changed the
    /// table in between. `None` if the column was added or has changed its type.
    pub fn place_of(&self, now: &Table, column: usize) -> Option<usize> {
        let column = &now.columns[column];
        let is_same = |then: &Column| then.name == column.name && then.kind.means_the_same_as(&column.kind);
        self.columns.iter().position(is_same)
    }

    /// An image's values for some columns of the table as it is now. `None` if one has no [`Self::place_of`].
    pub fn project(&self, image: &Row, now: &Table, columns: &[usize]) -> Option<Row> {
        let value = |column: &usize| image.0.get(self.place_of(now, *column)?).cloned();
        columns.iter().map(value).collect::<Option<_>>().map(Row)
    }
}

impl UndoRecord {
    /// The expected state of each row after the undo, in the order of `rows`: its first before image. `None` if the row did not
    /// exist.
    pub fn first_images(&self) -> Vec<Option<&Row>> {
        // The changes are walked backwards, so the earliest wins. A row without a change keeps its after image.
        let mut first: Vec<Option<&Row>> = self.rows.iter().map(|row| row.after.as_ref()).collect();
        for change in self.changes.iter().rev() {
            first[change.row as usize] = change.before.as_ref();
            // The new key of a moved row was free.
            if let Some(to) = change.moved_to {
                first[to as usize] = None;
            }
        }
        first
    }

    /// The effect on each row, in the order of [`Self::rows`].
    pub fn effects(&self) -> impl Iterator<Item = Effect<'_>> {
        self.rows.iter().zip(self.first_images()).zip(0..).map(|((row, before), at)| Effect {
            row,
            before,
            is_counter_update: self.counters.iter().any(|table| table.rows.contains(&at)),
        })
    }

    /// The tables in which it hides rows, as `schema.table`. Each comes with the changed columns, or `None` if a row was deleted.
    pub fn overwritten(&self) -> impl Iterator<Item = (String, Option<Vec<String>>)> {
        // For each table, a flag for each changed column. It becomes `None` once a deleted row is found.
        let mut changed: Vec<_> =
            self.tables.iter().map(|table| Some(vec![false; table.columns.len()])).collect();
        for effect in self.effects() {
            let Some(before) = effect.hidden() else { continue };
            match (&effect.row.after, &mut changed[effect.row.table as usize]) {
                (Some(after), Some(changed)) => {
                    for (changed, (before, after)) in changed.iter_mut().zip(before.0.iter().zip(&after.0)) {
                        *changed |= before != after;
                    }
                }
                (_, changed) => *changed = None,
            }
        }
        self.tables.iter().zip(changed).filter_map(|(table, changed)| {
            let columns = changed.map(|changed| {
                let columns = table.columns.iter().zip(changed).filter(|(_, changed)| *changed);
                Vec::from_iter(columns.map(|(column, _)| column.name.clone()))
            });
            let hides_nothing = columns.as_ref().is_some_and(Vec::is_empty);
            if hides_nothing { None } else { Some((format!("{}.{}", table.schema, table.name), columns)) }
        })
    }
}

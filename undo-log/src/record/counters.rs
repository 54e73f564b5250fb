//! The undo of counter updates, which other transactions may have followed with their own.
//!
//! A *counter* is a column that the configuration declares as one. A *counter update* only adds to such columns, and takes no
//! exclusive global lock. If a branch has changed 10 to 13 and others have since made it 20, the undo must leave 17. To *rebase*
//! the record is to rewrite its images to 17 and 20, so that the ordinary undo does that.
//!
//! A *shared* column is any that other counter updates may have changed. A table can declare two more kinds of columns. An
//! *ignored* column, such as `updated_at`, may be set by any counter update, and the undo never compares it. A *version* column
//! is one that optimistic locks compare. The undo advances it and never sets it back, because an application that has read the
//! undone row could otherwise pass its check when a later write reaches that version.
//!
//! An `UndoRecord` has three lists. `tables` has the `Shape` of each table, which is its name, columns and key. `rows` has each
//! written row once, with its last after image. `changes` has each change in order, with its before image and the index of its
//! row. In this file, `current` has the present image of each of `rows`, or `None` if the row does not exist.

use super::{Shape, UndoRecord, decimal::without_change, version::next_version};
use atone_sql::table::{Datum, Row};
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

/// What is declared for a table at the time of an undo. It may differ from the record.
#[derive(Debug, Clone, Default)]
pub struct DeclaredColumns {
    /// The columns that other counter updates may have changed.
    pub shared: Vec<String>,
    /// The shared columns that are never compared.
    pub ignored: Vec<String>,
    /// The columns that optimistic locks compare.
    pub versions: Vec<String>,
    /// The version columns that the undo of any update advances, and not only that of a counter update.
    pub row_versions: Vec<String>,
}

/// The indexes of a table's columns, by their part in the undo of a counter update.
struct ColumnRoles {
    /// The counters, as the record names them.
    counters: Vec<usize>,
    /// The ignored columns, as the record names them.
    ignored: Vec<usize>,
    /// The columns that other counter updates may have changed, as declared at the time of the undo.
    shared: Vec<usize>,
    /// The version columns, as declared at the time of the undo.
    versions: Vec<usize>,
}

impl UndoRecord {
    /// Whether [`Self::rebase`] may change the images, so that the undo's steps depend on the current rows.
    pub fn needs_rebase(&self, declared: impl Fn(usize) -> DeclaredColumns) -> bool {
        let has_effect =
            |declared: DeclaredColumns| !declared.ignored.is_empty() || !declared.row_versions.is_empty();
        !self.counters.is_empty() || (0..self.tables.len()).map(declared).any(has_effect)
    }

    /// Rewrites the images as if the branch's counter updates had come last. An ordinary undo then subtracts what the branch
    /// added, and still notices changes to other columns. `declared` takes the index of a table, and gives its present
    /// declarations.
    ///
    /// It fails if a counter's new value would not fit its type.
    pub fn rebase(
        &mut self,
        current: &[Option<Row>],
        declared: impl Fn(usize) -> DeclaredColumns,
    ) -> Result<(), String> {
        self.advance_versions(current, &declared);

        // For each table with counters, find its columns by their names, and rebase the rows that got only counter updates.
        for counters in std::mem::take(&mut self.counters) {
            let shape = &self.tables[counters.table as usize];
            let declared_now = declared(counters.table as usize);
            let roles = ColumnRoles {
                counters: indexes_of(shape, &counters.columns).collect(),
                ignored: indexes_of(shape, &counters.ignored).collect(),
                shared: indexes_of(shape, &declared_now.shared).collect(),
                versions: indexes_of(shape, &declared_now.versions).collect(),
            };

            // Only the first change of each row is kept, since it has the image from before the branch.
            let mut seen = BTreeSet::new();
            self.changes.retain(|change| !counters.rows.contains(&change.row) || seen.insert(change.row));
            for change in self.changes.iter_mut().filter(|change| counters.rows.contains(&change.row)) {
                let row = &mut self.rows[change.row as usize];
                let now = &current[change.row as usize];
                if let (Some(before), Some(after), Some(now)) = (&mut change.before, &mut row.after, now) {
                    roles.rebase(shape, before, after, now).map_err(|column| {
                        format!(
                            "the counter {column} of {}.{} row {} would be out of range",
                            shape.schema, shape.name, row.shown
                        )
                    })?;
                }
            }

            // The columns that the record names as ignored are not compared in the table's other rows either.
            self.ignore(counters.table, &counters.ignored, current);
        }
        // A later branch may have set columns that were declared after this record was written.
        for table in 0..self.tables.len() {
            self.ignore(table as u32, &declared(table).ignored, current);
        }
        Ok(())
    }

    /// Makes the undo of each updated row advance its declared version columns, in place of setting them back.
    fn advance_versions(&mut self, current: &[Option<Row>], declared: &impl Fn(usize) -> DeclaredColumns) {
        for (table, shape) in self.tables.iter().enumerate() {
            let names = declared(table).row_versions;
            if names.is_empty() {
                continue;
            }
            // A row's first change has the image that the undo leaves.
            let mut seen = BTreeSet::new();
            for change in self.changes.iter_mut().filter(|change| seen.insert(change.row)) {
                let row = &self.rows[change.row as usize];
                let is_counter_update =
                    self.counters.iter().any(|counters| counters.rows.contains(&change.row));
                let (Some(before), Some(after), Some(now)) =
                    (&mut change.before, &row.after, &current[change.row as usize])
                else {
                    continue;
                };

                // `ColumnRoles::rebase` handles the versions of counter updates, and a row without a net change gets no reverse
                // statement.
                if row.table as usize != table || is_counter_update || before == after {
                    continue;
                }
                for at in indexes_of(shape, &names) {
                    // A column at the end of its range keeps its value.
                    let next =
                        now.0[at].as_deref().and_then(|now| next_version(&shape.columns[at].kind, now));
                    before.0[at] = next.map(Datum::from).or_else(|| now.0[at].clone());
                }
            }
        }
    }

    /// Gives the after images of one table their rows' `current` values in these columns, so that those are not compared.
    fn ignore(&mut self, table: u32, columns: &[String], current: &[Option<Row>]) {
        let shape = &self.tables[table as usize];
        for at in indexes_of(shape, columns) {
            for (row, now) in self.rows.iter_mut().zip(current).filter(|(row, _)| row.table == table) {
                if let (Some(after), Some(now)) = (&mut row.after, now) {
                    after.0[at].clone_from(&now.0[at]);
                }
            }
        }
    }
}

/// The indexes of the table's columns that have one of these names.
fn indexes_of(shape: &Shape, names: &[String]) -> impl Iterator<Item = usize> {
    (0..shape.columns.len()).filter(|at| names.contains(&shape.columns[*at].name))
}

impl ColumnRoles {
    /// Rebases the images of one row. The error is the name of a counter whose value would not fit.
    fn rebase<'s>(
        &self,
        shape: &'s Shape,
        before: &mut Row,
        after: &mut Row,
        now: &Row,
    ) -> Result<(), &'s str> {
        let has_changed_counter = self.counters.iter().any(|at| before.0[*at] != after.0[*at]);

        // The branch has set only ignored columns, and nobody has changed the row since. The ordinary undo restores it.
        if !has_changed_counter && after == now {
            return Ok(());
        }
        for (at, column) in shape.columns.iter().enumerate() {
            let old = before.0[at].as_deref();
            let new = after.0[at].as_deref();
            let now = now.0[at].as_deref();
            let is_counter = self.counters.contains(&at);
            let is_left_to_others = old == new && (is_counter || self.shared.contains(&at));

            // Decide what the undo must leave in this column.
            let restored = if self.ignored.contains(&at) || is_left_to_others {
                // It keeps its current value. A version advances instead, provided that the undo changes a counter.
                let advances = has_changed_counter && self.versions.contains(&at);
                let advanced =
                    if advances { now.and_then(|now| next_version(&column.kind, now)) } else { None };
                advanced.or(now.map(Vec::from))
            } else if is_counter
                && let Some(new) = new
                && now != Some(new)
            {
                // Others have changed the counter since, so it becomes `now - (new - old)`.
                Some(without_change(&column.kind, [now, old], new).ok_or(&*column.name)?)
            } else {
                // It is as the branch left it, or is compared as usual.
                continue;
            };

            // The undo then finds the after image that it expects, and writes `restored`.
            before.0[at] = restored.map(Datum::from);
            after.0[at] = now.map(Datum::from);
        }
        Ok(())
    }
}

//! The columns into which a write may *save* a value that its client has read earlier.
//!
//! In `UPDATE account SET balance = 70`, the client may have computed the 70 from a balance that has changed since. The write
//! would then overwrite that change. `SET balance = balance - 30` saves nothing, because it does not depend on an earlier read.
//!
//! A *stored* column is one that is not generated. A list of words, as in `is(at, "A B")`, means any one of them.
//!
//! A `TableUse` is one place where the statement names a table. The *target* is the table that it writes.

use super::{CLOCKS, TableUse};
use super::{InsertedValues, Predicate};
use crate::{
    outline::{Assignment, Insert, SourceKind, Verb},
    table::{Key, Table},
    token::{Cursor, Kind},
};

/// The deepest nesting of functions around an addition.
const MAX_DEPTH: usize = 4;

/// Whether the value that is assigned to `column` may come from the client.
///
/// It does not if it has no literal, parameter, variable or subquery, if it is one call of a clock such as `NOW(6)`, or if it
/// only adds to its own column. `has_client_rows` says that the statement has rows which the client may have supplied, such as a
/// VALUES list. Any name in the value may then be a column of such a row.
fn may_be_saved_value(column: &str, value: Cursor<'_>, has_client_rows: bool) -> bool {
    let is_given = |at: usize| {
        value.is_value(at)
            || value.is(at, "NULL TRUE FALSE SELECT")
            || value.kind(at) == Some(Kind::Variable)
            || has_client_rows && value.is_name(at) && !value.is(at, CLOCKS)
    };
    value.indexes().any(is_given)
        && value.arguments_of(CLOCKS).is_none()
        && !is_addition(column, value, MAX_DEPTH)
}

/// Whether an expression is `column ± value`, also with COALESCE, GREATEST or LEAST around the column or around the sum. `depth`
/// is how many more such calls may enclose the sum.
fn is_addition(column: &str, value: Cursor<'_>, depth: usize) -> bool {
    const BOUNDS: &str = "COALESCE IFNULL GREATEST LEAST";
    // In an upsert, `excluded.c` is the value that the client has listed, and not the row's current one.
    let is_column = |name: Cursor<'_>| {
        name.is_dotted_name()
            && name.last_name().is_some_and(|name| name.eq_ignore_ascii_case(column))
            && name.qualifier().is_none_or(|qualifier| !qualifier.eq_ignore_ascii_case("excluded"))
    };
    let value = value.unwrapped();
    if let Some(arguments) = value.arguments_of(BOUNDS) {
        return depth > 0 && arguments.into_iter().any(|argument| is_addition(column, argument, depth - 1));
    }
    let terms = value.split(value.outside_cases().filter(|at| value.is_any_punct(*at, b"+-")));
    let is_own =
        |term: Cursor<'_>| term.arguments_of(BOUNDS).unwrap_or_else(|| vec![term]).into_iter().any(is_column);
    terms.len() > 1 && terms.into_iter().map(Cursor::unwrapped).any(is_own)
}

impl TableUse<'_> {
    /// The stored columns of this table into which the statement may save a value.
    pub fn saved_columns(&self, table: &Table) -> Vec<String> {
        let Self { conditions, block, .. } = *self;
        let outline = &conditions.outline;
        // REPLACE overwrites the whole row. The assignments of a MERGE are not read, so it may set any column.
        let may_set_all = block.verb == Verb::Replace
            || block.verb == Verb::Merge && outline.part(&block.span).has("UPDATE");
        if may_set_all && self.is_target() {
            return table.columns.iter().map(|column| column.name.clone()).collect();
        }

        // An INSERT, a WITH query, a derived table or a table function may all bring in rows of the client's values.
        let has_client_rows = block.insert.is_some()
            || block.sources.iter().any(|source| match &source.kind {
                SourceKind::Table(name) => outline.may_be_common_table(name),
                SourceKind::Derived(_) | SourceKind::Function => true,
            });
        // On MySQL an UPDATE may assign to any of its tables, so the column's qualifier decides. On PostgreSQL all assignments
        // belong to the target.
        let is_own = |assignment: &&Assignment| {
            if outline.may_assign_joined_tables() {
                self.may_own(&assignment.target)
            } else {
                self.is_target()
            }
        };
        let saved = block.assignments.iter().filter(is_own).flat_map(|assignment| {
            let columns = assignment.columns.iter().filter_map(|at| conditions.column(*at, table));
            let names = columns.map(|column| table.columns[column].name.clone());
            names.filter(|name| may_be_saved_value(name, outline.part(&assignment.value), has_client_rows))
        });
        saved.collect()
    }

    /// The existing rows that an upsert may meet: those with one of the unique values that it lists. `None` stands for any row.
    pub(super) fn conflicting_rows(&self, insert: &Insert, table: &Table) -> Option<Predicate> {
        let values = InsertedValues::of(self.conditions.scope(), insert)?;
        // A key that the statement leaves to the server, such as an auto-increment id, meets no row that the client has loaded.
        // So only the keys that it lists in full count. If there is none, the result is the cautious `None`.
        let is_listed =
            |key: &&Key| key.parts.iter().all(|part| values.position(table, part.column).is_some());
        let keys = Vec::from_iter(table.unique_keys().filter(is_listed));
        (!keys.is_empty()).then(|| values.conflicting(table, keys.into_iter()))
    }
}

//! One reverse statement for many rows of a table.
//!
//! A `Step` undoes one change of one row. It takes the row from the image `from` to the image `to`, where `None` means that the
//! row does not exist. A large undo merges steps of the same kind, to save round trips.

use super::{Statement, Step, mysql, postgres, unique_columns};
use atone_sql::table::ColumnKind;
use atone_sql::table::{Many, Row, Table};

impl Step<'_> {
    /// Whether both insert, both delete or both update.
    pub fn is_like(&self, other: &Self) -> bool {
        (self.from.is_some(), self.to.is_some()) == (other.from.is_some(), other.to.is_some())
    }
}

/// One statement with the effect of these steps, which are alike and write different rows of `table`. None if they must run one by one.
pub fn merged<'s>(table: &Table, steps: &[&'s Step<'_>]) -> Option<Statement<'s>> {
    let from: Vec<&Row> = steps.iter().filter_map(|step| step.from.as_deref()).collect();
    let to: Vec<&Row> = steps.iter().filter_map(|step| step.to.as_deref()).collect();
    let is_postgres = postgres::is_postgres(table);

    // The steps are all of one kind, so without old rows they insert, and without new rows they delete.
    let many = if from.is_empty() {
        Many::Insert(to)
    } else if to.is_empty() {
        Many::Delete(from)
    } else if table.is_keyless() {
        // A merged UPDATE finds each row by its key.
        return None;
    } else {
        let changed = columns_to_update(table, &from, &to, is_postgres)?;
        Many::Update(to, changed)
    };
    if is_postgres {
        postgres::statement_for_many(table, &many)
    } else {
        mysql::statement_for_many(table, &many).map(Statement::from)
    }
}

/// The columns that one UPDATE must assign to take each row of `from` to its image in `to`. `None` if one statement cannot do
/// that safely.
fn columns_to_update(table: &Table, from: &[&Row], to: &[&Row], is_postgres: bool) -> Option<Vec<usize>> {
    let changes_in_some_row =
        |column: usize| from.iter().zip(to).any(|(from, to)| from.0[column] != to.0[column]);
    let stays_in_some_row =
        |column: usize| from.iter().zip(to).any(|(from, to)| from.0[column] == to.0[column]);

    // The statement writes the same columns in every row. The image of a MySQL JSON value is its text, which does not show
    // whether `19.9` is a double or a decimal. Only for the values that the branch has overwritten was it checked that they come
    // back with the same types. So a value that the branch has left alone must not be written.
    let rewrites_json = (0..table.columns.len()).any(|at| {
        table.columns[at].kind == ColumnKind::Json && changes_in_some_row(at) && stays_in_some_row(at)
    });
    if rewrites_json {
        return None;
    }

    // The statement finds each row by its key, so it cannot change a key.
    if table.key.parts.iter().any(|part| changes_in_some_row(part.column)) {
        return None;
    }

    // MySQL updates by an upsert, which must conflict with no row but its own. That is not certain if a unique column changes,
    // or if the table has a unique index on an expression. `derived` has those indexes, and also the foreign keys on generated
    // columns (`links`), which cause no conflict.
    if !is_postgres {
        let has_unique_expression = table.derived.iter().any(|index| !index.links());
        if has_unique_expression || unique_columns(table).any(changes_in_some_row) {
            return None;
        }
    }
    Some((0..table.columns.len()).filter(|column| changes_in_some_row(*column)).collect())
}

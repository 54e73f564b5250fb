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
        return None;
    } else {
        let changes = |column: usize| from.iter().zip(&to).any(|(from, to)| from.0[column] != to.0[column]);

        // MySQL updates by an upsert, which must conflict with no row but its own. That is not certain if a unique column
        // changes, or if the table has a unique index on an expression, which is a `derived` key that does not belong to a
        // foreign key.
        let may_conflict =
            || table.derived.iter().any(|index| !index.links()) || unique_columns(table).any(changes);

        // The statement writes the same columns in every row. A JSON value that the branch has left alone may have types that its
        // image lacks, so it must not be written.
        let keeps = |column: usize| from.iter().zip(&to).any(|(from, to)| from.0[column] == to.0[column]);
        let rewrites_json = (0..table.columns.len())
            .any(|at| table.columns[at].kind == ColumnKind::Json && changes(at) && keeps(at));

        // The statement finds each row by its key, so it cannot change a key either.
        if rewrites_json
            || table.key.parts.iter().any(|part| changes(part.column))
            || !is_postgres && may_conflict()
        {
            return None;
        }
        let changed = (0..table.columns.len()).filter(|column| changes(*column)).collect();
        Many::Update(to, changed)
    };
    if is_postgres {
        postgres::statement_for_many(table, &many)
    } else {
        mysql::statement_for_many(table, &many).map(Statement::from)
    }
}

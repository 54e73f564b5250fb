//! [`Restricted`]: a table with a statement's condition on it, and [`Constants`]: the values of one run of that statement.
//!
//! The proxy evaluates that condition on the row images of undecided changes, to prove that they cannot affect the statement
//! (`proof`).

use atone_proxy_database::Entry;
use atone_sql::{
    condition::{Predicate, Restriction},
    table::{Datum, Table},
};
use std::sync::Arc;

/// One use of a table in a statement, restricted to the rows that meet its condition. A clone is cheap.
#[derive(Debug, Clone)]
pub struct Restricted {
    pub entry: Arc<Entry>,
    /// The condition. It may have markers in place of the statement's values.
    pub predicate: Arc<Predicate>,
    /// The columns on which the statement's choice of rows depends. `None` stands for all.
    pub depends_on: Option<Arc<[String]>>,
}

/// A dialect's way to convert the operands of a condition to the form that images have. Each method returns `None` unless all are
/// constants of the column's own kind.
pub trait Constants: Sync {
    /// The values of operands that are compared with one column.
    fn values(&self, table: &Table, column: usize, operands: &[&str]) -> Option<Vec<Datum>>;

    /// Splits the text of a comma-separated list, as in `IN (1, 2)`, into the texts of its operands.
    fn items(&self, list: &str) -> Option<Vec<String>>;

    /// The values in an array that is compared with one column, as in PostgreSQL's `id = ANY($1)`.
    fn elements(&self, _table: &Table, _column: usize, _array: &str) -> Option<Vec<Datum>> {
        None
    }
}

/// Converts no operand. It serves a statement whose values are not known, and a check that has no condition to evaluate.
pub struct NoConstants;

impl Constants for NoConstants {
    fn values(&self, _: &Table, _: usize, _: &[&str]) -> Option<Vec<Datum>> {
        None
    }

    fn items(&self, _: &str) -> Option<Vec<String>> {
        None
    }
}

impl Restricted {
    /// Binds what the parser has found to a table: the condition, and the columns that it `mentions`. The columns that the
    /// table's policies read count as mentioned too.
    pub fn new(entry: &Arc<Entry>, Restriction { predicate, mentions }: Restriction) -> Self {
        let columns =
            entry.table.as_ref().ok().and_then(|table| mentions.columns(table, &entry.generated_columns()));
        let columns = columns.and_then(|mentioned| entry.with_policy_columns(mentioned));

        // A client can time a wait, and so learn whether a row matches. With a range, it could search the values of a row that a
        // policy hides. So only equalities count under row security.
        let predicate = if entry.has_row_security() { predicate.equalities() } else { predicate };
        Self { entry: entry.clone(), predicate: Arc::new(predicate), depends_on: columns.map(Arc::from) }
    }

    pub fn table(&self) -> Option<&Table> {
        self.entry.table.as_ref().ok()
    }

    /// The stored columns that the predicate compares, in the table's order.
    pub fn compared_columns(&self) -> Vec<&str> {
        let Some(table) = self.table() else { return Vec::new() };
        let mut columns = Vec::from_iter(
            self.predicate.columns().into_iter().filter_map(|name| self.entry.column_named(name)),
        );
        columns.sort_unstable();
        columns.dedup();
        columns.into_iter().map(|column| table.columns[column].name.as_str()).collect()
    }

    /// Drops the condition, for a client that may not read the compared columns. Whether its statement waits would tell it
    /// whether an undecided row has those values.
    pub fn forget_predicate(&mut self) {
        self.predicate = Arc::default();
    }
}

//! The constants that a statement gives to columns, read without the definitions of its tables.
//!
//! For example, `WHERE id IN (1, 2)` gives `id` the values 1 and 2. The proxy describes the rows that an XA branch has written in
//! this way, and compares later reads with them. A *marker* is a placeholder, such as `?` or `$1`, that stands for a value.
//!
//! A `TableUse` is one place in which the statement names a table. A *conjunct* is one of the parts of a condition that AND
//! joins. Lists of `LISTED` or more items are not read, because the token list may lack some of their items.

use super::{Conditions, TableUse};
use crate::{
    outline::{Conjunct, InsertedRows},
    token::{Cursor, LISTED},
};

/// A cast to one of these types keeps an integer, a text or a UUID as it is.
const PLAIN_TYPES: &str = "SMALLINT INT INTEGER BIGINT INT2 INT4 INT8 UUID TEXT VARCHAR";

/// A column, and the constants that it may be equal to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnValues<'a> {
    /// Its name in lower case. For an INSERT without a column list, it is `#` and the position, counted from 0.
    pub column: String,
    /// Each is a marker or a literal, as it stands in the statement.
    pub values: Vec<&'a str>,
}

impl<'a> TableUse<'a> {
    /// The conjuncts `column = constant` and `column IN (constants)` that a row must meet. An unqualified name may belong to another table.
    pub fn constants(&self) -> Vec<ColumnValues<'a>> {
        let outline = &self.conditions.outline;
        let read = |conjunct: &Conjunct| {
            let comparison = conjunct.comparison.as_ref()?;

            // `may_own` rejects a column with the qualifier of another table. `listed_values` gives the value after `=`, or the
            // items after IN.
            let column = comparison.column().filter(|column| self.may_own(column))?;
            let values = outline.listed_values(comparison).filter(|list| list.len() < LISTED)?;
            let values = values.into_iter().map(constant).collect::<Option<_>>()?;
            Some(ColumnValues { column: outline.part(column).last_name()?.to_lowercase(), values })
        };

        // The name may mean a common table expression, whose columns need not be those of the table.
        if self.may_be_common_table() {
            return Vec::new();
        }
        self.conjuncts().into_iter().filter_map(read).collect()
    }
}

impl Conditions {
    /// For an INSERT with a VALUES list: the constants of each row. A column whose value is no constant is left out of its row.
    /// `None` for any other statement, for one that may change existing rows, and for one with OVERRIDING, under which the server
    /// may ignore a value.
    pub fn inserted_constants(&self) -> Option<Vec<Vec<ColumnValues<'_>>>> {
        let outline = &self.outline;
        let insert = outline.main_block().ok()??.insert.as_ref()?;
        let updates = insert.on_conflict.as_ref().is_some_and(|conflict| conflict.updates);
        let has_values = matches!(insert.rows, InsertedRows::Values(_));
        if !outline.cursor().is(0, "INSERT") || !has_values || updates || insert.overriding.is_some() {
            return None;
        }
        let columns = outline.inserted_columns(insert)?;
        let given = |(at, item): (usize, _)| {
            let column = if columns.is_empty() { format!("#{at}") } else { columns.get(at)?.to_lowercase() };
            Some(ColumnValues { column, values: vec![constant(item)?] })
        };
        let rows = outline.inserted_values(insert).filter(|rows| rows.len() < LISTED)?;
        Some(rows.into_iter().map(|row| row.into_iter().enumerate().filter_map(given).collect()).collect())
    }
}

/// The text of an operand that is one marker or literal. It may have a cast such as `$1::int`, which is four tokens.
fn constant(operand: Cursor<'_>) -> Option<&str> {
    let has_cast = operand.len() == 4 && operand.is_operator(1, b"::") && operand.is(3, PLAIN_TYPES);
    (operand.is_value(0) && (operand.len() == 1 || has_cast)).then(|| operand.one(0).text())
}

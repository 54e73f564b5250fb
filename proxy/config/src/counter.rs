//! `[[database.counter]]`: a column that global transactions add to without waiting for each other.
//!
//! A write usually takes its row's global lock exclusively. Updates such as `SET stock = stock - 1` on a counter share the lock.
//! An undo of such an update adds the amount back, and does not restore the before image, so the other updates survive it.

use crate::names::{is_name, may_be_same_table};
use serde::Deserialize;
use std::cmp::Ordering;

/// One declared counter.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Counter {
    /// `table` or `schema.table`.
    pub table: String,
    pub column: String,
    pub shared: Direction,
    /// Columns that the same UPDATE may set, such as `updated_at`. No undo restores them.
    #[serde(default)]
    pub ignore_columns: Vec<String>,
    /// The number or time that the application's optimistic locks compare. It is ignored too, and an undo advances it.
    pub version_column: Option<String>,
}

/// The direction of the updates that may share a row's global lock. An update in another direction locks the row exclusively.
///
/// One direction keeps a bound safe. If only decreases share the lock, their undos only raise the value, so `stock >= 0` holds
/// whichever of them roll back. `Both` is for values without a bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    Decrease,
    Increase,
    Both,
}

impl Direction {
    /// Whether an update may share the lock. `change` compares the new value with the old, so `Less` is a decrease.
    pub fn covers(self, change: Ordering) -> bool {
        !matches!((self, change), (Self::Decrease, Ordering::Greater) | (Self::Increase, Ordering::Less))
    }
}

impl Counter {
    /// The columns that its updates may set, and whose values no undo restores.
    pub fn ignored(&self) -> impl Iterator<Item = &str> {
        self.ignore_columns.iter().chain(&self.version_column).map(String::as_str)
    }
}

/// Checks that all names are plain, and that no counter is declared twice or is also an ignored column of its table.
pub(crate) fn check(counters: &[Counter]) -> Result<(), String> {
    for (at, counter @ Counter { table, column, .. }) in counters.iter().enumerate() {
        let mut names = table.splitn(2, '.').chain([column.as_str()]).chain(counter.ignored());
        if let Some(name) = names.find(|name| !is_name(name)) {
            return Err(format!("counter: {name:?} is not a name; write it without quotes or wildcards"));
        }
        let same_table = |other: &&Counter| may_be_same_table(table, &other.table);
        if counters[..at].iter().filter(same_table).any(|other| other.column.eq_ignore_ascii_case(column)) {
            return Err(format!("counter: {table}.{column} is declared twice"));
        }
        if counters
            .iter()
            .filter(same_table)
            .flat_map(Counter::ignored)
            .any(|name| name.eq_ignore_ascii_case(column))
        {
            return Err(format!(
                "counter: {table}.{column} is also in ignore_columns or the version_column, so it would not be undone"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contradictory_declarations_are_errors() {
        let counter = |table: &str, column: &str| Counter {
            table: table.into(),
            column: column.into(),
            shared: Direction::Both,
            ignore_columns: vec!["at".into()],
            version_column: Some("version".into()),
        };
        let beside = |table, column| check(&[counter("stock", "n"), counter(table, column)]);
        assert_eq!((beside("stock", "sold"), beside("other", "n")), (Ok(()), Ok(())));
        for (table, column, error) in [
            ("shop.stock", "N", "twice"),
            ("stock", "at", "ignore_columns"),
            ("stock", "version", "version_column"),
            ("*", "n", "not a name"),
        ] {
            assert!(beside(table, column).unwrap_err().contains(error), "{error}");
        }
    }
}

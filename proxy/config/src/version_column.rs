//! `[[database.version_column]]`: the column of a table that the application's optimistic locks compare.
//!
//! An undo would set such a column back, and the next write would then give it the number that the undone write had. A form that
//! was filled from the undone row would pass its optimistic lock. So an undo advances a declared column instead.

use crate::{
    Counter,
    names::{is_name, may_be_same_table},
};
use serde::Deserialize;

/// One declared version column.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VersionColumn {
    /// `table` or `schema.table`.
    pub table: String,
    /// An integer or a timestamp.
    pub column: String,
}

/// Checks that all names are plain, and that no version column is also a counter.
pub(crate) fn check(columns: &[VersionColumn], counters: &[Counter]) -> Result<(), String> {
    for VersionColumn { table, column } in columns {
        if let Some(name) = table.splitn(2, '.').chain([column.as_str()]).find(|name| !is_name(name)) {
            return Err(format!(
                "version_column: {name:?} is not a name; write it without quotes or wildcards"
            ));
        }
        if counters.iter().any(|counter| {
            may_be_same_table(table, &counter.table) && counter.column.eq_ignore_ascii_case(column)
        }) {
            return Err(format!(
                "version_column: {table}.{column} is also a counter, so it would not be undone"
            ));
        }
    }
    Ok(())
}

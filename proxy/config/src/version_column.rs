//! `[[database.version_column]]`: the column of a table that the application's optimistic locks compare.
//!
//! An undo advances a declared column instead of setting it back. Suppose that a branch raises a version from 5 to 6, and an
//! application reads that row. If the undo restored 5, the next write would make it 6 again. The application's
//! `UPDATE … WHERE version = 6` would then succeed, although the row that it has read was undone.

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

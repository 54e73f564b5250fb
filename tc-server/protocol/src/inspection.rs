//! The rows of a branch, formatted by a proxy for an operator. The coordinator forwards them and never stores
//! them. A database keeps their JSON in its [record of resolutions](crate::resolutions).
//!
//! An operator inspects a branch whose rollback is blocked. A *resolution* is the operator's way to finish such a branch anyway.
//! The fields `becomes` show its result.

use serde::{Deserialize, Serialize};

/// The before image, after image and current state of a branch's rows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inspection {
    /// The state of the undo record: `normal`, `guard` (a guard row stands in its place), `undone` or `none`.
    pub record: String,
    /// The returned rows.
    pub rows: Vec<InspectedRow>,
    /// The number of dirty rows: they match neither image, and so are in the way of the undo.
    pub in_the_way: u64,
    /// The number of rows that are as the branch has left them: they match the after image.
    pub as_left: u64,
    /// The number of rows that match the before image.
    pub as_before: u64,
    /// The number of rows that cannot be compared.
    pub unknown: u64,
    /// The number of requested rows that were left out.
    pub more: u64,
    /// Why rows cannot be compared; empty otherwise.
    pub trouble: String,
}

/// One row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InspectedRow {
    /// `schema.table`.
    pub table: String,
    /// The row's key, for display.
    pub key: String,
    /// `changed`, `deleted` or `inserted` for a dirty row; otherwise `as_left`, `as_before` or `unknown`.
    pub state: String,
    /// The row existed before the branch.
    pub before: bool,
    /// The row existed after the branch.
    pub after: bool,
    /// The row exists now.
    pub current: bool,
    /// For a resolution: whether the row exists after it.
    pub becomes: Option<bool>,
    /// Its columns.
    pub columns: Vec<InspectedColumn>,
}

/// One column. Values are formatted for display and truncated when long. `None` means NULL or no row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InspectedColumn {
    /// Its name.
    pub name: String,
    /// The value in the before image.
    pub before: Option<String>,
    /// The value in the after image.
    pub after: Option<String>,
    /// The current value.
    pub current: Option<String>,
    /// The value after a resolution.
    pub becomes: Option<String>,
    /// The current value differs from the after image.
    pub differs: bool,
}

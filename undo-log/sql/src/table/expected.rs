//! What a statement is expected to lock, before it runs.

use super::Canonical;
use std::sync::Arc;

/// What a statement does with its rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// It adds them, or updates them on a conflict.
    Insert,
    /// It updates them, or locks them for that.
    Update,
    /// It deletes them.
    Delete,
    /// It takes shared locks.
    Share,
}

/// The keys whose values a statement gives.
#[derive(Debug, Default)]
pub struct GivenKeys {
    /// Those of its table.
    pub own: Vec<Canonical>,
    /// Its condition gives a unique key, so it can match no other rows than those with these keys.
    pub names_rows: bool,
    /// The values that it will reference, each with its table.
    pub parents: Vec<(Arc<str>, Canonical)>,
    /// MySQL: the same values, encoded as row keys.
    pub parent_rows: Vec<(Arc<str>, Canonical)>,
}

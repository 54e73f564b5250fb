//! What a statement is expected to lock, before it runs.
//!
//! The proxy waits for these keys before the statement takes its row locks. A `Canonical` is a key's value in the form in which
//! it is locked.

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
    /// The values of its own table's keys.
    pub own: Vec<Canonical>,
    /// Its condition gives a unique key, so it can match no other rows than those with these keys.
    pub names_rows: bool,
    /// The values that its rows will reference through foreign keys, each with the parent table.
    pub parents: Vec<(Arc<str>, Canonical)>,
    /// MySQL: the same values, encoded as the parent's row keys are. A foreign key's values have an encoding of their own.
    pub parent_rows: Vec<(Arc<str>, Canonical)>,
}

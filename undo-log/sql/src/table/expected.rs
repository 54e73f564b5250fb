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
    /// The values that its rows will reference through foreign keys, each with the parent table. They conflict with an undecided
    /// insert or delete of the referenced value.
    pub parents: Vec<(Arc<str>, Canonical)>,
    /// MySQL: the same values as the parents' own row keys, which are encoded differently. They conflict with any undecided
    /// update of the parent row. InnoDB share-locks that row until the local commit, which would hold up the update's undo.
    pub parent_rows: Vec<(Arc<str>, Canonical)>,
}

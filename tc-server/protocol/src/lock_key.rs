//! The key of a global lock: a row's primary key, or a value of a unique index.

use serde::{Deserialize, Serialize};
use std::hash::{Hash, Hasher};

/// Prefix of the index name of an existence lock, which protects a value that foreign keys reference. The
/// column names follow.
pub const EXISTENCE: &str = "exists (";

/// The index name of a fence: a shared key whose holder stops other transactions from locking keys of its
/// table.
///
/// If the table is also `*`, the fence covers the whole resource. If the value is [`EXISTENCE`], it stops
/// only exclusive existence locks.
pub const FENCE: &str = "*";

/// A lockable key within one resource. Equality ignores `shown`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LockKey {
    /// `schema.table`, as spelled in the database's catalog.
    pub table: String,
    /// `PRIMARY`, the name of a unique index, or [`EXISTENCE`] followed by columns.
    pub index: String,
    /// The values in canonical form, typed and length-prefixed. The bytes are equal exactly when the database
    /// considers the values equal.
    pub key: Vec<u8>,
    /// The values for display, such as `42` or `7, 'abc'`. Truncated when long.
    pub shown: String,
}

impl LockKey {
    /// The [`FENCE`] for a table that is written, or (`referred`) only referenced by foreign keys.
    pub fn fence(table: &str, referred: bool) -> Self {
        let (key, rows) = if referred { (EXISTENCE, "which rows there are") } else { ("", "all rows") };
        let shown = format!("{rows}, while a procedure or DDL runs");
        Self { table: table.to_owned(), index: FENCE.to_owned(), key: key.into(), shown }
    }

    /// Whether this key is a [`FENCE`].
    pub fn is_fence(&self) -> bool {
        is_fence(&self.index, &self.key)
    }

    fn identity(&self) -> (&str, &str, &[u8]) {
        (&self.table, &self.index, &self.key)
    }
}

/// Whether this index and value denote a [`FENCE`]. A real index may be named `*`, but never has these
/// values.
pub fn is_fence(index: &str, value: &[u8]) -> bool {
    index == FENCE && (value.is_empty() || value == EXISTENCE.as_bytes())
}

impl PartialEq for LockKey {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl Eq for LockKey {}

impl PartialOrd for LockKey {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for LockKey {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.identity().cmp(&other.identity())
    }
}

impl Hash for LockKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

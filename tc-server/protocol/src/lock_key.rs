//! What a global lock is on: a row's key, or the value of a unique index.

use serde::{Deserialize, Serialize};
use std::hash::{Hash, Hasher};

/// How the index of a key is named that stands for the existence of what foreign keys refer to; its columns follow.
pub const EXISTENCE: &str = "exists (";

/// The index of a fence: a key, always shared, whose holder keeps all other transactions from taking keys of its table. As its table
/// too, it stands for all tables of the resource. With [`EXISTENCE`] as its value it keeps them only from holding these alone.
pub const FENCE: &str = "*";

/// One lockable thing in one resource. Two are equal when table, index and canonical key are; `shown` is for people.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LockKey {
    /// `schema.table`, as the database's catalogue spells it.
    pub table: String,
    /// `PRIMARY`, or the name of the unique index whose value is locked; or [`EXISTENCE`] with columns.
    pub index: String,
    /// The values in the database's own canonical form, typed and length-prefixed: equal bytes exactly when the
    /// database calls the values equal.
    pub key: Vec<u8>,
    /// The values as a person would write them, `42` or `7, 'abc'`; shortened when long.
    pub shown: String,
}

impl LockKey {
    /// The [`FENCE`] around a table that is written, or only `referred` to.
    pub fn fence(table: &str, referred: bool) -> Self {
        let (key, rows) = if referred { (EXISTENCE, "which rows there are") } else { ("", "all rows") };
        let shown = format!("{rows}, while a procedure or DDL runs");
        Self { table: table.to_owned(), index: FENCE.to_owned(), key: key.into(), shown }
    }

    /// Is it a [`FENCE`]?
    pub fn is_fence(&self) -> bool {
        is_fence(&self.index, &self.key)
    }

    fn identity(&self) -> (&str, &str, &[u8]) {
        (&self.table, &self.index, &self.key)
    }
}

/// Is the key of this index and value a [`FENCE`]? A table's own index may have the name, but not these values.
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

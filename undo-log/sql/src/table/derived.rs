//! Unique indexes and foreign keys over generated columns or expressions.
//!
//! An example is a unique index on `lower(email)`. Row images have only stored columns, so the server must compute the values of
//! such a key.

use super::{Canonical, Captured, ColumnKind};
use std::sync::Arc;

/// The suffix in the name of a key whose values the proxy cannot compare as the server does. Two values with different bytes
/// might be equal, so all values of that key share one lock. The proxy still reads bytes for each row, but only to see whether a
/// write has changed the row's value, and so needs that lock.
pub const ANY_VALUE: &str = ", any value";

/// When and how the values of a [`Derived`] are locked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Locked {
    /// Exclusively, whenever the row is locked: a unique index.
    WithRow,
    /// Exclusively, when a value appears or disappears: a key that a foreign key references.
    WhenChanged,
    /// Shared, in this parent table, when a row starts or stops referencing a value: a foreign key.
    InParent(Arc<str>),
}

/// A key on generated columns or expressions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Derived {
    /// Its name.
    pub name: String,
    /// How its values are locked.
    pub locked: Locked,
    /// Its columns.
    pub parts: Vec<DerivedPart>,
    /// PostgreSQL: for a partial index, the name under which the server's result for its WHERE clause is found. A row takes the
    /// lock only if it meets that clause.
    pub condition: Option<String>,
    /// The stored columns from which its values follow, in lower case.
    pub from: Vec<String>,
    /// The server updates one of the columns in `from` by itself, as with `ON UPDATE CURRENT_TIMESTAMP`. So any UPDATE may
    /// change its values. It is also set for an index on PostgreSQL, where `from` is not known.
    pub timed: bool,
}

/// A part of a [`Derived`] key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DerivedPart {
    /// MySQL: the column's name or an expression, as SQL. PostgreSQL: the column's name, or a name that the proxy has made up
    /// for an index expression, under which the server's result for it is found.
    pub value: String,
    /// Its kind. None for a MySQL expression.
    pub kind: Option<ColumnKind>,
    /// The prefix length, in characters (bytes for binary columns).
    pub prefix: Option<u32>,
}

impl Derived {
    /// Whether it is one side of a foreign key, and not a unique index.
    pub fn links(&self) -> bool {
        self.locked != Locked::WithRow
    }

    /// Adds this key's value to the lock keys of a captured row. `None` adds nothing.
    pub fn give(&self, row: &mut Captured, value: Option<Canonical>) {
        match &self.locked {
            Locked::WithRow => row.uniques.extend(value),
            Locked::WhenChanged => row.references.referenced.extend(value),
            Locked::InParent(table) => {
                row.references.parents.extend(value.map(|value| (table.clone(), value)))
            }
        }
    }

    /// PostgreSQL: the names of its parts and predicate.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().map(|part| &part.value).chain(&self.condition).map(String::as_str)
    }

    /// Whether assigning these columns may change its values.
    pub fn follows(&self, assigned: &[String]) -> bool {
        self.timed || assigned.iter().any(|name| self.from.contains(&name.to_lowercase()))
    }
}

//! Unique indexes and foreign keys over generated columns or expressions.

use super::{Canonical, Captured, ColumnKind};
use std::sync::Arc;

/// Ends the name of a key of which it cannot be told which values meet: all are one lock, and its bytes only tell when a row's has changed.
pub const ANY_VALUE: &str = ", any value";

/// When and how the values of a [`Derived`] are locked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Locked {
    /// Alone, whenever the row is: of a unique index.
    WithRow,
    /// Alone, where they come or go: what foreign keys refer to.
    WhenChanged,
    /// Shared, in this table, where a row begins or ceases to refer to them.
    InParent(Arc<str>),
}

/// Such a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Derived {
    /// Its name.
    pub name: String,
    /// What becomes of its values.
    pub locked: Locked,
    /// Its columns.
    pub parts: Vec<DerivedPart>,
    /// PostgreSQL: the value that tells whether it holds a row; without one it holds all.
    pub condition: Option<String>,
    /// The stored columns from which its values follow, in lower case.
    pub from: Vec<String>,
    /// The server sets one of these on its own.
    pub timed: bool,
}

/// A column of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DerivedPart {
    /// MySQL: the column's name or an expression, as SQL. PostgreSQL: the column's name, or [`crate::postgres::index_value`].
    pub value: String,
    /// How it is read; None for an expression of MySQL's.
    pub kind: Option<ColumnKind>,
    /// Only so many first characters (bytes, for binary columns) are in the index.
    pub prefix: Option<u32>,
}

impl Derived {
    /// Is it locked as foreign keys are?
    pub(crate) fn links(&self) -> bool {
        self.locked != Locked::WithRow
    }

    /// A row has this value of it.
    pub(crate) fn give(&self, row: &mut Captured, value: Option<Canonical>) {
        match &self.locked {
            Locked::WithRow => row.uniques.extend(value),
            Locked::WhenChanged => row.references.referenced.extend(value),
            Locked::InParent(table) => {
                row.references.parents.extend(value.map(|value| (table.clone(), value)))
            }
        }
    }

    /// PostgreSQL: the names of the values that make it.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().map(|part| &part.value).chain(&self.condition).map(String::as_str)
    }

    /// May a statement that assigns these columns change its values?
    pub(crate) fn follows(&self, assigned: &[String]) -> bool {
        self.timed || assigned.iter().any(|name| self.from.contains(&name.to_lowercase()))
    }
}

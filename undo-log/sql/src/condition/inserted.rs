//! The constants in the rows of an INSERT, and the existing rows that those may conflict with.

use super::{Operand, Predicate, Test, scope::Scope};
use crate::{
    outline::Insert,
    table::{Key, KeyPart, Table},
    token::LISTED,
};

/// The rows that an INSERT lists.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct InsertedValues {
    /// The names in the INSERT's column list. Empty if it has none.
    pub columns: Vec<String>,
    /// The values of each row. A value is `None` if it is certainly neither a constant nor a variable of a routine or trigger.
    pub rows: Vec<Vec<Option<Operand>>>,
}

impl InsertedValues {
    /// Reads the rows. Returns `None` if they come from a query, if there are `LISTED` or more, since the lexer may drop the rest
    /// of such a long list, or if the server may ignore some of their values (OVERRIDING).
    pub(crate) fn of(scope: Scope<'_>, insert: &Insert) -> Option<Self> {
        let rows = scope
            .outline
            .inserted_values(insert)
            .filter(|rows| rows.len() < LISTED && insert.overriding.is_none())?;
        let rows = rows.into_iter().map(|row| row.into_iter().map(|value| scope.operand(value)).collect());
        Some(Self { columns: scope.outline.inserted_columns(insert)?, rows: rows.collect() })
    }

    /// Where each row has this column of the table, if the statement lists it.
    pub(crate) fn position(&self, table: &Table, column: usize) -> Option<usize> {
        let names = if self.columns.is_empty() { &table.insert_order } else { &self.columns };
        names.iter().position(|name| table.column(name) == Some(column))
    }

    /// The existing rows that may have the same value as a new row in one of these unique keys.
    ///
    /// For the key `(a, b)` and `VALUES (1, 2), (3, 4)`, that is `a IN (1, 3) AND b IN (2, 4)`. A part of a key restricts nothing
    /// if it indexes only a prefix of its column, or if its value is unknown in any row.
    pub(crate) fn conflicting<'k>(&self, table: &Table, keys: impl Iterator<Item = &'k Key>) -> Predicate {
        let of_part = |part: &KeyPart| {
            let position = self.position(table, part.column).filter(|_| part.prefix.is_none())?;
            let values = self.rows.iter().map(|row| row.get(position)?.clone()).collect::<Option<_>>()?;
            Some(Predicate::Column(table.columns[part.column].name.clone(), Test::In(values)))
        };
        let of_key =
            |key: &Key| Predicate::all(key.parts.iter().map(|part| of_part(part).unwrap_or_default()));
        // `derived` has the keys on expressions or generated columns. Their values are not known, so any row may conflict.
        Predicate::any(keys.map(of_key).chain((!table.derived.is_empty()).then_some(Predicate::Unknown)))
    }
}

//! Which rows an XA branch has written, as far as its statements' texts show that.
//!
//! A prepared branch's changes are invisible until the decision, even to later local transactions of the same global transaction.
//! So the branch describes them to the coordinator, and a later read is compared with that description. For example, after
//! `UPDATE orders SET paid = true WHERE id = 7`, a read of `orders` with `id = 8` is safe, and one with `paid = true` is not.

use atone_protocol::targets::MAX_XA_WRITES;
use atone_sql::{
    condition::{ColumnValues, Conditions},
    table::{ColumnKind, Storage, Table},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// With more row sets than this, a table counts as written anywhere.
const MAX_ROW_SETS: usize = 200;
/// A longer text is unlikely to be a key.
const MAX_TEXT: usize = 64;

/// A value of a statement. Its column's type is not known, so it has each form in which it could be compared.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constant {
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    integer: Option<i64>,
    /// Only its letters and digits, in lower case, since a collation may ignore case, spaces and punctuation. If these differ,
    /// the texts differ under any collation.
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    text: Option<String>,
}

impl Constant {
    /// The value of an integer. `None` gives an unknown value, which may equal any other.
    pub fn of_integer(integer: Option<i64>) -> Self {
        Self { integer, text: None }
    }

    /// The value of a string. A long or non-ASCII string gives an unknown value, which may equal any other.
    pub fn of_text(text: &[u8]) -> Self {
        if !text.is_ascii() || text.len() > MAX_TEXT {
            return Self::default();
        }
        let letters = text
            .iter()
            .filter(|byte| byte.is_ascii_alphanumeric())
            .map(|byte| char::from(byte.to_ascii_lowercase()));
        Self {
            integer: std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()),
            text: Some(letters.collect()),
        }
    }

    /// The same value for text columns only. In an integer column it is unknown. This is for a binary parameter of unknown type,
    /// whose bytes may look like digits and still be another integer.
    pub fn without_integer(self) -> Self {
        Self { integer: None, ..self }
    }

    /// Whether a row that was written with this value in `column` certainly does not equal `other` there. It is false when in
    /// doubt.
    fn differs(&self, other: &Self, table: &Table, column: usize) -> bool {
        // Only integers and texts are compared. Other types, and MySQL's `YEAR`, have several spellings of one value.
        let is_integer = match &table.columns[column].kind {
            ColumnKind::Number if table.storage(column) != Storage::Year => true,
            ColumnKind::Char(_) | ColumnKind::Text(_) => false,
            ColumnKind::Postgres(name) => match name.strip_prefix("pg_catalog.") {
                Some("int2" | "int4" | "int8") => true,
                Some("text" | "varchar" | "bpchar" | "uuid") => false,
                _ => return false,
            },
            _ => return false,
        };
        if !is_integer {
            return self.text.is_some() && other.text.is_some() && self.text != other.text;
        }
        // In a MySQL AUTO_INCREMENT column, a written 0 asks for the next number, so the stored value is unknown.
        let written = self.integer.filter(|number| *number != 0 || table.auto_increment != Some(column));
        written.is_some() && other.integer.is_some() && written != other.integer
    }
}

/// Gives the value of a literal in a statement, or of the marker that stands for a value in its template.
pub(crate) type Constants<'a> = &'a dyn Fn(&str) -> Constant;

/// Some rows of a table: those that have one of the listed values in each of these columns. `WHERE id IN (7, 8)` gives `[("id",
/// [7, 8])]`.
type RowSet = Vec<(String, Vec<Constant>)>;

fn row_set(columns: Vec<ColumnValues<'_>>, constants: Constants<'_>) -> RowSet {
    columns
        .into_iter()
        .map(|ColumnValues { column, values }| (column, values.into_iter().map(constants).collect()))
        .collect()
}

/// The writes of one or more branches.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct WrittenRows {
    /// Any row of any table may have been written.
    is_unknown: bool,
    /// By the table's name, in lower case and without its schema. A row set without columns stands for all rows.
    tables: BTreeMap<String, Vec<RowSet>>,
}

/// The name by which [`WrittenRows`] knows a table.
fn short_name(table: &str) -> String {
    table.rsplit('.').next().unwrap_or(table).to_lowercase()
}

impl WrittenRows {
    pub fn is_empty(&self) -> bool {
        !self.is_unknown && self.tables.is_empty()
    }

    pub fn is_unknown(&self) -> bool {
        self.is_unknown
    }

    /// The names of the written tables.
    pub fn tables(&self) -> impl Iterator<Item = &str> {
        self.tables.keys().map(String::as_str)
    }

    /// Any row of any table may have been written.
    pub fn add_anything(&mut self) {
        self.is_unknown = true;
    }

    /// Any row of this table may have been written.
    pub fn add_table(&mut self, table: &str) {
        self.tables.insert(short_name(table), vec![RowSet::new()]);
    }

    /// Adds an INSERT, UPDATE or DELETE that changes only the rows that it names or matches. `assigned` are the columns in its
    /// SET list. `conditions` is `None` if the statement is not understood.
    pub fn add_write(
        &mut self,
        table: &str,
        conditions: Option<&Conditions>,
        assigned: &[String],
        constants: Constants<'_>,
    ) {
        // Find the constants that identify the rows. A condition on an assigned column no longer holds after the write.
        let rows =
            conditions.and_then(|conditions| match conditions.uses().find(|place| place.is_target()) {
                // An UPDATE or DELETE that uses no table but its target.
                Some(target) if conditions.uses().count() == 1 => {
                    let mut kept = target.constants();
                    kept.retain(|given| !assigned.iter().any(|name| name.to_lowercase() == given.column));
                    Some(vec![kept])
                }
                // With a join or a subquery, the rows are unknown.
                Some(_) => None,
                // An INSERT gives one row set for each row of its VALUES list. The rows are unknown for `INSERT ... SELECT`, and
                // for an upsert that may update existing rows.
                None => conditions.inserted_constants(),
            });

        // If the rows are unknown or too many, the whole table counts as written.
        let known = self.tables.entry(short_name(table)).or_default();
        match rows.filter(|rows| known.len() + rows.len() <= MAX_ROW_SETS) {
            Some(rows) => known.extend(rows.into_iter().map(|columns| row_set(columns, constants))),
            None => self.add_table(table),
        }
    }

    /// Whether any row of this table may have been written.
    pub fn has_table(&self, table: &str) -> bool {
        self.is_unknown || self.tables.contains_key(&short_name(table))
    }

    /// Whether a written row of `table` may meet a read's `conditions`.
    pub fn may_match(
        &self,
        table: &Table,
        conditions: Vec<ColumnValues<'_>>,
        constants: Constants<'_>,
    ) -> bool {
        // A name such as `#0` is a position in an INSERT without a column list.
        let column_of = |name: &str| {
            let position = name.strip_prefix('#').and_then(|position| position.parse::<usize>().ok());
            let name = position
                .map_or(Some(name), |position| table.insert_order.get(position).map(String::as_str))?;
            table.columns.iter().position(|column| column.name.to_lowercase() == name.to_lowercase())
        };
        let wanted = row_set(conditions, constants);

        // A column rules a row set out if each of its written values differs from each value that the read asks for.
        let is_excluded = |(name, written): &(String, Vec<Constant>)| {
            let Some(column) = column_of(name) else { return false };
            let mut same_column = wanted.iter().filter(|(other, _)| column_of(other) == Some(column));
            same_column.any(|(_, read)| {
                written.iter().all(|value| read.iter().all(|other| value.differs(other, table, column)))
            })
        };
        let mut row_sets = self.tables.get(&short_name(&table.name)).into_iter().flatten();
        self.is_unknown || row_sets.any(|rows| !rows.iter().any(is_excluded))
    }

    /// The description for the coordinator. If it would be too large, it names only the tables.
    pub fn encode(mut self) -> Vec<u8> {
        // If the encoding fails, the description is empty, which `decode` takes as a write of anything.
        let encoded = serde_json::to_vec(&self).unwrap_or_default();
        if encoded.len() <= MAX_XA_WRITES {
            return encoded;
        }
        self.tables.values_mut().for_each(|rows| *rows = vec![RowSet::new()]);
        serde_json::to_vec(&self).unwrap_or_default()
    }

    /// The writes of all branches with these descriptions. One that cannot be decoded may have written anything.
    pub fn decode(branches: &[Vec<u8>]) -> Self {
        let mut all = Self::default();
        for description in branches {
            let one =
                serde_json::from_slice(description).unwrap_or(Self { is_unknown: true, ..Self::default() });
            all.is_unknown |= one.is_unknown;
            one.tables
                .into_iter()
                .for_each(|(table, rows)| all.tables.entry(table).or_default().extend(rows));
        }
        all
    }
}

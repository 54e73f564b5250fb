//! Conditions for the rows of a table without a key.
//!
//! Such a row can be found only by all its values. A `Scope` is a coarser condition, which lets the server use an index and
//! reject most other rows cheaply. The scope around the rows (1, 'a') and (2, 'b') is `x IN (1, 2) AND y IN ('a', 'b')`, which
//! also contains (1, 'b').
//!
//! A `qualifier` is empty, or a table's name or alias with its dot. `ColumnKind::Name` is UUID, INET4 or INET6. A value of an
//! image is *damaged* if it cannot be written as a literal of its column's type.

use super::column::MySqlColumn;
use super::{
    query::select_list,
    query_parts::{condition_by, filled, literals, name_of},
};
use atone_sql::{
    mysql::sql::{hex, identifier, push_identifier},
    table::{Captured, ColumnKind, Row, Table},
};
use std::collections::{BTreeMap, BTreeSet};

/// Whether `column = literal` certainly finds a stored value, in any session.
fn is_searchable(kind: &ColumnKind) -> bool {
    // A CHAR may be padded, a TIMESTAMP depends on the time zone, and an invalid date may match nothing.
    matches!(kind, ColumnKind::Number | ColumnKind::Text(_) | ColumnKind::Binary | ColumnKind::Name)
}

/// The condition that a row has exactly this image. None if a value is damaged.
pub(crate) fn is_row(table: &Table, qualifier: &str, row: &Row) -> Option<String> {
    let mut conditions = Vec::new();
    for (column, value) in table.columns.iter().zip(&row.0) {
        let name = format!("{qualifier}{}", identifier(&column.name));
        // The plain equality lets the server use an index. The comparison of the images, below, makes the match exact.
        if let Some(value) = value.as_ref().filter(|_| is_searchable(&column.kind)) {
            conditions.push(format!("{name} = {}", column.kind.literal(value)?));
            // Equal numbers have equal images, so the equality suffices. A comparison of the images would even be wrong: MySQL
            // would replace the column in it by the literal, which lacks the leading zeros of a ZEROFILL or YEAR column.
            if column.kind == ColumnKind::Number {
                continue;
            }
        }
        let image = value.as_deref().map_or("NULL".to_owned(), hex);
        conditions.push(format!("{} <=> {image}", column.kind.expression_of(name)));
    }
    Some(conditions.join(" AND "))
}

/// The condition that a row is one of these, in a table with or without a key. None if a value is damaged.
pub fn rows_condition<'r>(
    table: &Table,
    qualifier: &str,
    rows: impl IntoIterator<Item = &'r Row>,
) -> Option<String> {
    if !table.is_keyless() {
        let keys: Option<Vec<_>> =
            rows.into_iter().map(|row| literals(table, &table.key_values(row))).collect();
        return Some(condition_by(table, &table.key, qualifier, &keys?));
    }
    let each = rows.into_iter().map(|row| Some(format!("({})", is_row(table, qualifier, row)?)));
    let each: Vec<String> = each.collect::<Option<_>>()?;
    Some(if each.is_empty() { "FALSE".into() } else { each.join(" OR ") })
}

/// A part of a table, given by the values that some columns may have. It is read by the service account. The map has the allowed
/// literals by column index, and `None` among them stands for NULL.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Scope(BTreeMap<usize, BTreeSet<Option<String>>>);

impl Scope {
    /// Whether a scope can use this column. CHAR and TIMESTAMP are safe here, because the service account's session uses UTC and
    /// does not pad CHAR values.
    pub fn can_use(table: &Table, column: usize) -> bool {
        let kind = &table.columns[column].kind;
        is_searchable(kind) || matches!(kind, ColumnKind::Char(_) | ColumnKind::Timestamp)
    }

    /// A scope that contains these rows. The columns for which `open` is true are not restricted, so it still contains them after
    /// a write to those. None if a value is damaged.
    pub fn around<'r>(
        table: &Table,
        rows: impl IntoIterator<Item = &'r Row>,
        open: impl Fn(usize) -> bool,
    ) -> Option<Self> {
        let mut scope = Self::default();
        let columns: Vec<usize> =
            (0..table.columns.len()).filter(|at| Self::can_use(table, *at) && !open(*at)).collect();
        for row in rows {
            for &at in &columns {
                let literal = match &row.0[at] {
                    Some(value) => Some(table.columns[at].kind.literal(value)?),
                    None => None,
                };
                scope.allow(at, literal);
            }
        }
        Some(scope)
    }

    /// Restricts a column to a list of values, and adds this literal or NULL to the list.
    pub fn allow(&mut self, column: usize, literal: Option<String>) {
        self.0.entry(column).or_default().insert(literal);
    }

    /// Adds NULL to the values of a column, if it is restricted.
    pub fn allow_null(&mut self, column: usize) {
        self.0.entry(column).and_modify(|values| values.extend([None]));
    }

    /// Whether every value that the scope allows occurs in these rows, which are in the scope.
    pub fn is_exhausted_by(&self, table: &Table, rows: &[Captured]) -> bool {
        self.0.iter().all(|(column, allowed)| {
            let kind = &table.columns[*column].kind;
            let found = BTreeSet::from_iter(rows.iter().filter_map(|row| row.row.0[*column].as_deref()));

            // A collation may let `'a'` and `'A'` both match one allowed text, so several texts are compared by their bytes.
            if matches!(kind, ColumnKind::Char(_) | ColumnKind::Text(_)) && allowed.len() > 1 {
                let literals = BTreeSet::from_iter(found.iter().map(|value| kind.literal(value)));
                return allowed.is_subset(&literals);
            }

            // Other values may be stored in another spelling, such as `1.00` for `1`, but in only one. So counting them suffices.
            // A literal that the column rounds or pads does not count, because two of those may be stored as one value.
            let exact =
                allowed.iter().flatten().filter(|value| filled(value, table.storage(*column)) == **value);
            found.len() >= exact.count()
        })
    }

    /// The query for the images of its rows.
    pub fn query(&self, table: &Table) -> String {
        ["SELECT ", &select_list(table), " FROM ", &name_of(table), " WHERE ", &self.condition(table)]
            .concat()
    }

    /// The condition that a row is in the scope.
    pub(crate) fn condition(&self, table: &Table) -> String {
        // Each column adds `AND (c IN (…) OR c IS NULL)`, with only the parts that it needs. `filled` pads or rounds a literal as
        // the column does when it stores it.
        let mut query = "TRUE".to_owned();
        query.reserve(48 * self.0.len());
        for (column, values) in &self.0 {
            let name = &table.columns[*column].name;
            let mut is_listed = false;
            query.push_str(" AND (");
            for value in values.iter().flatten() {
                if !is_listed {
                    push_identifier(&mut query, name);
                }
                query
                    .extend([if is_listed { ", " } else { " IN (" }, &filled(value, table.storage(*column))]);
                is_listed = true;
            }
            query.push_str(if is_listed { ")" } else { "" });
            if values.contains(&None) {
                query.push_str(if is_listed { " OR " } else { "" });
                push_identifier(&mut query, name);
                query.push_str(" IS NULL");
            }
            query.push(')');
        }
        query
    }
}

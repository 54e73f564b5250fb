//! Reverse statements for MySQL and MariaDB. Values are literals that every `sql_mode` reads exactly.
//!
//! A `RowEntry` is the undo record's entry for one row. It has the row's `key`, and that key as `shown` to people.
//!
//! `is_row` gives the SQL condition that a row equals an image, and `rows_condition` the condition that it is one of several
//! rows. Their second argument qualifies the columns, and is empty here.

use crate::images::mysql::MySqlColumn;
use crate::images::mysql::{Scope, is_row, rows_condition, where_key};
use crate::record::RowEntry;
use atone_sql::mysql::sql::identifier;
use atone_sql::table::{Column, ColumnKind, Datum, Many, Row, Table};
use std::collections::{BTreeMap, BTreeSet};

/// The statement that takes a row from the image `from` to the image `to`. `None` means that the row does not exist. The error
/// says that a value does not match its column's type.
pub(crate) fn statement(
    table: &Table,
    row_entry: &RowEntry,
    from: Option<&Row>,
    to: Option<&Row>,
) -> Result<String, String> {
    let damaged = || {
        format!("a value of {} row {} does not match its column's type", table.full_name(), row_entry.shown)
    };
    let target = format!("{}.{}", identifier(&table.schema), identifier(&table.name));

    // A row without a key is found by all its values, and only one of its copies is written.
    let finds_row = || match from {
        Some(row) if table.is_keyless() => {
            is_row(table, "", row).map(|condition| condition + " LIMIT 1").ok_or_else(damaged)
        }
        _ => where_key(table, &row_entry.key).ok_or_else(damaged),
    };
    Ok(match (from, to) {
        (_, None) => format!("DELETE FROM {target} WHERE {}", finds_row()?),
        (None, Some(to)) => {
            let names: Vec<String> = table.columns.iter().map(|column| identifier(&column.name)).collect();
            let values = row_literals(table, to).ok_or_else(damaged)?;
            format!("INSERT INTO {target} ({}) VALUES {values}", names.join(", "))
        }
        // Unchanged columns are omitted, except temporal ones: if the UPDATE did not assign them, ON UPDATE CURRENT_TIMESTAMP
        // would overwrite the old value.
        (Some(from), Some(to)) => {
            let mut pairs = Vec::new();
            for (at, column) in table.columns.iter().enumerate() {
                if is_timed(column) || from.0[at] != to.0[at] {
                    let value = literal(column, to.0[at].as_ref()).ok_or_else(damaged)?;
                    pairs.push(format!("{} = {value}", identifier(&column.name)));
                }
            }
            format!("UPDATE {target} SET {} WHERE {}", pairs.join(", "), finds_row()?)
        }
    })
}

/// A value of the column as a literal. `None` if it does not match the column's type.
fn literal(column: &Column, value: Option<&Datum>) -> Option<String> {
    match value {
        Some(value) => column.kind.literal(value),
        None => Some("NULL".to_owned()),
    }
}

/// A row as an element of VALUES, such as `(1, NULL)`. `None` if a value does not match its column's type.
fn row_literals(table: &Table, row: &Row) -> Option<String> {
    let literals = table.columns.iter().zip(&row.0).map(|(column, value)| literal(column, value.as_ref()));
    Some(format!("({})", literals.collect::<Option<Vec<_>>>()?.join(", ")))
}

/// The UPDATE that sets these `columns` to their values in `row`. It matches nothing if the stored row already equals `row`.
/// `None` if a value does not match its column's type.
///
/// The undo uses it to correct a restored row in which a trigger may have set other values.
pub(crate) fn rewrite(
    table: &Table,
    row_entry: &RowEntry,
    row: &Row,
    columns: &BTreeSet<usize>,
) -> Option<String> {
    let mut pairs = Vec::new();
    for (at, column) in table.columns.iter().enumerate() {
        if columns.contains(&at) || is_timed(column) {
            let value = literal(column, row.0[at].as_ref())?;
            pairs.push(format!("{} = {value}", identifier(&column.name)));
        }
    }
    Some(format!(
        "UPDATE {}.{} SET {} WHERE {} AND ({}) IS NOT TRUE",
        identifier(&table.schema),
        identifier(&table.name),
        pairs.join(", "),
        where_key(table, &row_entry.key)?,
        is_row(table, "", row)?
    ))
}

/// Whether the column may have ON UPDATE CURRENT_TIMESTAMP.
fn is_timed(column: &Column) -> bool {
    matches!(column.kind, ColumnKind::Temporal | ColumnKind::Timestamp)
}

/// One statement that writes many rows. `None` if a value does not match its column's type.
pub(crate) fn statement_for_many(table: &Table, many: &Many<'_>) -> Option<String> {
    let target = format!("{}.{}", identifier(&table.schema), identifier(&table.name));
    let names: Vec<String> = table.columns.iter().map(|column| identifier(&column.name)).collect();
    let insert = |rows: &[&Row]| {
        let rows: Vec<String> = rows.iter().map(|row| row_literals(table, row)).collect::<Option<_>>()?;
        Some(format!("INSERT INTO {target} ({}) VALUES {}", names.join(", "), rows.join(", ")))
    };
    match many {
        Many::Insert(rows) => insert(rows),
        Many::Delete(rows) if table.is_keyless() => delete_copies(table, &target, rows),
        // The index is forced, because a scan would wait for the locks of other rows. The multi-table form `DELETE t FROM t` is
        // the one that accepts an index hint.
        Many::Delete(rows) => Some(format!(
            "DELETE {target} FROM {target} FORCE INDEX ({}) WHERE {}",
            identifier(&table.key.name),
            rows_condition(table, "", rows.iter().copied())?
        )),
        // The rows exist and are locked, so the upsert only updates. It gives each literal its column's type, which CASE or a
        // join would not.
        // An upsert also fires INSERT triggers, so phase two does not merge the updates of a table with triggers.
        Many::Update(rows, changed) => {
            let assigned =
                (0..names.len()).filter(|at| changed.contains(at) || is_timed(&table.columns[*at]));
            let pairs: Vec<String> = assigned.map(|at| format!("{0} = VALUES({0})", names[at])).collect();
            Some(format!("{} ON DUPLICATE KEY UPDATE {}", insert(rows)?, pairs.join(", ")))
        }
    }
}

/// Deletes one copy for each of `rows` from a table without a key, in one scan. None if a value does not match its column's type.
///
/// Further copies must stay, and SQL cannot tell them apart. So a user variable for each distinct row counts its copies down.
///
/// To delete two copies of a row, its variable starts at 2. The first three copies that the scan meets make it 1, 0 and -1, and a
/// copy is deleted if the result is not negative.
fn delete_copies(table: &Table, target: &str, rows: &[&Row]) -> Option<String> {
    let mut copies: BTreeMap<&Row, usize> = BTreeMap::new();
    for row in rows {
        *copies.entry(row).or_default() += 1;
    }
    // This is 1. It names a column so that the optimizer cannot take the assignment for a constant.
    let one = format!(
        "({0} IS NULL OR {0} IS NOT NULL)",
        table.columns.first().map(|column| column.kind.expression(&column.name))?
    );
    let mut counts = Vec::new();
    let mut cases = Vec::new();
    for (at, (row, count)) in copies.into_iter().enumerate() {
        let variable = format!("@atone_copies_{at}");
        counts.push(format!("{variable} = {count}"));
        cases.push(format!("WHEN {} THEN ({variable} := {variable} - {one})", is_row(table, "", row)?));
    }

    // The scope is a coarse condition that lists the values which these rows have in some columns. It lets the server use an
    // index, and rejects most other rows cheaply.
    let omits_column = |_| false;
    let scope = Scope::around(table, rows.iter().copied(), omits_column)?.condition(table);
    Some(format!(
        "SET {}; DELETE FROM {target} WHERE {scope} AND CASE {} ELSE -1 END >= 0 LIMIT {}",
        counts.join(", "),
        cases.join(" "),
        rows.len()
    ))
}

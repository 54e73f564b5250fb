//! Reverse statements for MySQL and MariaDB. Values are literals that every `sql_mode` reads exactly.

use super::{
    capture::{is_row, where_key},
    sql::identifier,
};
use crate::{
    record::RowEntry,
    table::{Column, ColumnKind, Row, Table},
};

/// The statement that takes a row from one state to another. None if they are equal.
pub(crate) fn statement(
    table: &Table,
    row_entry: &RowEntry,
    from: Option<&Row>,
    to: Option<&Row>,
) -> Result<Option<String>, String> {
    let damaged = || {
        format!("a value of {} row {} does not match its column's type", table.full_name(), row_entry.shown)
    };
    let target = format!("{}.{}", identifier(&table.schema), identifier(&table.name));
    let key = || match from.filter(|_| table.is_keyless()) {
        Some(row) => is_row(table, "", row).map(|row| row + " LIMIT 1").ok_or_else(damaged),
        None => where_key(table, &row_entry.key).ok_or_else(damaged),
    };
    let literal = |column: &Column, value: &Option<Vec<u8>>| match value {
        None => Ok("NULL".to_owned()),
        Some(value) => column.kind.literal(value).ok_or_else(damaged),
    };
    let values = |row: &Row| -> Result<Vec<String>, String> {
        table.columns.iter().zip(&row.0).map(|(c, v)| literal(c, v)).collect()
    };
    let names = || table.columns.iter().map(|c| identifier(&c.name));
    Ok(match (from, to) {
        (None, None) => None,
        (Some(from), Some(to)) if from == to => None,
        (Some(_), None) => Some(format!("DELETE FROM {target} WHERE {}", key()?)),
        (None, Some(to)) => {
            let names: Vec<String> = names().collect();
            Some(format!("INSERT INTO {target} ({}) VALUES ({})", names.join(", "), values(to)?.join(", ")))
        }
        // Unchanged columns are omitted, except temporal ones: ON UPDATE CURRENT_TIMESTAMP must not overwrite
        // the old value.
        (Some(from), Some(to)) => {
            let timed =
                |at: usize| matches!(table.columns[at].kind, ColumnKind::Temporal | ColumnKind::Timestamp);
            let mut pairs = Vec::new();
            for (at, column) in table.columns.iter().enumerate() {
                if timed(at) || from.0[at] != to.0[at] {
                    pairs.push(format!("{} = {}", identifier(&column.name), literal(column, &to.0[at])?));
                }
            }
            Some(format!("UPDATE {target} SET {} WHERE {}", pairs.join(", "), key()?))
        }
    })
}

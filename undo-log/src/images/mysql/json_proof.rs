//! The queries by which MySQL confirms that an image restores a JSON value with the types of all its parts.
//!
//! The text of a JSON value does not tell a decimal from a double, or a signed integer from an unsigned one. So before a row is
//! overwritten, the server compares the stored value with what the undo would write: by `=`, by their texts, and by the type of
//! each part.

use super::{column::MySqlColumn, query::ROWS_PER_QUERY, query_parts::name_of, whole_row::rows_condition};
use atone_sql::{
    mysql::sql::identifier,
    table::{ColumnKind, Row, Table},
};

/// The text of a JSON value.
fn text_of(value: &str) -> String {
    format!("CAST({value} AS CHAR CHARACTER SET utf8mb4)")
}

/// An array with the type of each part of a JSON value. The two paths find all members of objects and all elements of arrays, at
/// any depth. `JSON_ARRAY` wraps the value, so that it is found as a part itself, even if it is a scalar.
fn types_of(value: &str) -> String {
    format!(
        "(SELECT JSON_ARRAYAGG(JSON_TYPE(`atone part`)) FROM JSON_TABLE(JSON_EXTRACT(JSON_ARRAY({value}), '$**.*', '$**[*]'), \
         '$[*]' COLUMNS (`atone part` JSON PATH '$')) `atone parts`)"
    )
}

/// Queries that each return 1 if the undo would restore this JSON column of their rows exactly. `None` if an image cannot be restored
/// at all.
pub fn restorable(table: &Table, rows: &[&Row], column: usize) -> Option<Vec<String>> {
    let name = identifier(&table.columns[column].name);

    // `rebuilt` is the SQL of the value that the undo would write. `MIN` gives 1 only if the test holds for all rows. The texts
    // are compared as bytes, and not under a collation. `FOR UPDATE` reads the current rows instead of the snapshot, and the
    // LIMIT overrides the session's `sql_select_limit`.
    let query = |rebuilt: &str, rows: &[&Row]| {
        Some(format!(
            "SELECT CAST(MIN({name} = {rebuilt} AND CAST({} AS BINARY) = CAST({} AS BINARY) AND {} = {}) AS BINARY) \
             FROM {} WHERE {} LIMIT 1 FOR UPDATE",
            text_of(&name),
            text_of(rebuilt),
            types_of(&name),
            types_of(rebuilt),
            name_of(table),
            rows_condition(table, "", rows.iter().copied())?
        ))
    };

    // An *exact* image is restored from its text alone. The server can make that text again from the column, so such rows share a
    // query. Any other row needs a query of its own, with the expression that rebuilds its value.
    let mut queries = Vec::new();
    let mut as_text = Vec::new();
    for row in rows {
        let value = row.0[column].as_deref()?;
        if ColumnKind::Json.is_exact(value) {
            as_text.push(*row);
        } else {
            queries.push(query(&ColumnKind::Json.literal(value)?, &[row])?);
        }
    }
    for rows in as_text.chunks(ROWS_PER_QUERY) {
        queries.push(query(&format!("CAST({} AS JSON)", text_of(&name)), rows)?);
    }
    Some(queries)
}

//! The queries that read or lock rows by their keys.
//!
//! For two keys of the column `id`, the condition is either `t.id = ANY ($1)` with one array, or `(t.id = $1) OR (t.id = $2)`.
//! The examples leave out the casts.

use super::{
    arrays::{array_parameter, key_array_types, key_columns, rows_of_arrays},
    layout::{equals, target},
};
use atone_sql::{
    postgres::quote,
    table::{ColumnKind, Table},
};

/// The query that reads rows by key. `keys` is the number of keys. Its parameters are one array for each column of the key if
/// [`key_array_types`] has types for those, and otherwise each key's values in turn.
///
/// Its two columns are the OID of the row's table or partition, and the row in binary form.
pub fn before_images(table: &Table, keys: usize) -> String {
    images_after(0, table, keys)
}

/// The same query as [`before_images`], for use inside a larger statement. Its own parameters are numbered after that statement's
/// first `params`. The name has nothing to do with after images.
pub fn images_after(params: usize, table: &Table, keys: usize) -> String {
    format!("SELECT t.tableoid, pg_catalog.record_send(t.*) {}", rows_by_key(params, table, keys))
}

/// The query that locks the rows with these keys with SKIP LOCKED, and reads no data. `strength` is a lock strength such as
/// `UPDATE` or `SHARE`.
pub fn hold_rows(table: &Table, keys: usize, strength: &str) -> String {
    format!("SELECT {} FOR {strength} SKIP LOCKED", rows_by_key(0, table, keys))
}

/// `FROM … WHERE …` for this many `keys`. `number` is the count of the parameters before theirs.
fn rows_by_key(mut number: usize, table: &Table, keys: usize) -> String {
    if key_array_types(table, keys).is_some() {
        return format!("FROM {} t WHERE {}", target(table), is_in_arrays(table, number));
    }

    // Each comparison has the same text for all keys, except for the number of its parameter. So its start, such as `t.id = $`,
    // is built once, and kept with the type to which the parameter is cast.
    let mut comparisons = Vec::with_capacity(table.key.parts.len());
    for part in &table.key.parts {
        let column = &table.columns[part.column];
        let ColumnKind::Postgres(kind) = &column.kind else { continue };
        comparisons.push((["t.", &quote(&column.name), " ", &equals(kind), " $"].concat(), kind));
    }
    let mut sql = ["FROM ", &target(table), " t WHERE "].concat();

    // No row can match without a key, or if a key column has no PostgreSQL type.
    if keys == 0 || comparisons.len() < table.key.parts.len() {
        return sql + "FALSE";
    }
    sql.reserve(48 * keys * comparisons.len());
    for key in 0..keys {
        sql.push_str(if key == 0 { "(" } else { " OR (" });
        for (at, (start, kind)) in comparisons.iter().enumerate() {
            number += 1;
            sql.extend([
                if at == 0 { "" } else { " AND " },
                start,
                itoa::Buffer::new().format(number),
                "::",
                kind,
            ]);
        }
        sql.push(')');
    }
    sql
}

/// The condition that the key of `t` is in the arrays which follow this many parameters.
fn is_in_arrays(table: &Table, params_before: usize) -> String {
    let columns = key_columns(table);
    let names = Vec::from_iter(columns.iter().map(|at| format!("t.{}", quote(&table.columns[*at].name))));
    match columns[..] {
        [column] => format!("{} = ANY ({})", names[0], array_parameter(table, column, params_before + 1)),
        _ => format!("({}) IN ({})", names.join(", "), rows_of_arrays(table, &columns, params_before)),
    }
}

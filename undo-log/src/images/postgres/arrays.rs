//! Sends many rows as one array for each column.
//!
//! A statement with a parameter for each value must be parsed and planned row by row, which takes longer than running it. With
//! arrays its text is short, and the same for any number of rows.

use atone_sql::table::{ColumnKind, Table};

/// The built-in types whose values may travel in an array, each with the OID of its array type.
const ARRAY_TYPES: [(&str, u32); 19] = [
    ("bool", 1000),
    ("bpchar", 1014),
    ("bytea", 1001),
    ("date", 1182),
    ("float4", 1021),
    ("float8", 1022),
    ("inet", 1041),
    ("int2", 1005),
    ("int4", 1007),
    ("int8", 1016),
    ("json", 199),
    ("jsonb", 3807),
    ("numeric", 1231),
    ("text", 1009),
    ("time", 1183),
    ("timestamp", 1115),
    ("timestamptz", 1185),
    ("uuid", 2951),
    ("varchar", 1015),
];

/// The column's type with its schema, such as `pg_catalog.int4`.
fn type_name(table: &Table, column: usize) -> &str {
    match &table.columns[column].kind {
        ColumnKind::Postgres(kind) => kind,
        _ => "",
    }
}

/// The OID of the array type for each of these columns. `None` unless all of them can travel as arrays.
pub fn array_types(table: &Table, columns: &[usize]) -> Option<Vec<u32>> {
    let array_type = |column: &usize| {
        let name = type_name(table, *column).strip_prefix("pg_catalog.")?;
        ARRAY_TYPES.iter().find(|(listed, _)| *listed == name).map(|(_, oid)| *oid)
    };
    columns.iter().map(array_type).collect()
}

/// The OID of the array type for each column of the row key, for a statement that names this number of `keys`. `None` if arrays
/// are not used, so that each value is a parameter of its own. That is so for a single key, a table without a key, and a type
/// that is not in `ARRAY_TYPES`.
pub fn key_array_types(table: &Table, keys: usize) -> Option<Vec<u32>> {
    if keys < 2 || table.is_keyless() {
        return None;
    }
    array_types(table, &key_columns(table))
}

pub(super) fn key_columns(table: &Table) -> Vec<usize> {
    table.key.parts.iter().map(|part| part.column).collect()
}

/// The parameter with this number, as an array of a column's type, such as `$2::pg_catalog.int4[]`.
pub(super) fn array_parameter(table: &Table, column: usize, number: usize) -> String {
    format!("${number}::{}[]", type_name(table, column))
}

/// The query that turns one array for each of these columns back into rows. Its columns are named `column1`, `column2` and so on.
/// `params_before` parameters precede the arrays.
pub(crate) fn rows_of_arrays(table: &Table, columns: &[usize], params_before: usize) -> String {
    let mut arrays = Vec::new();
    let mut names = Vec::new();
    for (place, column) in (1..).zip(columns) {
        arrays.push(format!("pg_catalog.unnest({})", array_parameter(table, *column, params_before + place)));
        names.push(format!("column{place}"));
    }
    format!("SELECT * FROM ROWS FROM ({}) AS arrays ({})", arrays.join(", "), names.join(", "))
}

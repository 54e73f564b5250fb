//! A table's columns, as the choice of its keys needs them.

use atone_sql::postgres::quote;

/// A column of the table.
pub(super) struct Described {
    pub name: String,
    /// Its index among the stored columns. None for a generated column.
    pub stored: Option<usize>,
    pub not_null: bool,
    /// Its default, or its domain's.
    pub default: Option<String>,
    /// Its type, as a cast names it.
    pub kind: String,
}

/// A type's qualified name, for use in a cast.
pub(super) fn type_in_full(schema: &str, name: &str) -> String {
    let plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
    if schema == "pg_catalog" && name.bytes().all(plain) {
        return format!("pg_catalog.{name}");
    }
    format!("{}.{}", quote(schema), quote(name))
}

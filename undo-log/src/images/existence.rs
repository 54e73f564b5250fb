//! Computes the *existence keys* of a row from its *row key*, without reading the row.
//!
//! The row key is the lock key of the row itself, usually made of its primary key. An existence key locks the fact that a row
//! with a referenced value exists, and has an index name such as `exists (id)`. A branch that adds or removes a child row holds
//! that key of the parent. A read that is about to lock parents FOR UPDATE waits for those branches. It has only reserved the
//! parents' row keys by then, so it derives the existence keys from those.
//!
//! For example, inserting an order of customer 7 locks `exists (id)` with the value 7 in `customers`. Its bytes differ from those
//! of the customer's row key, because the two sides of a foreign key may have different types.

use super::{Compared, mysql, postgres};
use atone_sql::table::{ColumnKind, Key, KeyBytes, KeyPart, Table};

/// The name and bytes of each [referenced key](atone_sql::table::referenced_key) that has only columns of the row key. The result
/// is empty if `row_key` cannot be split into its values.
pub fn existence_keys<'t>(table: &'t Table, row_key: &[u8]) -> Vec<(&'t str, Vec<u8>)> {
    let Some(values) = split(table, row_key) else { return Vec::new() };
    let bytes_of = |key: &Key| {
        let mut bytes = KeyBytes::new();
        for part in &key.parts {
            let (_, value) = values.iter().find(|(own, _)| *own == part)?;
            match &table.columns[part.column].kind {
                // An integer is widened, so that an `int4` child and an `int8` parent give the same bytes.
                ColumnKind::Postgres(name) => match postgres::integer(name, value) {
                    Some(number) => bytes.push_value(&number.to_be_bytes()),
                    None => bytes.push_value(value),
                },
                kind => mysql::push_part(&mut bytes, kind, value, Compared::AcrossForeignKey),
            }
        }
        Some(bytes.as_slice().to_vec())
    };
    table.referenced.iter().filter_map(|key| Some((key.name.as_str(), bytes_of(key)?))).collect()
}

/// The value of each part of a row key. `None` if the bytes have another form, as the hash of a long key does.
fn split<'t, 'k>(table: &'t Table, row_key: &'k [u8]) -> Option<Vec<(&'t KeyPart, &'k [u8])>> {
    let mut values = Vec::new();
    let mut rest = row_key;
    for part in &table.key.parts {
        // A part is its length in four bytes, and then its value. On MySQL a byte for the column's kind comes first.
        if !matches!(table.columns[part.column].kind, ColumnKind::Postgres(_)) {
            rest = rest.get(1..)?;
        }
        let (length, after_length) = rest.split_first_chunk()?;
        let (value, after_value) = after_length.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        values.push((part, value));
        rest = after_value;
    }
    rest.is_empty().then_some(values)
}

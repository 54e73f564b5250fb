//! The parts of which image queries are made: table names, key conditions, and pieces of the statement with its values.
//!
//! An *image query* reads rows exactly as they are stored, for their before and after images (`super::query`).

use super::{
    Literal,
    column::{MySqlColumn, cast_type},
    conversions::stored_date,
};
use atone_sql::{
    mysql::{analyze::Write, sql::push_identifier},
    table::{ColumnKind, Key, KeyPart, Moment, Storage, Table},
};
use std::{borrow::Cow, ops::Range};

/// Overrides the session's `sql_select_limit`, which drivers set for a statement's maximum of rows.
pub const ALL_ROWS: &str = "LIMIT 18446744073709551615";

/// The table's qualified name, as SQL.
pub(super) fn name_of(table: &Table) -> String {
    let mut name = String::with_capacity(table.schema.len() + table.name.len() + 5);
    push_identifier(&mut name, &table.schema);
    name.push('.');
    push_identifier(&mut name, &table.name);
    name
}

/// Copies a part of the statement, and puts the literal from `params` in place of each `?`.
pub(super) fn splice(sql: &str, part: Range<usize>, write: &Write, params: &[Literal]) -> String {
    splice_at(sql, part, &write.params, params)
}

/// Like `splice`. `places` are the offsets of the statement's parameters.
pub(super) fn splice_at(sql: &str, part: Range<usize>, places: &[usize], params: &[Literal]) -> String {
    let mut text = String::with_capacity(part.len() + 32);
    let mut at = part.start;
    let first = places.partition_point(|place| *place < part.start);
    let within = places[first..].iter().zip(params.get(first..).unwrap_or_default());
    for (place, literal) in within.take_while(|(place, _)| **place < part.end) {
        text.push_str(&sql[at..*place]);
        // `id=?and v` is valid, but `id=5and v` is not.
        let touches = |byte: Option<&u8>| byte.is_some_and(|b| b.is_ascii_alphanumeric() || *b == b'_');
        if touches(sql.as_bytes()[..*place].last()) {
            text.push(' ');
        }
        text.push_str(literal);
        at = place + 1;
        if touches(sql.as_bytes().get(at)) {
            text.push(' ');
        }
    }
    text.push_str(&sql[at..part.end]);
    text
}

/// The literals of a row's key values. `None` if a value's bytes are not valid for its column's type.
pub(super) fn literals(table: &Table, key: &[impl AsRef<[u8]>]) -> Option<Vec<String>> {
    table
        .key
        .parts
        .iter()
        .zip(key)
        .map(|(part, value)| table.columns[part.column].kind.literal(value.as_ref()))
        .collect()
}

/// The condition that a row has one of these values, given as literals, in the key `by`. `qualifier` is empty, or `name.`.
pub(super) fn condition_by(table: &Table, by: &Key, qualifier: &str, keys: &[Vec<String>]) -> String {
    if keys.is_empty() {
        return "FALSE".into();
    }
    let mut sql = String::with_capacity(32 * by.parts.len() * keys.len());
    let push_name = |sql: &mut String, part: &KeyPart| {
        sql.push_str(qualifier);
        push_identifier(sql, &table.columns[part.column].name);
    };
    // A condition with a `qualifier` is added to the client's own conditions. If both have `column = 'text'` for one column,
    // MySQL compares the two literals with each other, and fails unless they have the same collation. It does not do that for
    // `<=>`, or for an IN of several values.
    let needs_null_safe =
        |part: &KeyPart| !qualifier.is_empty() && table.columns[part.column].kind.is_mysql_text();
    // A key of one column uses IN. A TIMESTAMP needs a second comparison for each value, so it takes the form below.
    if let [part] = &by.parts[..]
        && table.columns[part.column].kind != ColumnKind::Timestamp
        && !(keys.len() == 1 && needs_null_safe(part))
    {
        push_name(&mut sql, part);
        for (at, key) in keys.iter().enumerate() {
            sql.push_str(if at == 0 { " IN (" } else { ", " });
            sql.push_str(&filled(&key[0], table.storage(part.column)));
        }
        return sql + ")";
    }
    // Any other key gets `(a = 1 AND b = 2) OR (…)`, because MariaDB does not use an index for `(a, b) IN (…)`.
    for (at, key) in keys.iter().enumerate() {
        sql.push_str(if at == 0 { "(" } else { " OR (" });
        for (at, (part, literal)) in by.parts.iter().zip(key).enumerate() {
            sql.push_str(if at == 0 { "" } else { " AND " });
            push_name(&mut sql, part);
            sql.push_str(if needs_null_safe(part) { " <=> " } else { " = " });
            if let Some(seconds) = literal.strip_prefix("FROM_UNIXTIME") {
                // The literal of a TIMESTAMP is `FROM_UNIXTIME(seconds)`. When clocks go back, that local time may name another
                // instant, so the seconds are compared too.
                sql.extend([literal, " AND UNIX_TIMESTAMP("]);
                push_name(&mut sql, part);
                sql.extend([") = ", seconds]);
            } else {
                sql.push_str(&filled(literal, table.storage(part.column)));
            }
        }
        sql.push(')');
    }
    sql
}

/// Pads or rounds a literal as the column does when it stores it, so that a comparison finds the stored value. For example,
/// `1.005` for a DECIMAL with two fractional digits gets a CAST to that type.
///
/// `Storage::Scaled` is such a number, and `Moment` is a date or time. Both come with their number of fractional digits.
/// `Moment::Day` is a DATE, and `Filled(n)` is BINARY(n).
pub(super) fn filled(literal: &str, storage: Storage) -> Cow<'_, str> {
    let fraction = || {
        literal.rsplit_once('.').map_or(0, |(_, rest)| rest.bytes().take_while(u8::is_ascii_digit).count())
    };
    let cast = || format!("CAST({literal} AS {})", cast_type(storage).unwrap_or_default()).into();
    match storage {
        // A fraction after 59 seconds may round up into the next day.
        Storage::Moment(Moment::Day, _) if literal.contains("59.") => stored_date(literal).into(),
        Storage::Moment(Moment::Day, _) if literal.contains(':') => cast(),
        Storage::Scaled(_, digits) | Storage::Moment(_, digits) if fraction() > digits.into() => cast(),
        // `x'…'` with two digits for each byte already has the full width, as in images.
        Storage::Filled(n) if literal.starts_with("x'") && literal.len() == 2 * n as usize + 3 => {
            literal.into()
        }
        Storage::Filled(n) => format!("CAST({literal} AS BINARY({n}))").into(),
        _ => literal.into(),
    }
}

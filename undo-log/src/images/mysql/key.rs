//! Keys: their canonical form for locks, and the literals that find an inserted row.
//!
//! The *canonical form* of a key has equal bytes exactly when the server considers two values equal. For a string, those bytes
//! are its collation *weight*, which the image query selects with `WEIGHT_STRING`. So `'a'` and `'A'` can share one lock.
//!
//! A row has several keys, always in this order: its row key, its other unique keys, the keys that foreign keys reference, its
//! own foreign keys, and the *derived* keys, which are on generated columns or expressions. The weights are selected and consumed
//! in that order. `Captured` is a row image with all these keys.
//!
//! Among the `ColumnKind`s, `Ordinal` is BIT, `Labels` is ENUM or SET, and `Name` is UUID, INET4 or INET6. `Storage::Plain` means
//! that a column neither pads nor rounds, which for a number means a plain integer.
//!
//! Two functions turn a client's value into a literal. `key_literal` is for a value that an INSERT stores, and its result must
//! find that row again. `naming_literal` is for a value in a condition, and its result must match at most one row.

use super::column::MySqlColumn;
use super::derived;
use super::key_parts::{SHOWN_LIMIT, cut, push_part};
use super::{column::is_number, conversions::stored_bits, derived::weight};
use crate::images::Compared;
use atone_sql::{
    Unsupported, lossy_text,
    mysql::sql::{hex, identifier, quoted},
    table::{
        Canonical, Captured, ColumnKind, Datum, Derived, Key, KeyBytes, KeyPart, References, Row, Storage,
        Table,
    },
};
use std::borrow::Cow;

/// The extra expressions of an image query: the server's collation weight of each string key column, then the
/// derived keys.
pub(super) fn weight_expressions(table: &Table) -> Vec<String> {
    weight_expressions_of(table, &|column| identifier(&table.columns[column].name))
}

/// The number of [`weight_expressions`].
pub(super) fn weight_count(table: &Table) -> usize {
    let is_string = |part: &&KeyPart| {
        matches!(table.columns[part.column].kind, ColumnKind::Char(_) | ColumnKind::Text(_))
    };
    let strings = table.keys().flat_map(|key| &key.parts).filter(is_string).count();
    // A derived key selects one value for each part, and one text for display.
    strings + table.derived.iter().map(|key| key.parts.len() + 1).sum::<usize>()
}

/// Like [`weight_expressions`], but `spelled` gives the SQL to use for the column with an index.
pub(super) fn weight_expressions_of(table: &Table, spelled: &dyn Fn(usize) -> String) -> Vec<String> {
    let mut expressions = Vec::new();
    for part in table.keys().flat_map(|k| &k.parts) {
        let column = &table.columns[part.column];
        if let ColumnKind::Char(_) | ColumnKind::Text(_) = column.kind {
            expressions.push(weight(&column.kind.unpadded(spelled(part.column)), part.prefix));
        }
    }
    expressions.extend(table.derived.iter().flat_map(derived::expressions));
    expressions
}

/// Adds the canonical keys to a row, given weights in the order of [`weight_expressions`]. A key that
/// contains a NULL is omitted, because NULLs are never equal.
///
/// Returns `None` if the row key itself contains a NULL.
pub(super) fn canonical_keys(table: &Table, row: Row, weights: &[Option<Datum>]) -> Option<Captured> {
    let weights = &mut weights.iter();

    let key = if table.is_keyless() {
        Some(whole_row_key(table, &row))
    } else {
        canonical(table, &table.key, &row, weights, Compared::WithinTable)
    };
    let mut uniques = Vec::new();
    for key in &table.uniques {
        uniques.extend(canonical(table, key, &row, weights, Compared::WithinTable));
    }
    let mut references = References::default();
    for key in &table.referenced {
        references.referenced.extend(canonical(table, key, &row, weights, Compared::AcrossForeignKey));
    }
    for parent in &table.parents {
        if let Some(value) = canonical(table, &parent.key, &row, weights, Compared::AcrossForeignKey) {
            references.parents.push((parent.table.clone(), value));
        }
    }
    let mut captured = Captured { key: key?, uniques, references, row };

    // Each derived key takes its results from the remaining weights, and `give` adds its value to the row's lock keys.
    for index in &table.derived {
        index.give(&mut captured, derived::canonical(index, weights));
    }
    Some(captured)
}

/// The lock key of a row in a table that has no key. It is made from all of the row's values.
fn whole_row_key(table: &Table, row: &Row) -> Canonical {
    let values = table.columns.iter().zip(&row.0);
    let shown =
        values.map(|(column, value)| value.as_ref().map_or("NULL".into(), |value| show(&column.kind, value)));
    Canonical::of_whole_row(row, cut(shown.collect::<Vec<_>>().join(", ").into()))
}

/// The canonical value of one key of a row. It takes one of the `weights` for each string column. `None` if the key has a NULL.
///
/// `usage` chooses the encoding. `AcrossForeignKey` gives both sides of a foreign key the same bytes, although one may be CHAR
/// and the other VARCHAR, or one may have ZEROFILL.
pub(super) fn canonical<'w>(
    table: &Table,
    key: &Key,
    row: &Row,
    weights: &mut impl Iterator<Item = &'w Option<Datum>>,
    usage: Compared,
) -> Option<Canonical> {
    let mut bytes = KeyBytes::new();
    let mut shown = KeyBytes::new();
    let mut complete = true;
    for part in &key.parts {
        let kind = &table.columns[part.column].kind;
        let value = row.0[part.column].as_deref();

        // Find the bytes by which the index compares this part: a string's weight, or the indexed prefix of a binary value. After
        // a NULL the loop goes on, so that the next key starts at its own weights.
        let compared = match kind {
            ColumnKind::Char(_) | ColumnKind::Text(_) => weights.next()?.as_deref(),
            ColumnKind::Binary => match part.prefix {
                Some(length) => value.map(|value| &value[..value.len().min(length as usize)]),
                None => value,
            },
            _ => value,
        };
        let (Some(value), Some(compared)) = (value, compared) else {
            complete = false;
            continue;
        };
        push_part(&mut bytes, kind, compared, usage);
        if !shown.is_empty() {
            shown.append(b", ");
        }
        match kind {
            ColumnKind::Number => shown.append(value),
            _ => shown.append(show(kind, value).as_bytes()),
        }
    }
    complete.then(|| Canonical::new(&key.name, &bytes, cut(shown.to_text())))
}

/// The canonical row key of an inserted row whose key columns were given as plain digits, one string for each. It needs no query.
/// An integer column stores plain digits as they are written, unless the server warns. `None` for any other column or spelling.
pub fn key_of_numbers(table: &Table, digits: &[String]) -> Option<Canonical> {
    key_without_weights(table, &row_of_numbers(table, digits)?)
}

/// The values that foreign keys may reference, for the row whose key has these digits. `None` unless all their columns belong to
/// the row key, since no other values are known.
pub fn referenced_by_numbers(table: &Table, digits: &[String]) -> Option<Vec<Canonical>> {
    // A foreign key on a generated column or an expression (`links`) has values that only the server can compute.
    let row = row_of_numbers(table, digits)?;
    if table.derived.iter().any(Derived::links) {
        return None;
    }
    let mut values = Vec::new();
    for key in &table.referenced {
        let is_known = key.parts.iter().all(|part| row.0[part.column].is_some());
        if !is_known {
            return None;
        }
        values.push(canonical(table, key, &row, &mut std::iter::empty(), Compared::AcrossForeignKey)?);
    }
    Some(values)
}

/// The canonical key of a row. `None` if it has a string, whose collation weight only the server knows.
pub fn key_without_weights(table: &Table, row: &Row) -> Option<Canonical> {
    canonical(table, &table.key, row, &mut std::iter::empty(), Compared::WithinTable)
}

/// A row that has these digits in its key columns, and NULL in all others. `None` unless all key columns store their digits as
/// written.
fn row_of_numbers(table: &Table, digits: &[String]) -> Option<Row> {
    let mut row = Row::of_nulls(table);
    if table.is_keyless() || digits.len() != table.key.parts.len() {
        return None;
    }
    for (part, digits) in table.key.parts.iter().zip(digits) {
        row.0[part.column] = Some(stored_digits(table, part.column, digits)?);
    }
    Some(row)
}

/// The image of digits that an integer column stores as they are written. `None` for other columns and literals.
fn stored_digits(table: &Table, column: usize, digits: &str) -> Option<Datum> {
    let is_integer =
        table.columns[column].kind == ColumnKind::Number && table.storage(column) == Storage::Plain;
    let is_plain = !digits.is_empty()
        && digits.bytes().all(|b| b.is_ascii_digit())
        && (digits == "0" || !digits.starts_with('0'));
    (is_integer && is_plain).then(|| digits.into())
}

/// A value as operators see it in a key.
fn show<'v>(kind: &ColumnKind, value: &'v [u8]) -> Cow<'v, str> {
    match kind {
        ColumnKind::Number
        | ColumnKind::Float
        | ColumnKind::Ordinal
        | ColumnKind::Labels(_)
        | ColumnKind::Timestamp => lossy_text(value),
        ColumnKind::Binary | ColumnKind::Geometry | ColumnKind::Postgres(_) => {
            hex(&value[..value.len().min(SHOWN_LIMIT)]).into()
        }
        ColumnKind::Char(_)
        | ColumnKind::Text(_)
        | ColumnKind::Temporal
        | ColumnKind::Json
        | ColumnKind::Name => {
            format!("'{}'", String::from_utf8_lossy(&value[..value.len().min(4 * SHOWN_LIMIT)])).into()
        }
    }
}

/// A key value as an INSERT gave it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyValue {
    /// A number's digits, perhaps signed.
    Number(String),
    /// A string.
    String {
        /// Its SQL literal.
        literal: String,
        /// Its content, where that is plain text.
        text: Option<String>,
    },
}

/// The literal that finds the row in which `value` was stored in a column of this kind. `column` is its name, for the error.
/// Conversions that are not modelled are refused. If the server has rounded or cut the value, the literal may find no row, or an
/// older one. `proof::names_stored_key` tells when that cannot happen. Otherwise the commit confirms that the row is new.
pub fn key_literal(column: &str, kind: &ColumnKind, value: &KeyValue) -> Result<String, Unsupported> {
    use ColumnKind::{
        Binary, Char, Float, Geometry, Json, Labels, Name, Number, Ordinal, Postgres, Temporal, Text,
        Timestamp,
    };
    let digits = |text: &str| is_number(text).then(|| text.to_owned());
    let literal = match (kind, value) {
        (Number | Float, KeyValue::Number(text)) => digits(text),
        (Number | Float, KeyValue::String { text, .. }) => text.as_deref().and_then(digits),
        // A BIT column stores the bytes of a string or of `x'…'` as a number.
        (Ordinal, KeyValue::Number(text)) if text.starts_with(['x', 'X']) => Some(stored_bits(text)),
        (Ordinal, KeyValue::String { literal, .. }) => Some(stored_bits(literal)),
        (Ordinal | Labels(_), KeyValue::Number(text)) => Some(text.clone()),
        // A number for a string column is accepted only if it is stored as it is written. For example, `007` is stored as `'7'`.
        (Char(_) | Text(_), KeyValue::Number(text)) => {
            let has_leading_zero = text != "0" && text.starts_with('0');
            let is_stored_as_written = text.bytes().all(|b| b.is_ascii_digit()) && !has_leading_zero;
            if is_stored_as_written { quoted(text) } else { None }
        }
        // x'0a' and 0x0a are numbers to the lexer and bytes to a binary column.
        (Binary, KeyValue::Number(text)) => {
            (text.starts_with(['x', 'X']) || text.starts_with("0x")).then(|| text.clone())
        }
        // CHAR drops trailing spaces, which some collations treat as significant.
        (Char(_), KeyValue::String { literal, text }) => Some(match text {
            Some(text) if !text.ends_with(' ') => literal.clone(),
            _ => format!("TRIM(TRAILING ' ' FROM {literal})"),
        }),
        (Text(_) | Binary | Temporal | Name | Labels(_), KeyValue::String { literal, .. }) => {
            Some(literal.clone())
        }
        (Temporal | Name, KeyValue::Number(_)) | (Timestamp | Json | Geometry | Postgres(_), _) => None,
    };
    literal.ok_or_else(|| Unsupported::new(format!("this kind of value for the key column {column}")))
}

/// The literal for `value`, if `column = literal` matches at most one row of a unique column. That holds if the server compares
/// it as the index does. It excludes a number for a string column, since `c = 1` matches both `'1'` and `'01'`. It also excludes
/// a string that the column's character set may not represent.
pub fn naming_literal(kind: &ColumnKind, storage: Storage, value: &KeyValue) -> Option<String> {
    /// The digits that stay exact when a string and a number are compared as doubles.
    const EXACT: usize = 15;
    let is_integer = |text: &String| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    match (kind, value) {
        // Only integer columns are handled, and not DECIMAL or YEAR.
        (ColumnKind::Number, _) if matches!(storage, Storage::Scaled(..) | Storage::Year) => None,
        (ColumnKind::Number, KeyValue::Number(digits)) => is_integer(digits).then(|| digits.clone()),
        (ColumnKind::Number, KeyValue::String { text: Some(text), .. }) => {
            (is_integer(text) && text.len() <= EXACT).then(|| text.clone())
        }
        (ColumnKind::Char(_) | ColumnKind::Text(_), KeyValue::String { literal, text: Some(text) }) => {
            text.is_ascii().then(|| literal.clone())
        }
        (ColumnKind::Binary, KeyValue::String { literal, text }) => {
            let keeps_its_bytes =
                literal.starts_with("_binary ") || text.as_ref().is_some_and(|text| text.is_ascii());
            keeps_its_bytes.then(|| literal.clone())
        }
        _ => None,
    }
}

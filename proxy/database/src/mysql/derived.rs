//! Unique indexes and foreign keys on generated columns or expressions.
//!
//! Their values need global locks like those of any key, but row images have only the stored columns. A *derived* key therefore
//! describes the SQL by which the server computes its value, and the columns that it is computed from.
//!
//! `Locked` says how a derived value is locked:
//!
//! * `WithRow`: whenever its row is locked, like any unique value.
//! * `WhenChanged`: only when the value appears or disappears, like a referenced value.
//! * `InParent`: in shared mode in the parent table, like any reference.

use super::catalog_rows::{ColumnRow, KeyRow, locked_as};
use crate::ForeignKeys;
use atone_sql::{
    mysql::sql::{identifier, without_escapes},
    table::{ANY_VALUE, ColumnKind, Derived, DerivedPart, Locked, Table, referenced_key},
};
use atone_undo_log::images::mysql::MySqlColumn;

/// Describes the unique index with this name, which has a generated column or an expression. A multi-valued index has many values
/// per row, so all its values share one lock.
pub(super) fn index(name: &str, keys: &[KeyRow], rows: &[ColumnRow]) -> Derived {
    let keys = || keys.iter().filter(|key| key.index == name);
    let part = |key: &KeyRow| match &key.expression {
        Some(text) => Some(DerivedPart { value: expression_of(text)?, kind: None, prefix: None }),
        None => Some(DerivedPart { prefix: key.prefix, ..column(key.column.as_ref()?, rows)? }),
    };
    if let Some(parts) = keys().map(part).collect() {
        return of_parts(name.to_owned(), Locked::WithRow, parts, rows);
    }

    // A query cannot compute this index, so the suffix `ANY_VALUE` in its name makes all its values share one lock. `WithRow`
    // would take that lock for every written row. With `WhenChanged`, only a write that may change the index takes it. Hashes of
    // the columns that the index mentions show such a change, and `-` stands for NULL.
    let texts = keys().filter_map(|key| key.expression.clone().or(key.column.as_deref().map(identifier)));
    let hash = |row: &ColumnRow| DerivedPart {
        value: format!("IFNULL(SHA2(CAST({} AS BINARY), 256), '-')", identifier(&row.name)),
        kind: Some(ColumnKind::Binary),
        prefix: None,
    };
    let parts = mentioned(&texts.collect::<String>(), rows).map(hash).collect();
    of_parts(format!("{name}{ANY_VALUE}"), Locked::WhenChanged, parts, rows)
}

/// Describes the table's *links*: the foreign keys with a generated column on this table's side.
pub(super) fn links(table: &Table, keys: &ForeignKeys, rows: &[ColumnRow]) -> Vec<Derived> {
    let link = |End { name, locked, columns }: End<'_>| {
        let parts = columns.into_iter().map(|name| column(name, rows)).collect::<Option<_>>()?;
        Some(of_parts(name, locked, parts, rows))
    };
    ends(table, keys).filter_map(link).collect()
}

/// Whether the table's description has all links of these foreign keys. If not, a cached description is out of date.
pub(super) fn has_links(table: &Table, keys: &ForeignKeys) -> bool {
    ends(table, keys)
        .all(|end| table.derived.iter().any(|key| key.name == end.name && key.locked == end.locked))
}

/// This table's end of a foreign key.
struct End<'k> {
    /// The key's name in locks, which both ends share.
    name: String,
    locked: Locked,
    /// This table's columns, in key order.
    columns: Vec<&'k String>,
}

/// This table's ends of the foreign keys that have a generated column here. It may be their parent or their child.
fn ends<'k>(table: &Table, keys: &'k ForeignKeys) -> impl Iterator<Item = End<'k>> {
    let as_parent = keys.children.iter().map(|key| (Locked::WhenChanged, &key.columns));
    let as_child = keys.parents.iter().map(|key| (Locked::InParent(locked_as(key).into()), &key.columns));
    as_parent.chain(as_child).filter_map(|(locked, pairs)| {
        // Both ends must name and order the key alike, so it is built from the referenced columns. Each part of it holds the
        // index of its pair of columns.
        let referenced_columns = pairs.iter().map(|(_, referenced)| referenced.clone());
        let ignore_case = true;
        let key = referenced_key(referenced_columns.zip(0..).collect(), ignore_case);

        let is_parent = locked == Locked::WhenChanged;
        let mut columns = Vec::new();
        for part in &key.parts {
            let (referencing, referenced) = &pairs[part.column];
            columns.push(if is_parent { referenced } else { referencing });
        }

        // `table` has only the stored columns, so one that it lacks is generated.
        let has_generated_column = columns.iter().any(|name| table.column(name).is_none());
        has_generated_column.then_some(End { name: key.name, locked, columns })
    })
}

/// A key part that is this column, stored or generated. `None` if the column is unknown, or its type cannot be captured.
fn column(name: &str, rows: &[ColumnRow]) -> Option<DerivedPart> {
    let row = rows.iter().find(|row| row.name.to_lowercase() == name.to_lowercase())?;
    let kind = ColumnKind::of_mysql_type(&row.data_type, row.charset.as_deref(), &row.full_type)?;
    Some(DerivedPart { value: identifier(&row.name), kind: Some(kind), prefix: None })
}

/// The columns whose names are whole words of this SQL text. It may find too many.
fn mentioned<'r>(text: &str, rows: &'r [ColumnRow]) -> impl Iterator<Item = &'r ColumnRow> + use<'r> {
    let text = text.to_lowercase();
    let is_word_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    rows.iter().filter(move |row| {
        let is_whole_word = |(at, name): (usize, &str)| {
            !text[..at].ends_with(is_word_char) && !text[at + name.len()..].starts_with(is_word_char)
        };
        // A name with other characters always counts, because the catalog may spell it differently in the text.
        !row.name.chars().all(is_word_char) || text.match_indices(&row.name.to_lowercase()).any(is_whole_word)
    })
}

/// A derived key with these parts, and with all columns that they read.
fn of_parts(name: String, locked: Locked, parts: Vec<DerivedPart>, rows: &[ColumnRow]) -> Derived {
    // Follow generated columns to their inputs, transitively.
    let mut open: Vec<_> = parts.iter().flat_map(|part| mentioned(&part.value, rows)).collect();
    let mut seen = Vec::new();
    while let Some(row) = open.pop() {
        if !seen.contains(&row) {
            seen.push(row);
            open.extend(mentioned(row.generation_expression.as_deref().unwrap_or_default(), rows));
        }
    }
    let from = seen.iter().map(|row| row.name.to_lowercase()).collect();

    // The key is `timed` if the server updates one of its inputs by itself, with `ON UPDATE CURRENT_TIMESTAMP`.
    let timed = seen.iter().any(|row| row.extra.to_lowercase().contains("on update"));
    Derived { name, locked, parts, condition: None, from, timed }
}

/// An index or default expression as SQL that is valid in any `sql_mode`. The catalog escapes each quote and backslash in it,
/// which is reversed first. `without_escapes` then writes the strings that have backslashes as hexadecimal literals. `None` for
/// `CAST(… AS … ARRAY)` of a multi-valued index, which no query can evaluate.
pub(super) fn expression_of(text: &str) -> Option<String> {
    let mut sql = String::with_capacity(text.len());
    let mut rest = text.chars();
    while let Some(char) = rest.next() {
        sql.push(if char == '\\' { rest.next()? } else { char });
    }
    let is_multi_valued = sql.to_lowercase().trim_end_matches(')').ends_with(" array");
    if is_multi_valued {
        return None;
    }
    without_escapes(&sql).map(|sql| format!("({sql})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catalog_expressions_are_unescaped() {
        let asked = expression_of(r"concat(`a`,_utf8mb4\'\\\'\')");
        assert_eq!(asked.as_deref(), Some("(concat(`a`,_utf8mb4 x'27'))"));
        assert_eq!(expression_of("cast(json_extract(`a`,_utf8mb4\\'$.b\\') as unsigned array)"), None);
    }
}

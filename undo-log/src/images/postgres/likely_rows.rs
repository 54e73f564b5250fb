//! Guesses where the rows are that a trigger, a function or a write within WITH has changed, so that their table needs no scan.
//!
//! Such a row is usually new, or has a key that the transaction has mentioned. For example, `SELECT pay(7)` probably updates the row
//! with the key 7, and a trigger on a purchase probably updates the buyer whose id is in that purchase. A guess may be wrong. The
//! server's row counters decide whether it has found all changes.
//!
//! The *row counters* are the server's statistics of how many rows the transaction has changed in each table. A row's *position*
//! is its `ctid`.

use super::{
    Argument,
    layout::{integer, target},
};
use atone_sql::postgres::quote;
use atone_sql::table::{Captured, ColumnKind, Key, KeyPart, Table};
use std::collections::BTreeSet;

/// The most values of each type that are remembered.
const MAX_VALUES: usize = 1_000;
/// A longer text is unlikely to be a key.
const MAX_KEY_LENGTH: usize = 128;
/// Only the start of a longer statement or parameter is searched for values.
const MAX_SEARCHED: usize = 8 << 10;
/// The types whose values usually ascend with the time of the insert.
const ASCENDING: [&str; 6] = ["int2", "int4", "int8", "date", "timestamp", "timestamptz"];

/// The values that a transaction has mentioned in its statements and rows, as far as they can be keys.
#[derive(Debug, Clone, Default)]
pub struct MentionedValues {
    integers: BTreeSet<i64>,
    uuids: BTreeSet<u128>,
    /// No text has a quote, a backslash or a control character, so each can stand in a string literal.
    texts: BTreeSet<String>,
}

/// How far from the end of a table the new rows are looked for.
#[derive(Debug, Clone, Copy)]
pub struct Newest {
    /// The number of rows with the greatest keys.
    pub rows: u64,
    /// The number of pages at the end of the table's file.
    pub pages: u32,
}

impl MentionedValues {
    /// Adds a text, and each number, UUID and word in it. That also finds the values in a JSON document, an array or a DO block.
    pub fn add_text(&mut self, text: &str) {
        self.add_value(text);
        let end = (0..=MAX_SEARCHED.min(text.len())).rfind(|at| text.is_char_boundary(*at));
        let start = &text[..end.unwrap_or_default()];
        for part in start.split(|c: char| !c.is_alphanumeric() && c != '-' && c != '_') {
            self.add_value(part);
        }
    }

    /// Adds a literal or parameter of a statement. A binary value is tried as each type whose length it has.
    pub fn add_argument(&mut self, Argument { binary, value, .. }: &Argument<'_>) {
        if *binary {
            for kind in ["pg_catalog.int2", "pg_catalog.int4", "pg_catalog.int8", "pg_catalog.uuid"] {
                self.add_binary(kind, value);
            }
        }
        // The client's encoding is not known here, and ASCII is the same in all of them.
        if let Some(text) = std::str::from_utf8(value).ok().filter(|text| text.is_ascii()) {
            self.add_text(text);
        }
    }

    /// Adds the values of a row. Outside a global transaction it has no image, and only its keys are known.
    pub fn add_row(&mut self, table: &Table, row: &Captured) {
        // Take the row's key, the values that other rows may reference, and those that it references. Each comes from its text
        // for display, such as `7, 'abc'`.
        for key in [&row.key].into_iter().chain(&row.references.referenced) {
            key.shown.split(", ").for_each(|part| self.add_value(part.trim_matches('\'')));
        }
        for (_, key) in &row.references.parents {
            key.shown.split(", ").for_each(|part| self.add_value(part.trim_matches('\'')));
        }
        for (column, value) in table.columns.iter().zip(&row.row.0) {
            if let (ColumnKind::Postgres(kind), Some(value)) = (&column.kind, value) {
                self.add_binary(kind, value);
            }
        }
    }

    /// Adds a value in the binary format of the type `kind`, if values of that type are remembered.
    fn add_binary(&mut self, kind: &str, value: &[u8]) {
        match kind {
            "pg_catalog.uuid" => {
                if let Ok(bytes) = value.try_into() {
                    insert(&mut self.uuids, u128::from_be_bytes(bytes));
                }
            }
            "pg_catalog.text" | "pg_catalog.varchar" => {
                if let Ok(text) = std::str::from_utf8(value) {
                    self.add_value(text);
                }
            }
            _ => {
                if let Some(number) = integer(kind, value) {
                    insert(&mut self.integers, number);
                }
            }
        }
    }

    /// Adds a text as each type that it could be. For example, `7` is added as an integer and as a text.
    fn add_value(&mut self, text: &str) {
        if text.is_empty() || text.len() > MAX_KEY_LENGTH {
            return;
        }
        if let Ok(number) = text.parse() {
            insert(&mut self.integers, number);
        }
        let digits = text.replace('-', "");
        if let Some(uuid) = u128::from_str_radix(&digits, 16).ok().filter(|_| digits.len() == 32) {
            insert(&mut self.uuids, uuid);
        }
        if !text.contains(|c: char| c.is_control() || c == '\'' || c == '\\') {
            insert(&mut self.texts, text.to_owned());
        }
    }

    /// The values for a column of this type, as an array in SQL. `None` for a type whose values are not remembered.
    fn array_for(&self, kind: &ColumnKind) -> Option<String> {
        let (name, values) = match type_name(kind)? {
            "int2" | "int4" | "int8" => {
                ("int8", Vec::from_iter(self.integers.iter().map(|n| format!("'{n}'"))))
            }
            "uuid" => ("uuid", Vec::from_iter(self.uuids.iter().map(|uuid| format!("'{uuid:032x}'")))),
            "text" | "varchar" => ("text", Vec::from_iter(self.texts.iter().map(|text| format!("'{text}'")))),
            _ => return None,
        };
        Some(format!("ARRAY[{}]::pg_catalog.{name}[]", values.join(", ")))
    }

    /// A query for the positions of the rows whose `key` consists of mentioned values. `None` if no values are remembered for the
    /// type of the key's first column, so that its index could not be used.
    fn rows_by(&self, table: &Table, key: &Key) -> Option<String> {
        let condition_on = |part: &KeyPart| {
            let column = &table.columns[part.column];
            let values = self.array_for(&column.kind)?;
            Some(format!("{} OPERATOR(pg_catalog.=) ANY ({values})", quote(&column.name)))
        };
        let (first, later) = key.parts.split_first()?;
        let mut conditions = vec![condition_on(first)?];
        // A later column whose type has no remembered values gets no condition.
        conditions.extend(later.iter().filter_map(condition_on));
        Some(format!("SELECT ctid FROM {} WHERE {}", target(table), conditions.join(" AND ")))
    }
}

fn insert<T: Ord>(values: &mut BTreeSet<T>, value: T) {
    if values.len() < MAX_VALUES {
        values.insert(value);
    }
}

fn type_name(kind: &ColumnKind) -> Option<&str> {
    let ColumnKind::Postgres(name) = kind else { return None };
    name.strip_prefix("pg_catalog.")
}

/// An SQL condition for the rows that a transaction has probably changed in `table`, which has this `oid`. The caller's query
/// must give the table the alias `t`. With `newest`, it also covers the rows that were probably inserted last.
///
/// `removed_parents` takes the name of a parent table, and gives the values of the rows that the transaction has deleted or
/// updated there. A foreign key may have cascaded from those rows to this table.
pub fn likely_rows<'v>(
    (table, oid): (&Table, u32),
    mentioned: &MentionedValues,
    removed_parents: impl Fn(&str) -> Option<&'v MentionedValues>,
    newest: Option<Newest>,
) -> String {
    // The rows with a mentioned key, and the children of removed parents.
    let keys = [&table.key].into_iter().chain(&table.uniques);
    let mut queries = Vec::from_iter(keys.filter_map(|key| mentioned.rows_by(table, key)));
    for parent in &table.parents {
        queries.extend(removed_parents(&parent.table).and_then(|values| values.rows_by(table, &parent.key)));
    }

    // The rows with the greatest keys, and those in the last pages.
    if let Some(Newest { rows, pages }) = newest {
        let first_column = table.key.parts.first().map(|part| &table.columns[part.column]);
        if let Some(column) = first_column
            && usually_ascends(&column.kind)
        {
            let name = quote(&column.name);
            queries.push(format!("(SELECT ctid FROM {} ORDER BY {name} DESC LIMIT {rows})", target(table)));
        }
        if pages > 0 {
            let size = format!(
                "pg_catalog.pg_relation_size({oid}::pg_catalog.oid) / pg_catalog.current_setting('block_size')::pg_catalog.int8"
            );
            let start = format!(
                "(SELECT pg_catalog.format('(%s,0)', greatest({size} - {pages}, 0))::pg_catalog.tid)"
            );
            queries.push(format!("SELECT ctid FROM {} WHERE ctid >= {start}", target(table)));
        }
    }
    if queries.is_empty() {
        return "false".to_owned();
    }
    format!("t.ctid = ANY (ARRAY({}))", queries.join(" UNION "))
}

/// Whether the greatest keys of a table are likely to be those of its newest rows.
pub fn has_ascending_key(table: &Table) -> bool {
    let [part] = &table.key.parts[..] else { return false };
    usually_ascends(&table.columns[part.column].kind)
}

fn usually_ascends(kind: &ColumnKind) -> bool {
    type_name(kind).is_some_and(|name| ASCENDING.contains(&name))
}

/// Whether the column `names` of a write's condition include a whole primary or unique key that `likely_rows` can search by.
/// `WHERE id = NEW.buyer` does if `id` is an integer key. The coverage report uses this to list the tables that a commit must
/// scan.
pub fn names_guessable_key(table: &Table, names: &BTreeSet<String>) -> bool {
    let is_named = |key: &Key| key.parts.iter().all(|part| names.contains(&table.columns[part.column].name));
    let mut keys = [&table.key].into_iter().chain(&table.uniques);
    keys.any(|key| is_named(key) && MentionedValues::default().rows_by(table, key).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_found_in_json_and_stay_text() {
        let mut values = MentionedValues::default();
        values.add_text(r#"{"id": -7, "ref": "0b7e5a1c-0000-4000-8000-00000000002a", "name": "it's\"}"#);
        assert!(values.integers.contains(&-7));
        assert!(values.uuids.contains(&0x0b7e5a1c_0000_4000_8000_00000000002a));
        let texts = values.array_for(&ColumnKind::Postgres("pg_catalog.text".into())).unwrap();
        assert!(texts.contains("'name'") && !texts.contains('\\') && !texts.contains("it's"), "{texts}");
    }
}

//! Conditions that find rows of the table `t` by their images. The values are parameters in binary form.

use super::{equals, target};
use atone_sql::postgres::quote;
use atone_sql::table::{ColumnKind, Row, Table};

/// Types whose `=` is built in, and holds for all identical values. An index may serve it.
const INDEXABLE: [&str; 10] =
    ["bool", "int2", "int4", "int8", "text", "varchar", "date", "timestamp", "timestamptz", "uuid"];

/// A condition and its parameters, each with the column that gives its type.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Matching<'r> {
    /// The SQL.
    pub condition: String,
    /// The values.
    pub params: Vec<(usize, Option<&'r [u8]>)>,
    /// Without a key: the expression for the text form of each wanted row.
    texts: Vec<String>,
}

impl<'r> Matching<'r> {
    /// The rows with the same keys as `rows`. In a table without a key, every copy of them.
    pub fn rows(table: &Table, rows: &[&'r Row]) -> Self {
        if table.is_keyless() {
            return Self::copies(table, rows);
        }
        let key: Vec<_> =
            table.key.parts.iter().map(|part| (&*table.columns[part.column].name, part.column)).collect();
        Self::columns(table, &key, rows)
    }

    /// The rows whose named columns equal these columns of one of `rows`, which belong to `source`.
    pub fn columns(source: &Table, columns: &[(&str, usize)], rows: &[&'r Row]) -> Self {
        Self::any(rows, |matching, row| {
            let same = |(name, at): &(&str, usize)| {
                format!("t.{} {} {}", quote(name), equals(kind(source, *at)), matching.add(source, row, *at))
            };
            columns.iter().map(same).collect()
        })
    }

    /// `SELECT list FROM table t WHERE condition`.
    pub fn select(&self, list: &str, table: &Table) -> String {
        format!("SELECT {list} FROM {} t WHERE ({})", target(table), self.condition)
    }

    /// Without a key: the query for the `tableoid` and `ctid` of one copy for each wanted row. It reads the table once.
    pub(crate) fn one_copy_each(&self, table: &Table) -> String {
        let text = text_of_row(table);
        let list = format!("t.tableoid, t.ctid, {text}, pg_catalog.row_number() OVER (PARTITION BY {text})");
        format!(
            "SELECT relation, place FROM ({}) copies (relation, place, image, number) \
             WHERE number <= pg_catalog.cardinality(pg_catalog.array_positions((SELECT ARRAY[{}]), image))",
            self.select(&list, table),
            self.texts.join(", ")
        )
    }

    fn any(rows: &[&'r Row], mut all: impl FnMut(&mut Self, &'r Row) -> Vec<String>) -> Self {
        let mut matching = Self::default();
        let each: Vec<String> =
            rows.iter().map(|row| format!("({})", all(&mut matching, row).join(" AND "))).collect();
        matching.condition = if each.is_empty() { "FALSE".into() } else { each.join(" OR ") };
        matching
    }

    /// Some types have no `=`, and others call different values equal. So the text forms of the rows are compared. The comparison of
    /// further columns only lets the server use an index.
    fn copies(table: &Table, rows: &[&'r Row]) -> Self {
        let is_indexable = |at: &usize| {
            let name = kind(table, *at).strip_prefix("pg_catalog.");
            name.is_some_and(|name| INDEXABLE.contains(&name)) && rows.iter().all(|row| row.0[*at].is_some())
        };
        let indexable = Vec::from_iter((0..table.columns.len()).filter(is_indexable));
        let mut compared =
            Vec::from_iter(indexable.iter().map(|at| format!("t.{}", quote(&table.columns[*at].name))));
        compared.push(text_of_row(table));

        let mut matching = Self::default();
        let mut wanted = Vec::new();
        for row in rows {
            let values = Vec::from_iter((0..table.columns.len()).map(|at| matching.add(table, row, at)));
            let text = format!("ROW({})::pg_catalog.text", values.join(", "));
            let parts =
                Vec::from_iter(indexable.iter().map(|at| values[*at].as_str()).chain([text.as_str()]));
            wanted.push(format!("({})", parts.join(", ")));
            matching.texts.push(text);
        }

        // The server joins a list of VALUES by an index or a hash. It would try each part of an OR on each row.
        let compared = compared.join(", ");
        matching.condition = match &wanted[..] {
            [] => "FALSE".to_owned(),
            [only] => format!("({compared}) = {only}"),
            _ => format!("({compared}) IN (VALUES {})", wanted.join(", ")),
        };
        matching
    }

    fn add(&mut self, table: &Table, row: &'r Row, column: usize) -> String {
        self.params.push((column, row.0[column].as_deref()));
        format!("${}::{}", self.params.len(), kind(table, column))
    }
}

/// The expression for the text form of a row of `t`.
fn text_of_row(table: &Table) -> String {
    let names = Vec::from_iter(table.columns.iter().map(|column| format!("t.{}", quote(&column.name))));
    format!("ROW({})::pg_catalog.text COLLATE pg_catalog.\"C\"", names.join(", "))
}

fn kind(table: &Table, column: usize) -> &str {
    match &table.columns[column].kind {
        ColumnKind::Postgres(kind) => kind,
        _ => "pg_catalog.bytea",
    }
}

//! Conditions that find rows of the table `t` by their images. The values are parameters in binary form.
//!
//! In a table without a key, several rows may be equal. Each of them is a *copy*. The *wanted* rows are the images that are
//! looked for.

use super::{array_types, equals, rows_of_arrays, target};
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
    /// Each parameter's value, after the index of the column that gives its type.
    pub params: Vec<(usize, Option<&'r [u8]>)>,
    /// The parameters in place of `params`, if the rows travel as arrays: each array's type and its values.
    pub arrays: Vec<(u32, Vec<Option<&'r [u8]>>)>,
    /// Without a key: a query for the wanted rows, whose columns are `column1`, `column2` and so on.
    wanted: String,
}

impl<'r> Matching<'r> {
    /// The rows with the same keys as `rows`. In a table without a key, every copy of them. Unlike `copies`, it always has one
    /// parameter for each value, and no arrays.
    pub fn rows(table: &Table, rows: &[&'r Row]) -> Self {
        if table.is_keyless() {
            return Self::copies_by_values(table, rows);
        }
        let key: Vec<_> =
            table.key.parts.iter().map(|part| (&*table.columns[part.column].name, part.column)).collect();
        Self::columns(table, &key, rows)
    }

    /// Every copy of these rows of a table without a key. Several rows travel as [`Self::arrays`] if their types allow it.
    pub fn copies(table: &Table, rows: &[&'r Row]) -> Self {
        let columns = Vec::from_iter(0..table.columns.len());
        let Some(types) = array_types(table, &columns).filter(|_| rows.len() > 1) else {
            return Self::copies_by_values(table, rows);
        };
        let array = |(at, oid): (usize, u32)| (oid, rows.iter().map(|row| row.0[at].as_deref()).collect());
        let wanted = rows_of_arrays(table, &columns, 0);
        Self {
            condition: is_copy(table, rows, &wanted),
            params: Vec::new(),
            arrays: types.into_iter().enumerate().map(array).collect(),
            wanted,
        }
    }

    /// The rows of `t` that match one of `rows` in some columns. `rows` belong to the table `source`. Each of `columns` pairs the
    /// name of a column of `t` with the index of the column of `source` that it must equal.
    ///
    /// For example, `[("order_id", 0)]` and two rows give a condition like `(t.order_id = $1) OR (t.order_id = $2)`.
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
    ///
    /// If a row is wanted twice and the table has three copies, two are returned. The query numbers the copies of each image, and
    /// keeps as many as that image is wanted.
    pub(crate) fn one_copy_each(&self, table: &Table) -> String {
        let text = text_of_row(table);
        let list = format!("t.tableoid, t.ctid, {text}, pg_catalog.row_number() OVER (PARTITION BY {text})");
        format!(
            "SELECT relation, place FROM ({}) copies (relation, place, image, number) \
             JOIN (SELECT {}, pg_catalog.count(*) FROM ({}) v GROUP BY 1) wanted (image, copies) USING (image) \
             WHERE number <= wanted.copies",
            self.select(&list, table),
            text_of_wanted_row(table),
            self.wanted
        )
    }

    /// The condition that one of the `rows` matches. `all` gives the comparisons that must hold for one row.
    fn any(rows: &[&'r Row], mut all: impl FnMut(&mut Self, &'r Row) -> Vec<String>) -> Self {
        let mut matching = Self::default();
        let each: Vec<String> =
            rows.iter().map(|row| format!("({})", all(&mut matching, row).join(" AND "))).collect();
        matching.condition = if each.is_empty() { "FALSE".into() } else { each.join(" OR ") };
        matching
    }

    /// Like `Self::copies`, with a parameter for each value.
    fn copies_by_values(table: &Table, rows: &[&'r Row]) -> Self {
        if rows.is_empty() {
            return Self { condition: "FALSE".to_owned(), ..Self::default() };
        }
        let mut matching = Self::default();
        let mut list = Vec::new();
        for row in rows {
            let values = Vec::from_iter((0..table.columns.len()).map(|at| matching.add(table, row, at)));
            list.push(format!("({})", values.join(", ")));
        }
        matching.wanted = format!("VALUES {}", list.join(", "));
        matching.condition = is_copy(table, rows, &matching.wanted);
        matching
    }

    /// Adds a row's value as a parameter, and returns the SQL for that.
    fn add(&mut self, table: &Table, row: &'r Row, column: usize) -> String {
        self.params.push((column, row.0[column].as_deref()));
        format!("${}::{}", self.params.len(), kind(table, column))
    }
}

/// The condition that a row of `t` is a copy of one of `rows`, which the query `wanted` gives.
///
/// Some types have no `=`, and others call different values equal. So the text forms of the rows are compared. The `INDEXABLE`
/// columns are also compared by themselves, which only serves to let the server use an index. The condition uses IN and not OR,
/// because the server joins a subquery by an index or a hash, but would try each part of an OR on each row.
fn is_copy(table: &Table, rows: &[&Row], wanted: &str) -> String {
    // A column with a NULL in some wanted row cannot be compared by `=`.
    let is_indexable = |at: &usize| {
        let name = kind(table, *at).strip_prefix("pg_catalog.");
        name.is_some_and(|name| INDEXABLE.contains(&name)) && rows.iter().all(|row| row.0[*at].is_some())
    };

    // `own` lists those columns of the table, and `given` the same ones of the wanted rows.
    let mut own = String::new();
    let mut given = String::new();
    for at in (0..table.columns.len()).filter(is_indexable) {
        own += &format!("t.{}, ", quote(&table.columns[at].name));
        given += &format!("v.column{}, ", at + 1);
    }
    format!(
        "({own}{}) IN (SELECT {given}{} FROM ({wanted}) v)",
        text_of_row(table),
        text_of_wanted_row(table)
    )
}

/// The expression for the text form of a row of `v`, the query for the wanted rows.
fn text_of_wanted_row(table: &Table) -> String {
    let names = Vec::from_iter((1..=table.columns.len()).map(|place| format!("v.column{place}")));
    format!("ROW({})::pg_catalog.text COLLATE pg_catalog.\"C\"", names.join(", "))
}

/// The expression for the text form of a row of `t`. The collation `C` makes such texts compare and sort by their bytes.
fn text_of_row(table: &Table) -> String {
    let names = Vec::from_iter(table.columns.iter().map(|column| format!("t.{}", quote(&column.name))));
    format!("ROW({})::pg_catalog.text COLLATE pg_catalog.\"C\"", names.join(", "))
}

/// The name of a column's type, for a cast. The other kinds of column are MySQL's, and do not occur here.
fn kind(table: &Table, column: usize) -> &str {
    match &table.columns[column].kind {
        ColumnKind::Postgres(kind) => kind,
        _ => "pg_catalog.bytea",
    }
}

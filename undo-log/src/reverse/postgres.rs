//! Reverse statements for PostgreSQL: values are parameters in binary form, never text.
//!
//! A table without a key may have several equal rows, which are called *copies*. `Matching` builds the query that finds them by
//! their values.
//!
//! A `Row` is an image: its field `.0` has a value for each of the table's columns, with `None` for NULL. `target` gives the
//! table's quoted name. It adds ONLY unless the table is partitioned, since other tables may inherit from it.

use super::{Parameter, Statement};
use crate::images::postgres::{Matching, array_types, equals, rows_of_arrays, target};
use crate::record::RowEntry;
use atone_sql::postgres::quote;
use atone_sql::table::{Column, ColumnKind, Many, Row, Table};

/// Whether it is a PostgreSQL table.
pub(crate) fn is_postgres(table: &Table) -> bool {
    table.columns.iter().any(|c| matches!(c.kind, ColumnKind::Postgres(_)))
}

/// The statement that takes a row from the image `from` to the image `to`. `None` means that the row does not exist. `row_entry`
/// supplies the row's key.
pub(crate) fn statement<'r>(
    table: &Table,
    row_entry: &'r RowEntry,
    from: Option<&'r Row>,
    to: Option<&'r Row>,
) -> Result<Statement<'r>, String> {
    let mut values = Values { table, params: Vec::new() };
    let target = target(table);
    let sql = match (from, to) {
        // Without a key, a subquery finds one copy by its values, and the DELETE names that copy by its position. `tableoid` is
        // needed because a `ctid` is unique only within one partition.
        (Some(from), None) if table.is_keyless() => {
            let copies = Matching::rows(table, &[from]);
            values.params.extend(copies.params.iter().map(|(_, value)| Parameter::Value(*value)));
            let one = copies.select("t.tableoid, t.ctid", table);
            format!("DELETE FROM {target} WHERE (tableoid, ctid) = ({one} LIMIT 1)")
        }
        // A valid record has no such entry: without a key, an UPDATE is recorded as a deleted copy and an inserted one.
        (Some(_), Some(_)) if table.is_keyless() => {
            return Err("the undo record updates a row without a key".into());
        }
        (_, None) => format!("DELETE FROM {target} WHERE {}", values.key(row_entry)?),
        (None, Some(to)) => values.insert(&[to])?,
        // Unchanged columns are omitted, because an UPDATE cannot assign a GENERATED ALWAYS identity column.
        (Some(from), Some(to)) => {
            let mut pairs = Vec::new();
            for (at, column) in table.columns.iter().enumerate() {
                if from.0[at] != to.0[at] {
                    pairs.push(format!("{} = {}", quote(&column.name), values.add(at, to.0[at].as_deref())?));
                }
            }
            format!("UPDATE {target} SET {} WHERE {}", pairs.join(", "), values.key(row_entry)?)
        }
    };
    Ok(Statement { sql, params: values.params })
}

/// One statement that writes many rows, such as `UPDATE stock t SET n = v.column2 FROM (VALUES …) v WHERE t.item = v.column1`.
/// `None` if a column has no PostgreSQL type.
pub(crate) fn statement_for_many<'r>(table: &Table, many: &Many<'r>) -> Option<Statement<'r>> {
    let mut values = Values { table, params: Vec::new() };
    let target = target(table);
    let key: Vec<usize> = table.key.parts.iter().map(|part| part.column).collect();
    let keys_match = join_condition(table, &key);
    let sql = match many {
        Many::Insert(rows) => values.insert(rows).ok()?,
        Many::Delete(rows) if table.is_keyless() => {
            // `rows` has a row once for each copy to delete, and `one_copy_each` finds that many positions. The values travel
            // either as single parameters or as arrays.
            let copies = Matching::copies(table, rows);
            values.params.extend(copies.params.iter().map(|(_, value)| Parameter::Value(*value)));
            values.params.extend(copies.arrays.iter().map(|(_, array)| Parameter::Array(array.clone())));
            // Without MATERIALIZED, the planner may run the search again for each row of a table that it thinks is small.
            format!(
                "DELETE FROM {target} WHERE (tableoid, ctid) IN (WITH chosen AS MATERIALIZED ({}) TABLE chosen)",
                copies.one_copy_each(table)
            )
        }
        Many::Delete(rows) => {
            format!("DELETE FROM {target} t USING ({}) v WHERE {keys_match}", values.list(rows, &key).ok()?)
        }
        Many::Update(rows, changed) => {
            // In `v`, the changed columns follow the key's. Its column names count from 1.
            let mut assignments = Vec::new();
            for (column, place) in changed.iter().zip(key.len() + 1..) {
                assignments.push(format!("{} = v.column{place}", quote(&table.columns[*column].name)));
            }
            let list = values.list(rows, &[key.as_slice(), changed].concat()).ok()?;
            format!("UPDATE {target} t SET {} FROM ({list}) v WHERE {keys_match}", assignments.join(", "))
        }
    };
    Some(Statement { sql, params: values.params })
}

/// The condition that joins the table `t` to the list of values `v`, whose first columns are those of the `key`.
fn join_condition(table: &Table, key: &[usize]) -> String {
    let mut equalities = Vec::new();
    for (column, place) in key.iter().zip(1..) {
        let column = &table.columns[*column];
        equalities.push(format!("t.{} {} v.column{place}", quote(&column.name), equals_for(column)));
    }
    equalities.join(" AND ")
}

/// The `=` operator of the column's type. That of an extension is schema-qualified.
fn equals_for(column: &Column) -> String {
    match &column.kind {
        ColumnKind::Postgres(kind) => equals(kind),
        _ => "=".to_owned(),
    }
}

/// The parameters of a statement that is being built.
struct Values<'t, 'r> {
    table: &'t Table,
    params: Vec<Parameter<'r>>,
}

impl<'r> Values<'_, 'r> {
    /// Adds a parameter for a column, and returns its placeholder.
    fn add(&mut self, column: usize, value: Option<&'r [u8]>) -> Result<String, String> {
        let column = &self.table.columns[column];
        let ColumnKind::Postgres(kind) = &column.kind else {
            return Err(format!(
                "column {} of {} does not have a PostgreSQL type",
                column.name,
                self.table.full_name()
            ));
        };
        self.params.push(Parameter::Value(value));
        Ok(format!("${}::{kind}", self.params.len()))
    }

    /// A query for these columns of the rows. They are named `column1`, `column2` and so on, as those of VALUES are.
    fn list(&mut self, rows: &[&'r Row], columns: &[usize]) -> Result<String, String> {
        // Several rows travel as one array for each column, if all these columns' types allow that. Otherwise each value is a
        // parameter.
        if rows.len() > 1 && array_types(self.table, columns).is_some() {
            let query = rows_of_arrays(self.table, columns, self.params.len());
            let array = |at: &usize| Parameter::Array(rows.iter().map(|row| row.0[*at].as_deref()).collect());
            self.params.extend(columns.iter().map(array));
            return Ok(query);
        }
        let mut list = Vec::new();
        for row in rows {
            let given = columns.iter().map(|at| self.add(*at, row.0[*at].as_deref()));
            list.push(format!("({})", given.collect::<Result<Vec<_>, _>>()?.join(", ")));
        }
        Ok(format!("VALUES {}", list.join(", ")))
    }

    /// The INSERT of these rows. An identity column gets its old value back.
    fn insert(&mut self, rows: &[&'r Row]) -> Result<String, String> {
        let table = self.table;
        let names: Vec<String> = table.columns.iter().map(|c| quote(&c.name)).collect();
        Ok(format!(
            "INSERT INTO {}.{} ({}) OVERRIDING SYSTEM VALUE {}",
            quote(&table.schema),
            quote(&table.name),
            names.join(", "),
            self.list(rows, &Vec::from_iter(0..names.len()))?
        ))
    }

    /// The condition that finds the row.
    fn key(&mut self, row_entry: &'r RowEntry) -> Result<String, String> {
        let mut conditions = Vec::new();
        let table = self.table;
        for (part, value) in table.key.parts.iter().zip(&row_entry.key) {
            let column = &table.columns[part.column];
            let operator = equals_for(column);
            let value = self.add(part.column, Some(value))?;
            conditions.push(format!("{} {operator} {value}", quote(&column.name)));
        }
        Ok(conditions.join(" AND "))
    }
}

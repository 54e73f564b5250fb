//! Reverse statements for PostgreSQL: values are parameters in binary form, never text.

use super::{Matching, equals, quote, target};
use crate::{
    record::RowEntry,
    table::{ColumnKind, Row, Table},
};

/// A statement and its parameters.
type Statement = (String, Vec<Option<Vec<u8>>>);

/// Whether it is a PostgreSQL table.
pub(crate) fn is_postgres(table: &Table) -> bool {
    table.columns.iter().any(|c| matches!(c.kind, ColumnKind::Postgres(_)))
}

/// The statement that takes a row from one state to another. None if they are equal.
pub(crate) fn statement(
    table: &Table,
    row_entry: &RowEntry,
    from: Option<&Row>,
    to: Option<&Row>,
) -> Result<Option<Statement>, String> {
    let mut values = Values { table, params: Vec::new() };
    let target = target(table);
    let sql = match (from, to) {
        (None, None) => return Ok(None),
        (Some(from), Some(to)) if from == to => return Ok(None),
        (Some(from), None) if table.is_keyless() => {
            let copies = Matching::rows(table, &[from]);
            values.params.extend(copies.params.iter().map(|(_, value)| value.map(<[u8]>::to_vec)));
            let one = copies.select("t.tableoid, t.ctid", table);
            format!("DELETE FROM {target} WHERE (tableoid, ctid) = ({one} LIMIT 1)")
        }
        (Some(_), Some(_)) if table.is_keyless() => {
            return Err("the undo record updates a row without a key".into());
        }
        (Some(_), None) => format!("DELETE FROM {target} WHERE {}", values.key(row_entry)?),
        // An identity column gets its old value back.
        (None, Some(to)) => {
            let names: Vec<String> = table.columns.iter().map(|c| quote(&c.name)).collect();
            let given = (0..table.columns.len()).map(|at| values.add(at, to.0[at].clone()));
            let given = given.collect::<Result<Vec<_>, _>>()?;
            format!(
                "INSERT INTO {}.{} ({}) OVERRIDING SYSTEM VALUE VALUES ({})",
                quote(&table.schema),
                quote(&table.name),
                names.join(", "),
                given.join(", ")
            )
        }
        // Unchanged columns are omitted, because an UPDATE cannot assign a GENERATED ALWAYS identity column.
        (Some(from), Some(to)) => {
            let mut pairs = Vec::new();
            for (at, column) in table.columns.iter().enumerate() {
                if from.0[at] != to.0[at] {
                    pairs.push(format!("{} = {}", quote(&column.name), values.add(at, to.0[at].clone())?));
                }
            }
            format!("UPDATE {target} SET {} WHERE {}", pairs.join(", "), values.key(row_entry)?)
        }
    };
    Ok(Some((sql, values.params)))
}

/// The parameters so far.
struct Values<'t> {
    table: &'t Table,
    params: Vec<Option<Vec<u8>>>,
}

impl Values<'_> {
    /// Adds a parameter for a column, and returns its placeholder.
    fn add(&mut self, column: usize, value: Option<Vec<u8>>) -> Result<String, String> {
        let column = &self.table.columns[column];
        let ColumnKind::Postgres(kind) = &column.kind else {
            return Err(format!(
                "column {} of {} does not have a PostgreSQL type",
                column.name,
                self.table.full_name()
            ));
        };
        self.params.push(value);
        Ok(format!("${}::{kind}", self.params.len()))
    }

    /// The condition that finds the row.
    fn key(&mut self, row_entry: &RowEntry) -> Result<String, String> {
        let mut conditions = Vec::new();
        let table = self.table;
        for (part, value) in table.key.parts.iter().zip(&row_entry.key) {
            let column = &table.columns[part.column];
            let same = match &column.kind {
                ColumnKind::Postgres(kind) => equals(kind),
                _ => "=".to_owned(),
            };
            let value = self.add(part.column, Some(value.clone()))?;
            conditions.push(format!("{} {same} {value}", quote(&column.name)));
        }
        Ok(conditions.join(" AND "))
    }
}

//! Reads the rows on the other side of a foreign key, during an undo.
//!
//! An undo that suppresses triggers also turns off the server's checks of foreign keys, and must check them itself. It also must
//! not delete a row that has gained children. `Tx` is the undo's transaction, and the methods here are the PostgreSQL side of
//! those of `crate::Tx`.
//!
//! A `Parent` is a foreign key of the row's own table, and a `Reference` is one of another table that references it. Both have
//! pairs of the referencing and the referenced column. `entry` is the catalog's description of the row's table. Its `table` and
//! its `layout`, the binary row format, are missing if the table cannot be captured. An undo stops before it gets here with such a
//! table, so the results for that case are never used.
//!
//! `Tx::runner` locks a table, and gives the role under which its statements run. A `Query` lists the types of its result in
//! `columns`.

use super::{
    BackendError, Entry,
    as_owner::Query,
    owners::qualified,
    raw_values::{Raw, type_of},
    tx::{Tx, bound, rows_per_query, values},
};
use crate::{Parent, Reference};
use atone_sql::{
    postgres::quote,
    table::{Captured, ColumnKind, Row, Table},
};
use atone_undo_log::images::postgres::{Matching, equals};

impl Tx {
    /// The name of a table in which the row's parent is missing, if any. The parents that exist are locked.
    pub(crate) async fn missing_parent(
        &mut self,
        entry: &Entry,
        row: &Row,
    ) -> Result<Option<String>, BackendError> {
        // `suppressible_foreign_keys` is set only if the undo can turn off the server's checks, and make them itself.
        let (Some(keys), Ok(table), Some(layout)) =
            (&entry.suppressible_foreign_keys, &entry.table, &entry.as_postgres().layout)
        else {
            return Ok(None);
        };
        for Parent { table: (schema, name), columns, .. } in &keys.parents {
            let (mut conditions, mut params) = (Vec::new(), Vec::new());
            for (mine, theirs) in columns {
                let Some(at) = table.column(mine) else { continue };
                let (Some(value), ColumnKind::Postgres(kind)) =
                    (row.0.get(at).and_then(Option::as_deref), &table.columns[at].kind)
                else {
                    continue;
                };

                // `Raw` sends the image's bytes as they are. `equals` gives the type's own `=`, which an extension may have in a
                // schema outside the search path.
                params.push((Raw(Some(value)), type_of(layout, at)));
                conditions.push(format!("{} {} ${}::{kind}", quote(theirs), equals(kind), params.len()));
            }
            // A foreign key with a NULL references nothing.
            if conditions.len() < columns.len() {
                continue;
            }
            let sql = format!(
                "SELECT 1 FROM {} WHERE {} FOR KEY SHARE",
                qualified(schema, name),
                conditions.join(" AND ")
            );
            let runner = self.runner((schema, name), "ROW SHARE").await?;
            let query = Query { sql: &sql, params: &bound(&params), columns: &["int4"] };
            if self.query_as(&runner, query).await?.is_empty() {
                return Ok(Some(format!("{schema}.{name}")));
            }
        }
        Ok(None)
    }

    /// Whether another row references `row` through this foreign key.
    pub(crate) async fn has_child(
        &mut self,
        entry: &Entry,
        reference: &Reference,
        row: &Row,
    ) -> Result<bool, BackendError> {
        Ok(!self.lock_children(("1", "int4"), "LIMIT 1", entry, reference, row).await?.is_empty())
    }

    /// Whether a row of the child table references one of these rows. If so, one such row is locked. It is also true if `entry`
    /// lacks the table's description or a referenced column.
    pub(crate) async fn any_is_referenced(
        &mut self,
        entry: &Entry,
        reference: &Reference,
        rows: &[&Row],
    ) -> Result<bool, BackendError> {
        let Ok(table) = &entry.table else { return Ok(true) };
        let pairs =
            reference.columns.iter().map(|(child, parent)| Some((child.as_str(), table.column(parent)?)));
        let Some(columns) = pairs.collect::<Option<Vec<_>>>() else { return Ok(true) };
        let (schema, name) = &reference.child;
        let runner = self.runner((schema, name), "ROW SHARE").await?;
        for rows in rows.chunks(rows_per_query(columns.len())) {
            let matching = Matching::columns(table, &columns, rows);
            let sql = format!(
                "SELECT 1 FROM {} t WHERE {} LIMIT 1 FOR UPDATE",
                qualified(schema, name),
                matching.condition
            );
            let params = values(entry, &matching);
            let query = Query { sql: &sql, params: &bound(&params), columns: &["int4"] };
            if !self.query_as(&runner, query).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The rows of `child` that reference `row` through this foreign key. It locks them. `None` if they no longer match the
    /// layout in `child`.
    pub async fn children(
        &mut self,
        entry: &Entry,
        reference: &Reference,
        row: &Row,
        child: &Entry,
    ) -> Result<Option<Vec<Captured>>, BackendError> {
        let rows = self
            .lock_children(("pg_catalog.record_send(child.*)", "bytea"), "", entry, reference, row)
            .await?;
        self.decode(child, &rows).await
    }

    /// Locks the rows that reference `row`, and selects the expression `what` from each. `kind` is the name of that expression's
    /// type, and `limit` is a LIMIT clause or empty.
    async fn lock_children(
        &mut self,
        (what, kind): (&str, &str),
        limit: &str,
        entry: &Entry,
        reference: &Reference,
        row: &Row,
    ) -> Result<Vec<tokio_postgres::Row>, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else {
            return Ok(Vec::new());
        };
        let Some((condition, columns)) = child_condition(table, reference) else { return Ok(Vec::new()) };
        let mut params = Vec::new();
        for column in columns {
            // A foreign key with a NULL references nothing.
            let Some(value) = row.0.get(column).and_then(Option::as_deref) else { return Ok(Vec::new()) };
            params.push((Raw(Some(value)), type_of(layout, column)));
        }
        let (schema, name) = &reference.child;
        let sql = format!(
            "SELECT {what} FROM {} child WHERE {condition} {limit} FOR UPDATE",
            qualified(schema, name)
        );
        let runner = self.runner((schema, name), "ROW SHARE").await?;
        self.query_as(&runner, Query { sql: &sql, params: &bound(&params), columns: &[kind] }).await
    }
}

/// The SQL condition that the row `child` references a given row of `table`, and is not that row itself. The given row's values
/// are its parameters. The list has the column of `table` for each parameter, in order.
///
/// `None` if a referenced column is generated, and so in no image. A table is refused if such a foreign key cascades
/// (`Reference::unseen`).
fn child_condition(table: &Table, reference: &Reference) -> Option<(String, Vec<usize>)> {
    let mut columns = Vec::new();
    let mut is = |name: &str, at: usize| {
        let ColumnKind::Postgres(kind) = &table.columns[at].kind else { return None };
        columns.push(at);
        Some(format!("child.{} {} ${}::{kind}", quote(name), equals(kind), columns.len()))
    };
    let mut conditions = Vec::new();
    for (child, parent) in &reference.columns {
        conditions.push(is(child, table.column(parent)?)?);
    }

    // In a table that references itself, a row is not its own child.
    if (&reference.child.0, &reference.child.1) == (&table.schema, &table.name) {
        let own = table.key.parts.iter().map(|part| is(&table.columns[part.column].name, part.column));
        let key: Option<Vec<String>> = own.collect();
        conditions.push(format!("NOT ({})", key?.join(" AND ")));
    }
    Some((conditions.join(" AND "), columns))
}

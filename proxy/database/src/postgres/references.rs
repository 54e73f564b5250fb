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

/// What a query returns of a row's children.
struct Selection {
    /// An SQL expression on the row `child`.
    expression: &'static str,
    /// The type of that expression.
    type_name: &'static str,
    /// A LIMIT clause, or empty.
    limit: &'static str,
}

/// Shows only whether there is a child.
const FIRST_CHILD: Selection = Selection { expression: "1", type_name: "int4", limit: "LIMIT 1" };
/// Every child, as a row in binary format.
const ALL_CHILDREN: Selection =
    Selection { expression: "pg_catalog.record_send(child.*)", type_name: "bytea", limit: "" };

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
            let mut conditions = Vec::new();
            let mut params = Vec::new();
            for (own_column, parent_column) in columns {
                let Some(at) = table.column(own_column) else { continue };
                let Some(value) = row.0.get(at).and_then(Option::as_deref) else { continue };
                let ColumnKind::Postgres(kind) = &table.columns[at].kind else { continue };

                // `Raw` sends the image's bytes as they are. `equals` gives the type's own `=`, which an extension may have in a
                // schema outside the search path.
                params.push((Raw(Some(value)), type_of(layout, at)));
                conditions.push(format!(
                    "{} {} ${}::{kind}",
                    quote(parent_column),
                    equals(kind),
                    params.len()
                ));
            }
            // A foreign key with a NULL references nothing. None is on a generated column, which the image would lack, because
            // the checks of such a table are never turned off.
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
        let found = self.lock_children(&FIRST_CHILD, entry, reference, row).await?;
        Ok(!found.is_empty())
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
        let rows = self.lock_children(&ALL_CHILDREN, entry, reference, row).await?;
        self.decode(child, &rows).await
    }

    /// Locks and selects rows that reference `row`.
    async fn lock_children(
        &mut self,
        selection: &Selection,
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
        let Selection { expression, type_name, limit } = *selection;
        let sql = format!(
            "SELECT {expression} FROM {} child WHERE {condition} {limit} FOR UPDATE",
            qualified(schema, name)
        );
        let runner = self.runner((schema, name), "ROW SHARE").await?;
        self.query_as(&runner, Query { sql: &sql, params: &bound(&params), columns: &[type_name] }).await
    }
}

/// The SQL condition that the row `child` references a given row of `table`, and is not that row itself. The given row's values
/// are its parameters. The list has the column of `table` for each parameter, in order.
///
/// `None` if a referenced column is generated, and so in no image. A table is refused if such a foreign key cascades
/// (`Reference::unseen`).
fn child_condition(table: &Table, reference: &Reference) -> Option<(String, Vec<usize>)> {
    let mut columns = Vec::new();
    let mut equals_parameter = |name: &str, at: usize| {
        let ColumnKind::Postgres(kind) = &table.columns[at].kind else { return None };
        columns.push(at);
        Some(format!("child.{} {} ${}::{kind}", quote(name), equals(kind), columns.len()))
    };
    let mut conditions = Vec::new();
    for (child, parent) in &reference.columns {
        let parent_column = table.column(parent)?;
        conditions.push(equals_parameter(child, parent_column)?);
    }

    // In a table that references itself, a row is not its own child.
    let (child_schema, child_name) = &reference.child;
    if *child_schema == table.schema && *child_name == table.name {
        let mut same_key = Vec::new();
        for part in &table.key.parts {
            same_key.push(equals_parameter(&table.columns[part.column].name, part.column)?);
        }
        conditions.push(format!("NOT ({})", same_key.join(" AND ")));
    }
    Some((conditions.join(" AND "), columns))
}

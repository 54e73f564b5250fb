//! Queries on the last committed rows, while a local transaction is changing them: the children of a cascade, and whether old
//! rows satisfy their constraints.
//!
//! The proxy runs them at the local commit, on a connection of the service account, which does not see the client's changes. An
//! old row may violate a constraint that was added with NOT VALID. The undo could not write such a row back, so it is looked for
//! here.
//!
//! `Postgres::reader` gives the connection and a `Runner`, which is the role and the settings under which statements on the table
//! run. `Matching` is a WHERE condition with its parameters, which finds the given rows. An `Entry` is the catalog's description
//! of a table. It has a `table` and a binary row `layout` only if the table can be captured. `session.finish` marks the
//! connection as idle, and converts the driver's error.

use super::{
    BackendError, Entry, Postgres,
    as_owner::Query,
    owners::qualified,
    partition_tree::TREE,
    raw_values::{Raw, type_of},
    tx::{bound, rows_per_query, values},
};
use crate::{Parent, Reference};
use atone_protocol::dyn_future;
use atone_sql::{
    postgres::quote,
    table::{Captured, ColumnKind, Row, Table},
};
use atone_undo_log::{
    images::postgres::{Matching, equals},
    record::Environment,
};
use tokio_postgres::types::Type;

/// The constraints that were added with NOT VALID to the table `$1`, its partitions or its columns' domains. It follows `TREE`,
/// the WITH query that lists the table and its partitions.
///
/// Each row has the name, a condition on the row `t`, and the column if the constraint is a domain's. For a violating row, the
/// condition of a CHECK or NOT NULL is true. That of a domain is never true, but its cast to the domain raises an error. The
/// value is cast to the base type first, because the server does not check one that already has the domain's type.
///
/// `tableoid` limits a condition to the partition that has the constraint. A CHECK that is NOT ENFORCED is left out. `to_jsonb`
/// reads `conenforced` without an error on the releases before 18, which lack that column.
const UNVALIDATED: &str = "SELECT k.conname::text, format('t.tableoid = %s AND %s', k.conrelid, CASE k.contype \
        WHEN 'c' THEN 'NOT (' || pg_get_expr(k.conbin, k.conrelid) || ')' ELSE (SELECT format('num_nulls(t.%I) = 1', a.attname) \
        FROM pg_attribute a WHERE a.attrelid = k.conrelid AND a.attnum = k.conkey[1]) END), NULL \
    FROM tree JOIN pg_constraint k ON k.conrelid = tree.oid WHERE k.contype IN ('c', 'n') AND NOT k.convalidated \
        AND to_jsonb(k) ->> 'conenforced' IS DISTINCT FROM 'false' \
    UNION ALL SELECT k.conname::text, format('pg_column_size(t.%I::%s::%s) < 0', a.attname, \
        format_type(y.typbasetype, y.typtypmod), format_type(y.oid, -1)), a.attname::text \
    FROM pg_attribute a JOIN pg_type y ON y.oid = a.atttypid JOIN pg_constraint k ON k.contypid = y.oid \
    WHERE a.attrelid = $1 AND NOT a.attisdropped AND a.attgenerated = '' AND NOT k.convalidated";

impl Postgres {
    /// The rows of `child` that reference one of `rows` of `parent`. `reference` is that foreign key. An index on it serves the
    /// query.
    #[dyn_future]
    pub async fn referencing(
        &self,
        (parent, rows): (&Entry, &[&Row]),
        reference: &Reference,
        child: &Entry,
    ) -> Result<Vec<Captured>, BackendError> {
        let (Ok(parent_table), Ok(child_table)) = (&parent.table, &child.table) else {
            return Ok(Vec::new());
        };
        if rows.is_empty() {
            return Ok(Vec::new());
        }

        // Pair the name of each child column with the position of the parent column that it references.
        let mut columns: Vec<(&str, usize)> = Vec::new();
        for (child_column, parent_column) in &reference.columns {
            let Some(position) = parent_table.column(parent_column) else {
                // The two entries are from before and after a schema change.
                return Err(self.changed_meanwhile(parent));
            };
            columns.push((child_column, position));
        }

        let (mut session, runner) = self.reader(child, (&child_table.schema, &child_table.name)).await?;
        let mut found = Vec::new();
        for rows in rows.chunks(rows_per_query(columns.len())) {
            let matching = Matching::columns(parent_table, &columns, rows);
            let sql = matching.select("pg_catalog.record_send(t.*)", child_table);
            let params = values(parent, &matching);
            let query = Query { sql: &sql, params: &bound(&params), columns: &["bytea"] };
            found.extend(session.read_as(&runner, query).await?);
        }
        session.end_reading().await?;
        self.decode(&mut session, child, &found).await
    }

    /// The name of a NOT VALID constraint that would reject one of these before images. Each of `rows` is a before image with its
    /// after image, which is `None` for a deleted row. `environment` has the session settings that the undo would have.
    #[dyn_future]
    pub async fn violated(
        &self,
        entry: &Entry,
        rows: &[(&Row, Option<&Row>)],
        environment: &Environment,
    ) -> Result<Option<String>, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return Ok(None) };
        let (mut session, runner) = self.reader(entry, (&table.schema, &table.name)).await?;
        let runner = runner.within(environment);
        for constraint in session.query(&format!("{TREE}{UNVALIDATED}"), &[(&layout.oid, Type::OID)]).await? {
            let read = || Ok((constraint.try_get(0)?, constraint.try_get(1)?, constraint.try_get(2)?));
            let (name, violates, column): (String, String, Option<&str>) = session.finish(read())?;
            // A domain is checked only where the undo assigns its column.
            let column = column.and_then(|column| table.column(column));
            let mut rows_to_check: Vec<&Row> = Vec::new();
            for (before, after) in rows {
                let is_assigned = match (column, after) {
                    (Some(column), Some(after)) => before.0[column] != after.0[column],
                    _ => true,
                };
                if is_assigned {
                    rows_to_check.push(before);
                }
            }
            for rows in rows_to_check.chunks(rows_per_query(table.columns.len())) {
                let matching = Matching::rows(table, rows);
                // The condition is in the select list, so the server evaluates it only for these rows. In the WHERE clause it
                // could raise an error for another row.
                let sql = matching.select(&format!("({violates}) IS TRUE"), table);
                let params = values(entry, &matching);
                let query = Query { sql: &sql, params: &bound(&params), columns: &["bool"] };
                let violated = match session.query_as(&runner, query).await {
                    Ok(found) => found.iter().any(|row| row.try_get(0).unwrap_or(true)),
                    // A permanent error also counts as a violation. That is how a domain's constraint shows one. Neither return
                    // needs `end_reading`: a session that is dropped in a transaction is closed, and the server rolls back.
                    Err(error) if error.refusal().is_some() => return Ok(Some(name)),
                    Err(error) => return Err(error),
                };
                if violated {
                    session.end_reading().await?;
                    return Ok(Some(name));
                }
            }
        }
        session.end_reading().await?;
        Ok(None)
    }

    /// The indexes of those `rows` whose foreign key `key` references no row. The caller passes the before images whose foreign
    /// key the undo would write, because the server would reject such an *orphan*.
    #[dyn_future]
    pub async fn orphans(
        &self,
        entry: &Entry,
        key: &Parent,
        rows: &[&Row],
    ) -> Result<Vec<usize>, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else {
            return Ok(Vec::new());
        };
        let columns: Option<Vec<usize>> = key.columns.iter().map(|(own, _)| table.column(own)).collect();
        let (Some(columns), Some(parent)) = (columns, self.entry(key.oid).await?) else {
            return Ok(Vec::new());
        };
        // A foreign key with a NULL references nothing.
        let mut candidates: Vec<usize> = (0..rows.len()).collect();
        candidates.retain(|at| columns.iter().all(|column| rows[*at].0[*column].is_some()));
        if candidates.is_empty() {
            return Ok(candidates);
        }
        let (mut session, runner) = self.reader(&parent, (&key.table.0, &key.table.1)).await?;
        let mut orphans = Vec::new();
        for candidates in candidates.chunks(rows_per_query(columns.len())) {
            let value =
                |at: usize, column: usize| (Raw(rows[at].0[column].as_deref()), type_of(layout, column));
            let params: Vec<_> =
                candidates.iter().flat_map(|at| columns.iter().map(|column| value(*at, *column))).collect();
            let sql = without_parent(table, key, &columns, candidates.len());
            let query = Query { sql: &sql, params: &bound(&params), columns: &["int4"] };
            let found = session.read_as(&runner, query).await?;
            let found: Vec<i32> = session.finish(found.iter().map(|row| row.try_get(0)).collect())?;
            orphans.extend(found.into_iter().filter_map(|at| candidates.get(usize::try_from(at).ok()?)));
        }
        session.end_reading().await?;
        Ok(orphans)
    }
}

/// The query that returns the numbers, from 0, of those among `count` foreign key values that have no parent. Each row of its
/// VALUES list has that number as `column1`, and the key's columns from `column2` on.
fn without_parent(table: &Table, key: &Parent, columns: &[usize], count: usize) -> String {
    let type_name = |at: usize| match &table.columns[columns[at]].kind {
        ColumnKind::Postgres(type_name) => type_name.as_str(),
        _ => "pg_catalog.bytea",
    };
    let values_row = |row: usize| {
        let values =
            (0..columns.len()).map(|at| format!(", ${}::{}", row * columns.len() + at + 1, type_name(at)));
        format!("({row}{})", values.collect::<String>())
    };
    let comparison = |(at, (_, parent_column)): (usize, &(String, String))| {
        format!("p.{} {} v.column{}", quote(parent_column), equals(type_name(at)), at + 2)
    };
    let (parent_schema, parent_name) = &key.table;
    format!(
        "SELECT v.column1 FROM (VALUES {}) v WHERE NOT EXISTS (SELECT FROM {} p WHERE {})",
        (0..count).map(values_row).collect::<Vec<_>>().join(", "),
        qualified(parent_schema, parent_name),
        key.columns.iter().enumerate().map(comparison).collect::<Vec<_>>().join(" AND ")
    )
}

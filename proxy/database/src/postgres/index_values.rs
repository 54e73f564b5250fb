//! Computes the values of expression and partial unique indexes for complete rows. The server evaluates them
//! from the row's values, without reading the table.
//!
//! If the service account cannot evaluate an index, it could not restore the row either. So such a write is refused in
//! a global transaction.
//!
//! An *index value* is the result of one expression or predicate of an index for one row. With a unique index on `lower(email)`,
//! a row with `Ann@x.org` takes the global lock on `ann@x.org`. `IndexValues` has the SQL of a table's expressions, and `Folds`
//! collects the results for the decoder of the rows. A *derived* key is the lock key of such an index (`super::keys`).
//!
//! An expression may call code of the table's owner. A `Runner` has the role and the settings under which it then runs, and the
//! default one is the service account as it is. `TrustedOwners` are the roles whose code may run as the service account. A
//! `Layout` describes the fields of a table's binary rows.

use super::{
    BackendError, Entry, Postgres,
    as_owner::{PARAMS_AS_OWNER, Query},
    index_value_cache::Inputs,
    keys::EXPRESSIONS,
    owners::{Access, RunAs, qualified},
    parameter_types::FIRST_USER_OID,
    partition_tree::TREE,
    pool::Session,
    raw_values::{Raw, type_numbered},
    runner::Runner,
};
use atone_protocol::dyn_future;
use atone_proxy_config::TrustedOwners;
use atone_sql::table::Table;
use atone_undo_log::images::postgres::{Folds, IndexNames, IndexValues, Layout, index_value, is_index_value};
use std::collections::BTreeMap;
use tokio_postgres::types::Type;

const ROWS_PER_QUERY: usize = 200;

/// A row of the catalog query [`EXPRESSIONS`], which runs on the table and its partitions (`TREE`).
struct Expression {
    /// The name of the index, or of the column whose collation the row gives.
    name: String,
    /// The expression's position in the index, or else `PREDICATE` or `COLLATION`.
    position: Option<i32>,
    /// The SQL of the expression, predicate or collation.
    sql: Option<String>,
    /// The table may have rows for which the server has never evaluated the expression, so that it may fail for them. That is so
    /// if the index is invalid, or if other tables inherit from this one.
    may_fail: bool,
    /// The partition's constraint, if the index belongs to a single partition.
    partition_constraint: Option<String>,
}

/// The position that stands for the predicate of a partial index.
const PREDICATE: Option<i32> = None;
/// The position that stands for a column's collation.
const COLLATION: Option<i32> = Some(-1);

impl Expression {
    fn read(row: &tokio_postgres::Row) -> Result<Self, tokio_postgres::Error> {
        Ok(Self {
            name: row.try_get(0)?,
            position: row.try_get(1)?,
            sql: row.try_get(2)?,
            may_fail: row.try_get(3)?,
            partition_constraint: row.try_get(4)?,
        })
    }

    /// The name under which the decoder of the rows looks up the expression's result.
    fn value_name(&self) -> String {
        index_value(&self.name, self.position.and_then(|position| usize::try_from(position).ok()))
    }

    /// The SQL that computes the index value. It evaluates the expression only for rows that meet the index's `predicate` and the
    /// partition's constraint, because it may fail for others. It gives NULL for those. A predicate itself becomes true or NULL.
    fn guarded_sql(&self, predicate: Option<String>) -> Option<String> {
        let text = self.sql.as_ref()?;
        let sql = match (self.position, predicate) {
            (PREDICATE, _) => format!("CASE WHEN {text} THEN true END"),
            (Some(_), Some(predicate)) => format!("CASE WHEN {predicate} THEN {text} END"),
            (Some(_), None) => text.clone(),
        };
        Some(match &self.partition_constraint {
            Some(constraint) => format!("CASE WHEN {constraint} THEN {sql} END"),
            None => sql,
        })
    }
}

/// The OID of a column's type, and its value in binary form.
type Value<'r> = (u32, Option<&'r [u8]>);

impl Postgres {
    /// The expressions to evaluate for a table's rows. Falls back to the last known ones if the server returns an error. That
    /// happens when the query times out, because the client's own session has locked the table.
    pub(super) async fn index_values(
        &self,
        session: &mut Session,
        entry: &Entry,
    ) -> Result<IndexValues, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else {
            return Ok(IndexValues::default());
        };
        if wanted(table).is_empty() {
            return Ok(IndexValues::default());
        }
        match session.expressions(table, layout).await {
            Err(error) if error.is_server_error() => {
                tracing::debug!(table = %entry.name, %error, "cannot read the expressions of the table's unique indexes");

                // `moved` finds the columns that the old expressions read among the table's current ones.
                Ok(self.catalog.expressions(layout.oid).moved(&names(table, layout)))
            }
            fetched => {
                let fetched = fetched?;
                self.catalog.remember_expressions(layout.oid, &fetched);
                Ok(fetched)
            }
        }
    }
}

/// The names of the index values that the table's lock keys use.
fn wanted(table: &Table) -> Vec<&str> {
    table.derived.iter().flat_map(|index| index.names()).filter(|name| is_index_value(name)).collect()
}

/// The column names in the order of a binary row's fields. A generated column is not among `table.columns`, so its field has the
/// name.
fn names(table: &Table, layout: &Layout) -> Vec<String> {
    let name = |(column, generated): (Option<usize>, &Option<String>)| match column {
        Some(column) => table.columns[column].name.clone(),
        None => generated.clone().unwrap_or_default(),
    };
    layout.fields.iter().map(|field| name((field.column, &field.generated))).collect()
}

impl Session {
    /// Reads the SQL of those index expressions and predicates that the table's lock keys use.
    async fn expressions(&mut self, table: &Table, layout: &Layout) -> Result<IndexValues, BackendError> {
        let wanted = wanted(table);
        let rows = self.query(&format!("{TREE}{EXPRESSIONS}"), &[(&layout.oid, Type::OID)]).await?;
        let fetched: Vec<Expression> = self.finish(rows.iter().map(Expression::read).collect())?;
        let sql_at = |name: &str, position: Option<i32>| {
            let expression = fetched.iter().find(|row| row.name == name && row.position == position)?;
            expression.sql.clone()
        };
        let mut columns = Vec::new();
        for name in names(table, layout) {
            let collation = sql_at(&name, COLLATION);
            columns.push((name, collation));
        }

        let mut guarded = Vec::new();
        let mut as_indexed = Vec::new();
        for expression in fetched.iter().filter(|row| row.position != COLLATION) {
            let name = expression.value_name();
            if wanted.contains(&name.as_str())
                && let Some(sql) = expression.guarded_sql(sql_at(&expression.name, PREDICATE))
            {
                guarded.push((name.clone(), sql));
            }

            // Also keep the expression as the index has it. Only in that form can the server use an index for a search.
            if expression.partition_constraint.is_none()
                && let Some(sql) = &expression.sql
            {
                as_indexed.push((name, sql.clone()));
            }
        }
        let values = IndexValues::new(&table.schema, &columns, guarded).with_indexed(as_indexed);

        // The proxy usually adds the expressions to the client's write. If one may fail, it would fail that write, so the service
        // account computes them separately.
        Ok(if fetched.iter().any(|expression| expression.may_fail) {
            values.apart_from_writes()
        } else {
            values
        })
    }

    /// Adds the unique index values of these rows to `folds`. `records` are complete rows in the server's binary format.
    #[dyn_future]
    pub(crate) async fn load_index_values(
        &mut self,
        entry: &Entry,
        trusted: &TrustedOwners,
        records: &[&[u8]],
        folds: &mut Folds,
    ) -> Result<(), BackendError> {
        let expressions = &entry.as_postgres().index_values;
        let Some(layout) = &entry.as_postgres().layout else { return Ok(()) };
        if expressions.is_empty() {
            return Ok(());
        }

        // Group the rows by their `inputs`, the values that the expressions read, and take the known results from the cache.
        let cache = self.index_value_cache().of_table(layout.oid, expressions);
        let mut uncomputed: BTreeMap<_, Vec<&[u8]>> = BTreeMap::new();
        for record in records {
            // Skip a row that does not have this table's fields. It fails to decode later anyway.
            let Some(inputs) = expressions.inputs(record) else { continue };
            uncomputed.entry(inputs).or_default().push(record);
        }
        let names: IndexNames = expressions.names().map(str::to_owned).collect();
        let owned = |inputs: &[Value<'_>]| -> Inputs {
            inputs.iter().map(|(kind, value)| (*kind, value.map(<[u8]>::to_vec))).collect()
        };
        uncomputed.retain(|inputs, rows| match cache.get(&owned(inputs)) {
            Some(results) => {
                rows.iter().for_each(|row| folds.insert_row(row, &names, results.clone()));
                false
            }
            None => true,
        });

        // Have the server compute the others. User-defined functions or types may need the role of the table's owner.
        let uncomputed: Vec<_> = uncomputed.into_iter().collect();
        let Some((first_inputs, _)) = uncomputed.first() else { return Ok(()) };
        let built_in =
            expressions.is_built_in() && first_inputs.iter().all(|(kind, _)| *kind < FIRST_USER_OID);
        let runner = if built_in || entry.as_postgres().needs_no_runner() {
            Runner::default()
        } else {
            self.evaluator(entry, trusted).await?
        };

        // Each input is a parameter, and a query that runs as the owner can have at most `PARAMS_AS_OWNER` of them.
        for rows in uncomputed.chunks(ROWS_PER_QUERY.min(PARAMS_AS_OWNER / first_inputs.len().max(1))) {
            let inputs: Vec<_> = rows.iter().map(|(inputs, _)| inputs.as_slice()).collect();
            let fetched = match self.compute(&runner, expressions, &inputs).await {
                Err(error) if error.is_permanent() => {
                    return Err(BackendError::Uncomputed(entry.name.clone(), error.to_string()));
                }
                fetched => fetched?,
            };
            for ((inputs, rows), results) in rows.iter().zip(fetched) {
                cache.remember(owned(inputs), &results);
                rows.iter().for_each(|row| folds.insert_row(row, &names, results.clone()));
            }
        }
        Ok(())
    }

    /// The role and the settings under which expressions with user-defined names or types are evaluated. It fails with
    /// `Uncomputed` if no role may run the table's code.
    async fn evaluator(&mut self, entry: &Entry, trusted: &TrustedOwners) -> Result<Runner, BackendError> {
        let (Ok(table), Some(_)) = (&entry.table, &entry.as_postgres().layout) else {
            return Ok(Runner::default());
        };
        let uncomputed = |why: String| BackendError::Uncomputed(entry.name.clone(), why);
        let name = qualified(&table.schema, &table.name);

        // The empty text means that no statement locks the table first.
        let (run_as, dependence) = self.run_as_after("", &name, Access::Read, trusted).await?;
        match run_as {
            RunAs::Trusted | RunAs::Owner(_) => {
                self.runner_for(run_as, dependence, &name, &entry.name, trusted).await
            }
            RunAs::Refused(why) => Err(uncomputed(why)),
            RunAs::TableGone => Err(uncomputed("the table has been dropped or renamed".into())),
        }
    }

    /// Has the server evaluate the expressions. Returns one binary record with their results for each set of inputs.
    async fn compute(
        &mut self,
        runner: &Runner,
        expressions: &IndexValues,
        rows: &[&[Value<'_>]],
    ) -> Result<Vec<Vec<u8>>, BackendError> {
        // Pass the values on in their binary form (`Raw`), each with the OID of its type.
        let values: Vec<_> =
            rows.iter().flat_map(|inputs| inputs.iter()).map(|(kind, value)| (Raw(*value), *kind)).collect();
        let params: Vec<_> = values.iter().map(|(raw, kind)| (raw as _, type_numbered(*kind))).collect();

        // The owner's code runs in a transaction, whose rollback in `end_reading` discards anything that the code has written.
        // The empty text means a BEGIN without options.
        if runner.owner.is_some() {
            self.begin("").await?;
        }
        let answers = self
            .query_as(
                runner,
                Query { sql: &expressions.query(rows.len()), params: &params, columns: &["bytea"] },
            )
            .await;
        self.end_reading().await?;
        let answers = answers?;
        self.finish(answers.iter().map(|row| row.try_get(0)).collect())
    }
}

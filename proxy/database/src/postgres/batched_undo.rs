//! The two middle parts of a batched undo on PostgreSQL: it locks and reads the rows, and then restores and reads them again.
//!
//! The service account does each in one round trip. For a table's owner each is one [call of a function](super::as_owner), because the
//! session must be cleaned and checked after every call.

use super::{
    BackendError, Entry, Postgres,
    as_owner::{PARAMS_AS_OWNER, Query},
    batch::Request,
    neighbors::assert_no_authors,
    owners::{assert_owner, assert_trusted, qualified},
    pool::Param,
    raw_values::Raw,
    runner::Runner,
    tx::{MARK_UNDONE, Tx, bound, number, parameters, signed, text},
    version,
};
use crate::{KeyedRows, catalog::entry::Found};
use atone_protocol::{BranchId, Xid};
use atone_undo_log::{images::postgres::images_after, reverse::Step};
use std::sync::Arc;
use tokio_postgres::{Row, types::Type};

/// The types of the columns of [`Reads::sql`].
const COLUMNS: &[&str] = &["int8", "oid", "bytea"];

impl Postgres {
    /// The entry that this name had last, if an undo in batches may write that table.
    pub(crate) async fn entry_for_batches(
        &self,
        schema: &str,
        table: &str,
    ) -> Result<Option<Arc<Entry>>, BackendError> {
        Ok(self.entry_named(schema, table).await?.filter(|entry| {
            let postgres = entry.as_postgres();
            postgres.trusted || postgres.runs_as_owner.is_some()
        }))
    }

    /// The entry that this name had last.
    pub async fn entry_named(&self, schema: &str, table: &str) -> Result<Option<Arc<Entry>>, BackendError> {
        let oid = match self.catalog.oid_of(schema, table) {
            // Only other proxies have written the table so far.
            None => self.query_connection().await?.0.number(schema, table).await?,
            known => known,
        };
        let Some(oid) = oid else { return Ok(None) };
        self.entry(oid).await
    }
}

/// One statement that locks and reads the wanted rows of all tables.
struct Reads<'k> {
    /// Each row of its result has the index of its table, and then its image.
    sql: String,
    keys: Vec<(Raw<'k>, Type)>,
}

impl<'k> Reads<'k> {
    /// `also` are further parts of its WITH clause, which have the first `params_before` parameters.
    fn new(wanted: &'k [KeyedRows<'_>], also: Option<&str>, params_before: usize) -> Self {
        let mut parts = Vec::from_iter(also.map(str::to_owned));
        let mut keys = Vec::new();
        for (at, rows) in wanted.iter().enumerate() {
            let lock = if rows.keeps_keys { "NO KEY UPDATE" } else { "UPDATE" };
            let images = images_after(params_before + keys.len(), rows.table, rows.keys.len());
            parts.push(format!("r{at} AS ({images} FOR {lock})"));
            keys.extend(parameters(rows.entry, &rows.keys));
        }
        let reads = Vec::from_iter((0..wanted.len()).map(|at| format!("SELECT {at}::int8, * FROM r{at}")));
        Self { sql: format!("WITH {} {}", parts.join(", "), reads.join(" UNION ALL ")), keys }
    }
}

/// The owner as whom the statements on a table run. `None` stands for the service account.
fn owner_of<'a>(rows: &KeyedRows<'a>) -> Option<&'a String> {
    rows.entry.as_postgres().runs_as_owner.as_ref()
}

impl Tx {
    pub(crate) async fn lock_rows(&mut self, wanted: &[KeyedRows<'_>]) -> Result<Found, BackendError> {
        let owner = wanted.first().and_then(owner_of);
        if wanted.iter().any(|rows| owner_of(rows) != owner) {
            return Ok(None);
        }

        // Lock the tables, and read their versions.
        let trusted = self.trusted_owners.clone();
        let names = Vec::from_iter(wanted.iter().map(|rows| qualified(&rows.table.schema, &rows.table.name)));
        let mut requests =
            vec![Request::command(format!("LOCK TABLE {} IN ROW EXCLUSIVE MODE", names.join(", ")))];
        let (simple, others): (Vec<_>, Vec<_>) =
            wanted.iter().zip(&names).partition(|(rows, _)| rows.entry.as_postgres().is_simple);
        let simple = Vec::from_iter(simple.into_iter().map(|(_, name)| name));
        let needs_trust = owner.is_none();
        if !simple.is_empty() {
            requests.push(Request::new(
                version::OF_SIMPLE,
                vec![
                    (&simple, Type::TEXT_ARRAY),
                    (&needs_trust, Type::BOOL),
                    (&trusted.roles, Type::TEXT_ARRAY),
                ],
            ));
        }
        for layout in others.iter().flat_map(|(rows, _)| &rows.entry.as_postgres().layout) {
            requests.push(Request::new(version::QUERY, vec![(&layout.oid, Type::OID)]));
        }
        let with_versions = requests.len();
        let are_current = |results: &[Vec<Row>]| {
            wanted.iter().all(|KeyedRows { entry, .. }| {
                let oid = entry.as_postgres().layout.as_ref().map(|layout| layout.oid);
                let row = results[..with_versions].iter().flatten().find(|row| row.try_get(0).ok() == oid);
                entry.confirmed.is_at(row.and_then(|row| version::read(row, 1).ok()?))
            })
        };

        // Assert that no other role's code can run.
        match owner {
            Some(owner) => {
                let tables = wanted.iter().zip(&names);
                requests.extend(tables.map(|(rows, name)| assert_owner(rows.entry, name, owner, &trusted)));
            }
            // For a simple table, the query of its version has done so.
            None => requests.extend(others.iter().map(|(_, name)| assert_trusted(name, &trusted))),
        }
        // A new foreign key changes the table's version, so the steps are then not taken.
        let with_neighbors =
            wanted.iter().zip(&names).filter(|(rows, _)| rows.entry.as_postgres().has_neighbors);
        requests.extend(with_neighbors.map(|(_, name)| assert_no_authors(name, &trusted)));

        let reads = Reads::new(wanted, None, 0);
        let Some(owner) = owner else {
            requests.push(Request::new(&reads.sql, bound(&reads.keys)));
            let mut results = self.session.batch(&requests).await?;
            let found = self.decode_all(results.pop().unwrap_or_default(), wanted).await?;
            return Ok(found.filter(|_| are_current(&results)));
        };
        if !are_current(&self.session.batch(&requests).await?) {
            return Ok(None);
        }
        self.call_and_read(owner, &[], wanted).await
    }

    pub(crate) async fn take_all(
        &mut self,
        steps: &[Step<'_>],
        (xid, branch): (Xid, BranchId),
        wanted: &[KeyedRows<'_>],
    ) -> Result<Found, BackendError> {
        if let Some(owner) = wanted.first().and_then(owner_of) {
            self.mark_undone(xid, branch).await?;
            return self.take_as(owner, steps, wanted).await;
        }
        let values = Vec::from_iter(steps.iter().map(|step| {
            Vec::from_iter(step.params.iter().map(|value| (Raw(value.as_deref()), Type::UNKNOWN)))
        }));
        let mut requests = Vec::from_iter(
            steps.iter().zip(&values).map(|(step, values)| Request::new(&step.sql, bound(values))),
        );
        requests.push(Request::command("SET CONSTRAINTS ALL IMMEDIATE"));

        // The statement that reads the rows again also marks the record as undone.
        let xid = xid.to_string();
        let branch = signed(branch);
        let mut params = vec![text(&xid), number(&branch)];
        let reads = Reads::new(wanted, Some(MARK_UNDONE), params.len());
        params.extend(bound(&reads.keys));
        requests.push(Request::new(&reads.sql, params));
        let mut results = self.session.batch(&requests).await?;
        self.decode_all(results.pop().unwrap_or_default(), wanted).await
    }

    /// Takes the steps as the tables' owner, checks the deferred constraints, and returns the rows after that.
    async fn take_as(
        &mut self,
        owner: &str,
        steps: &[Step<'_>],
        wanted: &[KeyedRows<'_>],
    ) -> Result<Found, BackendError> {
        let mut values = Vec::new();
        for step in steps {
            let types = self.session.inferred_types(&step.sql).await?;
            values.push(Vec::from_iter(step.params.iter().map(|value| Raw(value.as_deref())).zip(types)));
        }
        let params: Vec<Vec<Param<'_>>> = values.iter().map(|values| bound(values)).collect();
        let mut statements = Vec::from_iter(steps.iter().zip(&params).map(|(step, params)| Query {
            sql: &step.sql,
            params,
            columns: &[],
        }));
        statements.push(Query { sql: "SET CONSTRAINTS ALL IMMEDIATE", params: &[], columns: &[] });
        let found = self.call_and_read(owner, &statements, wanted).await;
        if found.is_err() {
            self.session.forget_statements();
        }
        found
    }

    /// Runs these statements as `owner`, and reads the wanted rows in the same call. `None` if one call cannot take so many values.
    async fn call_and_read(
        &mut self,
        owner: &str,
        statements: &[Query<'_>],
        wanted: &[KeyedRows<'_>],
    ) -> Result<Found, BackendError> {
        let reads = Reads::new(wanted, None, 0);
        let values: usize = statements.iter().map(|statement| 1 + statement.params.len()).sum();
        if values + reads.keys.len() > PARAMS_AS_OWNER {
            return Ok(None);
        }
        // The commit then fires, as this owner, the deferred triggers that its code may have queued.
        self.switch_to(owner).await?;
        let read = Query { sql: &reads.sql, params: &bound(&reads.keys), columns: COLUMNS };
        let rows = Box::pin(self.session.call_as(owner, &Runner::of_owner(owner), statements, read)).await?;
        self.decode_all(rows, wanted).await
    }

    /// Sorts the result of [`Reads`] by table.
    async fn decode_all(
        &mut self,
        mut read: Vec<Row>,
        wanted: &[KeyedRows<'_>],
    ) -> Result<Found, BackendError> {
        let mut found = Vec::new();
        for (at, rows) in (0..).zip(wanted) {
            let own = Vec::from_iter(read.extract_if(.., |row| row.try_get(0).is_ok_and(|of: i64| of == at)));
            found.push(self.decode(rows.entry, &own).await?);
        }
        Ok(found.into_iter().collect())
    }
}

//! The two round trips of a batched undo on PostgreSQL.

use super::{
    BackendError, Entry, Postgres,
    batch::Request,
    neighbors::assert_no_authors,
    owners::{assert_service, qualified},
    raw_values::Raw,
    tx::{MARK_UNDONE, Tx, bound, number, parameters, signed, text},
    version,
};
use crate::{KeyedRows, catalog::entry::Found};
use atone_protocol::{BranchId, Xid};
use atone_undo_log::{postgres::images_after, reverse::Step};
use std::sync::Arc;
use tokio_postgres::{Row, types::Type};

impl Postgres {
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

impl Tx {
    pub(crate) async fn lock_rows(&mut self, wanted: &[KeyedRows<'_>]) -> Result<Found, BackendError> {
        let owners = self.owners.clone();
        let names = Vec::from_iter(wanted.iter().map(|rows| qualified(&rows.table.schema, &rows.table.name)));
        let mut requests =
            vec![Request::command(format!("LOCK TABLE {} IN ROW EXCLUSIVE MODE", names.join(", ")))];
        let (simple, others): (Vec<_>, Vec<_>) =
            wanted.iter().zip(&names).partition(|(rows, _)| rows.entry.as_postgres().is_simple);
        let simple = Vec::from_iter(simple.into_iter().map(|(_, name)| name));
        if !simple.is_empty() {
            requests.push(Request::new(
                version::OF_SIMPLE,
                vec![
                    (&simple, Type::TEXT_ARRAY),
                    (&owners.always_run_as_owner, Type::BOOL),
                    (&owners.trusted, Type::TEXT_ARRAY),
                ],
            ));
        }
        for layout in others.iter().flat_map(|(rows, _)| &rows.entry.as_postgres().layout) {
            requests.push(Request::new(version::QUERY, vec![(&layout.oid, Type::OID)]));
        }
        let with_versions = requests.len();
        requests.extend(others.iter().map(|(rows, name)| assert_service(rows.entry, name, &owners)));
        // A new foreign key changes the table's version, so the steps are then not taken.
        let with_neighbors =
            wanted.iter().zip(&names).filter(|(rows, _)| rows.entry.as_postgres().has_neighbors);
        requests.extend(with_neighbors.map(|(_, name)| assert_no_authors(name, &owners)));
        let (results, found) = self.run_and_read(requests, None, wanted).await?;
        let is_current = |KeyedRows { entry, .. }: &KeyedRows<'_>| {
            let oid = entry.as_postgres().layout.as_ref().map(|layout| layout.oid);
            let row = results[..with_versions].iter().flatten().find(|row| row.try_get(0).ok() == oid);
            entry.confirmed.is_at(row.and_then(|row| version::read(row, 1).ok()?))
        };
        Ok(found.filter(|_| wanted.iter().all(is_current)))
    }

    pub(crate) async fn take_all(
        &mut self,
        steps: &[Step<'_>],
        (xid, branch): (Xid, BranchId),
        wanted: &[KeyedRows<'_>],
    ) -> Result<Found, BackendError> {
        let (xid, branch) = (xid.to_string(), signed(branch));
        let values = Vec::from_iter(steps.iter().map(|step| {
            Vec::from_iter(step.params.iter().map(|value| (Raw(value.as_deref()), Type::UNKNOWN)))
        }));
        let mut requests = Vec::from_iter(
            steps.iter().zip(&values).map(|(step, values)| Request::new(&step.sql, bound(values))),
        );
        requests.push(Request::command("SET CONSTRAINTS ALL IMMEDIATE"));
        Ok(self.run_and_read(requests, Some((&xid, &branch)), wanted).await?.1)
    }

    /// Returns the results of `first`, and the rows after it. One statement reads all tables, and marks the record `undone`.
    async fn run_and_read(
        &mut self,
        first: Vec<Request<'_>>,
        undone: Option<(&String, &i64)>,
        wanted: &[KeyedRows<'_>],
    ) -> Result<(Vec<Vec<Row>>, Found), BackendError> {
        let keys = Vec::from_iter(wanted.iter().map(|rows| parameters(rows.entry, &rows.keys)));
        let mut params =
            Vec::from_iter(undone.into_iter().flat_map(|(xid, branch)| [text(xid), number(branch)]));
        let mut parts = Vec::from_iter(undone.map(|_| MARK_UNDONE.to_owned()));
        for (at, (rows, keys)) in wanted.iter().zip(&keys).enumerate() {
            let lock = if rows.keeps_keys { "NO KEY UPDATE" } else { "UPDATE" };
            parts.push(format!(
                "r{at} AS ({} FOR {lock})",
                images_after(params.len(), rows.table, rows.keys.len())
            ));
            params.extend(bound(keys));
        }
        let reads = Vec::from_iter((0..wanted.len()).map(|at| format!("SELECT {at}::int8, * FROM r{at}")));
        let mut requests = first;
        requests
            .push(Request::new(format!("WITH {} {}", parts.join(", "), reads.join(" UNION ALL ")), params));
        let (mut results, mut found) = (self.session.batch(&requests).await?, Vec::new());
        let mut read = results.pop().unwrap_or_default();
        for (at, rows) in (0..).zip(wanted) {
            let own = Vec::from_iter(read.extract_if(.., |row| row.try_get(0).is_ok_and(|of: i64| of == at)));
            found.push(self.decode(rows.entry, &own).await?);
        }
        Ok((results, found.into_iter().collect()))
    }
}

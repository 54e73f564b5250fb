//! The two round trips of a batched undo on PostgreSQL.

use super::{
    BackendError, Entry, Postgres,
    batch::Request,
    owners::{assert_service, qualified},
    tx::{Raw, Tx, bound, mark_undone, parameters, signed},
    version,
};
use crate::backend::{KeyedRows, catalog::entry::Found};
use atone_protocol::{BranchId, Xid};
use atone_undo_log::{postgres::before_images, reverse::Step};
use std::sync::Arc;
use tokio_postgres::{Row, types::Type};

impl Postgres {
    /// The entry that this name had last, if the service account may write its table.
    pub async fn entry_named(&self, schema: &str, table: &str) -> Result<Option<Arc<Entry>>, BackendError> {
        let Some(oid) = self.catalog.oid_of(schema, table) else { return Ok(None) };
        Ok(self.entry(oid).await?.filter(|entry| entry.postgres.runs_as_service))
    }
}

impl Tx {
    pub async fn lock_rows(&mut self, wanted: &[KeyedRows<'_>]) -> Result<Found, BackendError> {
        let owners = self.owners.clone();
        let names = Vec::from_iter(wanted.iter().map(|rows| qualified(&rows.table.schema, &rows.table.name)));
        let mut requests =
            vec![Request::command(format!("LOCK TABLE {} IN ROW EXCLUSIVE MODE", names.join(", ")))];
        for KeyedRows { entry, .. } in wanted {
            let query = if entry.postgres.is_simple { version::SIMPLE_QUERY } else { version::QUERY };
            requests.extend(
                entry
                    .postgres
                    .layout
                    .iter()
                    .map(|layout| Request::new(query, vec![(&layout.oid, Type::OID)])),
            );
        }
        requests
            .extend(wanted.iter().zip(&names).map(|(rows, name)| assert_service(rows.entry, name, &owners)));
        let (results, found) = self.run_and_read(requests, wanted).await?;
        let is_current = |(rows, result): (&KeyedRows<'_>, &Vec<Row>)| {
            rows.entry.confirmed.is_at(result.first().and_then(|row| version::read(row, 0).ok()?))
        };
        Ok(found.filter(|_| wanted.iter().zip(&results[1..]).all(is_current)))
    }

    pub async fn take_all(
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
        requests.extend([Request::command("SET CONSTRAINTS ALL IMMEDIATE"), mark_undone(&xid, &branch)]);
        Ok(self.run_and_read(requests, wanted).await?.1)
    }

    /// Returns the results of `first`, and the rows after it.
    async fn run_and_read(
        &mut self,
        first: Vec<Request<'_>>,
        wanted: &[KeyedRows<'_>],
    ) -> Result<(Vec<Vec<Row>>, Found), BackendError> {
        let keys = Vec::from_iter(wanted.iter().map(|rows| parameters(rows.entry, &rows.keys)));
        let mut requests = first;
        for (rows, keys) in wanted.iter().zip(&keys) {
            let lock = if rows.keeps_keys { " FOR NO KEY UPDATE" } else { " FOR UPDATE" };
            requests.push(Request::new(before_images(rows.table, rows.keys.len()) + lock, bound(keys)));
        }
        let (mut results, mut found) = (self.session.batch(&requests).await?, Vec::new());
        for (rows, result) in wanted.iter().zip(results.split_off(results.len() - wanted.len())) {
            found.push(self.decode(rows.entry, &result).await?);
        }
        Ok((results, found.into_iter().collect()))
    }
}

//! The middle two of the four round trips of a batched undo on MySQL and MariaDB. The undo record is read before them, and the
//! commit follows.
//!
//! The first locks and reads the rows. The second runs the reverse statements, marks the undo record as undone, and reads the
//! rows again, so that the caller can verify them before it commits.
//!
//! `KeyedRows` has the keys of the undo's rows in one table, and that table's *entry*, the catalog's cached description of it.
//! `Found` has the rows that exist, table by table. It is `None` if the undo cannot be batched.

use super::{reads::bytes, tx::Tx, version};
use crate::{
    BackendError,
    batched_rows::{Found, KeyedRows},
};
use atone_protocol::{BranchId, Xid};
use atone_undo_log::{images::mysql as mysql_images, reverse::Statement};
use mysql_async::Row;

impl Tx {
    /// Locks and reads the rows, and checks that their tables still match their entries. `None` if the undo cannot be batched.
    pub(crate) async fn lock_rows(&mut self, wanted: &[KeyedRows<'_>]) -> Result<Found, BackendError> {
        let Some(mut statements) = queries(wanted) else { return Ok(None) };
        statements.push(version::query(self.mysql.mariadb).into());
        let mut results = self.batch(&statements).await?;
        let version = version::of(results.pop());

        // The *schema version* is a count on the server that changes after DDL (`super::version`). It is read last, when the
        // tables are locked, so that no DDL can follow it. Only an entry that was confirmed at another version must be compared
        // with its table's definition.
        for KeyedRows { entry, .. } in wanted.iter().filter(|rows| !rows.entry.confirmed.is_at(version)) {
            if !self.mysql.catalog.unchanged(&mut self.conn, entry).await.map_err(|e| self.wrap(e))? {
                return Ok(None);
            }
            entry.confirmed.set(version);
        }
        Ok(decode(wanted, results))
    }

    /// Runs the reverse statements, marks the record as undone, and returns the rows as they are afterwards.
    pub(crate) async fn take_all(
        &mut self,
        steps: &[Statement<'_>],
        (xid, branch): (Xid, BranchId),
        wanted: &[KeyedRows<'_>],
    ) -> Result<Found, BackendError> {
        let Some(queries) = queries(wanted) else { return Ok(None) };
        let statements = Vec::from_iter(
            steps.iter().map(|step| step.sql.clone()).chain(self.marking_undone(xid, branch)).chain(queries),
        );

        // The image queries are the last statements, one for each table.
        Ok(decode(wanted, self.batch(&statements).await?.split_off(statements.len() - wanted.len())))
    }
}

/// One image query for each table. `None` if a table's rows need more than one.
fn queries(wanted: &[KeyedRows<'_>]) -> Option<Vec<String>> {
    wanted
        .iter()
        .map(|rows| {
            mysql_images::image_of_rows(rows.table, &rows.keys).filter(|queries| queries.len() == 1)?.pop()
        })
        .collect()
}

fn decode(wanted: &[KeyedRows<'_>], results: Vec<Vec<Row>>) -> Found {
    let of_table = |(rows, result): (&KeyedRows<'_>, Vec<Row>)| {
        result
            .into_iter()
            .map(|row| mysql_images::decode(rows.table, row.unwrap().into_iter().map(bytes).collect()))
            .collect()
    };
    wanted.iter().zip(results).map(of_table).collect()
}

//! A routine, a MERGE or a write within WITH has no reservations, so a branch may hide a row from it while it runs.

use super::queries::{self, Failure};
use crate::{
    isolation::{
        lock_check::{CheckError, LockRequest},
        matching::{Evaluator, Restricted},
        unreserved::{Missed, Unreserved},
    },
    postgres::{
        Connection, Transaction,
        isolation::locking_reads::{lock_check, lock_error},
        prepared::Prepared,
        reserve::images,
    },
    txn::ClientError,
    wire::postgres::Bind,
};
use atone_undo_log::table::Row;

/// Waits for the branches that may have hidden rows from the statement, and fails if one is undone.
pub async fn check(
    conn: &mut Connection,
    txn: &mut Transaction,
    statement: (&Prepared, &Bind),
    unreserved: &Unreserved,
) -> Result<(), Failure> {
    let (resource, missed) = (conn.resource.clone(), |Missed| Failure::Refused(ClientError::missed_row()));
    let suspects =
        unreserved.after(&resource.undecided, &mut AfterRun { conn, statement }).await?.map_err(missed)?;
    let (wanted, wait) =
        (LockRequest { locks: suspects.locks.clone(), ..LockRequest::default() }, conn.lock_wait());
    if let Err(error) = lock_check(conn, &txn.binding).await_free(wanted, wait).await {
        if let CheckError::Call(call) = &error {
            txn.binding.retry.note_call(call);
        }
        return Err(Failure::Refused(lock_error(&txn.binding, &error)));
    }
    unreserved.confirm(&resource.undecided, &suspects).await.map_err(missed)
}

struct AfterRun<'a> {
    conn: &'a mut Connection,
    statement: (&'a Prepared, &'a Bind),
}

impl Evaluator for AfterRun<'_> {
    type Stop = Failure;

    async fn choose(&mut self, table: &Restricted, rows: &[Row]) -> Result<Option<Vec<usize>>, Failure> {
        let Some((sql, params)) = images::query(table, rows, self.statement) else { return Ok(None) };
        Ok(images::chosen(&queries::run(self.conn, &sql, &params).await?))
    }
}

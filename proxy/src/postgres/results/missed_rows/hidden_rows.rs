//! A routine, a MERGE or a write within WITH has no reservations, so a branch may hide a row from it while it runs.

use super::queries;
use crate::postgres::{
    link::{Link, Stop},
    statement::{Execution, matched_images, matching_query},
    transaction::Transaction,
};
use crate::{
    isolation::{
        lock_check::LockRequest,
        matching::{Evaluator, Restricted},
        unreserved::{Missed, Unreserved},
    },
    txn::ClientError,
};
use atone_undo_log::table::Row;

/// Waits for the branches that may have hidden rows from the statement, and fails if one is undone.
pub async fn check(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    unreserved: &Unreserved,
) -> Result<(), Stop> {
    let (resource, missed) = (link.resource.clone(), |Missed| Stop::from(ClientError::missed_row()));
    let suspects =
        unreserved.after(&resource.undecided, &mut AfterRun { link, execution }).await?.map_err(missed)?;
    let (wanted, wait) =
        (LockRequest { locks: suspects.locks.clone(), ..LockRequest::default() }, link.lock_wait());
    txn.lock_check(link).await_free(wanted, wait).await.map_err(|error| txn.retryable_lock_error(&error))?;
    unreserved.confirm(&resource.undecided, &suspects).await.map_err(missed)
}

struct AfterRun<'a> {
    link: &'a mut Link,
    execution: &'a Execution,
}

impl Evaluator for AfterRun<'_> {
    type Stop = Stop;

    async fn choose(&mut self, table: &Restricted, rows: &[Row]) -> Result<Option<Vec<usize>>, Stop> {
        let Some((sql, params)) = matching_query(table, rows, self.execution) else { return Ok(None) };
        Ok(matched_images(&queries::run(self.link, &sql, &params).await?))
    }
}

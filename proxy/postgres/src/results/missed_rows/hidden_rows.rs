//! Checks whether an undecided branch has hidden a row from a statement. See [`atone_proxy_txn::isolation::missed_rows`].

use super::queries;
use crate::{
    link::{Link, Stop},
    statement::{Execution, equated_value, matched_images, matching_query},
    transaction::Transaction,
};
use atone_proxy_txn::{
    ClientError,
    isolation::{
        matching::{Evaluator, Restricted},
        missed_rows::MissCheck,
    },
};
use atone_undo_log::condition::Equality;
use atone_undo_log::table::{Datum, Row};
use std::time::Duration;

/// Waits for the branches that may have hidden rows from the statement, and fails if one is undone.
pub(crate) async fn check(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    check: &MissCheck,
) -> Result<(), Stop> {
    let resource = link.resource.clone();
    let executed = link.executed_by(&execution.statement);
    let execution = executed.as_ref().unwrap_or(execution);
    let finding = check.find(&resource.undecided, &mut AfterRun { link, execution }).await?;
    if finding.is_clear() {
        return Ok(());
    }
    let wait = if execution.statement.plan.traits.is_nowait { Duration::ZERO } else { link.lock_wait() };
    let Err(error) = Box::pin(txn.lock_check(link).await_writers(finding, wait)).await else { return Ok(()) };
    // An autocommit statement runs again, unless it must not wait.
    if !wait.is_zero() {
        txn.binding.retry.note_miss(&error);
    }
    Err(ClientError::miss(txn.binding.xid(), &error).into())
}

struct AfterRun<'a> {
    link: &'a mut Link,
    execution: &'a Execution,
}

impl Evaluator for AfterRun<'_> {
    type Stop = Stop;

    fn image_value(&self, table: &Restricted, equality: &Equality) -> Option<Datum> {
        equated_value(table, equality, self.execution)
    }

    async fn choose(&mut self, table: &Restricted, rows: &[Row]) -> Result<Option<Vec<usize>>, Stop> {
        let Some((sql, params)) = matching_query(table, rows, self.execution) else { return Ok(None) };
        Ok(matched_images(&queries::run(self.link, &sql, &params).await?))
    }
}

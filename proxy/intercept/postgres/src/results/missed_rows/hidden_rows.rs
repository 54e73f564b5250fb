//! Checks whether an undecided branch has hidden a row from a statement. See [`atone_proxy_isolation::missed_rows`].
//!
//! For example, a branch has changed a row's `status` from 'new' to 'done'. `UPDATE … WHERE status = 'new'` then misses the row,
//! although an undo may bring the old value back.

use crate::{
    link::{Link, Stop},
    statement::Execution,
    transaction::Transaction,
};
use atone_proxy_branch::ClientError;
use atone_proxy_isolation::missed_rows::MissCheck;
use std::time::Duration;

/// Waits for the branches that may have hidden rows from the statement, and fails if one is undone. `check` has the conditions by
/// which the statement has chosen its rows.
pub(crate) async fn check(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    check: &MissCheck,
) -> Result<(), Stop> {
    let resource = link.resource.clone();

    // For SQL's `EXECUTE`, the check needs the prepared statement that it has run, with the arguments as its parameters.
    let executed = link.executed_by(&execution.statement);
    let execution = executed.as_ref().unwrap_or(execution);
    let finding = check.find(&resource.undecided, execution).await;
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

//! The rows that a write saves, for the check of [`atone_proxy_branch::stale_saves`].
//!
//! A write *saves* a row if it stores values that the application may have computed from an earlier read. That read may have been
//! given a before image in place of an undecided row. If the change has committed since, the save would overwrite it unseen.
//!
//! For example, a session reads `n = 50` from a before image, while an undecided branch has set 49. The branch commits, and the
//! session then runs `UPDATE stock SET n = 48`. That write fails. The row is *stale* for this session.

use crate::{
    catalog::backend_of,
    link::{Link, Stop},
    reserve::table_named,
    statement::{Execution, Statement},
    transaction::{NameGuess, Transaction},
};
use atone_proxy_branch::stale_saves::check_save;
use atone_proxy_isolation::{stale_rows::Reader, table_uses::TableUses};

/// Fails a write that may overwrite a commit which one of the session's reads has not seen.
pub(crate) async fn refuse_stale_save(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<(), Stop> {
    let reader = Reader { connection: link.server.id, xid: txn.binding.xid() };

    // There is nothing to check if an earlier error keeps the statement from running, or if no row is stale for this session.
    if !link.can_run() || !link.resource.undecided.stale_rows().has_any(reader) {
        return Ok(());
    }

    // For an `EXECUTE`, the prepared statement is checked.
    let executed = link.executed_by(&execution.statement);
    let write = executed.as_ref().unwrap_or(execution);
    if !write.statement.plan.traits.may_assign {
        return Ok(());
    }
    let saved = Box::pin(saved_rows(link, txn, &write.statement)).await?;
    link.proceed()?;

    // Wait for the writers whose changes the session has not seen. `checked` is an error if the wait itself fails. Otherwise it
    // has the client's error, unless all those writers have rolled back.
    let limit = link.lock_wait();
    let checked = Box::pin(check_save(&mut txn.lock_check(link), saved.as_ref(), write, limit)).await;
    let failure = checked.map_err(|error| txn.retryable_lock_error(&error))?;
    failure.map_or(Ok(()), |failure| Err(failure.into()))
}

/// The rows that a write may save. `None` if they may be of any table, as for a write through a view.
async fn saved_rows(
    link: &mut Link,
    txn: &mut Transaction,
    write: &Statement,
) -> Result<Option<TableUses>, Stop> {
    let Some(conditions) = write.plan.conditions().filter(|_| write.is_utf8()) else { return Ok(None) };
    let mut uses = Vec::new();
    for place in conditions.uses_with_upserts().filter(|place| place.is_target()) {
        let entry = table_named(link, txn, place.text()).await?;
        let is_view = || backend_of(&link.resource).side_effects().stored_code.has_view(&place.path());
        match entry {
            Some(entry) => uses.push((place, entry)),
            // The name means a temporary table, or nothing at all.
            None if txn.targets.guess(place.text()) == NameGuess::NoTable && !is_view() => {}
            None => return Ok(None),
        }
    }
    Ok(Some(TableUses::saved(uses)))
}

//! The rows that a write saves, for the check of [`atone_proxy_branch::stale_saves`].
//!
//! A write *saves* a row if it stores values that the application may have computed from an earlier read. That read may have been
//! given a before image in place of an undecided row. If the change has committed since, the save would overwrite it unseen.
//!
//! For example, a branch has changed a balance from 50 to 40. A session reads the before image, 50, and the branch then commits.
//! The session's `UPDATE … SET balance = 55` would lose the branch's change, so it fails.

use crate::{
    link::{End, Link},
    plan::{Literals, NoPlan, Scope, Values},
    reserve::WaitError,
    sql_prepare::executed_sql,
    statement::Statement,
    transaction::Transaction,
};
use atone_proxy_branch::stale_saves::check_save;
use atone_proxy_isolation::{stale_rows::Reader, table_uses::TableUses};
use atone_sql::mysql::analyze::TableName;

/// Fails a write that may overwrite a commit which one of the session's reads has not seen. If that change is still undecided,
/// the write waits for it, and may go on after a rollback.
pub(crate) async fn refuse_stale_save(
    link: &mut Link,
    tx: &Transaction,
    write: &Statement,
) -> Result<(), WaitError> {
    let xid = tx.binding.joined();

    // Usually no read of this connection or global transaction was given a before image.
    if !link.resource.undecided.stale_rows().has_any(Reader { connection: link.server.id(), xid }) {
        return Ok(());
    }

    // For the SQL command EXECUTE, the statement to check is the one that it runs.
    let executed = executed_sql(link, write.plan()).map(|sql| Statement::derived(write.command.clone(), sql));
    let write = executed.as_ref().unwrap_or(write);

    // Only a statement with UPDATE or REPLACE can overwrite the columns of an existing row.
    if !write.plan().may_assign() {
        return Ok(());
    }
    let (saved, literals) = Box::pin(saved_rows(link, write)).await?.unzip();
    let literals = literals.unwrap_or_default();
    let limit = link.lock_wait();
    let checked = Box::pin(check_save(&mut link.lock_check(xid), saved.as_ref(), &literals, limit)).await;
    WaitError::of_check(xid, checked)
}

/// The rows that a write may save, described by its tables and conditions, and the values in those conditions. `None` if the rows
/// may be of any table, as for a write through a view.
async fn saved_rows(link: &mut Link, write: &Statement) -> Result<Option<(TableUses, Literals)>, End> {
    let settings = link.settings().await?;
    let sql = link.frontend.plans.in_utf8(&write.sql, &settings);

    // Under some character sets and SQL modes, the proxy cannot rely on the text or on its names.
    let is_readable = settings.unreadable.is_none() && !sql.plan.has_garbled_names();
    let Some(conditions) = sql.plan.conditions().filter(|_| is_readable) else { return Ok(None) };

    // Resolve each table that the statement names. A `place` is one use of a table, with its condition. A view or an unknown
    // table matters only if the statement may write it.
    let mut uses = Vec::new();
    for place in conditions.uses_with_upserts() {
        let mut path = place.path();
        let name = TableName { name: path.pop().unwrap_or_default(), schema: path.pop() };
        match link.frontend.planner(&settings, Scope::Global).entry(&name).await {
            Ok(entry) if !entry.is_view() => uses.push((place, entry)),
            // The name belongs to a common table expression or a temporary table.
            Err(NoPlan::NoTable(_)) => {}
            Ok(_) | Err(_) if place.is_only_read() => {}
            Ok(_) | Err(_) => return Ok(None),
        }
    }

    // Without the values, as after EXECUTE … USING, any row may meet the conditions. `0..0` says that none of the values is
    // treated as a count of LIMIT.
    let values =
        link.params_of(&write.command).and_then(|params| Values::of(&sql, params, 0..0, &settings).ok());
    Ok(Some((TableUses::saved(uses), values.map(|values| values.constants().clone()).unwrap_or_default())))
}

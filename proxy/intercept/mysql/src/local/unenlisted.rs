//! Recognizes a local write that reaches no enlisted table, and so needs no lock check.
//!
//! A table is *enlisted* if a global transaction has written or locked it in the last hour. Only such tables can have global
//! locks. To *admit* a write is to let it skip the check. The `Unchecked` is a guard that stands for that admission.

use crate::{link::Link, plan::Scope, statement::Statement};
use atone_proxy_isolation::enlistment::Unchecked;

/// Admits a write to one table that has no triggers or cascades, and that calls no stored function. `None` if the write must be
/// checked.
///
/// The caller keeps the `Unchecked` until the server has finished the write. The first global write to the table waits for that.
pub(crate) async fn admit_unchecked(link: &Link, statement: &Statement) -> Option<Unchecked> {
    let command = &statement.command;

    // A cheap first test by the bare name.
    let target = statement.plan().sole_target()?;
    if !link.resource.enlistment.may_admit(&target.name) {
        return None;
    }

    // The name must certainly mean this table. So the session's settings, such as the default schema, must be known. A prepared
    // statement keeps the settings of its preparation, so its text must mean the same under the current ones (`reads_as`). A name
    // outside ASCII, or a locking clause such as FOR UPDATE in a subquery, leaves the write to the check, which is always
    // correct.
    let settings = link.settings.current().filter(|settings| settings.unreadable.is_none())?;
    let sql = link.sql_under(&statement.sql, settings);
    let target = sql.plan.sole_target().filter(|_| sql.is_readable())?;
    let as_read = command.is_query() || link.reads_as(command, settings);
    if !as_read || !target.name.is_ascii() || sql.plan.may_lock() {
        return None;
    }
    let schema = target.schema.as_ref().or(settings.schema.as_ref())?;
    let mysql = &link.mysql;
    // If the catalog fails, the write is not admitted, and takes the checked path.
    let entry = mysql.table(schema, &target.name).await.ok()??;

    // So does a write to a table whose definition the proxy does not fully support (`protectable`), or that may change others.
    if entry.protectable().is_err() || !entry.writes_only_itself() {
        return None;
    }
    // A write that calls a stored function which may write is not admitted either.
    link.frontend.planner(settings, Scope::Local).refuse_writers(sql.plan.names()).await.ok()?;

    // The table's parents and children by foreign keys must not be enlisted either. Deleting a parent, for example, could keep
    // an undo from inserting its child again.
    link.resource.enlistment.admit(entry.neighborhood().collect())
}

//! Recognizes a local write that reaches no enlisted table, and so needs no lock check.

use crate::{
    isolation::enlistment::Unchecked,
    mysql::{
        link::Link,
        plan::Planner,
        statement::{Scope, Statement, may_lock},
    },
};
use atone_undo_log::mysql::analyze::sole_target;

/// Admits a write to one table that has no triggers or cascades, and that calls no stored function.
pub async fn admit_unchecked(link: &Link, statement: &Statement) -> Option<Unchecked> {
    let Statement { text, command, .. } = statement;
    let target = sole_target(text, link.settings.mode())?;
    if !link.resource.enlistment.may_admit(&target.name) {
        return None;
    }
    let settings = link
        .settings
        .current()
        .filter(|settings| settings.unreadable.is_none() && settings.readable(text))?;
    let as_read = command.is_query() || link.reads_as(command, settings);
    if !as_read || !target.name.is_ascii() || may_lock(text) {
        return None;
    }
    let (schema, mysql) = (target.schema.as_ref().or(settings.schema.as_ref())?, &link.mysql);
    let entry = mysql.table(schema, &target.name).await.ok()??;
    if entry.protectable().is_err() || !entry.cascades.is_empty() {
        return None;
    }
    let planner = Planner { mysql, settings, scope: Scope::Local };
    planner.refuse_writers(text).await.ok()?;
    link.resource.enlistment.admit(entry.neighborhood().collect())
}

//! Recognizes a local write that reaches no enlisted table, and so needs no lock check.

use crate::{
    isolation::enlistment::Unchecked,
    mysql::{
        Command, Connection,
        capture::plan::{Planner, Scope},
        statement::read_kind::may_lock,
    },
    wire::mysql::command,
};
use atone_undo_log::mysql::analyze::sole_target;

/// Admits a write to one table that has no triggers or cascades, and that calls no stored function.
pub async fn admit_unchecked(conn: &Connection, text: &[u8], command: &Command) -> Option<Unchecked> {
    let target = sole_target(text, conn.settings.mode())?;
    if !conn.resource.enlistment.may_admit(&target.name) {
        return None;
    }
    let settings = conn
        .settings
        .current
        .as_ref()
        .filter(|settings| settings.unreadable.is_none() && settings.readable(text))?;
    let as_read = command.code() == command::QUERY || conn.reads_as_prepared(&command.payload, settings);
    if !as_read || !target.name.is_ascii() || may_lock(text) {
        return None;
    }
    let (schema, mysql) = (target.schema.as_ref().or(settings.schema.as_ref())?, &conn.frontend.mysql);
    let entry = mysql.table(schema, &target.name).await.ok()??;
    if entry.protectable().is_err() || !entry.cascades.is_empty() {
        return None;
    }
    let planner = Planner { mysql, settings, scope: Scope::Local };
    planner.refuse_writers(text).await.ok()?;
    conn.resource.enlistment.admit(entry.neighborhood().collect())
}

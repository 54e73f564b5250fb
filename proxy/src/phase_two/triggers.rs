//! What an undo does about the triggers of a MySQL table, which it cannot switch off.

use super::restore::Stop;
use crate::backend::{Entry, Firing};
use crate::config::WriteRules;
use atone_undo_log::{
    mysql::analyze::Verb,
    record::UndoRecord,
    reverse::{Step, rewrite_columns},
    table::Row,
};
use std::sync::Arc;

/// Blocks an undo that would fire a trigger which is not accepted. Such a trigger was created after the write.
pub(super) fn check(
    record: &UndoRecord,
    entries: &[Arc<Entry>],
    steps: &[Step<'_>],
    rules: &WriteRules,
) -> Result<(), Stop> {
    for step in steps {
        let entry = &entries[record.rows[step.rows[0]].table as usize];
        if entry.mysql.triggers.is_empty() {
            continue;
        }
        let event = match (&step.from, &step.to) {
            (None, _) => Verb::Insert,
            (_, None) => Verb::Delete,
            (Some(_), Some(_)) => Verb::Update,
        };
        // It is checked like a client's write, because a SIGNAL would block the undo by itself.
        let firing = Firing { by_write: vec![event], ..Firing::default() };
        if let Some(why) = entry.trigger_refusal(&firing, rules, &|_| true) {
            return Err(Stop::Blocked(format!(
                "table {} has triggers now, which the undo would fire: {why}",
                entry.name
            )));
        }
    }
    Ok(())
}

/// For a step that has inserted a row again: the UPDATE that gives it its old values where a trigger has set others.
pub(super) fn correction<'r>(entry: &Entry, record: &UndoRecord, step: &Step<'r>) -> Option<Step<'r>> {
    if step.from.is_some() || entry.mysql.triggers.is_empty() {
        return None;
    }
    rewrite_columns(entry.table.as_ref().ok()?, record, step, &entry.columns_set_on(Verb::Insert))
}

/// Whether a restored row matches its before image. The undo's own UPDATE may have made a trigger set other values.
pub(super) fn is_restored(entry: &Entry, now: Option<&Row>, before: Option<&Row>) -> bool {
    let (Some(now), Some(before)) = (now, before) else { return now == before };
    if now == before {
        return true;
    }
    let set_by_triggers = entry.columns_set_on(Verb::Update);
    now.0
        .iter()
        .zip(&before.0)
        .enumerate()
        .all(|(column, (now, before))| now == before || set_by_triggers.contains(&column))
}

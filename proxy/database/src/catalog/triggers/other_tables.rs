//! The rules for the tables that a MySQL trigger writes.
//!
//! Those writes are not captured, so each such table must be *excluded*: listed in `exclude_tables`, and never locked or undone.
//! It is a *history*, to which triggers only append, or a *copy*, whose rows they also update or delete. An undo fires the
//! triggers too, so their writes must not make it fail.
//!
//! A rule returns an *obstacle*: the reason for refusing the application's write, as a text that can follow "it". `own` is the
//! trigger's own table, and `entry` is a table's cached definition with its triggers.
//!
//! `Fired` is one trigger as one write fires it. Its `firing.by_undo` has the events that the write's undo fires, and is empty
//! for a write outside a global transaction. Its `context.tables` has the entries of the tables that the triggers write.

use super::Fired;
use crate::catalog::entry::Entry;
use crate::catalog::trigger_definition::Trigger;
use atone_proxy_config::WriteRules;
use atone_sql::{
    mysql::analyze::{
        TableName, Verb,
        trigger::{InsertedValue, RowChange, Term, TriggerWriteKind},
    },
    table::{ColumnDefault, Key, Table},
};

/// The `schema.table` of a write in a trigger of `own`.
pub(super) fn target(own: &Table, written: &TableName) -> String {
    format!("{}.{}", written.schema.as_ref().unwrap_or(&own.schema), written.name)
}

/// The `schema.table` of each table that the trigger writes.
fn written<'a>(trigger: &'a Trigger, own: &'a Table) -> impl Iterator<Item = String> {
    trigger.written(&own.schema).map(|(schema, name)| format!("{schema}.{name}"))
}

/// The obstacle, if the trigger may write a table that is not excluded. That write would need an undo of its own.
pub(super) fn uncaptured_write(trigger: &Trigger, own: &Table, rules: &WriteRules) -> Option<String> {
    if let Err(why) = &trigger.effects {
        return Some(format!(
            "{why}, so its writes are not known. Set mode = \"xa\", or do its work in the application"
        ));
    }
    let name = written(trigger, own).find(|name| !rules.excludes(name))?;
    Some(format!(
        "writes {name}, and those writes are not captured. Add {name} to exclude_tables if its changes need no undo, \
         or set mode = \"xa\""
    ))
}

/// The obstacle, if the trigger writes an excluded table through which it may reach protected ones: by a view, a trigger, a
/// cascade or a foreign key.
pub(super) fn unsuitable_table(fired: &Fired<'_>) -> Option<String> {
    written(fired.trigger, fired.table).find_map(|name| {
        let Some(entry) = fired.context.tables.get(&*name).filter(|entry| entry.writes_only_itself()) else {
            return Some(format!(
                "writes {name}, which is a view or has triggers or cascades of its own. Set mode = \"xa\""
            ));
        };

        // Without an undo, a foreign key can block nothing.
        if fired.firing.by_undo.is_empty() {
            return None;
        }
        // The trigger's row stays after a rollback. Its foreign key could then keep the undo from deleting the parent row.
        let parent = entry.parents.iter().find(|parent| !fired.context.rules.excludes(parent))?;
        Some(format!(
            "writes {name}, whose foreign key to {parent} can block the undo. Drop that foreign key, or set mode = \"xa\""
        ))
    })
}

/// The names of the copies that a trigger writes. A written table is a copy if any trigger of `own`, not only this one, does more
/// to it than insert. For example, an INSERT trigger maintains a copy if the DELETE trigger deletes from the same table.
///
/// A rollback leaves a copy correct only if the undo fires all of the triggers that maintain it.
pub(super) fn maintained_copies<'a>(
    entry: &'a Entry,
    own: &'a Table,
    trigger: &'a Trigger,
) -> impl Iterator<Item = String> {
    let changes =
        || entry.analyzed_triggers().iter().flat_map(Trigger::writes).filter(|write| !write.appends());
    written(trigger, own).filter(move |name| changes().any(|write| target(own, &write.table) == *name))
}

/// The values that a trigger inserts into a table, each with its column. Without a column list, the table's own order
/// (`insert_order`) applies.
pub(super) fn inserted_values<'a>(
    table: &'a Table,
    insert: &'a RowChange,
) -> impl Iterator<Item = (&'a String, &'a Term)> {
    let named = insert.values.iter().enumerate();
    named.filter_map(|(at, (column, value))| Some((column.as_ref().or(table.insert_order.get(at))?, value)))
}

/// The obstacle, if an INSERT of the trigger may get a duplicate-key error when the undo fires it. For example, a history with
/// the key `(id, version)` already has the row for the version that the undo restores.
pub(super) fn possible_duplicate(fired: &Fired<'_>) -> Option<String> {
    let Fired { trigger, entry, table, firing, context } = fired;
    trigger.writes().iter().find_map(|write| {
        let TriggerWriteKind::Insert { columns, values } = &write.kind else { return None };
        let name = target(table, &write.table);

        // There is no duplicate if the earlier row has been deleted. This trigger may delete it itself. Or this is an INSERT
        // trigger that fires for the undo of a DELETE, whose own trigger has deleted the row. That does not hold if a cascade has
        // deleted the row of the trigger's table, because a cascade fires no trigger.
        let deletes = |other: &Trigger| {
            other
                .writes()
                .iter()
                .any(|write| write.kind == TriggerWriteKind::Delete && target(table, &write.table) == name)
        };
        let follows_delete = trigger.event == Verb::Insert && !firing.deletes_by_cascade;
        if deletes(trigger) || (follows_delete && entry.fired_by_undo(Verb::Delete).any(deletes)) {
            return None;
        }

        // If the table cannot be described, its keys are not known, and the write is accepted. At worst a duplicate there blocks
        // the rollback until an operator resolves it. It cannot leave wrong rows.
        let history = context.tables.get(&*name)?.table.as_ref().ok()?;
        let columns = columns.as_ref().unwrap_or(&history.insert_order);

        // A table without a usable key has a `key` without parts, which no row can violate.
        let mut keys = history.uniques.iter().chain([&history.key]).filter(|key| !key.parts.is_empty());

        // A key is safe if one of its columns gets a new value each time.
        let is_safe =
            |key: &Key| key.parts.iter().any(|part| is_always_new(history, part.column, columns, values));
        let key = keys.find(|key| !is_safe(key))?;
        Some(format!(
            "inserts into {name}, whose key {} may refuse the row for the undo as a duplicate",
            key.name
        ))
    })
}

/// Whether an INSERT with these columns and values gives a column another value each time.
fn is_always_new(table: &Table, column: usize, columns: &[String], values: &[InsertedValue]) -> bool {
    // `Omitted` also stands for NULL, 0 and DEFAULT, for which AUTO_INCREMENT takes its next number. `Given` is any expression
    // other than those and a new UUID.
    let value = match columns.iter().position(|name| table.column(name) == Some(column)) {
        Some(at) => values.get(at).copied().unwrap_or(InsertedValue::Given),
        None => InsertedValue::Omitted,
    };
    match (value, table.defaults.get(column)) {
        (InsertedValue::Uuid, _) => true,
        (InsertedValue::Given, _) => false,
        (InsertedValue::Omitted, Some(Some(ColumnDefault::Expression(default))))
            if default.contains("uuid(") =>
        {
            true
        }
        (InsertedValue::Omitted, _) => table.auto_increment == Some(column),
    }
}

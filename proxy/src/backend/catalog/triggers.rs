//! Which writes to a MySQL table can be protected in spite of its triggers.
//!
//! MySQL cannot switch triggers off, so an undo fires them too. A trigger is therefore accepted only if nothing that it does needs an
//! undo of its own. It may set columns of its row, which the row's images include, and it may write tables in `exclude_tables`.

use super::entry::Entry;
use crate::config::WriteRules;
use atone_undo_log::{
    mysql::analyze::{CodeEffects, Verb},
    table::{Key, Table},
};
use std::collections::BTreeSet;

const ALL_EVENTS: [Verb; 3] = [Verb::Insert, Verb::Update, Verb::Delete];

/// A trigger of a MySQL or MariaDB table.
#[derive(Debug, Clone)]
pub struct Trigger {
    pub name: String,
    pub event: Verb,
    /// The error says why they are not known.
    pub effects: Result<CodeEffects, &'static str>,
}

/// The events that a write and its undo fire.
#[derive(Debug, Clone, Default)]
pub struct Firing {
    pub by_write: Vec<Verb>,
    pub by_undo: Vec<Verb>,
    /// The write's unique values are taken from its text, so a trigger must not change them.
    pub relies_on_unique_values: bool,
}

impl Firing {
    /// For a write in a global transaction that only inserts, only deletes, or only updates rows in place.
    pub fn of(verb: Verb, entry: &Entry) -> Self {
        let by_undo = match verb {
            Verb::Insert => vec![Verb::Delete],
            // An UPDATE corrects what a trigger sets in a row that the undo inserts again.
            Verb::Delete if !entry.columns_set_on(Verb::Insert).is_empty() => {
                vec![Verb::Insert, Verb::Update]
            }
            Verb::Delete => vec![Verb::Insert],
            Verb::Update => vec![Verb::Update],
        };
        Self { by_write: vec![verb], by_undo, relies_on_unique_values: false }
    }

    /// For a write whose undo may need any statement.
    pub fn of_any_write() -> Self {
        Self { by_write: ALL_EVENTS.into(), by_undo: ALL_EVENTS.into(), relies_on_unique_values: false }
    }

    /// For the rows that a foreign key changes. A cascade fires no trigger, but its undo does.
    pub fn of_cascade() -> Self {
        Self { by_undo: ALL_EVENTS.into(), ..Self::default() }
    }
}

impl Trigger {
    /// The schema and name of each table that it writes. `schema` is that of its own table.
    pub fn written<'a>(&'a self, schema: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let tables = self.effects.iter().flat_map(|effects| &effects.written);
        tables.map(move |table| (table.schema.as_deref().unwrap_or(schema), table.name.as_str()))
    }

    /// What it does that cannot be protected. The text can follow "it".
    fn obstacle(
        &self,
        table: &Table,
        firing: &Firing,
        rules: &WriteRules,
        is_plain: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        let effects = match &self.effects {
            Ok(effects) => effects,
            Err(why) => {
                return Some(format!(
                    "{why}, so its writes are not known. Set mode = \"xa\", or do its work in the application"
                ));
            }
        };
        for (schema, name) in self.written(&table.schema) {
            let written = format!("{schema}.{name}");
            if !rules.excludes(&written) {
                return Some(format!(
                    "writes {written}, and those writes are not captured. Add {written} to exclude_tables if its changes need no undo, \
                     or set mode = \"xa\""
                ));
            }
            if !is_plain(&written) {
                return Some(format!(
                    "writes {written}, which is a view or has triggers or cascades of its own. Set mode = \"xa\""
                ));
            }
        }
        if effects.may_signal && firing.by_undo.contains(&self.event) {
            return Some(
                "may refuse the undo by SIGNAL. Use a CHECK constraint in its place, or set mode = \"xa\""
                    .to_owned(),
            );
        }
        let is_needed = |column: &&String| {
            let is_in = |key: &Key| key.parts.iter().any(|part| Some(part.column) == table.column(column));
            let links = table.referenced.iter().chain(table.parents.iter().map(|parent| &parent.key));
            let is_unique = table.uniques.iter().any(is_in)
                || table.derived.iter().any(|index| index.from.contains(column));
            table.is_keyless()
                || links.chain([&table.key]).any(is_in)
                || firing.relies_on_unique_values && is_unique
        };
        let column = effects.new_columns.iter().find(is_needed)?;
        Some(format!(
            "sets {column}, by which this write's rows are found. Let the statement give that value, or set mode = \"xa\""
        ))
    }
}

impl Entry {
    /// The triggers that fire.
    pub fn fired<'a>(&'a self, firing: &'a Firing) -> impl Iterator<Item = &'a Trigger> {
        let fires = |trigger: &&Trigger| {
            firing.by_write.contains(&trigger.event) || firing.by_undo.contains(&trigger.event)
        };
        self.mysql.triggers.iter().filter(fires)
    }

    /// Why its triggers forbid a write. `is_plain` says whether a write to the table with a given name changes only that table.
    pub fn trigger_refusal(
        &self,
        firing: &Firing,
        rules: &WriteRules,
        is_plain: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        let table = self.table.as_ref().ok()?;
        self.fired(firing).find_map(|trigger| {
            let obstacle = trigger.obstacle(table, firing, rules, is_plain)?;
            let fired_by =
                if firing.by_write.contains(&trigger.event) { "" } else { ", which the undo would fire," };
            Some(format!("its trigger {}{fired_by} {obstacle}", trigger.name))
        })
    }

    /// MySQL: whether a write to it changes no other table.
    pub fn is_plain_table(&self) -> bool {
        self.triggers.is_empty() && self.cascades.is_empty() && !self.is_view()
    }

    /// The stored columns that its triggers may set at this event.
    pub fn columns_set_on(&self, event: Verb) -> BTreeSet<usize> {
        let Ok(table) = &self.table else { return BTreeSet::new() };
        let triggers = self.mysql.triggers.iter().filter(|trigger| trigger.event == event);
        let names = triggers.flat_map(|trigger| &trigger.effects).flat_map(|effects| &effects.new_columns);
        names.filter_map(|name| table.column(name)).collect()
    }
}

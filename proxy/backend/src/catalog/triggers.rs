//! Which writes to a MySQL table can be protected in spite of its triggers.
//!
//! MySQL cannot switch triggers off, so an undo fires them too. A trigger is accepted only in a form whose undo is known to be right:
//!
//! * `own_row` has the rules for the columns that it sets.
//! * `other_tables` has those for the tables that it writes, which must be in `exclude_tables`.
//! * `copies` has those for a copy or a sum in such a table.
//! * A trigger that *skips the undo* tests for the undo and then does nothing. Fewer rules apply to it.
//!
//! These rules keep rollbacks from being blocked. What keeps them exact is that the undo compares its result with the before images.

mod copies;
mod other_tables;
mod own_row;

pub(crate) use own_row::RowCheck;

use super::entry::Entry;
use atone_proxy_io::config::WriteRules;
use atone_undo_log::{
    mysql::{
        analyze::{
            CodeEffects, Verb,
            trigger::{NewAssignment, RowChange, TriggerForm, TriggerSource, TriggerWrite},
        },
        sql::SqlMode,
    },
    table::Table,
};
use std::collections::{BTreeMap, BTreeSet};

const ALL_EVENTS: [Verb; 3] = [Verb::Insert, Verb::Update, Verb::Delete];

/// The way out for a trigger that would be accepted if it skipped the undo.
pub const CONVERT: &str = "Run the statements of atone check --sql, which make the trigger skip the undo";

/// A trigger of a MySQL or MariaDB table.
#[derive(Debug, Clone)]
pub struct Trigger {
    pub name: String,
    pub(crate) event: Verb,
    /// The error says why they are not known.
    pub effects: Result<CodeEffects, &'static str>,
    /// `None` if the definition cannot be read.
    pub source: Option<TriggerSource>,
    pub settings: TriggerSettings,
}

/// The session variables at a trigger's creation. It always runs under them.
#[derive(Debug, Clone, Default)]
pub struct TriggerSettings {
    pub sql_mode: String,
    pub(crate) character_set_client: String,
    pub(crate) collation_connection: String,
}

impl TriggerSettings {
    /// The lexer mode for the definition in UTF-8.
    pub fn mode(&self) -> SqlMode {
        SqlMode {
            ansi_quotes: self.sql_mode.contains("ANSI_QUOTES"),
            no_backslash_escapes: self.sql_mode.contains("NO_BACKSLASH_ESCAPES"),
            double_byte: None,
        }
    }
}

/// A stored function that a trigger calls, or a view through which it does.
#[derive(Debug)]
pub(crate) struct UsedFunction {
    pub name: String,
    pub may_write: bool,
}

/// What the rules must know besides the table itself.
pub(crate) struct TriggerContext<'a> {
    pub rules: &'a WriteRules,
    /// At least the tables that the triggers write, by `schema.table`.
    pub tables: &'a BTreeMap<&'a str, &'a Entry>,
    pub(crate) functions: &'a UsedFunctions,
}

/// By the schema and name of the trigger. One that may write takes precedence.
pub(crate) type UsedFunctions = BTreeMap<(String, String), UsedFunction>;

/// The events that a write and its undo fire.
#[derive(Debug, Clone, Default)]
pub struct Firing {
    pub by_write: Vec<Verb>,
    /// Empty for a local write.
    pub by_undo: Vec<Verb>,
    /// The write's unique values are taken from its text, so a trigger must not change them.
    pub relies_on_unique_values: bool,
    /// The write may insert a row without giving its key.
    pub may_omit_key: bool,
    /// The write deletes rows without firing their triggers.
    pub deletes_by_cascade: bool,
}

impl Firing {
    /// For a write in a global transaction that only inserts, only deletes, or only updates rows in place.
    pub fn of(verb: Verb, entry: &Entry) -> Self {
        let by_undo = match verb {
            Verb::Insert => vec![Verb::Delete],
            // An UPDATE corrects what a trigger sets in a row that the undo inserts again.
            Verb::Delete if !entry.columns_set_in_undo(Verb::Insert).is_empty() => {
                vec![Verb::Insert, Verb::Update]
            }
            Verb::Delete => vec![Verb::Insert],
            Verb::Update => vec![Verb::Update],
        };
        Self { by_write: vec![verb], by_undo, ..Self::default() }
    }

    /// For a write whose undo may need any statement.
    pub fn of_any_write() -> Self {
        Self { by_write: ALL_EVENTS.into(), by_undo: ALL_EVENTS.into(), ..Self::default() }
    }

    /// For the rows that a foreign key updates or `deletes`. A cascade fires no trigger, but its undo does.
    pub fn of_cascade(deletes: bool) -> Self {
        Self { by_undo: ALL_EVENTS.into(), deletes_by_cascade: deletes, ..Self::default() }
    }
}

impl Trigger {
    fn form(&self) -> Option<&TriggerForm> {
        self.source.as_ref()?.form.as_ref()
    }

    fn assignments(&self) -> &[NewAssignment] {
        self.form().map_or(&[], |form| &form.assignments)
    }

    fn writes(&self) -> &[TriggerWrite] {
        self.form().map_or(&[], |form| &form.writes)
    }

    fn row_changes(&self) -> &[RowChange] {
        self.source.as_ref().map_or(&[], |source| &source.row_changes)
    }

    /// The columns that it may set, in lower case.
    fn set_columns(&self) -> BTreeSet<&String> {
        match self.form() {
            Some(form) => form.assignments.iter().map(|assignment| &assignment.column).collect(),
            None => self.effects.iter().flat_map(|effects| &effects.new_columns).collect(),
        }
    }

    pub(crate) fn skips_undo(&self) -> bool {
        self.form().is_some_and(|form| form.skips_undo)
    }

    /// The schema and name of each table that it writes. `schema` is that of its own table.
    pub(crate) fn written<'a>(&'a self, schema: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let tables = self.effects.iter().flat_map(|effects| &effects.written);
        tables.map(move |table| (table.schema.as_deref().unwrap_or(schema), table.name.as_str()))
    }
}

/// One trigger, as one write fires it. Each obstacle is a text that can follow "it".
struct Fired<'a> {
    trigger: &'a Trigger,
    entry: &'a Entry,
    table: &'a Table,
    firing: &'a Firing,
    context: &'a TriggerContext<'a>,
}

impl Fired<'_> {
    /// What the trigger does that cannot be protected, and the way out.
    fn obstacle(&self) -> Option<String> {
        let is_local = self.firing.by_undo.is_empty();
        if let Some(obstacle) = self.obstacle_to_capture() {
            Some(obstacle)
        } else if self.trigger.skips_undo() && !is_local {
            self.obstacle_to_skipping()
        } else if self.firing.by_undo.contains(&self.trigger.event)
            && let Some(obstacle) = self.obstacle_to_undo()
        {
            let way_out = if self.can_be_converted() { CONVERT } else { "Do its work in the application" };
            Some(format!("{obstacle}. {way_out}, or set mode = \"xa\""))
        } else if is_local {
            None
        } else {
            copies::unrestored_copy(self)
        }
    }

    fn used_function(&self) -> Option<&UsedFunction> {
        self.context.functions.get(&(self.table.schema.clone(), self.trigger.name.clone()))
    }

    /// What forbids the trigger even if the undo does not fire it.
    fn obstacle_to_capture(&self) -> Option<String> {
        if let Some(UsedFunction { name, may_write: true }) = self.used_function() {
            return Some(format!(
                "uses {name}, which is or calls a stored function that may write rows. Set mode = \"xa\""
            ));
        }
        other_tables::uncaptured_write(self.trigger, self.table, self.context.rules)
            .or_else(|| other_tables::unsuitable_table(self))
            .or_else(|| own_row::changed_key(self.trigger, self.table, self.firing))
    }

    /// Why the undo must not leave the trigger out.
    fn obstacle_to_skipping(&self) -> Option<String> {
        let copy = other_tables::maintained_copies(self.entry, self.table, self.trigger).next()?;
        Some(format!(
            "skips the undo, so the rows that it maintains in {copy} would keep undone values. \
             Write that table in a trigger that the undo fires, or set mode = \"xa\""
        ))
    }

    /// Why the undo must not fire the trigger.
    fn obstacle_to_undo(&self) -> Option<String> {
        let (Ok(effects), Some(_)) = (&self.trigger.effects, self.trigger.form()) else {
            return Some("has statements whose effect on an undo is not known".to_owned());
        };
        if effects.may_signal {
            Some("may refuse the undo by SIGNAL".to_owned())
        } else if effects.has_state {
            Some(
                "uses a variable, lock or sequence of the writer's session, which the undo does not have"
                    .to_owned(),
            )
        } else if let Some(UsedFunction { name, .. }) = self.used_function() {
            Some(format!(
                "uses {name}, which is or calls a stored function whose effect on an undo is not known"
            ))
        } else {
            own_row::unrestorable_column(self)
                .or_else(|| other_tables::possible_duplicate(self))
                .or_else(|| other_tables::rejected_value(self))
        }
    }

    /// Whether the trigger would be accepted if it skipped the undo.
    fn can_be_converted(&self) -> bool {
        self.trigger.form().is_some_and(|form| !form.skips_undo)
            && self.obstacle_to_capture().is_none()
            && self.obstacle_to_skipping().is_none()
    }
}

impl Entry {
    /// The triggers that fire and do their work.
    pub(crate) fn fired<'a>(&'a self, firing: &'a Firing) -> impl Iterator<Item = &'a Trigger> {
        self.analyzed_triggers().iter().filter(|trigger| {
            firing.by_write.contains(&trigger.event)
                || firing.by_undo.contains(&trigger.event) && !trigger.skips_undo()
        })
    }

    /// The triggers that do their work when an undo runs this statement.
    pub fn fired_by_undo(&self, event: Verb) -> impl Iterator<Item = &Trigger> {
        self.analyzed_triggers().iter().filter(move |trigger| trigger.event == event && !trigger.skips_undo())
    }

    /// Why its triggers forbid a write: one reason for each that does.
    pub(crate) fn trigger_refusals(&self, firing: &Firing, context: &TriggerContext<'_>) -> Vec<String> {
        let Ok(table) = &self.table else { return Vec::new() };
        // The rows of an excluded table are not undone.
        let without_undo = Firing { by_undo: Vec::new(), ..firing.clone() };
        let firing = if context.rules.excludes(&self.name) { &without_undo } else { firing };
        let refusal = |trigger: &Trigger| {
            let obstacle = Fired { trigger, entry: self, table, firing, context }.obstacle()?;
            let fired_by =
                if firing.by_write.contains(&trigger.event) { "" } else { ", which the undo would fire," };
            Some(format!("its trigger {}{fired_by} {obstacle}", trigger.name))
        };
        self.fired(firing).filter_map(refusal).collect()
    }

    /// Why an undo must not run this statement: a trigger would make changes that the check of the result cannot see.
    pub(crate) fn unverifiable_trigger(&self, event: Verb, rules: &WriteRules) -> Option<String> {
        let table = self.table.as_ref().ok()?;
        self.fired_by_undo(event).find_map(|trigger| {
            let obstacle = other_tables::uncaptured_write(trigger, table, rules)
                .or_else(|| own_row::changed_key(trigger, table, &Firing::default()))?;
            Some(format!("its trigger {} {obstacle}", trigger.name))
        })
    }

    /// The triggers that accept plain writes but refuse some others, each with a description of those.
    pub(crate) fn conditional_triggers(&self, context: &TriggerContext<'_>) -> Vec<(&Trigger, &'static str)> {
        let Ok(table) = &self.table else { return Vec::new() };
        let plain = Firing::of_any_write();
        let upsert = Firing { relies_on_unique_values: true, ..Firing::of_any_write() };
        let mut found = Vec::new();
        for trigger in self.analyzed_triggers() {
            let refuses =
                |firing| Fired { trigger, entry: self, table, firing, context }.obstacle().is_some();
            if refuses(&plain) {
                continue;
            }
            if self.needs_confirmation(trigger) && !context.rules.excludes(&self.name) {
                found.push((
                    trigger,
                    "a write to a row whose old values it would change. atone check --sql lifts that limit",
                ));
            }
            if self.locating_columns().iter().any(|(name, _)| *name == trigger.name)
                && !context.rules.excludes(&self.name)
            {
                found.push((trigger, "a change of a column by which it finds its row of another table. Let it handle both OLD and NEW"));
            }
            if self.has_key_filled_by(trigger) {
                found.push((trigger, "an INSERT that does not give the key, an upsert and INSERT IGNORE"));
            } else if refuses(&upsert) {
                found.push((trigger, "an upsert and INSERT IGNORE, because it sets a unique column"));
            }
        }
        found
    }

    /// The triggers that refuse all or some writes, and would not if they skipped the undo.
    pub(crate) fn convertible_triggers(&self, context: &TriggerContext<'_>) -> Vec<&Trigger> {
        let Ok(table) = &self.table else { return Vec::new() };
        let firing = &Firing::of_any_write();
        let gains = |trigger: &&Trigger| {
            let fired = Fired { trigger, entry: self, table, firing, context };
            fired.can_be_converted()
                && (fired.obstacle_to_undo().is_some() || self.needs_confirmation(trigger))
        };
        let mut triggers = Vec::from_iter(self.analyzed_triggers().iter().filter(gains));
        triggers.dedup_by_key(|trigger| &trigger.name);
        triggers
    }

    /// MySQL: whether a write to it changes no other table.
    pub fn is_plain_table(&self) -> bool {
        self.triggers.is_empty() && self.cascades.is_empty() && !self.is_view()
    }
}

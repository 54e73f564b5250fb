//! Which writes to a MySQL table can be protected in spite of its triggers.
//!
//! MySQL cannot switch triggers off, so an undo fires them too. A trigger is accepted only in a form whose undo is known to be right:
//!
//! * `own_row` has the rules for the columns that it sets.
//! * `other_tables` has those for the tables that it writes, which must be in `exclude_tables`.
//! * `histories` has those for the rows that it appends to such a table, and `copies` those for the rows that it updates or
//!   deletes there, such as a sum.
//! * A trigger *skips the undo* if it tests whether the service account has fired it, and then does nothing. Fewer rules apply to
//!   it.
//!
//! These rules keep rollbacks from being blocked. What keeps them exact is that the undo compares its result with the before images.
//!
//! An *obstacle* is the reason why a trigger forbids a write. It is a text for the error message, and usually ends with a *way
//! out*, which tells the user what to change.
//!
//! An *excluded* table is one in `exclude_tables`, which is never locked or undone. A *copy* is such a table whose rows the
//! triggers update or delete. A `Firing` lists the events that one write and its undo fire. For example, an INSERT fires the
//! INSERT triggers, and its undo the DELETE triggers. `Fired::obstacle` applies the rules to one of those triggers. An `Entry` is
//! the catalog's description of a table, with its triggers. A *local* write is one outside any global transaction.

mod copies;
mod histories;
mod other_tables;
mod own_row;

pub(crate) use own_row::RowCheck;

use super::entry::Entry;
use super::trigger_definition::Trigger;
use atone_proxy_config::WriteRules;
use atone_sql::{mysql::analyze::Verb, table::Table};
use std::collections::BTreeMap;

const ALL_EVENTS: [Verb; 3] = [Verb::Insert, Verb::Update, Verb::Delete];

/// The way out for a trigger that would be accepted if it skipped the undo.
pub const CONVERT: &str = "Run the statements of atone check --sql, which make the trigger skip the undo";

/// How `atone check --sql` changes a trigger.
#[derive(Debug, Clone, Copy)]
pub enum Conversion {
    /// The trigger gets a test for the undo, and does nothing during it.
    SkipUndo,
    /// A BEFORE trigger becomes an AFTER trigger.
    FireAfter,
}

/// A stored function that a trigger calls, or a view through which it does.
#[derive(Debug)]
pub struct UsedFunction {
    pub name: String,
    pub may_write: bool,
}

/// What the rules must know besides the table itself.
pub struct TriggerContext<'a> {
    pub rules: &'a WriteRules,
    /// At least the tables that the triggers write, by `schema.table`.
    pub tables: &'a BTreeMap<&'a str, &'a Entry>,
    pub functions: &'a UsedFunctions,
}

/// One stored function that each trigger uses, by the schema and name of the trigger. A function that may write takes precedence.
pub type UsedFunctions = BTreeMap<(String, String), UsedFunction>;

/// The events that a write and its undo fire.
#[derive(Debug, Clone, Default)]
pub struct Firing {
    pub by_write: Vec<Verb>,
    /// The events that the write's undo fires. It is empty for a local write, which has no undo.
    pub by_undo: Vec<Verb>,
    /// The proxy takes the write's unique values from its text, to find the rows that it concerns. So a trigger must not change
    /// them. That is so for an upsert, a write with IGNORE, and a local write.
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
            // The undo inserts the row again. If an INSERT trigger may then set a column, an UPDATE gives that its old value.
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

/// One trigger, as one write fires it. Each obstacle lacks its subject, which is the trigger, as in "may refuse the undo by
/// SIGNAL".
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
        if let Some(obstacle) = self.obstacle_to_capture() {
            return Some(obstacle);
        }

        // The other rules apply only if the write has an undo.
        if self.firing.by_undo.is_empty() {
            return None;
        }
        if self.trigger.skips_undo() {
            return self.obstacle_to_skipping();
        }

        // A trigger that the undo fires must let it restore the row.
        if self.firing.by_undo.contains(&self.trigger.event)
            && let Some(obstacle) = self.obstacle_to_undo()
        {
            let way_out = if self.can_be_converted() { CONVERT } else { "Do its work in the application" };
            return Some(format!("{obstacle}. {way_out}, or set mode = \"xa\""));
        }

        // The undo must also restore each copy that the trigger maintains.
        copies::unrestored_copy(self)
    }

    fn used_function(&self) -> Option<&UsedFunction> {
        self.context.functions.get(&(self.table.schema.clone(), self.trigger.name.clone()))
    }

    /// What forbids the trigger even if the undo does not fire it: it may change rows that are not captured, directly or through
    /// an excluded table, or it sets a column by which the write's rows are found.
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

    /// Why the trigger must not skip the undo: it maintains a copy, which would keep the undone values.
    fn obstacle_to_skipping(&self) -> Option<String> {
        let copy = other_tables::maintained_copies(self.entry, self.table, self.trigger).next()?;
        Some(format!(
            "skips the undo, so the rows that it maintains in {copy} would keep undone values. \
             Write that table in a trigger that the undo fires, or set mode = \"xa\""
        ))
    }

    /// Why the undo must not fire the trigger.
    fn obstacle_to_undo(&self) -> Option<String> {
        // `effects` says what the body may do at all, and `form` has its statements one by one. The rules need both.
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
                .or_else(|| histories::rejected_value(self))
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
    /// The triggers that the write fires, and those that its undo fires and that do not skip it.
    pub(crate) fn fired<'a>(&'a self, firing: &'a Firing) -> impl Iterator<Item = &'a Trigger> {
        self.analyzed_triggers().iter().filter(|trigger| {
            firing.by_write.contains(&trigger.event)
                || (firing.by_undo.contains(&trigger.event) && !trigger.skips_undo())
        })
    }

    /// The triggers that fire when an undo runs this kind of statement, and do not skip the undo.
    pub fn fired_by_undo(&self, event: Verb) -> impl Iterator<Item = &Trigger> {
        self.analyzed_triggers().iter().filter(move |trigger| trigger.event == event && !trigger.skips_undo())
    }

    /// Why its triggers forbid a write: one reason for each that does.
    pub fn trigger_refusals(&self, firing: &Firing, context: &TriggerContext<'_>) -> Vec<String> {
        self.refused_triggers(firing, context).into_iter().map(|(_, why)| why).collect()
    }

    /// Like [`Self::trigger_refusals`], with the name of each trigger.
    pub fn refused_triggers(&self, firing: &Firing, context: &TriggerContext<'_>) -> Vec<(String, String)> {
        let Ok(table) = &self.table else { return Vec::new() };
        // The rows of an excluded table are not undone.
        let without_undo = Firing { by_undo: Vec::new(), ..firing.clone() };
        let firing = if context.rules.excludes(&self.name) { &without_undo } else { firing };
        let refusal = |trigger: &Trigger| {
            let obstacle = Fired { trigger, entry: self, table, firing, context }.obstacle()?;
            let fired_by =
                if firing.by_write.contains(&trigger.event) { "" } else { ", which the undo would fire," };
            Some((trigger.name.clone(), format!("its trigger {}{fired_by} {obstacle}", trigger.name)))
        };
        self.fired(firing).filter_map(refusal).collect()
    }

    /// Why an undo must not run this statement: a trigger would make changes that the check of the result cannot see.
    pub fn unverifiable_trigger(&self, event: Verb, rules: &WriteRules) -> Option<String> {
        let table = self.table.as_ref().ok()?;
        self.fired_by_undo(event).find_map(|trigger| {
            let obstacle = other_tables::uncaptured_write(trigger, table, rules)
                .or_else(|| own_row::changed_key(trigger, table, &Firing::default()))?;
            Some(format!("its trigger {} {obstacle}", trigger.name))
        })
    }

    /// The triggers that accept ordinary writes but refuse some others, each with a description of the refused writes. A trigger
    /// may be listed several times. One that refuses ordinary writes is not listed.
    pub fn conditional_triggers(&self, context: &TriggerContext<'_>) -> Vec<(&Trigger, &'static str)> {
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

            // The trigger computes a column from `NEW`, as in `SET NEW.total = NEW.price * NEW.qty`. The undo could not restore a
            // row whose old `total` differs from that. So each write needs a *confirmation* from the server that it has no such
            // row.
            if self.needs_confirmation(trigger) && !context.rules.excludes(&self.name) {
                found.push((
                    trigger,
                    "a write to a row whose old values it would change. atone check --sql lifts that limit",
                ));
            }

            // The trigger finds its row of a copy by a column of only `OLD` or only `NEW`. After a change of that column, the
            // undo would reach another row than the write did.
            if self.locating_columns().iter().any(|(name, _)| *name == trigger.name)
                && !context.rules.excludes(&self.name)
            {
                found.push((trigger, "a change of a column by which it finds its row of another table. Let it handle both OLD and NEW"));
            }

            // The trigger fills in a missing key, or sets a unique column. The proxy then cannot take those values from the text.
            if self.has_key_filled_by(trigger) {
                found.push((trigger, "an INSERT that does not give the key, an upsert and INSERT IGNORE"));
            } else if refuses(&upsert) {
                found.push((trigger, "an upsert and INSERT IGNORE, because it sets a unique column"));
            }
        }
        found
    }

    /// The triggers that refuse all or some writes, each with the conversion after which it would not.
    pub fn convertible_triggers(&self, context: &TriggerContext<'_>) -> Vec<(&Trigger, Conversion)> {
        let Ok(table) = &self.table else { return Vec::new() };
        let firing = &Firing::of_any_write();
        let mut triggers = Vec::new();
        for trigger in self.analyzed_triggers() {
            let fired = Fired { trigger, entry: self, table, firing, context };
            let maintains_copy = fired.obstacle_to_skipping().is_some();

            // Skipping the undo helps a trigger that the undo must not fire, or that computes a column which the server must
            // confirm. A trigger that maintains a copy must not skip it. If that one fires before its row is final, it can become
            // an AFTER trigger, but only if it sets no columns, which an AFTER trigger cannot do.
            if fired.can_be_converted()
                && (fired.obstacle_to_undo().is_some() || self.needs_confirmation(trigger))
            {
                triggers.push((trigger, Conversion::SkipUndo));
            } else if maintains_copy
                && copies::fires_too_early(trigger, firing)
                && trigger.set_columns().is_empty()
            {
                triggers.push((trigger, Conversion::FireAfter));
            }
        }

        // A MariaDB trigger with several events is listed once for each of them.
        triggers.dedup_by_key(|(trigger, _)| &trigger.name);
        triggers
    }

    /// MySQL: whether a write to this table changes no other table.
    pub fn writes_only_itself(&self) -> bool {
        self.triggers.is_empty() && self.cascades.is_empty() && !self.is_view()
    }
}

//! The rules for the columns of `NEW` that a trigger sets.
//!
//! MySQL cannot switch triggers off, so an undo fires them too. A trigger such as `SET NEW.total = NEW.price * NEW.qty` could
//! then overwrite the value that the undo restores. `InUndo` lists the cases in which that is harmless. An *obstacle* is the
//! reason for refusing a write. Its text lacks the subject, which is the trigger, as in "sets id, by which …".
//!
//! An `Entry` is the catalog's description of a table, with its triggers. Its `table` is an error if the rows cannot be captured,
//! and has only the *stored* columns, which are those that are not generated. Its *row key*, `table.key`, identifies a row. A
//! trigger has a `form()` only if the proxy understands its body. `Fired` is one trigger as one write fires it, and a `Firing`
//! lists the events of that write and of its undo. A trigger *skips the undo* if its body tests whether an undo is running, and
//! then does nothing. `fired_by_undo` leaves such triggers out.
//!
//! A `NewAssignment` is one `SET NEW.column = value`, with two properties:
//!
//! * Its `inputs` are only the new row (`NewRow`), also the time, a UUID or the user (`Environment`), or anything.
//! * Its `effect` may be to set the current time (`Stamps`), to add to the old value (`Increments`), to set a missing value
//!   (`FillsNull`, `FillsEmpty`), or to compute the column from itself (`Transforms`).

use super::{Fired, Firing};
use crate::catalog::entry::Entry;
use crate::catalog::trigger_definition::Trigger;
use atone_proxy_config::WriteRules;
use atone_sql::{
    mysql::analyze::{
        Verb,
        trigger::{AssignmentEffect, Inputs, NewAssignment},
    },
    table::{Key, Table},
};
use atone_undo_log::images::mysql::trigger_check::changes_column;
use std::collections::BTreeSet;

/// What becomes of an assignment when an undo fires it.
#[derive(PartialEq, Eq)]
enum InUndo {
    /// The column is meant to move on with every UPDATE, as the time of the last change is.
    Advances,
    /// It is a default on INSERT. An UPDATE afterwards gives the column its old value.
    IsCorrected,
    /// It is a deterministic expression of `NEW`. Before the write commits, the server confirms that it leaves the before image as it is.
    NeedsConfirmation,
    /// The column may end up with another value than its before image.
    Unknown,
}

/// A condition under which a trigger would change a row that the undo restores. A write is refused if a before image meets it.
pub struct RowCheck<'e> {
    pub trigger: &'e Trigger,
    /// The column that the trigger would then change.
    pub column: &'e str,
    /// SQL over the columns of `NEW`.
    pub(crate) condition: String,
}

fn has_column(table: &Table, key: &Key, column: &str) -> bool {
    key.parts.iter().any(|part| Some(part.column) == table.column(column))
}

/// Whether a unique key other than the row key depends on this column, directly or through an expression.
fn is_unique(table: &Table, column: &String) -> bool {
    // `derived` has the keys on expressions or generated columns, and `from` the stored columns that such a key is computed from.
    table.uniques.iter().any(|key| has_column(table, key, column))
        || table.derived.iter().any(|index| index.from.contains(column))
}

/// Whether the assignment applies only if the column is NULL or empty.
fn fills(assignment: &NewAssignment) -> bool {
    matches!(assignment.effect, AssignmentEffect::FillsNull | AssignmentEffect::FillsEmpty)
}

impl Trigger {
    /// Whether it sets this part of the row's key only if an INSERT has left it out.
    fn only_fills_key(&self, table: &Table, column: &str) -> bool {
        self.event == Verb::Insert
            && self.form().is_some()
            && has_column(table, &table.key, column)
            && self.assignments().iter().filter(|assignment| assignment.column == column).all(fills)
    }
}

/// The obstacle, if the trigger sets a column by which the write's rows are found or locked.
pub(super) fn changed_key(trigger: &Trigger, table: &Table, firing: &Firing) -> Option<String> {
    trigger.set_columns().into_iter().find_map(|column| {
        // Rows are found or locked by all columns of a table without a key, and otherwise by the row key and both ends of foreign
        // keys. Some writes, such as upserts, also use the unique values in their text. `referenced` has this table's keys that
        // foreign keys point to, and `parents` its own foreign keys.
        let foreign_key_ends = table.referenced.iter().chain(table.parents.iter().map(|parent| &parent.key));
        let is_needed = table.is_keyless()
            || foreign_key_ends.chain([&table.key]).any(|key| has_column(table, key, column))
            || (firing.relies_on_unique_values && is_unique(table, column));

        // A trigger that only fills in a missing key changes nothing if the write gives that key.
        let only_fills = trigger.only_fills_key(table, column);
        let changes_nothing = only_fills && !firing.may_omit_key;
        if !is_needed || changes_nothing {
            return None;
        }
        let way_out = if only_fills {
            "Let a plain INSERT give that value"
        } else {
            "Set it in the application instead"
        };
        Some(format!("sets {column}, by which this write's rows are found. {way_out}, or set mode = \"xa\""))
    })
}

/// The obstacle, if the trigger may keep the undo from restoring a column.
pub(super) fn unrestorable_column(fired: &Fired<'_>) -> Option<String> {
    let Fired { trigger, entry, table, context, .. } = fired;
    // The configuration may declare a table's *version column*, for optimistic locks. The undo advances that column instead of
    // restoring it, so the before image cannot confirm an expression that reads it.
    let reads_version = |assignment: &NewAssignment| {
        context.rules.version_columns.iter().any(|version| {
            WriteRules::names(&version.table, &entry.name)
                && assignment.reads.contains(&version.column.to_lowercase())
        })
    };
    let assignment =
        trigger.assignments().iter().find(|assignment| match entry.in_undo(table, trigger, assignment) {
            InUndo::Advances | InUndo::IsCorrected => false,
            InUndo::NeedsConfirmation => reads_version(assignment),
            InUndo::Unknown => true,
        })?;
    Some(format!("may set {} to another value than the one that the undo restores", assignment.column))
}

impl Entry {
    /// Whether an undo's UPDATE *advances* this column, and no trigger does anything else to it. To advance a column is to set it
    /// to the current time or to add to it, as in `SET NEW.version = OLD.version + 1`.
    fn advances(&self, table: &Table, column: &String) -> bool {
        let sets =
            |trigger: &&Trigger| trigger.event == Verb::Update && trigger.set_columns().contains(column);
        let only_advances = |trigger: &Trigger| {
            let mut own = trigger.assignments().iter().filter(|assignment| assignment.column == *column);
            trigger.form().is_some()
                && own
                    .all(|one| matches!(one.effect, AssignmentEffect::Stamps | AssignmentEffect::Increments))
        };
        let setters = || self.analyzed_triggers().iter().filter(sets);
        // A unique column does not count, because another row may already have its next value.
        setters().any(|trigger| !trigger.skips_undo())
            && setters().all(only_advances)
            && !is_unique(table, column)
    }

    /// Classifies what this assignment does when an undo fires its trigger.
    fn in_undo(&self, table: &Table, trigger: &Trigger, assignment: &NewAssignment) -> InUndo {
        let NewAssignment { column, inputs, reads, .. } = assignment;

        // The confirmation is valid only if the trigger will see each column as it is in the before image. A BEFORE trigger does
        // not see the final value of a generated column, and an advancing column will have moved on.
        let is_as_stored = |read: &String| {
            table.column(read).is_some() && (trigger.event == Verb::Insert || !self.advances(table, read))
        };
        if trigger.event == Verb::Update && self.advances(table, column) {
            InUndo::Advances
        } else if trigger.event == Verb::Insert && self.is_default(table, trigger, assignment) {
            InUndo::IsCorrected
        } else if *inputs == Inputs::NewRow && reads.iter().chain([column]).all(is_as_stored) {
            InUndo::NeedsConfirmation
        } else {
            InUndo::Unknown
        }
    }

    /// Whether an assignment on INSERT only gives a default. When the undo inserts the row again, the row can hold that value
    /// until the undo's UPDATE replaces it with the old one.
    fn is_default(&self, table: &Table, trigger: &Trigger, assignment: &NewAssignment) -> bool {
        let NewAssignment { column, inputs, effect, .. } = assignment;
        if trigger.only_fills_key(table, column) {
            return true;
        }
        // If an UPDATE trigger increments the column, the correcting UPDATE would count on from the default, and the count would
        // go back.
        let restarts_count = self
            .fired_by_undo(Verb::Update)
            .flat_map(Trigger::assignments)
            .any(|other| other.column == *column && other.effect == AssignmentEffect::Increments);

        // A CHECK that relates this column to another one may reject the default beside that column's restored value.
        let may_violate_check = self.related_by_check.iter().any(|name| name.to_lowercase() == *column);

        // Those two cases matter only if the assignment overwrites the value that the undo inserts, which is then missing until
        // the correcting UPDATE. An assignment that only fills in a NULL or empty value leaves any other value alone.
        let may_harm_restored_value = !fills(assignment) && (restarts_count || may_violate_check);

        let needs_no_other_row_or_variable = *inputs <= Inputs::Environment;
        let reads_own_column = *effect == AssignmentEffect::Transforms;
        needs_no_other_row_or_variable && !reads_own_column && !may_harm_restored_value
    }

    /// The names of the columns that any trigger may set.
    pub fn columns_set_by_triggers(&self) -> impl Iterator<Item = &String> {
        self.analyzed_triggers().iter().flat_map(Trigger::set_columns)
    }

    /// The stored columns that an undo leaves with a newer value. They are exempt from its comparisons.
    pub fn columns_advanced_by_triggers(&self) -> BTreeSet<usize> {
        let Ok(table) = &self.table else { return BTreeSet::new() };
        let names = self.fired_by_undo(Verb::Update).flat_map(Trigger::set_columns);
        names.filter(|name| self.advances(table, name)).filter_map(|name| table.column(name)).collect()
    }

    /// The stored columns that triggers may set when an undo runs this statement. A key column does not count if a trigger sets
    /// it only when it is missing, because a restored row has its key.
    pub fn columns_set_in_undo(&self, event: Verb) -> BTreeSet<usize> {
        let Ok(table) = &self.table else { return BTreeSet::new() };
        let names = self.fired_by_undo(event).flat_map(|trigger| {
            trigger.set_columns().into_iter().filter(|column| !trigger.only_fills_key(table, column))
        });
        names.filter_map(|name| table.column(name)).collect()
    }

    /// The columns that a trigger may give a default when an undo inserts a row again. An UPDATE corrects them only afterwards.
    pub(super) fn columns_with_trigger_default(&self) -> BTreeSet<String> {
        let Ok(table) = &self.table else { return BTreeSet::new() };
        let mut columns = BTreeSet::new();
        for trigger in self.fired_by_undo(Verb::Insert) {
            let defaults = trigger.assignments().iter().filter(|assignment| {
                self.is_default(table, trigger, assignment)
                    && !trigger.only_fills_key(table, &assignment.column)
            });
            columns.extend(defaults.map(|assignment| assignment.column.clone()));
        }
        columns
    }

    /// Whether one of the trigger's assignments needs confirmation. A write is then refused if the trigger would change the
    /// before image of one of its rows.
    pub(crate) fn needs_confirmation(&self, trigger: &Trigger) -> bool {
        self.confirmations(trigger).next().is_some()
    }

    /// Whether the trigger fills in a part of the row's key when an INSERT has left it out. The proxy refuses such an INSERT,
    /// because its text does not give the key.
    pub fn has_key_filled_by(&self, trigger: &Trigger) -> bool {
        let Ok(table) = &self.table else { return false };
        trigger.set_columns().into_iter().any(|column| trigger.only_fills_key(table, column))
    }

    /// For each of the trigger's assignments that needs confirmation: the condition under which it would change a stored row.
    fn confirmations<'e>(&'e self, trigger: &'e Trigger) -> impl Iterator<Item = RowCheck<'e>> {
        trigger.assignments().iter().filter_map(move |assignment| {
            let table = self.table.as_ref().ok()?;
            if trigger.skips_undo() || self.in_undo(table, trigger, assignment) != InUndo::NeedsConfirmation {
                return None;
            }
            let condition = changes_column(table, table.column(&assignment.column)?, assignment);
            Some(RowCheck { trigger, column: &assignment.column, condition })
        })
    }

    /// What the server must confirm about the rows that a branch has written by this statement.
    ///
    /// Each assignment is checked alone. If none changes the before image, then all of them in sequence do not either.
    pub fn row_checks(&self, verb: Verb) -> Vec<RowCheck<'_>> {
        let Ok(table) = &self.table else { return Vec::new() };
        let fired = Firing::of(verb, self).by_undo.into_iter().flat_map(|event| self.fired_by_undo(event));
        let mut checks = Vec::from_iter(fired.flat_map(|trigger| self.confirmations(trigger)));

        // A trigger may treat an empty key as a missing one, and replace it. A stored row with that key could not be inserted
        // again, and would be mistaken for the row of an INSERT that has given that key.
        for trigger in self.analyzed_triggers() {
            let fires_in_undo_of_delete = verb == Verb::Delete && !trigger.skips_undo();
            let inserts = verb == Verb::Insert || fires_in_undo_of_delete;
            for NewAssignment { column, condition, effect, .. } in trigger.assignments() {
                if inserts && *effect == AssignmentEffect::FillsEmpty && trigger.only_fills_key(table, column)
                {
                    checks.push(RowCheck { trigger, column, condition: condition.clone() });
                }
            }
        }
        checks
    }
}

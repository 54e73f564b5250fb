//! The rules for a copy or a sum that MySQL triggers keep in an excluded table, which is one that is never locked or undone.
//!
//! Nothing restores such a table but the triggers that the undo fires. So they must take back what those of the write have done:
//!
//! | The write's trigger | The undo's trigger |
//! |---|---|
//! | Adds terms to a column | Subtracts the same terms in the same rows |
//! | Computes a column by a query | Computes it by the same query |
//! | Inserts the copy of a row, or deletes it by the row's key | Deletes it, or inserts it |
//! | Gives the copy the values of `NEW` | Is the same trigger, for which `NEW` has the old values |
//!
//! For example, these two triggers cancel each other, because the undo of an INSERT is a DELETE of the same row:
//!
//! ```text
//! AFTER INSERT: UPDATE totals SET n = n + NEW.qty WHERE id = NEW.parent
//! AFTER DELETE: UPDATE totals SET n = n - OLD.qty WHERE id = OLD.parent
//! ```
//!
//! A *term* is an expression in a trigger's statement. The *versions* of a row are `OLD` and `NEW`, and a *guard* is the
//! condition of an `IF` around the statement. An *obstacle* is the reason for refusing a write, as a text that can follow "it".
//!
//! `Fired` is one trigger as one write fires it, and its `Firing` lists the events of that write and of its undo. A `RowChange`
//! is one statement of a trigger on the copy. Its `Action` is the kind of statement, where `Overwrite` means a REPLACE or an
//! upsert. `Assigned` is the form of an item in its SET list: a `Sum` (`n = n + …`), a `Query`, or a `Value` from the row. Its
//! `values` are the row of an INSERT or REPLACE, each with its column's name, and its `condition` is its WHERE clause.

use super::Firing;
use super::{Fired, other_tables};
use crate::catalog::entry::Entry;
use crate::catalog::expressions::{Converts, Role, ZonedExpression};
use crate::catalog::trigger_definition::Trigger;
use atone_sql::{
    mysql::{
        analyze::{
            Verb,
            trigger::{Action, Assigned, RowChange, RowVersion, Term},
        },
        sql::identifier,
    },
    table::{ColumnDefault, ColumnKind, Table},
};
use std::collections::{BTreeMap, BTreeSet};

/// The obstacle, if this trigger maintains a copy that a rollback would not leave as it was. A table that the triggers only
/// append to is no such copy. The text also says what the operator can do about it.
pub(super) fn unrestored_copy(fired: &Fired<'_>) -> Option<String> {
    let Fired { trigger, entry, table, firing, .. } = fired;
    other_tables::maintained_copies(entry, table, trigger).find_map(|name| {
        // `by_write` is empty only for a cascade, which fires no trigger. The cascade's undo would fire the trigger, and take
        // back a change that was never made.
        if firing.by_write.is_empty() {
            return Some(format!(
                "maintains {name}, and a cascade fires no trigger. Write these rows before their parent, or set mode = \"xa\""
            ));
        }
        if fires_too_early(trigger, firing) {
            // A trigger that sets columns of `NEW` must stay a BEFORE trigger, so only its write can move.
            let way_out = if trigger.set_columns().is_empty() {
                "Run the statements of atone check --sql, which make it an AFTER trigger"
            } else {
                "Move that write to an AFTER trigger"
            };
            return Some(format!(
                "maintains {name} before its row is written, and so also for a row that is then skipped or changed. {way_out}, \
                 or set mode = \"xa\""
            ));
        }

        // For each event of the write, the triggers must cancel. The undo of a DELETE must also insert the same copy again.
        let copy = KeptTable { entry, table, name: &name };
        let why = firing.by_write.iter().find_map(|event| match copy.fixed_columns(*event) {
            Err(why) => Some(why),
            Ok(_) if *event == Verb::Delete => copy.lost_default(fired),
            Ok(_) => None,
        })?;
        Some(format!(
            "maintains {name}, which the undo would not leave as it was: {why}. Keep {name} in the application, or set mode = \"xa\""
        ))
    })
}

/// Whether a BEFORE trigger may see a row that is then skipped, or stored with other values. A row that is about to be deleted is
/// final, unless the DELETE has IGNORE. `relies_on_unique_values` is set for a write with IGNORE, and so stands for that here.
pub(super) fn fires_too_early(trigger: &Trigger, firing: &Firing) -> bool {
    let may_skip_delete = firing.relies_on_unique_values && firing.by_write == [Verb::Delete];
    trigger.source.as_ref().is_some_and(|source| source.fires_before())
        && (trigger.event != Verb::Delete || may_skip_delete)
}

impl Entry {
    /// The triggers that may convert a time to the session's zone for a copy, as in `SET day = DATE(NEW.paid)`. The undo must
    /// fire them in the writer's time zone. They are found by a search of the body's text, which may find too many.
    pub(crate) fn zoned_triggers(&self) -> Vec<ZonedExpression> {
        let Ok(table) = &self.table else { return Vec::new() };
        let zoned = |trigger: &Trigger| {
            let maintains_copy = other_tables::maintained_copies(self, table, trigger).next().is_some();
            if !maintains_copy {
                return None;
            }
            let body = trigger.source.as_ref()?.body.to_lowercase();
            let instants = table.columns.iter().filter(|column| column.kind == ColumnKind::Timestamp);
            let inputs = BTreeSet::from_iter(
                instants.map(|column| column.name.clone()).filter(|name| body.contains(&name.to_lowercase())),
            );

            // These two functions convert times that are in no TIMESTAMP column. Otherwise only the columns in `inputs` are
            // converted.
            let converts =
                if ["from_unixtime", "unix_timestamp"].iter().any(|function| body.contains(function)) {
                    Converts::AnyTime
                } else if inputs.is_empty() {
                    return None;
                } else {
                    Converts::TimestampColumns
                };

            // No query can evaluate a trigger, which `(NULL)` stands for.
            Some(ZonedExpression {
                name: identifier(&trigger.name),
                role: Role::Copied,
                sql: "(NULL)".to_owned(),
                inputs,
                converts,
            })
        };
        self.analyzed_triggers().iter().filter_map(zoned).collect()
    }

    /// The columns that an UPDATE must leave as they are, each after the name of the trigger that requires it. Such a trigger
    /// finds its row of a copy by only one version of the column, as in `WHERE id = NEW.parent`. After a change of `parent`, the
    /// undo would reach another row than the write.
    pub fn locating_columns(&self) -> Vec<(&str, String)> {
        let Ok(table) = &self.table else { return Vec::new() };
        let mut found = Vec::new();
        for trigger in self.fired_by_undo(Verb::Update) {
            for name in other_tables::maintained_copies(self, table, trigger) {
                // If `fixed_columns` fails, every UPDATE is refused before it runs, so no column needs to be listed.
                let columns = KeptTable { entry: self, table, name: &name }
                    .fixed_columns(Verb::Update)
                    .unwrap_or_default();
                found.extend(columns.into_iter().map(|column| (trigger.name.as_str(), column)));
            }
        }
        found
    }
}

/// One table that the triggers of `entry` maintain. `table` describes the triggers' own table, and `name` is the `schema.table`
/// of the copy.
struct KeptTable<'a> {
    entry: &'a Entry,
    table: &'a Table,
    name: &'a str,
}

/// An expression of the undo's trigger, in terms of the write's row. The undo's `OLD` is the write's `NEW`, and the reverse.
fn exchanged(term: &Term) -> Term {
    term.with_versions(|version| if version == RowVersion::Old { RowVersion::New } else { RowVersion::Old })
}

/// An expression with `OLD` replaced by `NEW`. It has the same value if the write has not changed its columns.
fn unified(term: &Term) -> Term {
    term.with_versions(|_| RowVersion::New)
}

/// The columns of `OLD` and `NEW` that an expression reads.
fn names(term: &Term) -> impl Iterator<Item = String> {
    term.columns().map(|(_, name)| name.clone())
}

/// All expressions of a trigger's statement: its values, its assignments, its condition and its guard.
fn terms_of(change: &RowChange) -> Vec<&Term> {
    let mut terms = Vec::from_iter(change.values.iter().map(|(_, value)| value));
    for (_, assigned) in &change.assignments {
        match assigned {
            Assigned::Sum(summands) => terms.extend(summands.iter().map(|(_, term)| term)),
            Assigned::Query(term) | Assigned::Value(term) => terms.push(term),
            Assigned::Unknown => {}
        }
    }
    terms.extend([&change.condition, &change.guard]);
    terms
}

impl KeptTable<'_> {
    /// The statements on this table in the triggers for one event.
    fn changes(&self, event: Verb) -> Vec<&RowChange> {
        let all = self
            .entry
            .analyzed_triggers()
            .iter()
            .filter(|trigger| trigger.event == event)
            .flat_map(Trigger::row_changes);
        all.filter(|change| other_tables::target(self.table, &change.table) == self.name).collect()
    }

    /// Checks that the undo of a write of this kind would restore the copy. Returns the columns that the write must not change
    /// for that, or the reason why the undo would not restore it.
    fn fixed_columns(&self, event: Verb) -> Result<BTreeSet<String>, String> {
        let done = self.changes(event);
        let undone = self.changes(match event {
            Verb::Insert => Verb::Delete,
            Verb::Update => Verb::Update,
            Verb::Delete => Verb::Insert,
        });
        let mut fixed = BTreeSet::new();
        for change in done.iter().chain(&undone) {
            self.check_form(change, event, &mut fixed)?;
        }
        // The undo computes a copy from its row again. That gives what it was only if the triggers have always kept it up to date.
        if event != Verb::Insert && self.copied_columns(Verb::Insert) != self.copied_columns(Verb::Update) {
            return Err("the triggers for INSERT and UPDATE do not copy the same columns".to_owned());
        }

        // First compare the changes exactly. If that fails for an UPDATE, compare them as if `OLD` and `NEW` were equal in the
        // conditions and guards. The columns in those must then not change.
        if !cancel(&done, &undone, event, Term::clone) {
            // `SET n = n - OLD.qty + NEW.qty WHERE id = NEW.parent` is taken back as long as the row keeps its parent.
            if event != Verb::Update || !cancel(&done, &undone, event, unified) {
                return Err(
                    "the triggers of the write and of its undo do not make opposite changes".to_owned()
                );
            }
            fixed.extend(done.iter().flat_map(|change| names(&change.condition).chain(names(&change.guard))));
        }
        Ok(fixed)
    }

    /// Fails unless a trigger's statement has a form that another can take back. Adds to `fixed` the columns that the write must
    /// not change for that.
    fn check_form(
        &self,
        change: &RowChange,
        event: Verb,
        fixed: &mut BTreeSet<String>,
    ) -> Result<(), String> {
        if change.is_variable() || change.action == Action::Unknown {
            return Err(
                "a write to it depends on more than the row, such as the time, a variable or a query"
                    .to_owned(),
            );
        }

        // Collect the values that it copies from the row. Sums and queries need no more checks here, because `cancel` compares
        // them.
        let mut copied = Vec::from_iter(change.values.iter().map(|(_, value)| value));
        for (column, assigned) in &change.assignments {
            match assigned {
                Assigned::Sum(_) | Assigned::Query(_) if change.action == Action::Update => {}

                // A value from the row is restored when the undo's UPDATE fires the same trigger. A REPLACE or upsert writes a
                // whole copy.
                Assigned::Value(value)
                    if (event == Verb::Update && value.columns().next().is_some())
                        || change.action == Action::Overwrite =>
                {
                    copied.push(value)
                }
                Assigned::Sum(_) => {
                    return Err("an upsert leaves the row that it has made for a sum".to_owned());
                }
                // Nothing would bring back the value that this overwrites, as with `SET changed = 1`.
                Assigned::Value(_) | Assigned::Query(_) | Assigned::Unknown => {
                    return Err(format!("its {column} loses its old value"));
                }
            }
        }

        // An UPDATE with only sums and queries copies nothing.
        if copied.is_empty() && change.action == Action::Update {
            return Ok(());
        }

        // A copy must belong to one row, and follow from that row's present values.
        let located_by = Vec::from_iter(
            change.values.iter().flat_map(|(_, value)| names(value)).chain(names(&change.condition)),
        );
        let key =
            self.key_among(&located_by).ok_or("its rows are not found by the key of the written row")?;

        // Apart from the key, a value of `OLD` would give the copy the undone value when the undo fires the trigger.
        let copied_columns = || copied.iter().flat_map(|value| value.columns());
        if copied_columns().any(|(version, name)| version == RowVersion::Old && !key.contains(name)) {
            return Err("it gets values of OLD".to_owned());
        }

        // A copy follows a new key only if it is found by the old one and is given the new one, as in
        // `SET id = NEW.id WHERE id = OLD.id`. Otherwise the key must not change. Neither must the columns of the guard, or the
        // statement might run in only one of the write and its undo.
        let follows_key = |column: &String| {
            change.condition.columns().any(|found| found == (RowVersion::Old, column))
                && copied_columns().any(|set| set == (RowVersion::New, column))
        };
        if event == Verb::Update && matches!(change.action, Action::Update | Action::Overwrite) {
            fixed.extend(
                key.iter().filter(|column| !follows_key(column)).cloned().chain(names(&change.guard)),
            );
        }
        Ok(())
    }

    /// The columns of the row, apart from its key, whose values the triggers of this event copy.
    fn copied_columns(&self, event: Verb) -> BTreeSet<String> {
        let mut columns = BTreeSet::new();
        for change in self.changes(event) {
            columns.extend(change.values.iter().flat_map(|(_, value)| names(value)));
            for (_, assigned) in &change.assignments {
                if let Assigned::Value(value) = assigned {
                    columns.extend(names(value));
                }
            }
        }
        columns.retain(|name| {
            self.table.key.parts.iter().all(|part| self.table.column(name) != Some(part.column))
        });
        columns
    }

    /// The columns of the first primary or unique key of the triggers' table whose columns are all in `columns`.
    fn key_among(&self, columns: &[String]) -> Option<Vec<String>> {
        for key in [&self.table.key].into_iter().chain(&self.table.uniques) {
            let key_columns = Vec::from_iter(
                key.parts.iter().map(|part| self.table.columns[part.column].name.to_lowercase()),
            );
            if !key_columns.is_empty() && key_columns.iter().all(|column| columns.contains(column)) {
                return Some(key_columns);
            }
        }
        None
    }

    /// Why the copy would get another value than it had, when the undo of a DELETE inserts the row again.
    fn lost_default(&self, fired: &Fired<'_>) -> Option<String> {
        // A trigger may give these columns a default when the undo inserts the row. The undo corrects them only afterwards.
        let defaults = self.entry.columns_with_trigger_default();
        for change in self.changes(Verb::Insert) {
            // The copy would get the trigger's default, and not the row's old value.
            if let Some(column) =
                terms_of(change).into_iter().flat_map(names).find(|column| defaults.contains(column))
            {
                return Some(format!("it would get the {column} that another trigger sets during the undo"));
            }

            // A column that the INSERT leaves out would get a new AUTO_INCREMENT value, or a newly computed default.
            let Some(Ok(copy)) = fired.context.tables.get(self.name).map(|entry| &entry.table) else {
                continue;
            };
            let is_given = |at| {
                other_tables::inserted_values(copy, change)
                    .any(|(name, value)| copy.column(name) == Some(at) && !value.calls(&["null", "default"]))
            };
            let is_made_anew = |at: usize| {
                let has_computed_default = matches!(copy.defaults.get(at), Some(Some(ColumnDefault::Expression(sql))) if sql.contains('('));
                copy.auto_increment == Some(at) || has_computed_default
            };
            let inserts_row = !change.values.is_empty();
            if inserts_row
                && let Some(at) = (0..copy.columns.len()).find(|at| is_made_anew(*at) && !is_given(*at))
            {
                return Some(format!("its {} would get a new default", copy.columns[at].name));
            }
        }
        None
    }
}

/// Whether the undo's changes cancel those of the write. `locate` is applied to the expressions that say which rows they reach.
/// It is `Term::clone` for an exact comparison, or `unified` to assume that the write leaves their columns alone.
fn cancel(done: &[&RowChange], undone: &[&RowChange], event: Verb, locate: fn(&Term) -> Term) -> bool {
    // For each guard, set of rows, column and term: how often the term is added in all. The changes cancel if all counts are
    // zero.
    //
    // `of_write` expresses a term by the write's row. In the header's example, the write counts +1 for `NEW.qty`. The undo's
    // `- OLD.qty` becomes `- NEW.qty`, and counts -1. A query has no sign, so it counts +1 in the write and -1 in the undo.
    let mut balance = BTreeMap::new();
    for (changes, of_write, direction) in
        [(done, Term::clone as fn(&Term) -> Term, 1), (undone, exchanged, -1)]
    {
        for change in changes {
            let mut add = |rows: &Term, column: &str, term: Term, count: i32| {
                let guard = locate(&of_write(&change.guard));
                let rows = locate(&of_write(rows));
                *balance.entry((guard, rows, column.to_owned(), term)).or_insert(0) += count;
            };

            // The number of rows in the copy counts as one more sum, under an empty column name. A REPLACE that an UPDATE fires
            // finds its row there already, and adds none.
            let copies = match change.action {
                Action::Overwrite if event == Verb::Update => 0,
                Action::Insert | Action::Overwrite => 1,
                Action::Delete => -1,
                Action::Update | Action::Unknown => 0,
            };
            add(&Term::default(), "", Term::default(), copies);
            for (column, assigned) in &change.assignments {
                match assigned {
                    Assigned::Sum(terms) => {
                        for (sign, term) in terms {
                            add(&change.condition, column, of_write(term), *sign);
                        }
                    }
                    Assigned::Query(query) => {
                        add(&change.condition, column, locate(&of_write(query)), direction)
                    }
                    Assigned::Value(_) | Assigned::Unknown => {}
                }
            }
        }
    }
    balance.values().all(|count| *count == 0)
}

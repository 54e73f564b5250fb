//! The rules for the row that a trigger appends to a history.
//!
//! The write shows only that the history accepts the row for the write. The undo fires the trigger with other values, and is blocked if
//! the history rejects those. So each value must have a listed form, and its column must hold every result of that form.
//!
//! An *excluded* table is one that Atone never locks or undoes (`exclude_tables`). A *history* is such a table to which a MySQL
//! trigger only appends, such as an audit log. An *obstacle* is the reason for refusing a write, as a text that can follow "it".
//!
//! These are the listed forms, which `Computation` names:
//!
//! | form | example | the history's column must hold |
//! |---|---|---|
//! | `Chosen` | `IFNULL(OLD.note, '')` | every column and constant that it may choose |
//! | `Joined` | `CONCAT('was ', OLD.note)` | the longest text of all its columns, plus the other characters |
//! | `Difference` | `NEW.n - OLD.n` | every difference of two values, which may be negative |
//!
//! A *copy* is an excluded table whose rows triggers also update or delete. It has rules of its own (`super::copies`).

use super::{Fired, other_tables};
use crate::{Entry, catalog::column_limits::ColumnLimits};
use atone_sql::mysql::{
    analyze::trigger::{Action, Choice, Computation, SESSION_TEXT_LENGTH, Term},
    sql::identifier,
};

/// The most characters that a JSON function or QUOTE writes for one character, as in `\u0001`.
const ESCAPED: u64 = 6;

/// The obstacle, if a history may reject the row that the undo appends. `fired` has the trigger, the written table, and in its
/// `context` the catalog entries of the tables that the trigger writes.
pub(super) fn rejected_value(fired: &Fired<'_>) -> Option<String> {
    let Fired { trigger, entry, table, context, .. } = fired;
    trigger.row_changes().iter().find_map(|insert| {
        let name = other_tables::target(table, &insert.table);
        // A copy has held the old value already, so it will accept that again.
        if other_tables::maintained_copies(entry, table, trigger).any(|copy| copy == name) {
            return None;
        }
        let history = context.tables.get(&*name)?;

        // The INSERT is not of one row with a list of values, so its values cannot be checked.
        if insert.action == Action::Unknown {
            return Some(format!(
                "inserts a query's result or several rows into {name}, which may reject them in the undo"
            ));
        }

        // The `guard` has the IF conditions around the INSERT. Choosing and joining values cannot fail, but arithmetic can overflow.
        if !matches!(insert.guard.computation(), Computation::Chosen(_) | Computation::Joined(..)) {
            return Some(format!("inserts into {name} under a condition that may fail in the undo"));
        }
        let Ok(described) = &history.table else {
            return Some(format!("inserts into {name}, whose columns are not known"));
        };
        let mut values = other_tables::inserted_values(described, insert);
        let (column, _) =
            values.find(|(column, value)| !accepts(history, &column.to_lowercase(), value, entry))?;
        Some(format!("inserts into {name}, whose column {column} may reject its value in the undo"))
    })
}

/// Whether a column of the history accepts this value for every row of `source`.
fn accepts(history: &Entry, column: &str, value: &Term, source: &Entry) -> bool {
    let limits_of =
        |names: &[&String]| names.iter().map(|name| source.column_limits(name)).collect::<Option<Vec<_>>>();
    let Some(target) = history.column_limits(column) else { return false };

    // Find the columns that the value is computed from. A value that reads no column is the same as in the write.
    let computation = value.computation();
    let names = match &computation {
        Computation::Unlisted => return false,
        Computation::Chosen(names) | Computation::Joined(names, _) => &names[..],
        Computation::Difference(name) => std::slice::from_ref(name),
    };
    if value.columns().next().is_none() {
        return true;
    }

    // The history's column must hold every result, including NULL, and have no constraint.
    let Some(sources) = limits_of(names) else { return false };
    let is_nullable = |name: &str| source.column_limits(name).is_none_or(ColumnLimits::is_nullable);
    let rejects_null = !target.is_nullable() && value.may_be_null(&is_nullable);
    let holds = match computation {
        Computation::Chosen(_) => value.choices().iter().all(|choice| holds_choice(target, choice, source)),
        Computation::Difference(_) => sources.iter().all(|one| target.holds_differences_of(one)),
        Computation::Joined(..) if target.is_json() => value.calls(&["json_object", "json_array"]),
        // `others` is the number of characters that do not come from columns.
        Computation::Joined(_, others) => {
            let values: u64 = sources.iter().map(|one| one.text_length().unwrap_or(u32::MAX.into())).sum();
            let growth = if value.uses(&["quote", "json_object", "json_array"]) { ESCAPED } else { 1 };
            target.holds_text(others as u64 + values * growth, sources.iter().copied())
        }
        Computation::Unlisted => false,
    };
    holds && !rejects_null && !is_constrained(history, column, value)
}

/// Whether a column of the history holds one of the values that an expression on a row of `source` may choose.
fn holds_choice(target: &ColumnLimits, choice: &Choice<'_>, source: &Entry) -> bool {
    match choice {
        Choice::Column(name) => {
            source.column_limits(name).is_some_and(|column| target.holds_values_of(column))
        }
        Choice::Number(number) => target.holds_number(*number),
        Choice::Text(text) => target.holds_string(text),
        Choice::Clock => target.holds_current_time(),
        Choice::SessionText => target.holds_text(SESSION_TEXT_LENGTH as u64, [].into_iter()),
        Choice::Unlisted => false,
    }
}

/// Whether a CHECK, a generated column, a foreign key or the partitions of the history read this column.
fn is_constrained(history: &Entry, column: &str, value: &Term) -> bool {
    // MariaDB's JSON type is a LONGTEXT with `CHECK (json_valid(…))`. That CHECK is ignored for a value that a JSON function
    // builds. It is also ignored for a `Chosen` value, such as `OLD.payload`, which is assumed to be JSON already.
    let is_document =
        value.calls(&["json_object", "json_array"]) || matches!(value.computation(), Computation::Chosen(_));
    let definition = history.create_statement().to_lowercase();

    // Search the output of SHOW CREATE TABLE. Each rule is the rest of the line after one of these phrases.
    [" check (", " as (", "foreign key (", "partition by "].iter().any(|start| {
        let rules =
            definition.split(start).skip(1).filter(|rule| !(is_document && rule.starts_with("json_valid(")));
        rules.flat_map(|rule| rule.lines().next()).any(|rule| {
            // The columns of partitions may have no quotes.
            rule.contains(&identifier(column)) || start.starts_with("partition") && rule.contains(column)
        })
    })
}

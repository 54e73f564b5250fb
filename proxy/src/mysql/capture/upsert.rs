//! Finds the rows that a local upsert may have written: those that now have one of the unique values that it
//! gave.
//!
//! A conflicting row had such a value and keeps it, unless the upsert assigns that column. The server may
//! store another value than was given, so the caller checks that every value finds a row.

use super::{
    keys::Text,
    plan::{KeyGiven, MAX_KEYS, Plan, Planner},
};
use crate::wire::mysql::params::Param;
use atone_undo_log::{
    mysql::{
        analyze::{Conflict, assigned_on_conflict},
        capture,
    },
    table::{Key, Table},
};

impl Planner<'_> {
    /// The queries for those rows, and how many rows they must return in total. `None`: the rows cannot be identified.
    pub fn upserted(&self, sql: &str, plan: &Plan, params: &[Param]) -> Option<(Vec<String>, usize)> {
        let table = plan.entry.table.as_ref().ok().filter(|table| table.derived.is_empty())?;
        let on_conflict = assigned_on_conflict(sql, self.settings.mode, &plan.write);
        let assigned = |key: &Key, given: bool| {
            let mut names = key.parts.iter().map(|part| table.columns[part.column].name.to_lowercase());
            names.any(|name| on_conflict.contains(&(name, given)))
        };
        // A row may lose a locked or referenced value, unless that is the value it conflicts on.
        let loses = plan.write.conflict == Conflict::Replace
            || table.referenced.iter().chain([&table.key]).any(|key| assigned(key, true));
        let met_by_it =
            table.uniques.is_empty() && table.referenced.iter().all(|key| key.parts == table.key.parts);
        let uniques = || table.uniques.iter().chain([&table.key]);
        if loses && !(met_by_it && plan.entry.cascades.is_empty())
            || uniques().chain(&table.referenced).any(|key| assigned(key, false))
        {
            return None;
        }
        let text = Text { sql, write: &plan.write, params, literals: &plan.params };
        let (mut queries, mut expected) = (Vec::new(), 0);
        for key in uniques() {
            let (rows, _) = self.inserted(&Table { key: key.clone(), ..table.clone() }, &text).ok()?;
            // A generated number never conflicts.
            if rows.iter().all(|row| row.contains(&KeyGiven::Generated)) {
                continue;
            }
            let literal = |given| if let KeyGiven::Literal(literal) = given { Some(literal) } else { None };
            let rows = rows.into_iter().map(|row| row.into_iter().map(literal).collect());
            let rows: Vec<Vec<String>> = rows.collect::<Option<_>>()?;
            expected += rows.len();
            // INSERT IGNORE takes shared locks on conflicting rows. Two sessions that upgraded them would
            // deadlock.
            let shared =
                |query: &String| format!("{}LOCK IN SHARE MODE", query.trim_end_matches("FOR UPDATE"));
            queries.extend(capture::image_by(table, key, &rows).iter().map(shared));
        }
        let fit = queries.iter().all(|query| query.len() + 1024 <= self.settings.max_allowed_packet);
        (fit && (1..=MAX_KEYS).contains(&expected)).then_some((queries, expected))
    }
}

//! Derives a local write's write-set entries from the queries around it and from its OK packet.

use super::{
    trailing::Trailing,
    write_set::{WriteEntry, described},
};
use crate::{
    isolation::locks::{Locks, lock_key},
    mysql::{
        QueryResult, ServerConnection, Settings,
        capture::{auto_increment, computed_keys::resolved_keys, plan::Plan},
        connection::updated_rows,
    },
    wire::mysql::reply::OkPacket,
};
use atone_undo_log::{
    mysql::{analyze::Verb, capture},
    table::{Captured, Table},
};
use std::collections::BTreeMap;

/// The most keys kept per statement. With more rows the whole table is checked.
pub const ROWS: usize = 10_000;

/// The results of the queries around a write.
pub struct Seen {
    /// The values of its key expressions.
    pub key_queries: Vec<QueryResult>,
    /// The rows that matched before it ran.
    pub image: Option<QueryResult>,
    /// The results of the queries after it.
    pub behind: Option<Trailing>,
}

/// The entries for one write.
pub fn write_entries(
    server: &ServerConnection,
    plan: &Plan,
    settings: &Settings,
    ok: &OkPacket,
    seen: Seen,
) -> Vec<WriteEntry> {
    let entries = match plan.write.verb {
        Verb::Insert => inserted(plan, settings, ok, seen),
        Verb::Delete => met(plan, ok.affected, seen),
        Verb::Update => met(plan, updated_rows(server, ok), seen),
    };
    entries.unwrap_or_else(|| vec![WriteEntry::table(&plan.entry, plan.write.verb)])
}

/// The entries for a write that can match only the row of `write_entry`.
pub fn entry_of_one_row(
    server: &ServerConnection,
    plan: &Plan,
    ok: &OkPacket,
    write_entry: WriteEntry,
) -> Vec<WriteEntry> {
    let written = if plan.write.verb == Verb::Update { updated_rows(server, ok) } else { ok.affected };
    match written {
        0 => Vec::new(),
        1 => vec![write_entry],
        _ => vec![WriteEntry::table(&plan.entry, plan.write.verb)],
    }
}

/// The entries for an INSERT. `None`: its rows cannot be identified.
fn inserted(plan: &Plan, settings: &Settings, ok: &OkPacket, seen: Seen) -> Option<Vec<WriteEntry>> {
    let (table, entry) = (described(&plan.entry)?, plan.entry.clone());
    let found = seen.behind.and_then(|behind| read_behind(table, behind));
    if let Some(rows) = found.filter(|rows| rows.len() as u64 == ok.affected) {
        return Some(vec![WriteEntry::Rows {
            entry,
            rows,
            linked: true,
            again: false,
            predicted: Vec::new(),
        }]);
    }
    let keys = resolved_keys(plan, table, seen.key_queries).ok()?;
    let step = settings.auto_increment_increment;
    let number = |at: u64| ok.last_insert_id.saturating_add(step.saturating_mul(at)).to_string();
    if auto_increment::mixes(&keys) || ok.affected != keys.len() as u64 {
        return None;
    }
    let keys = auto_increment::numbered(keys, (0..).map(number))?;
    let surely = ok.warnings == 0 && table.has_only_its_key();
    let lock = |key: &Vec<String>| Some(lock_key(&entry.name, &capture::key_of_numbers(table, key)?));
    let exclusive = keys.iter().map(lock).collect::<Option<_>>().filter(|_| surely);
    Some(vec![match exclusive {
        Some(exclusive) => WriteEntry::Keys(Locks { exclusive, ..Locks::default() }),
        None => WriteEntry::Inserted { entry, keys },
    }])
}

/// The entries for an UPDATE or DELETE of `written` rows. `None`: they cannot be identified.
fn met(plan: &Plan, written: u64, seen: Seen) -> Option<Vec<WriteEntry>> {
    let (table, entry) = (described(&plan.entry)?, plan.entry.clone());
    let Some(QueryResult::Rows(images)) = seen.image else { return None };
    if written == 0 {
        return Some(Vec::new());
    }
    if written != images.len() as u64 || images.len() > ROWS {
        return None;
    }
    let width = capture::widths_of_keys(table);
    let (mut rows, mut predicted) = (Vec::with_capacity(images.len()), Vec::new());
    for mut row in images {
        let computed = row.split_off(width.min(row.len()));
        let row = capture::decode(table, row)?;
        if plan.key_change.as_ref().is_some_and(|change| !change.keeps(table, &row.row, &computed)) {
            return None;
        }
        rows.push(row);
        if plan.predicts_keys {
            predicted.push(computed);
        }
    }
    let (deletes, assigned) = (plan.write.verb == Verb::Delete, &plan.write.assigned);
    let linked = deletes || table.assigns_references(assigned);
    let again = !deletes && (linked || table.assigns_unique(assigned));
    let now = seen.behind.filter(|_| again).and_then(|behind| read_behind(table, behind));
    Some(vec![match now.and_then(|now| as_left(&rows, now)) {
        Some(now) => WriteEntry::Keys(changed(&entry.name, &rows, &now)),
        None => WriteEntry::Rows { entry, rows, linked, again, predicted },
    }])
}

/// The current state of `rows` in the same order, if all of them are in `found`.
fn as_left(rows: &[Captured], found: Vec<Captured>) -> Option<Vec<Captured>> {
    let mut found: BTreeMap<Vec<u8>, Captured> =
        found.into_iter().map(|row| (row.key.bytes.clone(), row)).collect();
    rows.iter().map(|row| found.remove(&row.key.bytes)).collect()
}

/// The locks of updated rows, before and after.
pub fn changed(table: &str, before: &[Captured], now: &[Captured]) -> Locks {
    let mut locks = Locks::default();
    for (was, now) in before.iter().zip(now) {
        locks.row(table, was);
        locks.row(table, now);
        locks.changed(table, Some(was), Some(now));
    }
    locks
}

/// Decodes the rows read after a statement.
fn read_behind(table: &Table, behind: Trailing) -> Option<Vec<Captured>> {
    let mut found = Vec::new();
    for result in behind.results {
        let QueryResult::Rows(rows) = result else { return None };
        for row in rows {
            found.push(capture::decode(table, row)?);
        }
    }
    Some(found)
}

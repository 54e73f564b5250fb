//! Derives a local write's write-set entries from the queries around it and from its OK packet.
//!
//! The *write set* lists what the open local transaction has written, so that its keys can be checked for global locks before the
//! commit (`super::check`). A write whose rows cannot be identified gets an entry for its whole table.
//!
//! `Seen` has the results of those queries: the values of an INSERT's key expressions (`key_queries`), the distance between
//! generated keys (`step`), the rows that matched before the write (`image`), and the rows that were read after it (`behind`).
//! The `RunPlan` has the statement's analysis with this run's values. The header of `super::check` lists the kinds of entry.

use crate::{
    capture::{Seen, Trailing, resolved_keys},
    isolation::trace_of_update,
    link::{QueryResult, ServerConnection},
    plan::{MAX_LOCAL_KEYS, RunPlan, auto_increment},
    transaction::{Trace, WriteEntry},
};
use atone_proxy_io::wire::mysql::reply::OkPacket;
use atone_proxy_isolation::locks::{Locks, lock_key};
use atone_sql::{
    mysql::analyze::Verb,
    table::{Captured, Datum, Table},
};
use atone_undo_log::images::mysql as mysql_images;
use std::collections::BTreeMap;

/// The entries for one write that has succeeded with the packet `ok`.
pub(crate) fn write_entries(
    server: &ServerConnection,
    plan: &RunPlan,
    ok: &OkPacket,
    seen: Seen,
) -> Vec<WriteEntry> {
    let entries = match plan.write.verb {
        // The proxy's queries use literals in place of the client's values. Unless the form of the values proves otherwise
        // (`has_proven_values`), those might find other rows than the write did.
        _ if !plan.has_proven_values => None,
        Verb::Insert => inserted(plan, ok, seen),
        Verb::Delete => matched(plan, ok.affected, seen),
        Verb::Update => matched(plan, server.updated_rows(ok), seen),
    };

    // The entry for a whole table needs the write's *trace*: whether it has changed each of its rows, or has only locked some.
    let trace = if plan.write.verb == Verb::Update { trace_of_update(ok) } else { Trace::Changes };
    entries.unwrap_or_else(|| vec![WriteEntry::table(&plan.entry, trace)])
}

/// The entry for a statement that names one row by an integer key, provided that the row exists. `None`: the row must be read
/// first.
///
/// If an UPDATE assigns no key, unique column or foreign key (`keeps_links`), only the row's key must be free. The lock keys of
/// its unique values need no check. A global transaction that has locked such a value has locked the row too, unless a local
/// write has given the row that value. Such a write has had its own check.
pub(crate) fn entry_by_key(plan: &RunPlan) -> Option<WriteEntry> {
    let named = plan.named.as_ref()?;
    let table = plan.table()?;

    // `named` has the key's literals from the WHERE clause. Only plain digits for integer columns give a lock key without a
    // query.
    let mut keys = mysql_images::key_of_numbers(table, named).map(|key| vec![key]);
    match plan.write.verb {
        Verb::Update if plan.keeps_links() => {}
        // A DELETE also removes the values by which foreign keys may reference the row, and those have lock keys too.
        Verb::Delete => keys.as_mut()?.extend(mysql_images::referenced_by_numbers(table, named)?),
        Verb::Update | Verb::Insert => return None,
    }
    let exclusive = keys?.iter().map(|key| lock_key(&plan.entry.name, key)).collect();
    Some(WriteEntry::Keys(Locks { exclusive, ..Locks::default() }))
}

/// The entries for an INSERT. `None`: its rows cannot be identified.
fn inserted(plan: &RunPlan, ok: &OkPacket, seen: Seen) -> Option<Vec<WriteEntry>> {
    let table = plan.table()?;
    let entry = plan.entry.clone();

    // The best source is the rows themselves, if they were read behind the write.
    let found = seen.behind.and_then(|behind| read_behind(table, behind));
    if let Some(rows) = found.filter(|rows| rows.len() as u64 == ok.affected) {
        // The values of their foreign keys are checked too (`linked`), and the rows need not be read `again`.
        return Some(vec![WriteEntry::Rows { entry, rows, linked: true, again: false }]);
    }

    // Otherwise compute their primary keys. The rows must still be read, unless integer keys are all that needs a check.
    let keys = resolved_keys(plan, table, seen.key_queries).ok()?;
    let step = if plan.needs_step() { seen.step? } else { 0 };

    // `last_insert_id` is the first generated key, and the others follow at the distance `step`. That holds only if all rows or
    // none have a generated key, and if each row was inserted.
    let number = |at: u64| ok.last_insert_id.saturating_add(step.saturating_mul(at)).to_string();
    if auto_increment::mixes(&keys) || ok.affected != keys.len() as u64 {
        return None;
    }
    let keys = auto_increment::numbered(keys, (0..).map(number))?;

    // The keys are the lock keys only if the table has no other unique or foreign key. After a warning, the server may have
    // stored another key than the given one.
    let keys_suffice = ok.warnings == 0 && table.has_only_its_key();
    let lock = |key: &Vec<String>| Some(lock_key(&entry.name, &mysql_images::key_of_numbers(table, key)?));
    let exclusive = keys.iter().map(lock).collect::<Option<_>>().filter(|_| keys_suffice);
    Some(vec![match exclusive {
        Some(exclusive) => WriteEntry::Keys(Locks { exclusive, ..Locks::default() }),
        None => WriteEntry::Inserted { entry, keys },
    }])
}

/// The entries for an UPDATE or DELETE of `written` rows. `None`: they cannot be identified.
fn matched(plan: &RunPlan, written: u64, seen: Seen) -> Option<Vec<WriteEntry>> {
    let table = plan.table()?;
    let entry = plan.entry.clone();

    // The caller has removed the image query from the plan if `entry_by_key` gives the entry. It applies only if the row existed.
    if plan.image.is_none() && written <= 1 {
        let by_key = entry_by_key(plan)?;
        return Some(if written == 1 { vec![by_key] } else { Vec::new() });
    }

    // The rows that were read before the write are its own only if the counts agree, and if they have kept their keys.
    let Some(QueryResult::Rows(images)) = seen.image else { return None };
    if written == 0 {
        return Some(Vec::new());
    }
    if written != images.len() as u64 || images.len() > MAX_LOCAL_KEYS {
        return None;
    }

    // If the UPDATE assigns key columns, the image query has the computed new values behind each row's own columns, of which
    // there are `width`. `keeps` says that the key stays the same.
    let width = mysql_images::widths_of_keys(table);
    let mut rows = Vec::with_capacity(images.len());
    for mut row in images {
        let computed = row.split_off(width.min(row.len()));
        let row = mysql_images::decode(table, row)?;
        if plan.key_change.as_ref().is_some_and(|change| !change.keeps(table, &row.row, &computed)) {
            return None;
        }
        rows.push(row);
    }

    // `linked` says that foreign key values may have changed. `again` says that the new values must be read. If the query behind
    // the write has read them all, the lock keys are complete. Otherwise the check reads them.
    let deletes = plan.write.verb == Verb::Delete;
    let assigned = &plan.write.assigned;
    let linked = deletes || table.assigns_references(assigned);
    let again = !deletes && (linked || table.assigns_unique(assigned));
    let now = seen.behind.filter(|_| again).and_then(|behind| read_behind(table, behind));
    Some(vec![match now.and_then(|now| as_left(&rows, now)) {
        Some(now) => WriteEntry::Keys(changed(&entry.name, &rows, &now)),
        None => WriteEntry::Rows { entry, rows, linked, again },
    }])
}

/// The current state of `rows` in the same order, if all of them are in `found`.
fn as_left(rows: &[Captured], found: Vec<Captured>) -> Option<Vec<Captured>> {
    let mut found: BTreeMap<Datum, Captured> =
        found.into_iter().map(|row| (row.key.bytes.clone(), row)).collect();
    rows.iter().map(|row| found.remove(&row.key.bytes)).collect()
}

/// The lock keys of updated rows: the row keys and unique values of both versions, and the foreign key values that differ between
/// them.
fn changed(table: &str, before: &[Captured], now: &[Captured]) -> Locks {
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
            found.push(mysql_images::decode(table, row)?);
        }
    }
    Some(found)
}

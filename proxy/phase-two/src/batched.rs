//! The undo of a small branch in four round trips. The first tries the guard and reads the undo record. The second locks and
//! reads the rows. The third runs the reverse statements, or *steps*, and reads the rows again. The fourth commits. This file has
//! the second and the third.
//!
//! It uses cached table definitions and the recorded order of changes. If anything is not as expected, the undo starts
//! again step by step, which can reorder steps and say why it is blocked.
//!
//! The *guard* is the insert into the undo table that finds out whether the branch has committed locally (`guard`). An `Entry` is
//! a table's definition in the catalog cache.
//!
//! In these functions, `at` is the index of a table in the record. `planted` turns on a deliberate bug, and is true only in test
//! builds. Of the `Signer`, only the xid and the branch id are used here.

use super::rows::{keeps_columns, keeps_keys, keys_of, place_rows};
use atone_protocol::planted::{Bug, planted};
use atone_proxy_database::Signer;
use atone_proxy_database::{Backend, BackendError, DeclaredCounters, Entry, KeyedRows, Locked, Needed, Tx};
use atone_sql::table::{Captured, Row};
use atone_undo_log::{
    record::{Shape, UndoRecord},
    reverse::{Verdict, as_found, reverse, statements},
};
use std::sync::Arc;

/// The most changes of a branch that is undone here. A larger one gains more from the stepwise undo, which merges similar steps
/// into one statement.
const MAX_CHANGES: usize = 32;
/// The most bytes in all before images of a branch that is undone here.
const MAX_BYTES: usize = 128 << 10;

/// The entries of the record's tables. `None` if the record needs the stepwise undo.
pub(crate) async fn entries(backend: &Backend, record: &UndoRecord) -> Option<Vec<Arc<Entry>>> {
    let bytes: usize = record.changes.iter().filter_map(|change| change.before.as_ref()).map(Row::size).sum();

    // Large branches, large objects and *orphans* need the stepwise undo. An orphan is a row whose parent was missing already
    // before the branch.
    let is_small = (1..=MAX_CHANGES).contains(&record.changes.len()) && bytes <= MAX_BYTES;
    if !is_small || !record.orphans.is_empty() || !record.large_objects.is_empty() {
        return None;
    }
    let mut entries = Vec::new();
    for (at, shape) in record.tables.iter().enumerate() {
        let entry = backend.entry_for_batched_undo(&shape.schema, &shape.name).await.ok()??;
        let table = entry.restorable().ok()?;

        // The stepwise undo is needed to verify values that depend on the session, to count the rows of a table without a key, to
        // adapt the record to an altered table, and to keep a step from cascading to other rows. No step cascades if the branch
        // has only updated rows, and has changed no referenced value (`keeps_keys`).
        let is_altered = || Shape::of(table) != **shape;
        let may_cascade = || !entry.cascades.is_empty() && !keeps_keys(record, at, table);
        if entry.depends_on_session() || table.is_keyless() || is_altered() || may_cascade() {
            return None;
        }
        entries.push(entry);
    }

    // Only the stepwise undo checks the keys that the server leaves unchecked while triggers are suppressed.
    let suppresses_triggers = entries.iter().any(|entry| entry.has_suppressed_triggers());
    if suppresses_triggers
        && entries.iter().enumerate().any(|(at, entry)| needs_trigger_checks(record, at, entry))
    {
        return None;
    }
    Some(entries)
}

/// Whether the undo of a table may violate a foreign key or a deferrable key. PostgreSQL checks those by triggers, so it does not
/// check them while triggers are suppressed.
fn needs_trigger_checks(record: &UndoRecord, at: usize, entry: &Entry) -> bool {
    // Without the list of the table's foreign keys, any may be violated.
    let (Some(keys), Ok(table)) = (&entry.suppressible_foreign_keys, &entry.table) else { return true };
    if entry.has_deferrable_keys() {
        return true;
    }

    // Collect this table's columns in the foreign keys from it and to it. The undo is safe if the branch has changed none.
    let referencing = keys.parents.iter().flat_map(|key| &key.columns).map(|(own, _)| own);
    let referenced = keys.children.iter().flat_map(|key| &key.columns).map(|(_, own)| own);
    let stored = |name: &String| table.columns.iter().position(|column| column.name == *name);
    match referencing.chain(referenced).map(stored).collect::<Option<Vec<_>>>() {
        Some(columns) => !columns.is_empty() && !keeps_columns(record, at, &columns),
        // One of them is a generated column. An image does not show whether that has changed.
        None => true,
    }
}

/// Restores the rows and marks the record undone. After `false`, the transaction must be rolled back, and the undo starts again
/// step by step. An error of the server also gives `false`, except PostgreSQL's lock timeout. `entries` is what the function
/// `entries` has returned for this record.
pub(crate) async fn undo(
    tx: &mut Tx,
    signer: Signer<'_>,
    record: UndoRecord,
    entries: &[Arc<Entry>],
    counters: &DeclaredCounters,
) -> Result<bool, BackendError> {
    match attempt(tx, signer, record, entries, counters).await {
        // After a lock timeout, the stepwise undo would only wait for the same lock again. So that error ends the task, which the
        // coordinator retries later.
        Err(error) if error.refusal().is_some() || (error.is_server_error() && !error.is_lock_wait()) => {
            Ok(false)
        }
        result => result,
    }
}

/// Locks, restores and verifies the rows. Returns false if anything is not as the record says.
async fn attempt(
    tx: &mut Tx,
    signer: Signer<'_>,
    mut record: UndoRecord,
    entries: &[Arc<Entry>],
    counters: &DeclaredCounters,
) -> Result<bool, BackendError> {
    let tables = Vec::from_iter(entries.iter().flat_map(|entry| entry.table.clone()));
    let wanted = Vec::from_iter(entries.iter().zip(&tables).enumerate().map(|(at, (entry, table))| {
        KeyedRows { entry, table, keys: keys_of(&record, at), keeps_keys: keeps_keys(&record, at, table) }
    }));

    // Lock the rows. The steps of a counter depend on its current value, so its rows must be read first. Otherwise the backend
    // may lock only the tables. The plan then assumes that the rows still equal their after images, which is checked below.
    // `declared` gives a table's counters, ignored columns and version columns.
    let declared = |at: usize| counters.for_undo(&entries[at]);
    let needed = if record.needs_rebase(declared) { Needed::Rows } else { Needed::Tables };
    let locked = tx.lock_rows(&wanted, needed).await?;
    let is_assumed = matches!(locked, Locked::Tables);
    let current = match locked {
        Locked::Rows(rows) => in_order(&record, Some(rows)),
        Locked::Tables => Some(record.rows.iter().map(|row| row.after.clone()).collect()),
        Locked::Mismatch => None,
    };
    let Some(current) = current else { return Ok(false) };

    // Plan the steps. Others may have added to the same counter columns, so `rebase` first rewrites the images as if this branch
    // had come last. If the branch took a counter from 50 to 49 and it is 45 now, the images become 46 and 45. So the undo
    // subtracts what the branch has added. With the planted bug, it would write 50 instead.
    if planted(Bug::CounterRestoresImage) {
        record = as_found(&record, &current);
    }
    if record.rebase(&current, declared).is_err() {
        return Ok(false);
    }

    // Any other verdict is a dirty write or a damaged record, which the stepwise undo reports.
    let Verdict::Undo(steps) = reverse(&record, &tables, &current) else { return Ok(false) };
    let Ok(steps) = statements(&record, &tables, &steps) else { return Ok(false) };

    // Run the steps, and mark the record as undone. The same round trip returns the rows as they are afterwards. If the rows were
    // only assumed, it also returns them as they were just before, and those must be the assumed ones.
    let taken = tx.take_all(&steps, (signer.xid, signer.branch), &wanted).await?;
    if is_assumed && in_order(&record, taken.before).as_ref() != Some(&current) {
        return Ok(false);
    }

    // Each row must now equal its *first image*, which is its state before the branch.
    let restored = in_order(&record, taken.after);
    Ok(restored.is_some_and(|rows| rows.iter().map(Option::as_ref).eq(record.first_images())))
}

/// The rows in the record's order, given those that were found in each table. `None` if one cannot be placed.
fn in_order(record: &UndoRecord, found: Option<Vec<Vec<Captured>>>) -> Option<Vec<Option<Row>>> {
    let mut rows = vec![None; record.rows.len()];
    for (at, read) in found?.into_iter().enumerate() {
        if !place_rows(record, at, read, &mut rows) {
            return None;
        }
    }
    Some(rows)
}

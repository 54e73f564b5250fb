//! The undo of a small branch in four round trips: guard and record; lock and read; reverse and verify; commit. As a table's
//! owner on PostgreSQL, it takes three more.
//!
//! It uses cached table definitions and the recorded order of changes. If anything is not as expected, the undo starts
//! again step by step, which can reorder steps and say why it is blocked.

use super::rows::{keeps_keys, keys_of, place_rows};
use atone_protocol::planted::{Bug, planted};
use atone_proxy_database::Signer;
use atone_proxy_database::{Backend, BackendError, DeclaredCounters, Entry, KeyedRows, Tx};
use atone_sql::table::{Captured, Row};
use atone_undo_log::{
    record::{Shape, UndoRecord},
    reverse::{Verdict, as_found, reverse},
};
use std::sync::Arc;

/// Larger branches gain more from merged statements.
const MAX_CHANGES: usize = 32;
const MAX_BYTES: usize = 128 << 10;

/// The entries of the record's tables, if it can be undone in batches.
pub(crate) async fn entries(backend: &Backend, record: &UndoRecord) -> Option<Vec<Arc<Entry>>> {
    let bytes: usize = record.changes.iter().filter_map(|change| change.before.as_ref()).map(Row::size).sum();
    if !(1..=MAX_CHANGES).contains(&record.changes.len())
        || bytes > MAX_BYTES
        || !record.orphans.is_empty()
        || !record.large_objects.is_empty()
    {
        return None;
    }
    let mut entries = Vec::new();
    for (at, shape) in record.tables.iter().enumerate() {
        let entry = backend.entry_for_batched_undo(&shape.schema, &shape.name).await.ok()??;
        let table = entry.restorable().ok()?;
        if entry.has_suppressed_triggers()
            || entry.depends_on_session()
            || table.is_keyless()
            || Shape::of(table) != **shape
            || !(entry.cascades.is_empty() || keeps_keys(record, at, table))
        {
            return None;
        }
        entries.push(entry);
    }
    Some(entries)
}

/// Restores the rows and marks the record undone. After `false`, the transaction must be rolled back.
pub(crate) async fn undo(
    tx: &mut Tx,
    signer: Signer<'_>,
    record: UndoRecord,
    (entries, counters): (&[Arc<Entry>], &DeclaredCounters),
) -> Result<bool, BackendError> {
    match attempt(tx, signer, record, (entries, counters)).await {
        Err(error) if error.refusal().is_some() || (error.is_server_error() && !error.is_lock_wait()) => {
            Ok(false)
        }
        result => result,
    }
}

async fn attempt(
    tx: &mut Tx,
    signer: Signer<'_>,
    mut record: UndoRecord,
    (entries, counters): (&[Arc<Entry>], &DeclaredCounters),
) -> Result<bool, BackendError> {
    let tables = Vec::from_iter(entries.iter().flat_map(|entry| entry.table.clone()));
    let wanted = Vec::from_iter(entries.iter().zip(&tables).enumerate().map(|(at, (entry, table))| {
        KeyedRows { entry, table, keys: keys_of(&record, at), keeps_keys: keeps_keys(&record, at, table) }
    }));
    let Some(current) = in_order(&record, tx.lock_rows(&wanted).await?) else { return Ok(false) };
    if planted(Bug::CounterRestoresImage) {
        record = as_found(&record, &current);
    }
    let (Ok(()), Verdict::Undo(steps)) =
        (record.rebase(&current, |at| counters.for_undo(&entries[at])), reverse(&record, &tables, &current))
    else {
        return Ok(false);
    };
    let restored = in_order(&record, tx.take_all(&steps, (signer.xid, signer.branch), &wanted).await?);
    Ok(restored.is_some_and(|rows| rows.iter().map(Option::as_ref).eq(record.first_images())))
}

/// The rows in the record's order.
fn in_order(record: &UndoRecord, found: Option<Vec<Vec<Captured>>>) -> Option<Vec<Option<Row>>> {
    let mut rows = vec![None; record.rows.len()];
    found?.into_iter().enumerate().all(|(at, read)| place_rows(record, at, read, &mut rows)).then_some(rows)
}

//! What each [`Remedy`] makes of a branch's rows. The undo and its preview both ask here, so they agree.
//!
//! A *remedy* is a way to finish a branch that is rolled back. A *direct write* is a change of its rows that has bypassed the
//! global locks. A row is *dirty* if such a write blocks its undo.
//!
//! * `Undo` keeps direct writes of columns that the branch has not changed, and is blocked by any other.
//! * `Restore` overwrites the direct writes of the branch's columns.
//! * `Difference` subtracts from each numeric column what the branch has added to it.
//! * `KeepCurrent` undoes nothing.

use atone_protocol::resolutions::Remedy;
use atone_proxy_database::{Backend, Entry, automatic_columns, quantity_columns};
use atone_sql::table::Row;
use atone_undo_log::{
    record::{Dropped, SharedColumns, UndoRecord},
    reverse::{Dirty, as_found},
};
use sha2::{Digest, Sha256};
use std::sync::Arc;

/// How many dirty rows a reason names.
const NAMED_ROWS: usize = 5;

/// What becomes of the columns that were dropped since the branch. A column that seems dropped may only have been renamed, and
/// would then keep the branch's value. So the undo is refused, unless an operator has chosen `Restore`.
pub(crate) fn dropped(remedy: Remedy) -> Dropped {
    if remedy == Remedy::Restore { Dropped::Skip } else { Dropped::Refuse }
}

/// Rewrites the record so that its undo is the remedy. `entries` describes the record's tables, and `current` has its rows as
/// they are now, both in the record's order.
pub(crate) fn adjust(
    backend: &Backend,
    record: &mut UndoRecord,
    entries: &[Arc<Entry>],
    current: &[Option<Row>],
    remedy: Remedy,
) {
    // The columns that both the branch and a direct write may have changed: those that the server sets in every update, and the
    // numbers from which `Difference` subtracts.
    let shared = |entry: &Arc<Entry>| SharedColumns {
        automatic: automatic_columns(entry),
        quantities: if remedy == Remedy::Difference { quantity_columns(entry) } else { Default::default() },
    };
    match remedy {
        // The current rows become the after images, so no row is dirty.
        Remedy::Restore => *record = as_found(record, current),
        // The database lacks the table `atone.resolutions`, which reports kept direct writes to operators. Nobody would learn of
        // this one, so the record stays unchanged, and the write blocks the undo.
        Remedy::Undo if !backend.records_resolutions() => {}
        Remedy::Undo | Remedy::Difference => {
            record.keep_direct_writes(current, &Vec::from_iter(entries.iter().map(shared)))
        }
        // For this remedy the callers run no undo at all, so the record does not matter.
        Remedy::KeepCurrent => {}
    }
}

/// A hash of a branch's rows as they are now, by which a remedy notices that they have changed since an operator's preview. It
/// leaves out the declared counters, which other transactions keep changing.
pub(crate) fn digest(
    backend: &Backend,
    record: &UndoRecord,
    entries: &[Option<Arc<Entry>>],
    current: &[Option<Row>],
) -> String {
    let counters = |entry: &Option<Arc<Entry>>| Some(backend.counters().for_undo(entry.as_ref()?).shared);
    let counters = Vec::from_iter(entries.iter().map(|entry| counters(entry).unwrap_or_default()));
    let mut hash = Sha256::new();
    for (entry, row) in record.rows.iter().zip(current) {
        let table = entry.table as usize;
        hash.update([u8::from(row.is_some())]);
        let cells = row.iter().flat_map(|row| row.0.iter().zip(&record.tables[table].columns));
        for (value, _) in cells.filter(|(_, column)| !counters[table].contains(&column.name)) {
            let value = value.as_deref();

            // The length keeps the values apart. NULL has one that no value can have.
            hash.update(value.map_or(u64::MAX, |bytes| bytes.len() as u64).to_be_bytes());
            hash.update(value.unwrap_or_default());
        }
    }
    format!("{:x}", hash.finalize())
}

/// A description of the first few of these rows, for a message.
pub(crate) fn in_words(rows: &[Dirty]) -> String {
    let mut parts = Vec::from_iter(rows.iter().take(NAMED_ROWS).map(ToString::to_string));
    parts.extend((rows.len() > NAMED_ROWS).then(|| format!("and {} more", rows.len() - NAMED_ROWS)));
    parts.join("; ")
}

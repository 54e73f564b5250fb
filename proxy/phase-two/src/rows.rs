//! Reads the current state of an undo record's rows.
//!
//! In these functions, `at` is the index of a table in the record, `entry` is the catalog's description of that table, and
//! `current` has a place for each of the record's rows, with `None` for a row that does not exist. A *canonical key* is a key's
//! bytes in a form that is the same for all values which the index treats as equal.

use super::copies::Copies;
use atone_proxy_database::{BackendError, Entry, Tx};
use atone_sql::table::{Captured, Datum, Row, Table};
use atone_undo_log::record::{Dropped, UndoRecord};
use foldhash::fast::RandomState;
use std::{collections::HashMap, sync::Arc};

/// Whether the branch only updated rows of this table, and changed no value that a foreign key references.
pub(crate) fn keeps_keys(record: &UndoRecord, at: usize, table: &Table) -> bool {
    let referenced = table.referenced.iter().flat_map(|key| &key.parts).map(|part| part.column);
    keeps_columns(record, at, &Vec::from_iter(referenced))
}

/// Whether the branch only updated rows of this table, and changed neither their keys nor these columns.
pub(crate) fn keeps_columns(record: &UndoRecord, at: usize, columns: &[usize]) -> bool {
    record.changes.iter().all(|change| {
        let row = &record.rows[change.row as usize];
        if row.table as usize != at {
            return true;
        }
        // Without one of the images, the branch has inserted or deleted the row.
        let (Some(before), Some(after)) = (&change.before, &row.after) else { return false };
        change.moved_to.is_none()
            && columns.iter().all(|column| before.0.get(*column) == after.0.get(*column))
    })
}

/// Reads the record's rows of one table into `current`, or describes what is wrong.
pub(crate) async fn rows_of(
    tx: &mut Tx,
    record: &UndoRecord,
    at: usize,
    entry: &Entry,
    current: &mut [Option<Row>],
) -> Result<Result<(), String>, BackendError> {
    // A table without a key may have several equal rows, so the copies of each row are counted.
    if record.tables[at].key.is_empty() {
        let copies = Copies::count(tx, record, (at, entry)).await?;
        let damaged = || format!("a row of {} in the undo record is damaged", entry.name);
        return Ok(copies.map(|copies| copies.assign(record, at, current)).ok_or_else(damaged));
    }

    // If the undo changes no key, it takes row locks that let other sessions go on adding children to these rows.
    let keeps_keys = entry.table.as_ref().is_ok_and(|table| keeps_keys(record, at, table));
    let Some(read) = tx.rows(entry, &keys_of(record, at), keeps_keys).await? else {
        return Ok(Err(format!("a key of {} in the undo record is damaged", entry.name)));
    };
    if !place_rows(record, at, read, current) {
        let why = "its keys compare differently, for example after a collation change";
        return Ok(Err(format!("table {} was altered: {why}", entry.name)));
    }
    Ok(Ok(()))
}

/// The keys of the record's rows of one table.
pub(crate) fn keys_of(record: &UndoRecord, at: usize) -> Vec<Vec<Datum>> {
    record.rows.iter().filter(|row| row.table as usize == at).map(|row| row.key.clone()).collect()
}

/// Puts the rows that were `read` from one table in their places. Returns false if a row has no place: the server has found
/// it by one of the record's keys, but its canonical key is another, as after a change of the collation. `current` must then not
/// be used, because it would show that row as deleted.
pub(crate) fn place_rows(
    record: &UndoRecord,
    at: usize,
    read: Vec<Captured>,
    current: &mut [Option<Row>],
) -> bool {
    let mut found: HashMap<Datum, Row, RandomState> =
        read.into_iter().map(|c| (c.key.bytes, c.row)).collect();
    for (row, place) in record.rows.iter().zip(current).filter(|(row, _)| row.table as usize == at) {
        *place = found.remove(&row.canonical);
    }
    found.is_empty()
}

/// The current definition of the record's table `at`, with only the columns that the record has. It also converts the record's
/// rows to the current types. `dropped` says whether columns that were dropped since the branch are skipped or refused. The inner
/// error describes why the rows cannot be compared.
pub(crate) async fn adapt_table(
    tx: &mut Tx,
    record: &mut UndoRecord,
    at: usize,
    dropped: Dropped,
) -> Result<Result<Arc<Entry>, String>, BackendError> {
    let shape = &record.tables[at];
    let name = format!("{}.{}", shape.schema, shape.name);
    let Some(entry) = tx.entry(&shape.schema, &shape.name).await? else {
        return Ok(Err(format!("table {name} no longer exists")));
    };
    let altered = |why: String| Ok(Err(format!("table {name} was altered: {why}")));
    let table = match &entry.table {
        Ok(table) => table,
        Err(why) => return altered(why.clone()),
    };

    // `used` has the index in the table of each of the record's columns. Usually those are all its columns, in order.
    let used = match record.adapt(at, table, dropped) {
        Ok(used) => used,
        Err(why) => return altered(why),
    };
    if used.iter().copied().eq(0..table.columns.len()) {
        return Ok(Ok(entry));
    }

    // The table has other columns than the record. The undo could not find the rows that reference a new one.
    let mut referenced = table.referenced.iter().flat_map(|key| &key.parts);
    if let Some(part) = referenced.find(|part| !used.contains(&part.column)) {
        return altered(format!(
            "a foreign key references the new column {}",
            table.columns[part.column].name
        ));
    }
    Ok(Ok(Arc::new(entry.project(&used))))
}

//! Adds the rows that a write returned in a global transaction to its branch, as images.
//!
//! The proxy has added columns to the write's `RETURNING`, so the server sends each changed row in binary format. From release 18
//! it also sends the row's old version. Where the returned rows do not show the whole change, the table is marked as
//! *uncaptured*, and the commit searches it for the transaction's changes.
//!
//! The *row counters* are the server's counts of changed rows for each table. `counters.captured` notes the returned rows, so
//! that any further counted ones show as uncaptured. A table's `layout` describes its binary rows. `folds` are the key values
//! that only the server can compute, such as those of a unique index on an expression.

use super::counts::{leaves_to_xa, note_uncaptured};
use crate::{
    catalog::backend_of,
    error,
    link::{CapturedRow, Link},
    transaction::{Branch, RowImages, Transaction, UncapturedChange, add_returned_rows},
};
use atone_proxy_branch::{BRANCH_BYTES, Before, Change, ClientError, CommitError};
use atone_proxy_database::Entry;
use atone_sql::{
    postgres::{Verb, Write},
    table::Table,
};
use atone_undo_log::images::postgres::{Folds, Layout};
use std::{collections::BTreeMap, sync::Arc};

/// Records the rows of one write, or refuses it if an undo could not restore them.
pub(crate) async fn record_rows(
    link: &Link,
    txn: &mut Transaction,
    write: &Write,
    rows: &[CapturedRow],
) -> Result<(), ClientError> {
    // Find the table's definition, which must fit the rows that the server has sent. A row's `target` is the OID of the table
    // that the statement names, and `found` that of the table or partition which has the row. `sample` is the row whose columns
    // are compared with the cached definition. One of the named table itself is preferred, because a table that inherits from it
    // may have other columns.
    let Some(target) = rows.first().map(|row| row.target) else { return Ok(()) };
    let resource = &link.resource;
    let backend = backend_of(resource);
    let sample = rows.iter().find(|row| row.found == target).unwrap_or(&rows[0]);
    let entry = backend.entry_fitting(target, &sample.row).await.map_err(|e| ClientError::backend(&e))?;
    let Some(entry) = entry else {
        // The table is temporary, or new in this transaction. The row counters tell which, by its schema. `rely` notes that only
        // they can reveal this write.
        txn.writes.counters.rely();
        return Ok(());
    };

    // Excluded tables and XA branches need no images. Any other table must be restorable.
    if entry.is_unprotected(&resource.rules) {
        rows.iter().for_each(|row| txn.writes.counters.captured(row.found, 1, write));
        // The branch gets no change, but a trigger of this table may have written a protected one. Only the counters can show
        // that.
        txn.writes.counters.rely();
        return Ok(());
    }
    if leaves_to_xa(resource, &mut txn.writes, &entry, rows.len()) {
        return Ok(());
    }
    let table = entry.restorable().map_err(|why| ClientError::table(&entry.name, &why))?;
    let layout = entry.as_postgres().layout.as_ref();
    let layout = layout.ok_or_else(|| ClientError::internal("a table without a layout"))?;
    refuse_assigned_identity(table, write)?;

    // Decode the rows. A partition's rows count as the table's own. A table that inherits from this one (an *heir*) has its own
    // key and columns, so its rows are only counted.
    let is_own = |row: &&CapturedRow| row.found == row.target || layout.partitioned;
    let records = Vec::from_iter(rows.iter().filter(is_own).flat_map(CapturedRow::records));
    let folds =
        backend.folds_and_index_values(&entry, &records).await.map_err(|e| ClientError::backend(&e))?;
    let mut images = Vec::with_capacity(rows.len());
    let mut rows_by_heir = BTreeMap::<u32, u64>::new();
    for row in rows {
        txn.writes.counters.captured(row.found, 1, write);
        if is_own(&row) {
            let altered = || ClientError::commit_failed(None, &CommitError::Changed(entry.name.clone()));
            images.push(decode(layout, table, &folds, write, row).ok_or_else(altered)?);
        } else {
            *rows_by_heir.entry(row.found).or_default() += 1;
        }
    }

    // Note the tables and partitions that hold the rows. If the commit must search the table, it reads these.
    let branch = txn.writes.open_branch();
    for row in rows.iter().filter(is_own) {
        branch.specific.written.entry(row.found).or_insert_with(|| entry.name.clone());
    }

    note_key_changes(branch, &entry, table, write, rows, &images);

    // Add the images, if they fit into the branch's limits and the memory budget.
    let bytes = images.iter().map(RowImages::size).sum::<usize>();
    if branch.bytes + bytes > BRANCH_BYTES {
        return Err(ClientError::too_large("the local transaction would change over 256 MiB of rows"));
    }
    txn.writes.check_row_limit(resource, images.len())?;
    let Some(branch) = txn.writes.branch.as_mut() else { return Ok(()) };
    branch.make_room(images.len(), bytes).map_err(|_| ClientError::out_of_memory())?;
    let table_index = branch.table(&entry);
    if table.is_keyless() {
        // Unlike `add_returned_rows`, `add_keyless_rows` does not count the bytes itself.
        branch.bytes += bytes;
        add_keyless_rows(branch, table_index, images, write.verb);
    } else {
        add_returned_rows(branch, table_index, images, write);
    }

    // If the branch becomes an XA branch, its `marks` tell later statements which tables it has written.
    txn.writes.marks.note_captured(write.verb, target);

    mark_heirs_uncaptured(link, txn, &entry, rows_by_heir).await
}

/// Makes the commit search the tables that inherit from the written one. `rows_by_heir` has their numbers of written rows, by OID.
async fn mark_heirs_uncaptured(
    link: &Link,
    txn: &mut Transaction,
    entry: &Entry,
    rows_by_heir: BTreeMap<u32, u64>,
) -> Result<(), ClientError> {
    for (oid, counted) in rows_by_heir {
        let uncaptured = UncapturedChange {
            oid,
            table: format!("a table that inherits from {}", entry.name),
            captured: 0,
            counted,
            versions: Default::default(),
            cumulative: false,
        };
        note_uncaptured(link, txn, &uncaptured).await?;
    }
    Ok(())
}

/// Tells the commit how to undo a write that may have changed keys. `images` are the decoded `rows`.
///
/// After `UPDATE t SET id = id + 10`, the row with the key 11 can be undone only if it is known to have had the key 1. If the
/// server has returned the old versions, the table is noted as `moved`, and the commit follows its rows from key to key.
/// Otherwise it is `uncaptured`, and the commit searches it.
fn note_key_changes(
    branch: &mut Branch,
    entry: &Arc<Entry>,
    table: &Table,
    write: &Write,
    rows: &[CapturedRow],
    images: &[RowImages],
) {
    let lacks_old_keys = may_change_keys(entry, table, write) && rows.iter().any(|row| !row.old.is_known());
    let has_new_key = |row: &RowImages| row.old.row().is_some_and(|old| old.key.bytes != row.now.key.bytes);
    if lacks_old_keys || has_other_definition(branch, entry) {
        branch.specific.uncaptured.insert(entry.name.clone());
    } else if !table.is_keyless() && images.iter().any(has_new_key) {
        branch.specific.moved.insert(entry.name.clone());
    }
}

/// The images of one returned row. `None` if it does not have this layout, because the table was just altered.
fn decode(
    layout: &Layout,
    table: &Table,
    folds: &Folds,
    write: &Write,
    row: &CapturedRow,
) -> Option<RowImages> {
    let now = layout.decode(table, &row.row, folds)?;
    let old = match write.verb {
        Verb::Insert if !is_upsert(write) => Before::Absent,
        // A DELETE returns the old row itself.
        Verb::Delete => Before::Unknown,
        Verb::Insert | Verb::Update => row.old.convert(|old| layout.decode(table, old, folds))?,
    };
    Some(RowImages { now, old })
}

/// Adds the rows of a table without a key, where an update removes one row (`Deleted`) and inserts another (`Resolved`). If the
/// old rows are unknown, the commit's search replaces these changes.
fn add_keyless_rows(branch: &mut Branch, table_index: usize, rows: Vec<RowImages>, verb: Verb) {
    for RowImages { now, mut old } in rows {
        branch.changes.extend(old.take_row().map(|old| Change::Deleted(table_index, old)));
        branch.changes.push(match verb {
            Verb::Delete => Change::Deleted(table_index, now),
            Verb::Insert | Verb::Update => Change::Resolved(table_index, vec![now]),
        });
    }
}

/// Refuses a write that assigns a column that is `GENERATED ALWAYS AS IDENTITY`. That accepts only its next value, so no UPDATE
/// could write the old one back. Such a column that is a part of the key is left to [`may_change_keys`].
fn refuse_assigned_identity(table: &Table, write: &Write) -> Result<(), ClientError> {
    match identity_column(table) {
        Some(identity) if write.assigned.contains(identity) && !is_in_key(table, identity) => {
            Err(error::unprotected(format!(
                "an assignment to {identity}, GENERATED ALWAYS AS IDENTITY, which an undo cannot restore,"
            )))
        }
        Some(_) | None => Ok(()),
    }
}

/// Whether a returned row may have had another key, so that only its old version shows which row it was.
fn may_change_keys(entry: &Entry, table: &Table, write: &Write) -> bool {
    let is_key = |column: &String| is_in_key(table, column) || Some(column) == identity_column(table);
    // A trigger may assign the key too. After an UPDATE the commit notices that, because the returned key has no before image.
    // After an upsert such a row would look newly inserted.
    let trigger_may_assign_key = is_upsert(write) && entry.as_postgres().has_triggers;
    // Without a key, a row is known by all of its values.
    let updates_keyless_row = table.is_keyless() && (is_upsert(write) || write.verb == Verb::Update);
    write.assigned.iter().any(is_key) || trigger_may_assign_key || updates_keyless_row
}

/// Whether the branch has the same table with another definition. It may then have written one row through both a partition and
/// its parent. The images of that row cannot be matched with each other, so the commit must search the table.
fn has_other_definition(branch: &Branch, entry: &Arc<Entry>) -> bool {
    let is_other = |other: &Arc<Entry>| {
        !Arc::ptr_eq(other, entry) && other.name == entry.name && other.table != entry.table
    };
    branch.tables.iter().any(is_other)
}

/// Whether it is an INSERT with `ON CONFLICT DO UPDATE`. `assigned` has the columns of the SET list.
fn is_upsert(write: &Write) -> bool {
    write.verb == Verb::Insert && !write.assigned.is_empty()
}

fn is_in_key(table: &Table, column: &str) -> bool {
    table.key.parts.iter().any(|part| table.columns[part.column].name == column)
}

/// The name of the column that is `GENERATED ALWAYS AS IDENTITY`.
fn identity_column(table: &Table) -> Option<&String> {
    table.auto_increment.map(|column| &table.columns[column].name)
}

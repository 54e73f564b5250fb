//! Adds the rows that a write returned in a global transaction to its branch, as images.

use super::counts::{leaves_to_xa, note_uncaptured};
use crate::{
    catalog::backend_of,
    error,
    link::{CapturedRow, Link},
    transaction::{Transaction, UncapturedChange, add_returned_rows, size},
};
use atone_proxy_branch::{BRANCH_BYTES, Change, ClientError, CommitError};
use atone_sql::postgres::{Verb, Write};
use std::{collections::BTreeSet, sync::Arc};

pub(crate) async fn record_rows(
    link: &Link,
    txn: &mut Transaction,
    write: &Write,
    rows: &[CapturedRow],
) -> Result<(), ClientError> {
    let Write { verb, assigned, .. } = write;
    let Some(target) = rows.first().map(|r| r.target) else { return Ok(()) };
    let verb = *verb;
    let resource = &link.resource;
    let backend = backend_of(&link.resource);
    let sample = rows.iter().find(|row| row.found == target).unwrap_or(&rows[0]);
    let entry = backend.entry_fitting(target, &sample.row).await.map_err(|e| ClientError::backend(&e))?;
    let Some(entry) = entry else {
        // The table is temporary, or new in this transaction. The row counters tell which, by its schema.
        txn.writes.counters.rely();
        return Ok(());
    };
    if entry.is_unprotected(&resource.rules) {
        rows.iter().for_each(|row| txn.writes.counters.captured(row.found, 1, write));
        txn.writes.counters.rely();
        return Ok(());
    }
    if leaves_to_xa(&link.resource, &mut txn.writes, &entry, rows.len()) {
        return Ok(());
    }
    let table = entry.restorable().map_err(|why| ClientError::table(&entry.name, &why))?;
    let layout = entry
        .as_postgres()
        .layout
        .as_ref()
        .ok_or_else(|| ClientError::internal("a table without a layout"))?;
    let key = |column: &&String| table.key.parts.iter().any(|p| table.columns[p.column].name == **column);
    // If a key is assigned, a row's origin is known only from its old values. An identity column accepts
    // only its next value. A trigger may assign either; that is detectable in an UPDATE, but not in an
    // upsert.
    let always = table.auto_increment.map(|c| &table.columns[c].name);
    let upsert = verb == Verb::Insert && !assigned.is_empty();
    if let Some(always) = always.filter(|always| assigned.contains(always) && !key(always)) {
        let what =
            format!("an assignment to {always}, GENERATED ALWAYS AS IDENTITY, which an undo cannot restore,");
        return Err(error::unprotected(what));
    }
    let returns_old = rows.iter().all(|row| row.old.is_some());
    let moves = assigned.iter().any(|a| key(&a) || Some(a) == always)
        || upsert && entry.as_postgres().has_triggers
        || table.is_keyless() && (upsert || verb == Verb::Update);
    let own = rows.iter().filter(|row| row.found == row.target || layout.partitioned);
    let folds =
        backend.folds_and_index_values(&entry, &Vec::from_iter(own.flat_map(CapturedRow::records))).await;
    let folds = folds.map_err(|e| ClientError::backend(&e))?;
    let mut uncaptured = moves && !returns_old;
    let mut moved = false;
    let mut captured = Vec::with_capacity(rows.len());
    let mut children = BTreeSet::new();
    for row in rows {
        txn.writes.counters.captured(row.found, 1, write);
        if row.found != row.target && !layout.partitioned {
            // An inheritance child, with its own key and columns.
            children.insert(row.found);
            continue;
        }
        let changed = || ClientError::commit_failed(None, &CommitError::Changed(entry.name.clone()));
        let image = |bytes: &Vec<u8>| layout.decode(table, bytes, &folds).ok_or_else(changed);
        let now = image(&row.row)?;
        let old = match verb {
            // A plain INSERT has no old rows, and a DELETE returns them.
            Verb::Insert if !upsert => Some(None),
            Verb::Delete => None,
            Verb::Insert | Verb::Update => {
                row.old.as_ref().map(|old| old.as_ref().map(image).transpose()).transpose()?
            }
        };
        moved |= matches!(&old, Some(Some(old)) if old.key.bytes != now.key.bytes);
        captured.push((now, old));
    }
    let branch = txn.writes.open_branch();
    // The same row may have been written through both a partition and its parent.
    uncaptured |= branch
        .tables
        .iter()
        .any(|other| !Arc::ptr_eq(other, &entry) && other.name == entry.name && other.table != entry.table);
    let own = rows.iter().filter(|row| !children.contains(&row.found));
    for row in own {
        branch.specific.written.entry(row.found).or_insert_with(|| entry.name.clone());
    }
    if uncaptured {
        branch.specific.uncaptured.insert(entry.name.clone());
    } else if moved && !table.is_keyless() {
        branch.specific.moved.insert(entry.name.clone());
    }
    let bytes = branch.bytes + captured.iter().map(size).sum::<usize>();
    if bytes > BRANCH_BYTES {
        return Err(ClientError::too_large("the local transaction would change over 256 MiB of rows"));
    }
    txn.writes.check_row_limit(resource, captured.len())?;
    let Some(branch) = txn.writes.branch.as_mut() else { return Ok(()) };
    branch.make_room(captured.len(), bytes - branch.bytes).map_err(|_| ClientError::out_of_memory())?;
    let at = branch.table(&entry);
    if table.is_keyless() {
        // Each copy was removed or added. If the old rows are unknown, the scan replaces these changes.
        branch.bytes = bytes;
        for (now, old) in captured {
            branch.changes.extend(old.flatten().map(|old| Change::Deleted(at, old)));
            branch.changes.push(if verb == Verb::Delete {
                Change::Deleted(at, now)
            } else {
                Change::Resolved(at, vec![now])
            });
        }
    } else {
        add_returned_rows(branch, at, captured, verb == Verb::Delete, verb == Verb::Insert, assigned);
    }
    txn.writes.marks.note_captured(verb, target);
    for child in children {
        let rows = rows.iter().filter(|row| row.found == child).count() as u64;
        let table = format!("a table that inherits from {}", entry.name);
        let uncaptured = UncapturedChange {
            oid: child,
            table,
            captured: 0,
            counted: rows,
            versions: Default::default(),
            cumulative: false,
        };
        note_uncaptured(link, txn, &uncaptured).await?;
    }
    Ok(())
}

//! Checks before the local commit that the server will accept the before images again.
//!
//! An old row may violate a constraint that was added with NOT VALID, or loaded with checks off. A CHECK may have expired, and the
//! table's code may need something of the writer's session that the undo does not have.

use crate::transaction::Branch;
use atone_proxy_backend::{BackendError, Entry, Postgres};
use atone_proxy_txn::{AfterImages, Change, CommitError};
use atone_undo_log::table::{Captured, Row, Table};
use std::collections::{BTreeMap, BTreeSet};

/// How the service account gets to restore rows without the server's foreign key checks.
const GRANT: &str = "run GRANT SET ON PARAMETER session_replication_role TO the service account";

/// Marks the branch's orphans. Fails if its undo would be refused.
pub(crate) async fn check_restorable(
    backend: &Postgres,
    branch: &mut Branch,
    after: &AfterImages,
) -> Result<(), CommitError> {
    let mut orphans = BTreeSet::new();
    for (at, entry) in branch.tables.iter().enumerate() {
        let refused = |why: String| Err(CommitError::Unrestorable(entry.name.clone(), why));
        let rows = restored(branch, after, at);
        if !rows.is_empty() && entry.as_postgres().layout.as_ref().is_some_and(|layout| layout.unvalidated) {
            let images: Vec<_> =
                rows.iter().map(|(before, after)| (&before.row, after.map(|row| &row.row))).collect();
            if let Some(constraint) =
                backend.violated(entry, &images, &branch.environment).await.map_err(CommitError::Backend)?
            {
                return refused(format!(
                    "an old row violates the NOT VALID constraint {constraint}; correct it outside a global transaction"
                ));
            }
        }
        if entry.depends_on_session() {
            // The undo passes through every version of a row, also of one that the branch has inserted.
            let own = branch.changes.iter().filter(|change| change.table() == at);
            let images = Vec::from_iter(own.filter_map(Change::before_image).map(|image| &image.row));
            if (!images.is_empty() || entry.table.as_ref().is_ok_and(Table::is_keyless))
                && let Some(why) = backend
                    .unrestorable(entry, &images, &branch.environment)
                    .await
                    .map_err(CommitError::Backend)?
            {
                return refused(why);
            }
        }
        if rows.is_empty() {
            continue;
        }
        for (row, parent) in find_orphans(backend, branch, entry, &rows).await? {
            if entry.suppressible_foreign_keys.is_none() {
                let row = &row.key.shown;
                return refused(format!(
                    "the old row {row} references no row of {parent}; correct it, or {GRANT}"
                ));
            }
            orphans.insert((at, row.key.bytes.clone()));
        }
        if entry.suppressible_foreign_keys.is_none()
            && swaps_unique_values(entry, &rows)
            && branch.specific.uncaptured.contains(&entry.name)
        {
            return refused(format!(
                "rows that other tables may reference swapped NOT NULL unique values; {GRANT}"
            ));
        }
    }
    branch.orphans = orphans;
    Ok(())
}

/// A row's state before and after the branch.
type Images<'b> = (&'b Captured, Option<&'b Captured>);

/// The rows of one table that existed before the branch, and that its undo will write.
fn restored<'b>(branch: &'b Branch, after: &'b AfterImages, table: usize) -> Vec<Images<'b>> {
    let mut seen = BTreeSet::new();
    let mut rows = Vec::new();
    for change in branch.changes.iter().filter(|change| change.table() == table) {
        let (before, key) = match change {
            Change::Updated(_, row) | Change::Deleted(_, row) => (row, &row.key),
            Change::Moved(_, from, to) => (from, &to.key),
            Change::Resolved(_, new) => {
                seen.extend(new.iter().map(|row| &row.key.bytes));
                continue;
            }
            Change::Inserted(..) | Change::Left { .. } | Change::Locked { .. } => continue,
        };
        let now = after.get(&(table, key.bytes.clone()));
        if seen.insert(&before.key.bytes) && now.is_none_or(|now| now.row != before.row) {
            rows.push((before, now));
        }
    }
    rows
}

/// The rows whose foreign key the undo will write although it references nothing, each with the parent table.
async fn find_orphans<'b>(
    backend: &Postgres,
    branch: &Branch,
    entry: &Entry,
    rows: &[Images<'b>],
) -> Result<Vec<(&'b Captured, String)>, CommitError> {
    let (Ok(table), mut orphans) = (&entry.table, Vec::new()) else { return Ok(Vec::new()) };
    // A parent that the branch deleted did exist, which saves the query after a cascade.
    let deleted = branch.changes.iter().filter_map(|change| match change {
        Change::Deleted(at, row) => Some((branch.tables[*at].name.as_str(), row)),
        _ => None,
    });
    let deleted: BTreeSet<_> = deleted
        .flat_map(|(table, row)| {
            row.references.referenced.iter().map(move |key| (table, &key.index, &key.bytes))
        })
        .collect();
    let is_known = |row: &Captured| {
        row.references
            .parents
            .iter()
            .all(|(table, key)| deleted.contains(&(&**table, &key.index, &key.bytes)))
    };
    for key in &entry.as_postgres().foreign_keys {
        let columns: Vec<usize> = key.columns.iter().filter_map(|(own, _)| table.column(own)).collect();
        let written = |(before, after): &&Images<'b>| {
            !is_known(before)
                && after.is_none_or(|after| columns.iter().any(|at| before.row.0[*at] != after.row.0[*at]))
        };
        let candidates: Vec<&Captured> = rows.iter().filter(written).map(|(before, _)| *before).collect();
        if candidates.is_empty() {
            continue;
        }
        let images: Vec<&Row> = candidates.iter().map(|row| &row.row).collect();
        let found = match backend.orphans(entry, key, &images).await {
            // The service account need not be able to read the parent. The server checks the key for it.
            Err(BackendError::OwnerCode(..)) => continue,
            Err(error) if error.is_permanent() => continue,
            found => found.map_err(CommitError::Backend)?,
        };
        orphans
            .extend(found.into_iter().map(|at| (candidates[at], format!("{}.{}", key.table.0, key.table.1))));
    }
    Ok(orphans)
}

/// Whether no order of UPDATEs restores these rows, and one of them would have to be deleted for a moment although
/// foreign keys reference the table.
fn swaps_unique_values(entry: &Entry, rows: &[Images<'_>]) -> bool {
    let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return false };
    if table.referenced.is_empty() {
        return false;
    }
    let can_wait = |index: &str| {
        let key = table.uniques.iter().find(|key| key.name == *index);
        layout.deferrable.iter().any(|name| name == index)
            || key.is_some_and(|key| key.parts.iter().any(|p| layout.nullable[p.column]))
    };
    let values = |row: &'_ Captured| -> Vec<_> {
        let fixed = row.uniques.iter().filter(|value| !can_wait(&value.index));
        fixed.map(|value| (value.index.clone(), value.bytes.clone())).collect()
    };
    let held = |(at, (_, after)): (usize, &Images<'_>)| {
        after.map(values).into_iter().flatten().map(move |v| (v, at))
    };
    let holders: BTreeMap<_, usize> = rows.iter().enumerate().flat_map(held).collect();
    // A row can be restored once the holders of its old values are.
    let mut waits = vec![0; rows.len()];
    let mut blocks = vec![Vec::new(); rows.len()];
    for (at, (before, _)) in rows.iter().enumerate() {
        for holder in
            values(before).iter().filter_map(|value| holders.get(value)).filter(|holder| **holder != at)
        {
            waits[at] += 1;
            blocks[*holder].push(at);
        }
    }
    let mut free: Vec<usize> = (0..rows.len()).filter(|at| waits[*at] == 0).collect();
    while let Some(at) = free.pop() {
        for blocked in &blocks[at] {
            waits[*blocked] -= 1;
            free.extend((waits[*blocked] == 0).then_some(*blocked));
        }
    }
    waits.iter().any(|waits| *waits > 0)
}

//! Completes a branch's images at its local commit.
//!
//! RETURNING has given the after images, and from PostgreSQL 18 on the before images too.

use super::{
    behind_ddl::before_images, cascades::follow_cascades, key_changes, restorable::check_restorable,
    search::search_tables,
};
use crate::postgres::{catalog::backend_of, link::Link};
use crate::{
    backend::Postgres,
    txn::{AfterImages, BRANCH_BYTES, Branch, Change, CommitError, PostgresBranch},
};
use atone_undo_log::table::Captured;
use std::collections::{BTreeMap, BTreeSet};

/// The service account reads the before images that were not returned: it does not see the uncommitted changes, and
/// the row locks keep the rows stable. Other changes are found by their foreign keys, or else by a scan of their tables.
pub async fn read_images(link: &mut Link, branch: &mut Branch) -> Result<AfterImages, CommitError> {
    let resource = link.resource.clone();
    let backend = backend_of(&resource);
    let mut after = AfterImages::new();
    for name in std::mem::take(&mut branch.postgres.moved) {
        if branch.postgres.unexplained.contains_key(&name)
            || !key_changes::collapse(branch, &name, &mut after)
        {
            branch.postgres.uncaptured.insert(name);
        }
    }
    loop {
        drop_uncaptured(branch, &mut after);
        match replay(branch, before(link, backend, branch).await?)? {
            Replayed::Known(changes, mut more) => {
                branch.changes.retain(|change| !matches!(change, Change::Left { .. }));
                branch.changes.splice(..0, changes);
                after.append(&mut more);
                break;
            }
            Replayed::Moved(name) => branch.postgres.uncaptured.insert(name),
        };
    }
    let explained = branch.postgres.unexplained.is_empty()
        || branch.postgres.uncaptured.is_empty()
            && Box::pin(follow_cascades(link, backend, branch, &mut after)).await?;
    if !explained {
        branch.postgres.uncaptured.extend(branch.postgres.unexplained.keys().cloned());
        drop_uncaptured(branch, &mut after);
    }
    search_tables(link, branch, &mut after, true).await?;
    check_restorable(backend, branch, &after).await?;
    Ok(after)
}

/// Drops what is known of the tables that will be scanned. The scan finds all their changes.
fn drop_uncaptured(branch: &mut Branch, after: &mut AfterImages) {
    let Branch { changes, tables, postgres: PostgresBranch { uncaptured, .. }, .. } = branch;
    let stays = |table: usize| !uncaptured.contains(&tables[table].name);
    changes.retain(|change| matches!(change, Change::Locked { .. }) || stays(change.table()));
    after.retain(|(table, _), _| stays(*table));
}

/// The returned rows in order. A row that was written again appears again.
fn left(branch: &Branch) -> impl Iterator<Item = Left<'_>> {
    branch.changes.iter().filter_map(|change| match change {
        Change::Left { table, row, gone, new, old, .. } => {
            let old = if *gone { Some(Some(row)) } else { old.as_ref().map(Option::as_ref) };
            Some(Left { table: *table, row, gone: *gone, new: *new, old })
        }
        Change::Updated(..)
        | Change::Deleted(..)
        | Change::Moved(..)
        | Change::Locked { .. }
        | Change::Inserted(..)
        | Change::Resolved(..) => None,
    })
}

/// How many before images one query reads.
const READ_AT_ONCE: usize = 1_000;

/// Before images by table index and canonical key.
type Before = BTreeMap<(usize, Vec<u8>), Captured>;

async fn before(link: &mut Link, backend: &Postgres, branch: &Branch) -> Result<Before, CommitError> {
    let mut wanted: BTreeMap<usize, BTreeMap<&[u8], &Captured>> = BTreeMap::new();
    let (mut before, mut bytes, mut seen) = (Before::new(), 0, BTreeSet::new());
    // If nothing else has written, the first statement on a row saw its before image.
    let all_returned = branch.postgres.uncaptured.is_empty() && branch.postgres.unexplained.is_empty();
    for left in left(branch).filter(|left| seen.insert((left.table, &left.row.key.bytes))) {
        match left.old.filter(|_| all_returned && branch.tables[left.table].postgres.self_contained) {
            Some(old) => before.extend(old.map(|old| ((left.table, old.key.bytes.clone()), old.clone()))),
            None => drop(wanted.entry(left.table).or_default().insert(&left.row.key.bytes, left.row)),
        }
    }
    for (table, rows) in wanted {
        let rows: Vec<&Captured> = rows.into_values().collect();
        for rows in rows.chunks(READ_AT_ONCE) {
            let found = before_images(link, backend, &branch.tables[table], rows).await?;
            // A small after image may have a large before image.
            bytes += found.iter().map(|row| row.row.size()).sum::<usize>();
            if bytes > BRANCH_BYTES {
                return Err(CommitError::TooLarge);
            }
            before.extend(found.into_iter().map(|row| ((table, row.key.bytes.clone()), row)));
        }
    }
    Ok(before)
}

/// The result of replaying the returned rows over the before images.
enum Replayed {
    /// The changes and the after images.
    Known(Vec<Change>, AfterImages),
    /// A row of this table has no before image, so a trigger or cascade changed its key.
    Moved(String),
}

fn replay(branch: &Branch, mut state: Before) -> Result<Replayed, CommitError> {
    let (mut changes, mut after) = (Vec::new(), AfterImages::new());
    for left in left(branch) {
        let id = (left.table, left.row.key.bytes.clone());
        let entry = &branch.tables[left.table];
        match (state.remove(&id), left.gone) {
            (None, gone) if (gone || !left.new) && branch.postgres.unexplained.contains_key(&entry.name) => {
                return Ok(Replayed::Moved(entry.name.clone()));
            }
            (None, true) => return Err(CommitError::Malformed("a deleted row has no before image")),
            (None, false) if left.new => {
                changes.push(Change::Resolved(left.table, vec![left.row.clone()]));
            }
            (None, false) if entry.postgres.fires => return Ok(Replayed::Moved(entry.name.clone())),
            (None, false) => return Err(CommitError::Malformed("an updated row has no before image")),
            (Some(was), true) => changes.push(Change::Deleted(left.table, was)),
            (Some(was), false) => changes.push(Change::Updated(left.table, was)),
        }
        after.remove(&id);
        if !left.gone {
            after.insert(id.clone(), left.row.clone());
            state.insert(id, left.row.clone());
        }
    }
    Ok(Replayed::Known(changes, after))
}

/// A row as one statement returned it.
struct Left<'a> {
    table: usize,
    row: &'a Captured,
    gone: bool,
    new: bool,
    /// The row before the statement, if the server returned it. `Some(None)`: it did not exist.
    old: Option<Option<&'a Captured>>,
}

//! Completes a branch's images at its local commit.
//!
//! RETURNING has given the after images, and from PostgreSQL 18 on the before images too.
//!
//! Changes that no statement has returned, such as those of triggers and cascades, show only in the server's row counters. A
//! table is *unexplained* if those count more changes than were returned. It is *uncaptured* if its changes must be found by a
//! *search* (`super::search`). That compares what the client's transaction sees of the table with the committed rows that the
//! service account sees.
//!
//! Until the commit, a branch has a `Change::Returned` for each row that a statement returned. This module turns those into
//! `Updated`, `Deleted` and `Resolved` (inserted) changes. A table is *self-contained* if it has no triggers, cascades or user
//! functions, so that a write to it has no side effects.

use super::environment::compare_index_values;
use super::{
    behind_ddl::before_images, cascades::follow_cascades, environment::read_environment, evidence::Evidence,
    key_changes, large_objects::created_large_objects, restorable::check_restorable, search::search_tables,
};
use crate::{
    catalog::backend_of,
    link::Link,
    transaction::{Branch, PostgresBranch, may_need_search},
};
use atone_proxy_branch::{AfterImages, BRANCH_BYTES, Change, CommitError};
use atone_proxy_database::Postgres;
use atone_proxy_io::memory::{Charge, for_images};
use atone_sql::table::{Captured, Datum};
use std::collections::{BTreeMap, HashMap, HashSet};

/// Turns the branch's returned rows into changes with before images, adds the changes that were not returned, and checks that all
/// can be undone. Returns the after images.
///
/// The service account reads the before images that were not returned: it does not see the uncommitted changes, and the row locks
/// keep the rows stable. Other changes are found by their foreign keys, or else by a search of their tables.
pub(crate) async fn read_images(link: &mut Link, branch: &mut Branch) -> Result<AfterImages, CommitError> {
    let resource = link.resource.clone();
    let backend = backend_of(&resource);
    let mut after = AfterImages::default();

    // Find the large objects that the branch has created, which the undo will delete.
    if let Some(writes) = branch.specific.large_object_writes.take() {
        branch.specific.large_objects = Box::pin(created_large_objects(link, &writes)).await?;
    }

    // The `evidence` has the values in the transaction's statements and returned rows. A search tries those as keys before it
    // scans a table. It is taken now, because the steps below change the returned rows.
    let evidence = if may_need_search(branch) { Evidence::of(branch) } else { Evidence::default() };

    // In each table whose keys were updated (`moved`), `collapse` replaces the returned rows by their net changes. The table is
    // searched instead if it is unexplained, or if `collapse` lacks an old value.
    let moved_tables = std::mem::take(&mut branch.specific.moved);
    for name in &moved_tables {
        if branch.specific.unexplained.contains_key(name) || !key_changes::collapse(branch, name, &mut after)
        {
            branch.specific.uncaptured.insert(name.clone());
        }
    }

    // Find the before images. If they show that a trigger or cascade has changed a key, that table must be searched. The step is
    // then repeated, because `find_before_images` trusts returned old values only while no table needs a search.
    let sources = loop {
        drop_uncaptured(branch, &mut after);
        let sources = find_before_images(link, backend, branch).await?;
        let Some(name) = table_with_changed_key(branch, &sources.fetched) else { break sources };
        branch.specific.uncaptured.insert(name);
    };

    // Build the changes and their after images. Then add those that `collapse` has found, which are usually far fewer.
    let moved = after;
    let mut after = replay(branch, sources)?;
    for (id, row) in moved {
        after.entry(id).or_insert(row);
    }

    // Find the changes that were not returned: by following cascades, or else by a search. Cascades are not tried if a table must
    // be searched anyway.
    let explained = branch.specific.unexplained.is_empty()
        || (branch.specific.uncaptured.is_empty()
            && Box::pin(follow_cascades(link, backend, branch, &mut after)).await?);
    if !explained {
        branch.specific.uncaptured.extend(branch.specific.unexplained.keys().cloned());
        drop_uncaptured(branch, &mut after);
    }
    if !branch.specific.uncaptured.is_empty() {
        let needs_images = true;
        Box::pin(search_tables(link, branch, &mut after, evidence, needs_images)).await?;
    }

    // Check that the undo will succeed. The *environment* is the settings, such as the time zone, on which the tables' own
    // expressions depend. An index on such an expression must get the same values in the undo as in this session.
    read_environment(link, branch).await?;
    check_restorable(backend, branch, &after, &moved_tables).await?;
    if branch.session_dependent_table().is_some() {
        Box::pin(compare_index_values(link, backend, branch)).await?;
    }
    Ok(after)
}

/// Drops the changes and after images of the tables that will be searched, because the search finds all their changes. The rows
/// that a read has only locked (`Change::Locked`) stay.
fn drop_uncaptured(branch: &mut Branch, after: &mut AfterImages) {
    let Branch { changes, tables, specific: PostgresBranch { uncaptured, .. }, .. } = branch;
    let stays = |table: usize| !uncaptured.contains(&tables[table].name);
    changes.retain(|change| matches!(change, Change::Locked { .. }) || stays(change.table()));
    after.retain(|(table, _), _| stays(*table));
}

/// A row as one statement returned it.
struct ReturnedChange<'a> {
    /// The row's index in [`Branch::changes`].
    place: usize,
    /// The index of its table in `Branch::tables`.
    table: usize,
    row: &'a Captured,
    is_deleted: bool,
    may_be_inserted: bool,
    /// The server has also returned the row as it was before the statement, or said that it did not exist.
    has_old: bool,
}

/// The returned rows in order. A row that was written again appears again.
fn returned_changes(branch: &Branch) -> impl Iterator<Item = ReturnedChange<'_>> {
    branch.changes.iter().enumerate().filter_map(|(place, change)| match change {
        Change::Returned { table, row, gone, new, old, .. } => Some(ReturnedChange {
            place,
            table: *table,
            row,
            is_deleted: *gone,
            may_be_inserted: *new,
            has_old: *gone || old.is_known(),
        }),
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

/// Before images by table index and canonical key, which is the key as bytes that are equal whenever the database considers the
/// keys equal.
type ImagesByKey = HashMap<(usize, Datum), Captured, foldhash::fast::RandomState>;

/// Where the before images of the returned rows are.
#[derive(Default)]
struct BeforeImages {
    /// The indexes of the changes that hold their row's before image, because RETURNING gave it.
    returned: Vec<usize>,
    /// The others, which the service account has read.
    fetched: ImagesByKey,
}

/// Reads the before images that RETURNING has not given.
async fn find_before_images(
    link: &mut Link,
    backend: &Postgres,
    branch: &Branch,
) -> Result<BeforeImages, CommitError> {
    let mut images = BeforeImages::default();
    let mut wanted: BTreeMap<usize, BTreeMap<&[u8], &Captured>> = BTreeMap::new();
    let mut seen =
        HashSet::with_capacity_and_hasher(branch.changes.len(), foldhash::fast::RandomState::default());

    // The old values that the first statement on a row has returned are its before image, unless a trigger or cascade has changed
    // the row even earlier. That is ruled out if the statements have returned every change, and the table is self-contained. For
    // all other rows, `wanted` collects the keys to read, by table.
    let all_returned = branch.specific.uncaptured.is_empty() && branch.specific.unexplained.is_empty();

    for change in returned_changes(branch) {
        // Only the first appearance of each row counts.
        if !seen.insert((change.table, &change.row.key.bytes)) {
            continue;
        }
        if change.has_old && all_returned && branch.tables[change.table].as_postgres().self_contained {
            images.returned.push(change.place);
        } else {
            wanted.entry(change.table).or_default().insert(&change.row.key.bytes, change.row);
        }
    }

    images.fetched = fetch_before_images(link, backend, branch, wanted).await?;
    Ok(images)
}

/// Has the service account read the committed versions of these rows, which are given by table index and key.
async fn fetch_before_images(
    link: &mut Link,
    backend: &Postgres,
    branch: &Branch,
    wanted: BTreeMap<usize, BTreeMap<&[u8], &Captured>>,
) -> Result<ImagesByKey, CommitError> {
    let mut fetched = ImagesByKey::default();
    let mut bytes = 0;

    // A `Charge` is a part of the proxy's memory budget. The branch's own charge covers before images of the size of its after
    // images, so this one takes only the bytes beyond that. It counts 0 rows, since the branch has been charged for them.
    let mut memory = Charge::default();
    for (table, rows) in wanted {
        let rows: Vec<&Captured> = rows.into_values().collect();
        for rows in rows.chunks(READ_AT_ONCE) {
            let found = before_images(link, backend, &branch.tables[table], rows).await?;
            // A small after image may have a large before image.
            bytes += found.iter().map(|row| row.row.size()).sum::<usize>();
            if bytes > BRANCH_BYTES {
                return Err(CommitError::TooLarge);
            }
            memory
                .raise_to(for_images(0, bytes.saturating_sub(branch.bytes)))
                .map_err(|_| CommitError::OutOfMemory)?;
            fetched.extend(found.into_iter().map(|row| ((table, row.key.bytes.clone()), row)));
        }
    }
    Ok(fetched)
}

/// The first table in which an updated or deleted row has no before image, because a trigger or cascade has changed its key. For
/// example, a trigger has changed the key 1 to 2. The statement returns row 2, of which the service account finds no committed
/// version.
///
/// Only tables with triggers or unexplained changes are examined. All their before images are in `fetched`.
fn table_with_changed_key(branch: &Branch, fetched: &ImagesByKey) -> Option<String> {
    // For each table and key, whether the row exists after the statements so far.
    let mut exists = BTreeMap::new();
    for change in returned_changes(branch) {
        let entry = &branch.tables[change.table];
        let is_unexplained = branch.specific.unexplained.contains_key(&entry.name);
        if !is_unexplained && !entry.as_postgres().has_triggers {
            continue;
        }
        let key = &change.row.key.bytes;

        // Whether the row existed before this statement: an earlier statement shows that, or else the committed version does.
        let existed = exists
            .insert((change.table, key), !change.is_deleted)
            .unwrap_or_else(|| fetched.contains_key(&(change.table, key.clone())));

        // A row that was updated and not inserted must have existed. A DELETE returns the row as it has found it, which no trigger
        // can alter. So its key can have changed only by an earlier write that no statement has returned.
        let must_have_existed = if change.is_deleted { is_unexplained } else { !change.may_be_inserted };
        if must_have_existed && !existed {
            return Some(entry.name.clone());
        }
    }
    None
}

/// Replaces the returned rows in the branch with the updates, deletions and inserts that they stand for. Returns the after
/// images. The images are moved, because a branch may have many.
fn replay(branch: &mut Branch, images: BeforeImages) -> Result<AfterImages, CommitError> {
    // Start from the state before the branch.
    let mut before = images.fetched;
    before.reserve(images.returned.len());
    for place in images.returned {
        let Change::Returned { table, row, gone, old, .. } = &mut branch.changes[place] else { continue };
        let old = if *gone { Some(row.clone()) } else { old.take_row() };
        before.extend(old.map(|old| ((*table, old.key.bytes.clone()), old)));
    }

    // Each returned row follows the newest image of its key: the result of an earlier statement, or else the before image. A row
    // without either was inserted.
    let mut after = AfterImages::default();
    after.reserve(branch.changes.len());
    let mut changes = Vec::with_capacity(branch.changes.len());
    let mut other_changes = Vec::new();
    for change in std::mem::take(&mut branch.changes) {
        let Change::Returned { table, row, gone, new, .. } = change else {
            other_changes.push(change);
            continue;
        };
        let id = (table, row.key.bytes.clone());
        changes.push(match (after.remove(&id).or_else(|| before.remove(&id)), gone) {
            (Some(was), true) => Change::Deleted(table, was),
            (Some(was), false) => Change::Updated(table, was),
            (None, false) if new => Change::Resolved(table, vec![row.clone()]),
            (None, false) => return Err(CommitError::Malformed("an updated row has no before image")),
            (None, true) => return Err(CommitError::Malformed("a deleted row has no before image")),
        });
        if !gone {
            after.insert(id, row);
        }
    }
    changes.append(&mut other_changes);
    branch.changes = changes;
    Ok(after)
}

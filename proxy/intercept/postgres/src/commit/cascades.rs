//! Captures the rows that foreign keys have deleted or updated, without scanning their tables.
//!
//! The service account still sees the children of each changed parent, and finds them by the foreign key. The client's
//! transaction then reads what became of them. It has changed these rows itself, so that is exact at any isolation level.
//!
//! The server's *row counters* (`transaction::counters`) count the changed rows of each table. `unexplained` has, for each table,
//! how many of those changes no statement has returned. Each row that differs from its last known state explains one counted
//! change. If that explains all of them, nothing else has written. Otherwise the tables are scanned.
//!
//! For example, `DELETE FROM orders WHERE id = 1` returns one order, and the counters show 3 changes in `order_lines`. The
//! service account finds 3 lines of that order, and the client's transaction sees none of them. They become 3 deletions of the
//! branch.
//!
//! A `Reference` is a cascading foreign key, seen from the parent. A `Captured` is a row image with its lock keys. `AfterImages`
//! has the current image of each row that the branch has written, by the index of its table in the branch and by its key. A row
//! is the branch's *own* if one of the branch's statements has written it.

use super::queries::{check_readable, decode_rows, query_all};
use crate::{link::Link, statement::Param, transaction::Branch};
use atone_proxy_branch::{AfterImages, BRANCH_BYTES, Change, CommitError};
use atone_proxy_database::{Entry, Postgres, Reference, rows_per_query};
use atone_sql::table::{Captured, Datum, Row, Table};
use atone_undo_log::images::postgres::Matching;
use std::{
    collections::{BTreeMap, BTreeSet, btree_map},
    sync::Arc,
};

/// A row that has been updated or deleted.
#[derive(Clone)]
struct Changed {
    before: Captured,
    /// `None` if the row is gone.
    after: Option<Captured>,
}

/// The changed rows of one table.
struct ChangedTable {
    entry: Arc<Entry>,
    rows: Vec<Changed>,
}

/// The changed rows at one depth of a cascade, by table name.
type Level = BTreeMap<String, ChangedTable>;

/// The list of this table's changed rows in a level. It is added if it is missing.
fn rows_in_level<'l>(level: &'l mut Level, entry: &Arc<Entry>) -> &'l mut Vec<Changed> {
    let table = level
        .entry(entry.name.clone())
        .or_insert_with(|| ChangedTable { entry: entry.clone(), rows: Vec::new() });
    &mut table.rows
}

/// A child table with unexplained changes, and what has been found in it so far.
struct Child {
    entry: Arc<Entry>,
    /// The branch's own rows by key, as its statements have left them. `None`: deleted.
    own: BTreeMap<Datum, Option<Captured>>,
    /// The keys of the rows that have been compared already. A row that several parents lead to must count only once.
    compared: BTreeSet<Datum>,
    /// The keys of the *doomed* rows: those whose parent was deleted under ON DELETE CASCADE.
    doomed: BTreeSet<Datum>,
    /// The rows that differ from their last known state, parents first.
    changed: Vec<Changed>,
}

impl Child {
    /// `None` if the table's rows cannot be followed by key: it cannot be captured, has no key, or has two different descriptions
    /// in the branch.
    fn new(entry: &Arc<Entry>, branch: &Branch, after: &AfterImages) -> Option<Self> {
        let has_key = entry.table.as_ref().is_ok_and(|table| !table.is_keyless());
        if !has_key {
            return None;
        }
        let mut own = BTreeMap::new();
        if let Some(at) = branch.tables.iter().position(|other| other.name == entry.name) {
            if branch.tables.iter().any(|other| other.name == entry.name && other.table != entry.table) {
                return None;
            }

            // `existence` has the key of each row that the branch has written in this table. A row without an after image was
            // deleted.
            let state = |key: &[u8]| (key.into(), after.get(&(at, key.into())).cloned());
            own = branch.existence(&entry.name).into_keys().map(state).collect();
        }
        Some(Self {
            entry: entry.clone(),
            own,
            compared: BTreeSet::new(),
            doomed: BTreeSet::new(),
            changed: Vec::new(),
        })
    }

    /// Adds to `doomed` the branch's own rows that reference one of the deleted rows `gone` of the table `parent`. The service
    /// account cannot see those versions, so their lock keys are compared: a parent's `referenced` values with a child's
    /// `parents`.
    fn doom_own(&mut self, parent: &str, gone: &[&Captured]) {
        let gone: BTreeSet<_> =
            gone.iter().flat_map(|row| &row.references.referenced).map(|key| &key.bytes).collect();
        let references = |row: &&Captured| {
            row.references.parents.iter().any(|(to, key)| **to == *parent && gone.contains(&key.bytes))
        };
        self.doomed.extend(self.own.values().flatten().filter(references).map(|row| row.key.bytes.clone()));
    }

    /// Whether the changed rows account for all `counted` changes of the table. A missing row must be doomed, since it may
    /// otherwise have moved to another key.
    fn explains(&self, counted: u64) -> bool {
        self.changed.len() as u64 == counted
            && self
                .changed
                .iter()
                .all(|row| row.after.is_some() || self.doomed.contains(&row.before.key.bytes))
    }
}

/// The child tables that the cascade has reached.
#[derive(Default)]
struct Children {
    by_name: BTreeMap<String, Child>,
    /// Their names in the order in which they were reached, so parents come first.
    order: Vec<String>,
}

impl Children {
    /// The state of a child table, which is added when it is first reached. `None` if its rows cannot be followed.
    async fn get_or_add(
        &mut self,
        link: &mut Link,
        entry: &Arc<Entry>,
        branch: &Branch,
        after: &AfterImages,
    ) -> Result<Option<&mut Child>, CommitError> {
        match self.by_name.entry(entry.name.clone()) {
            btree_map::Entry::Occupied(known) if known.get().entry.table == entry.table => {
                Ok(Some(known.into_mut()))
            }
            // The rows of one table name would have two different descriptions, and could not be compared.
            btree_map::Entry::Occupied(_) => Ok(None),
            btree_map::Entry::Vacant(place) => {
                let Some(child) = Child::new(entry, branch, after) else { return Ok(None) };

                // `follow` reads the table in the client's transaction, which a query without the right to do so would abort.
                check_readable(link, std::slice::from_ref(entry)).await?;
                self.order.push(entry.name.clone());
                Ok(Some(place.insert(child)))
            }
        }
    }
}

/// The rows that the branch's statements have updated or deleted, in tables that are the parent of a cascading foreign key.
fn first_level(branch: &Branch, after: &AfterImages) -> Level {
    let mut level = Level::new();
    for change in branch.changes.iter().filter(|change| !branch.tables[change.table()].cascades.is_empty()) {
        let changed = match change {
            Change::Deleted(_, old) => Changed { before: old.clone(), after: None },
            Change::Updated(at, old) => {
                let new = after.get(&(*at, old.key.bytes.clone()));
                Changed { before: old.clone(), after: new.cloned() }
            }
            Change::Moved(_, old, new) => Changed { before: old.clone(), after: Some(new.clone()) },
            Change::Inserted(..) | Change::Resolved(..) | Change::Locked { .. } | Change::Returned { .. } => {
                continue;
            }
        };
        let entry = &branch.tables[change.table()];
        rows_in_level(&mut level, entry).push(changed);
    }
    level
}

/// The parent rows for which a foreign key may have cascaded, as they were before.
struct ChangedParents<'c> {
    /// The deleted parents.
    gone: Vec<&'c Captured>,
    /// The parents whose referenced values have changed.
    updated: Vec<&'c Captured>,
}

/// Selects the rows whose change makes this foreign key cascade.
fn changed_parents<'c>(table: &Table, reference: &Reference, changed: &'c [Changed]) -> ChangedParents<'c> {
    let columns: Vec<usize> = reference.columns.iter().filter_map(|(_, own)| table.column(own)).collect();
    let mut parents = ChangedParents { gone: Vec::new(), updated: Vec::new() };
    for Changed { before, after } in changed {
        let Some(after) = after else {
            parents.gone.push(before);
            continue;
        };
        if reference.on_update && columns.iter().any(|at| before.row.0[*at] != after.row.0[*at]) {
            parents.updated.push(before);
        }
    }
    parents
}

/// Adds the cascaded rows to the branch. Returns false, and adds nothing, unless they explain all counted changes.
pub(crate) async fn follow_cascades(
    link: &mut Link,
    backend: &Postgres,
    branch: &mut Branch,
    after: &mut AfterImages,
) -> Result<bool, CommitError> {
    let mut children = Children::default();

    // Follow the foreign keys one level at a time. The changed children of one level are the parents of the next.
    let mut level = first_level(branch, after);
    while !level.is_empty() {
        for ChangedTable { entry: parent, rows: changed } in std::mem::take(&mut level).into_values() {
            let Ok(table) = &parent.table else { continue };
            for reference in &parent.cascades {
                let parents = changed_parents(table, reference, &changed);
                if parents.gone.is_empty() && parents.updated.is_empty() {
                    continue;
                }

                // Look up the child table. Without unexplained changes, it has no cascaded rows.
                let entry = backend.entry(reference.oid).await.map_err(CommitError::Backend)?;
                let Some(entry) = entry.filter(|entry| branch.specific.unexplained.contains_key(&entry.name))
                else {
                    continue;
                };
                let Some(child) = children.get_or_add(link, &entry, branch, after).await? else {
                    return Ok(false);
                };
                let found = follow(link, backend, &parent, parents, reference, child).await?;
                if !found.is_empty() && !entry.cascades.is_empty() {
                    rows_in_level(&mut level, &entry).extend(found);
                }
            }
        }
    }

    // The rows that were found must add up to the changes that the server has counted.
    for (name, counted) in &branch.specific.unexplained {
        let is_explained = children.by_name.get(name).is_some_and(|child| child.explains(*counted));
        if !is_explained {
            return Ok(false);
        }
    }
    add(branch, after, children.order.iter().filter_map(|name| children.by_name.remove(name)));
    if branch.bytes > BRANCH_BYTES {
        return Err(CommitError::TooLarge);
    }

    // `add` has counted the new rows and bytes already. This charges them to the memory budget.
    branch.make_room(0, 0).map_err(|_| CommitError::OutOfMemory)?;
    Ok(true)
}

/// Finds the children of these parents, and returns those that have changed. It also adds them to `child.changed`.
async fn follow(
    link: &mut Link,
    backend: &Postgres,
    parent: &Entry,
    ChangedParents { gone, updated }: ChangedParents<'_>,
    reference: &Reference,
    child: &mut Child,
) -> Result<Vec<Changed>, CommitError> {
    // True for `ON DELETE CASCADE`. Every other cascade only updates the child's foreign key.
    let deletes = reference.on_delete && !reference.sets_null;

    // Collect the last known state of each possible child: the branch's own version, or else the committed one.
    let mut known: Vec<Captured> = child.own.values().flatten().cloned().collect();
    for (parents, deletes_children) in [(&gone, deletes), (&updated, false)] {
        let parents: Vec<&Row> = parents.iter().map(|row| &row.row).collect();

        // The service account reads the committed children. A row that the branch has written is in `known` already, or gone.
        let found = backend.referencing((parent, &parents), reference, &child.entry).await;
        for row in found.map_err(CommitError::Backend)? {
            if !child.own.contains_key(&row.key.bytes) {
                if deletes_children {
                    child.doomed.insert(row.key.bytes.clone());
                }
                known.push(row);
            }
        }
    }
    if deletes {
        child.doom_own(&parent.name, &gone);
    }

    // Compare those with what the client's transaction sees. A row that another parent has led to already is left out.
    known.retain(|row| child.compared.insert(row.key.bytes.clone()));
    let mut current = current(link, backend, &child.entry, &known).await?;
    let mut changed = Vec::new();
    for before in known {
        let after = current.remove(&before.key.bytes);
        if after.as_ref().is_none_or(|after| after.row != before.row) {
            changed.push(Changed { before, after });
        }
    }
    child.changed.extend(changed.iter().cloned());
    Ok(changed)
}

/// These rows as the client's transaction sees them, by key.
async fn current(
    link: &mut Link,
    backend: &Postgres,
    entry: &Arc<Entry>,
    wanted: &[Captured],
) -> Result<BTreeMap<Datum, Captured>, CommitError> {
    if wanted.is_empty() {
        return Ok(BTreeMap::new());
    }
    let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else {
        return Ok(BTreeMap::new());
    };

    // Select each row by its key, and as one value: the whole row in binary format, written in hexadecimal.
    let query = |rows: &[Captured]| {
        let matching = Matching::rows(table, &rows.iter().map(|row| &row.row).collect::<Vec<_>>());
        let value = |(column, value): &(usize, Option<&[u8]>)| {
            Param::binary(layout.type_of(*column), value.map(<[u8]>::to_vec))
        };
        let sql = matching.select("pg_catalog.encode(pg_catalog.record_send(t.*), 'hex')", table);
        (sql, matching.params.iter().map(value).collect())
    };
    let queries: Vec<_> = wanted.chunks(rows_per_query(table.key.parts.len())).map(query).collect();
    let rows = query_all(link, &queries, std::slice::from_ref(entry)).await?.concat();
    let found = decode_rows(backend, entry, table, rows).await?;
    Ok(found.into_iter().map(|row| (row.key.bytes.clone(), row)).collect())
}

/// Adds the changed children to the branch's changes, and their current images to `after`.
///
/// The undo runs backwards, and must restore each parent before its children. So the children go to the start, the deepest
/// first. For example, `[order]` becomes `[notes of the lines, lines, order]`.
///
/// One of the branch's own rows goes to the end instead. The cascade came after the branch's own change of that row, and must be
/// undone before it.
fn add(branch: &mut Branch, after: &mut AfterImages, children: impl Iterator<Item = Child>) {
    let mut at_start = Vec::new();
    for Child { entry, own, changed, .. } in children {
        let at = branch.table(&entry);
        for Changed { before: old, after: new } in changed {
            let is_own = own.contains_key(&old.key.bytes);
            let id = (at, old.key.bytes.clone());
            branch.bytes += old.row.size();

            let change = if new.is_some() { Change::Updated(at, old) } else { Change::Deleted(at, old) };
            if is_own {
                branch.changes.push(change);
            } else {
                at_start.push(change);
            }
            after.remove(&id);
            if let Some(new) = new {
                after.insert(id, new);
            }
        }
    }
    branch.changes.splice(..0, at_start.into_iter().rev());
}

//! Which global locks a branch needs.
//!
//! Row keys and unique values are locked exclusively, both before and after the change. A row that starts or
//! stops referencing a parent takes a shared lock on the parent's existence. A referenced value that appears
//! or disappears is locked exclusively.
//!
//! An unchanged reference needs no lock: the row itself is locked, and the database keeps its parent while it
//! exists.
//!
//! For example, `UPDATE orders SET customer = 2 WHERE id = 7` changes the customer from 1. It locks order 7 exclusively, and the
//! existence of customers 1 and 2 in shared mode. So no other transaction can delete customer 1, which the undo would need.
//!
//! A *counter* is a declared column to which several global transactions may add at once. A row in which only counters were
//! updated takes counter locks instead, which conflict only with locks of other kinds. See `crate::counter_updates`.
//!
//! A `Captured` is a row as it was read, with its key, its unique values and its `references`. Those are the values of its
//! `parents`, and its own values that other rows may reference.
//!
//! In a `Change`, `Updated` and `Deleted` have a before image, and `Moved` has a row under its old and its new key. `Inserted`
//! has new rows that are not read yet, and `Resolved` has new rows with their images. `Returned` is a row from PostgreSQL's
//! RETURNING, and `Locked` is the row of a locking read.

use crate::branch::DialectBranch;
use crate::{
    AfterImages,
    branch::{Branch, Change},
};
use atone_proxy_isolation::{
    locks::{Locks, lock_key},
    reservations::MAX_KEYS,
};
use atone_sql::table::{Captured, Table};
use foldhash::fast::RandomState;
use std::collections::{BTreeSet, HashMap, hash_map::Entry};

/// The locks of a branch. Without `after` images, updated rows are assumed to keep their references.
pub fn locks_of(branch: &Branch<impl DialectBranch>, after: Option<&AfterImages>) -> Locks {
    let mut locks = Locks::default();
    // Each row as it was before the branch, by table index and key. `None` if it did not exist.
    let mut before: HashMap<(usize, &[u8]), Option<&Captured>, _> =
        HashMap::with_capacity_and_hasher(branch.changes.len(), RandomState::default());

    // Intermediate states, each as the table index, the row before the branch, and the row in between. The undo passes through
    // them, and the server checks foreign keys at each step.
    let mut between = Vec::new();
    let name = |table: usize| branch.tables[table].name.as_str();

    // Lock the rows of each change, and note the first known state of each row.
    for change in &branch.changes {
        if let Some(row) = change.updated_row().filter(|row| branch.is_counter_row(change.table(), row)) {
            locks.counter_row(name(change.table()), row);
            continue;
        }

        // Notes a state of a row. `was` is false if the change has created the row. A later change of the same row gives an
        // intermediate state, which needs no locks if the undo checks foreign keys only at its end.
        let mut first = |table: usize, row, was: bool| match before.entry((table, key_of(row))) {
            Entry::Vacant(place) => drop(place.insert(was.then_some(row))),
            Entry::Occupied(first) if !branch.tables[table].undo_defers_foreign_keys() => {
                between.push((table, *first.get(), row));
            }
            Entry::Occupied(_) => {}
        };
        match change {
            Change::Updated(table, row) | Change::Deleted(table, row) => first(*table, row, true),
            Change::Moved(table, from, to) => {
                first(*table, from, true);
                first(*table, to, false);
            }
            Change::Resolved(table, rows) => rows.iter().for_each(|row| first(*table, row, false)),
            Change::Inserted(..) | Change::Returned { .. } | Change::Locked { .. } => {}
        }
        // Rows without a key have no after image: each change adds or removes a whole row.
        let keyless = branch.description(change.table()).is_some_and(Table::is_keyless);
        add_change(&mut locks, name, change, after.is_none() || keyless);
    }

    // Lock the keys and unique values of the after images, and the references that differ between the two images, which
    // `locks.changed` finds.
    if let Some(after) = after {
        let written = || after.iter().filter(|(id, _)| !branch.counter_rows.contains(id));
        for ((table, key), row) in written() {
            // A row in `before` has had its key locked above.
            if !before.contains_key(&(*table, key.as_slice())) {
                locks.exclusive.insert(lock_key(name(*table), &row.key));
            }
            locks.exclusive.extend(row.uniques.iter().map(|unique| lock_key(name(*table), unique)));
        }
        // Only a row with foreign-key values, before or after, can have changed any.
        let linked_before =
            before.iter().filter(|(_, row)| row.is_some_and(has_references)).map(|(id, _)| *id);
        let linked_after = written().filter(|(_, row)| has_references(row));
        let rows = linked_before.chain(linked_after.map(|((table, key), _)| (*table, key.as_slice())));
        for (table, key) in rows.collect::<BTreeSet<_>>() {
            let was = before.get(&(table, key)).copied().flatten();
            locks.changed(name(table), was, after.get(&(table, key.into())));
        }
        for (table, was, row) in between {
            locks.changed(name(table), was, Some(row));
        }
    }

    // Add the shared locks that belong to no row, which stand for PostgreSQL's advisory locks. An exclusive lock covers a shared
    // one on the same key.
    locks.shared.extend(branch.specific.shared_locks().cloned());
    locks.shared.retain(|key| !locks.exclusive.contains(key));
    locks
}

/// The locks of the changes from this index on, as far as they are known without after images. It serves the checks and
/// reservations between statements, and looks at no more than `MAX_KEYS` changes. The commit uses `locks_of`.
pub fn locks_since(branch: &Branch<impl DialectBranch>, first: usize) -> Locks {
    let mut locks = Locks::default();
    let name = |table: usize| branch.tables[table].name.as_str();
    for (at, change) in branch.changes.iter().enumerate().skip(first).take(MAX_KEYS) {
        match change.updated_row().filter(|_| branch.counter_changes.contains(&at)) {
            Some(row) => locks.counter_row(name(change.table()), row),
            None => add_change(&mut locks, name, change, true),
        }
    }
    locks
}

/// Adds the locks of one change. `name` gives the name of a table index.
///
/// `unread` means that there are no after images to compare with. All references of an added or removed row are then locked.
fn add_change<'b>(locks: &mut Locks, name: impl Fn(usize) -> &'b str, change: &Change, unread: bool) {
    // Locks the keys and unique values of some rows. With `linked`, it also locks all their references.
    let mut rows = |table: usize, rows: &[&Captured], linked: bool| {
        for row in rows {
            locks.row(name(table), row);
            if linked {
                locks.references(name(table), row);
            }
        }
    };
    match change {
        Change::Updated(table, row) => rows(*table, &[row], false),
        Change::Deleted(table, row) => rows(*table, &[row], unread),
        Change::Moved(table, from, to) => rows(*table, &[from, to], unread),
        Change::Resolved(table, made) => made.iter().for_each(|row| rows(*table, &[row], unread)),
        // PostgreSQL: `linked` says that references may have changed. If the old row is known, only those that differ are locked.
        // Otherwise all of the returned row's are.
        Change::Returned { table, row, old, linked, .. } => {
            let expected = old.row();
            rows(*table, &[row], *linked && expected.is_none());
            expected.into_iter().for_each(|old| rows(*table, &[old], false));
            if *linked && let Some(old) = expected {
                locks.changed(name(*table), Some(old), Some(row));
            }
        }
        // Its lock keys are not known before the rows are read.
        Change::Inserted(..) => {}
        Change::Locked { table, key, shared } => {
            let to = if *shared { &mut locks.shared } else { &mut locks.exclusive };
            to.insert(lock_key(name(*table), key));
        }
    }
}

fn has_references(row: &Captured) -> bool {
    !row.references.referenced.is_empty() || !row.references.parents.is_empty()
}

fn key_of(row: &Captured) -> &[u8] {
    &row.key.bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_protocol::{BranchId, EXISTENCE};
    use atone_proxy_database as backend;
    use atone_proxy_isolation::key_set::KeySet;
    use atone_sql::table::Row;
    use atone_sql::table::{Canonical, References};
    use std::sync::Arc;

    fn key(index: &str, value: &str) -> Canonical {
        Canonical { index: index.into(), bytes: value.into(), shown: value.into() }
    }

    #[derive(Default)]
    struct Plain;

    impl DialectBranch for Plain {
        fn changes_dropped(&mut self) {}

        fn complete_record(&mut self, _: &mut atone_undo_log::record::UndoRecord) {}
    }

    /// Row `id`, which references `parent` and is referenced as `code`.
    fn row(id: &str, parent: &str, code: &str) -> Captured {
        let references = References {
            referenced: vec![key("code", code)],
            parents: vec![("p".into(), key("exists", parent))],
        };
        Captured { row: Row(Vec::new()), key: key("id", id), uniques: Vec::new(), references }
    }

    fn locks(changes: Vec<Change>, after: Option<Vec<Captured>>) -> (Vec<String>, Vec<String>) {
        let mut branch = Branch::<Plain>::new(BranchId::new(1));
        branch.tables.push(Arc::new(backend::Entry {
            non_transactional: false,
            name: "c".into(),
            table: Err(String::new()),
            triggers: Vec::new(),
            suppressible_foreign_keys: None,
            cascades: Vec::new(),
            parents: Vec::new(),
            specific: atone_proxy_database::DialectEntry::MySql(Default::default()),
            related_by_check: Vec::new(),
            confirmed: Default::default(),
            shape: Default::default(),
        }));
        branch.changes = changes;
        let image = |row: Captured| ((0, row.key.bytes.clone()), row);
        let after: Option<AfterImages> = after.map(|rows| rows.into_iter().map(image).collect());
        let Locks { exclusive, shared, .. } = locks_of(&branch, after.as_ref());
        let names = |keys: KeySet| {
            keys.into_iter().map(|key| format!("{}.{}.{}", key.table(), key.index(), key.shown())).collect()
        };
        (names(exclusive), names(shared))
    }

    fn expected(exclusive: &[&str], shared: &[&str]) -> (Vec<String>, Vec<String>) {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        (names(exclusive), names(shared))
    }

    #[test]
    fn an_unchanged_reference_is_not_locked() {
        let was = || row("1", "a", "x");
        let updated = || vec![Change::Updated(0, was())];
        assert_eq!(locks(updated(), Some(vec![was()])), expected(&["c.id.1"], &[]));
        assert_eq!(locks(updated(), None), expected(&["c.id.1"], &[]));
        let moved = expected(&["c.code.x", "c.code.y", "c.id.1"], &["p.exists.a", "p.exists.b"]);
        assert_eq!(locks(updated(), Some(vec![row("1", "b", "y")])), moved);
    }

    #[test]
    fn the_existence_key_has_the_name_that_the_coordinator_expects() {
        let name = atone_sql::table::referenced_key(vec![("id".into(), 0)], true).name;
        assert_eq!(name, format!("{EXISTENCE}id)"));
    }

    #[test]
    fn inserted_and_deleted_rows_lock_their_references() {
        let one = || row("1", "a", "x");
        let held = expected(&["c.code.x", "c.id.1"], &["p.exists.a"]);
        assert_eq!(locks(vec![Change::Deleted(0, one())], Some(Vec::new())), held);
        assert_eq!(locks(vec![Change::Deleted(0, one())], None), held);
        assert_eq!(locks(vec![Change::Resolved(0, vec![one()])], Some(vec![one()])), held);
        // The state before the last change is not the state before the branch.
        let changed = vec![Change::Resolved(0, vec![one()]), Change::Updated(0, one())];
        assert_eq!(locks(changed, Some(vec![one()])), held);
    }

    /// The undo recreates them on its way back.
    #[test]
    fn intermediate_values_are_locked() {
        let two = || row("1", "b", "y");
        let held = expected(&["c.code.x", "c.code.y", "c.id.1"], &["p.exists.a", "p.exists.b"]);
        let gone = vec![Change::Updated(0, row("1", "a", "x")), Change::Deleted(0, two())];
        assert_eq!(locks(gone, Some(Vec::new())), held);
        let passing = vec![Change::Resolved(0, vec![two()]), Change::Deleted(0, two())];
        assert_eq!(locks(passing, Some(Vec::new())), expected(&["c.code.y", "c.id.1"], &["p.exists.b"]));
    }

    /// The undo moves the value back, and no row has it in between.
    #[test]
    fn a_value_that_moves_to_another_row_is_locked() {
        let was = row("1", "a", "x");
        let is = row("2", "a", "x");
        let changes = vec![Change::Deleted(0, was), Change::Resolved(0, vec![is.clone()])];
        let held = expected(&["c.code.x", "c.id.1", "c.id.2"], &["p.exists.a"]);
        assert_eq!(locks(changes, Some(vec![is])), held);
    }

    #[test]
    fn an_exclusive_lock_replaces_a_shared_one() {
        let mut own = row("1", "a", "x");
        own.references.parents = vec![("c".into(), key("code", "x"))];
        let made = vec![Change::Resolved(0, vec![own.clone()])];
        assert_eq!(locks(made, Some(vec![own])), expected(&["c.code.x", "c.id.1"], &[]));
    }
}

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

/// The states that a branch's rows have had before its end.
struct EarlierStates<'b> {
    /// Each row as it was before the branch, by table index and key. `None` if it did not exist.
    initial: HashMap<(usize, &'b [u8]), Option<&'b Captured>, RandomState>,
    /// The undo passes through these states, and the server checks foreign keys at each step.
    intermediate: Vec<IntermediateState<'b>>,
}

/// A row between two of the branch's changes.
struct IntermediateState<'b> {
    table: usize,
    /// The row before the branch, if it existed.
    initial: Option<&'b Captured>,
    row: &'b Captured,
}

/// Whether an image shows a row that a change has found, or one that it has made.
#[derive(PartialEq, Eq)]
enum Origin {
    Existed,
    Created,
}

impl<'b> EarlierStates<'b> {
    /// Notes an image from the next change. A row's first image gives its initial state, and any later one an intermediate state.
    fn note(&mut self, branch: &Branch<impl DialectBranch>, table: usize, row: &'b Captured, origin: Origin) {
        match self.initial.entry((table, key_of(row))) {
            Entry::Vacant(slot) => {
                slot.insert(if origin == Origin::Existed { Some(row) } else { None });
            }
            // An intermediate state needs no locks if the undo checks foreign keys only at its end.
            Entry::Occupied(_) if branch.tables[table].undo_defers_foreign_keys() => {}
            Entry::Occupied(initial) => {
                self.intermediate.push(IntermediateState { table, initial: *initial.get(), row });
            }
        }
    }
}

/// The locks of a branch. Without `after` images, updated rows are assumed to keep their references.
pub fn locks_of(branch: &Branch<impl DialectBranch>, after: Option<&AfterImages>) -> Locks {
    let mut locks = Locks::default();
    let mut states = EarlierStates {
        initial: HashMap::with_capacity_and_hasher(branch.changes.len(), RandomState::default()),
        intermediate: Vec::new(),
    };
    let name = |table: usize| branch.tables[table].name.as_str();

    // Lock the rows of each change, and note the first known state of each row.
    for change in &branch.changes {
        if let Some(row) = change.updated_row().filter(|row| branch.is_counter_row(change.table(), row)) {
            locks.counter_row(name(change.table()), row);
            continue;
        }

        match change {
            Change::Updated(table, row) | Change::Deleted(table, row) => {
                states.note(branch, *table, row, Origin::Existed);
            }
            Change::Moved(table, from, to) => {
                states.note(branch, *table, from, Origin::Existed);
                states.note(branch, *table, to, Origin::Created);
            }
            Change::Resolved(table, rows) => {
                for row in rows {
                    states.note(branch, *table, row, Origin::Created);
                }
            }
            Change::Inserted(..) | Change::Returned { .. } | Change::Locked { .. } => {}
        }

        // Rows without a key have no after image: each change adds or removes a whole row.
        let is_keyless = branch.description(change.table()).is_some_and(Table::is_keyless);
        let lacks_after_images = after.is_none() || is_keyless;
        add_change(&mut locks, name, change, lacks_after_images);
    }

    // Lock the keys and unique values of the after images, and the references that differ between the two images, which
    // `locks.changed` finds.
    if let Some(after) = after {
        let written = || after.iter().filter(|(id, _)| !branch.counter_rows.contains(id));
        for ((table, key), row) in written() {
            // A row with an initial state has had its key locked above.
            if !states.initial.contains_key(&(*table, key.as_slice())) {
                locks.exclusive.insert(lock_key(name(*table), &row.key));
            }
            locks.exclusive.extend(row.uniques.iter().map(|unique| lock_key(name(*table), unique)));
        }
        // Only a row with foreign-key values, before or after, can have changed any.
        let linked_before =
            states.initial.iter().filter(|(_, row)| row.is_some_and(has_references)).map(|(id, _)| *id);
        let linked_after = written().filter(|(_, row)| has_references(row));
        let rows = linked_before.chain(linked_after.map(|((table, key), _)| (*table, key.as_slice())));
        for (table, key) in rows.collect::<BTreeSet<_>>() {
            let initial = states.initial.get(&(table, key)).copied().flatten();
            locks.changed(name(table), initial, after.get(&(table, key.into())));
        }
        for IntermediateState { table, initial, row } in states.intermediate {
            locks.changed(name(table), initial, Some(row));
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
        if let Some(row) = change.updated_row()
            && branch.counter_changes.contains(&at)
        {
            locks.counter_row(name(change.table()), row);
        } else {
            let lacks_after_images = true;
            add_change(&mut locks, name, change, lacks_after_images);
        }
    }
    locks
}

/// Adds the locks of one change. `name` gives the name of a table index.
///
/// Without after images to compare with, all references of an added or removed row are locked.
fn add_change<'b>(
    locks: &mut Locks,
    name: impl Fn(usize) -> &'b str,
    change: &Change,
    lacks_after_images: bool,
) {
    let table = change.table();
    let mut lock_added_or_removed = |row: &Captured| {
        locks.row(name(table), row);
        if lacks_after_images {
            locks.references(name(table), row);
        }
    };
    match change {
        Change::Updated(_, row) => locks.row(name(table), row),
        Change::Deleted(_, row) => lock_added_or_removed(row),
        Change::Moved(_, from, to) => {
            lock_added_or_removed(from);
            lock_added_or_removed(to);
        }
        Change::Resolved(_, rows) => rows.iter().for_each(lock_added_or_removed),
        // PostgreSQL: if the old row is known, only the references that differ are locked. Otherwise all of the returned row's are.
        Change::Returned { row, old, linked: may_change_references, .. } => {
            locks.row(name(table), row);
            if let Some(old) = old.row() {
                locks.row(name(table), old);
                if *may_change_references {
                    locks.changed(name(table), Some(old), Some(row));
                }
            } else if *may_change_references {
                locks.references(name(table), row);
            }
        }
        // Its lock keys are not known before the rows are read.
        Change::Inserted(..) => {}
        Change::Locked { key, shared, .. } => {
            let keys = if *shared { &mut locks.shared } else { &mut locks.exclusive };
            keys.insert(lock_key(name(table), key));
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

//! Finds the rows of a branch that got only counter updates. They take counter locks, and their undo subtracts.
//!
//! A *counter* is a declared column that several global transactions may add to at once, as in `UPDATE stock SET n = n - 1`.
//! Counter locks on a row do not conflict with each other. A row that the branch has also changed in another way needs an
//! exclusive lock.

use crate::branch::{Branch, Change, DialectBranch};
use atone_protocol::{BranchId, LockKey};
use atone_proxy_isolation::locks::Locks;
use atone_sql::table::Captured;
use std::collections::BTreeSet;

/// A lock key consists of a table, an index name and a value. The keys that `mark_counter_tables` invents have this as their
/// index name.
pub(crate) const COUNTER_MARK: &str = "counter update";

impl Change {
    /// The change's row, if it may be an update that keeps the key. A row from PostgreSQL's RETURNING counts unless it was
    /// deleted (`gone`) or may have been inserted (`new`).
    pub(crate) fn updated_row(&self) -> Option<&Captured> {
        match self {
            Self::Updated(_, row) | Self::Returned { row, gone: false, new: false, .. } => Some(row),
            _ => None,
        }
    }
}

impl<D: DialectBranch> Branch<D> {
    /// Records that the entries of `changes` from the index `first` on come from a counter update.
    pub fn note_counter_update(&mut self, first: usize) {
        self.counter_changes.extend(first..self.changes.len());
    }

    /// Sets [`Self::counter_rows`]. Call it after the last statement, before the changes are rearranged.
    pub fn find_counter_rows(&mut self) {
        let marked = std::mem::take(&mut self.counter_changes);

        // Start with the rows of all counter updates, by table index and canonical key.
        let id = |change: &Change| Some((change.table(), change.updated_row()?.key.bytes.clone()));
        let mut rows: BTreeSet<_> = marked.iter().filter_map(|at| id(self.changes.get(*at)?)).collect();
        if rows.is_empty() {
            return;
        }

        // Another update disqualifies its own row. Any other kind of change, such as an insert, disqualifies its whole table. So
        // does being *uncertain*, which means that the branch's changes may not tell all that has happened to the table's rows.
        let mut exclusive: BTreeSet<&String> = self.specific.uncertain_tables().collect();
        for (_, change) in self.changes.iter().enumerate().filter(|(at, _)| !marked.contains(at)) {
            match id(change) {
                Some(row) => rows.remove(&row),
                None => exclusive.insert(&self.tables[change.table()].name),
            };
        }
        rows.retain(|(table, _)| !exclusive.contains(&self.tables[*table].name));
        self.counter_rows = rows;
    }

    pub(crate) fn is_counter_row(&self, table: usize, row: &Captured) -> bool {
        !self.counter_rows.is_empty() && self.counter_rows.contains(&(table, row.key.bytes.clone()))
    }
}

/// Adds an invented exclusive key to each table with counter locks. The coordinator, and so a `read_committed` read, finds a
/// table's writers by their exclusive keys, and would miss a branch that has only counter locks there. The key's value is the
/// branch's id, so it conflicts with no other branch.
pub(crate) fn mark_counter_tables(locks: &mut Locks, branch: BranchId) {
    let value = branch.as_u64().to_be_bytes();
    let mark = |key: &LockKey| LockKey::new(key.table(), COUNTER_MARK, &value, &format!("branch {branch}"));
    locks.exclusive.extend(locks.counter.iter().map(mark));
}

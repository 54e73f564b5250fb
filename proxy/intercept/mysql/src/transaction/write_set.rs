//! The write set of a local transaction outside any global transaction: just enough for its lock check.
//!
//! Before the commit, `crate::local::check` turns the entries into lock keys, and waits until none has a global lock. The entries
//! have the type `WriteEntry`. The type `Entry`, and each field named `entry`, is a table's definition in the catalog.

use crate::plan::Literals;
use atone_proxy_database::{Entry, Reach, Tables};
use atone_proxy_isolation::{locks::Locks, missed_rows::MissCheck};
use atone_sql::table::{Captured, Table};
use std::sync::Arc;

/// The entries in order, and the savepoints among them.
#[derive(Default)]
pub(crate) struct WriteSet {
    entries: Vec<WriteEntry>,
    /// Each savepoint's name, and the number of entries before it.
    savepoints: Vec<(String, usize)>,
}

/// What one statement wrote.
#[derive(Clone)]
pub(crate) enum WriteEntry {
    /// Rows whose keys the proxy has read in the write's round trip. With `again`, the check reads them once more, for their new
    /// unique values. `linked` says that the values of their foreign keys may have changed, which have global locks too.
    Rows { entry: Arc<Entry>, rows: Vec<Captured>, linked: bool, again: bool },
    /// Inserted rows, as key literals.
    Inserted { entry: Arc<Entry>, keys: Vec<Vec<String>> },
    /// The keys are unknown. `Reach` has the tables that the statement may write, which may be all. The check looks there for the
    /// undecided rows that the transaction has changed or locked. `Trace` says which locks count.
    Unknown(Reach, Trace),
    /// Exactly these lock keys must be free. An empty set only records that the transaction has written.
    Keys(Locks),
    /// The statement's routines or triggers have searched for rows, and may have missed some that an undecided change hides from
    /// their condition. It has the check for those rows, and the statement's values.
    Searched(Box<MissCheck>, Literals),
}

impl WriteEntry {
    /// Makes it the entry of a counter update, if its rows are known. Such an update only adds to declared counters, so it need
    /// not wait for global transactions that do the same.
    pub(crate) fn share_counters(&mut self) {
        if let Self::Rows { entry, rows, .. } = self {
            let mut locks = Locks::default();
            rows.iter().for_each(|row| locks.row(&entry.name, row));
            *self = Self::Keys(locks);
        }
        if let Self::Keys(locks) = self {
            locks.share_counters();
        }
    }

    /// An entry for unknown rows of one table. Those rows may also have gained references to any row of the table's parents.
    pub(crate) fn table(entry: &Entry, trace: Trace) -> Self {
        let mut tables = Tables::default();
        tables.whole(entry);
        Self::Unknown(Reach::Tables(tables), trace)
    }

    /// An entry for a statement that may have done anything to these tables.
    pub(crate) fn anything(reach: Reach) -> Self {
        Self::Unknown(reach, Trace::AnyLocks)
    }
}

/// The table's definition, if it has usable keys.
pub(crate) fn described(entry: &Entry) -> Option<&Table> {
    entry.table.as_ref().ok()
}

impl WriteSet {
    /// Whether there are no entries and no savepoints.
    pub(crate) fn is_clear(&self) -> bool {
        self.entries.is_empty() && self.savepoints.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        self.savepoints.clear();
    }

    pub(crate) fn add(&mut self, entries: Vec<WriteEntry>) {
        self.entries.extend(entries);
    }

    pub(crate) fn entries(&self) -> &[WriteEntry] {
        &self.entries
    }

    /// SAVEPOINT. It replaces an earlier one with the same name.
    pub(crate) fn savepoint(&mut self, name: String) {
        self.savepoints.retain(|s| s.0 != name);
        self.savepoints.push((name, self.entries.len()));
    }

    /// Drops the savepoints, because a statement that the proxy has not inspected may have redefined them. A ROLLBACK TO one of
    /// them then keeps all entries.
    pub(crate) fn forget_savepoints(&mut self) {
        self.savepoints.clear();
    }

    /// ROLLBACK TO. For an unknown savepoint all entries are kept, which at worst checks too many rows.
    pub(crate) fn rollback_to(&mut self, name: &str) {
        let Some(at) = self.savepoints.iter().position(|s| s.0 == name) else { return };
        self.entries.truncate(self.savepoints[at].1);
        self.savepoints.truncate(at + 1);
    }

    /// RELEASE SAVEPOINT.
    pub(crate) fn release(&mut self, name: &str) {
        if let Some(at) = self.savepoints.iter().position(|s| s.0 == name) {
            self.savepoints.truncate(at);
        }
    }
}

/// How the check recognizes the rows that a statement with unknown keys depends on: by their changes, or also by their row locks.
/// Later variants include the earlier ones.
///
/// Locks count only where they must, because at REPEATABLE READ a scan also locks the rows that it passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Trace {
    /// The statement changes each row that it depends on, so only changed rows count.
    Changes,
    /// The statement may store the value that a row has already, or read FOR UPDATE. So rows with an exclusive lock count too.
    ExclusiveLocks,
    /// The statement may skip a duplicate, or read FOR SHARE. So rows with a shared lock count too.
    #[default]
    AnyLocks,
    /// The statement may have skipped a duplicate in an index on an expression, and the value is not known. The server locks only
    /// that index's entry, which no query is sure to reach. So each undecided value of such an index counts as touched.
    AnyComputedValue,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rolled_back_entries_are_dropped() {
        let mut local_writes = WriteSet::default();
        local_writes.savepoint("a".into());
        local_writes.add(vec![WriteEntry::anything(Reach::Everything)]);
        local_writes.savepoint("b".into());
        local_writes.add(vec![WriteEntry::anything(Reach::Everything)]);
        local_writes.rollback_to("unseen");
        assert_eq!(local_writes.entries().len(), 2);
        local_writes.rollback_to("b");
        assert_eq!(local_writes.entries().len(), 1);
        local_writes.release("b");
        local_writes.rollback_to("a");
        assert!(local_writes.entries().is_empty() && !local_writes.is_clear());
        local_writes.clear();
        assert!(local_writes.is_clear());
    }
}

//! What a local transaction outside global ones has written so far, as far as its locks are concerned.

use crate::{
    backend::{Entry, Reach, Tables},
    isolation::locks::Locks,
    mysql::TextRow,
};
use atone_undo_log::{
    mysql::analyze::Verb,
    table::{Captured, Table},
};
use std::sync::Arc;

/// In order, with its savepoints.
#[derive(Debug, Default)]
pub struct WriteSet {
    entries: Vec<WriteEntry>,
    savepoints: Vec<(String, usize)>,
}

/// One thing written.
#[derive(Debug, Clone)]
pub enum WriteEntry {
    /// Rows, by the keys they had; they may have others now, and refer to others (`linked`). Their images may be `foreseen`.
    Rows { entry: Arc<Entry>, rows: Vec<Captured>, linked: bool, again: bool, foreseen: Vec<TextRow> },
    /// Rows that were inserted, found by these key literals.
    Inserted { entry: Arc<Entry>, keys: Vec<Vec<String>> },
    /// Rows that may have been written, if these queries find so many; otherwise any of the table.
    Upserted { entry: Arc<Entry>, queries: Vec<String>, expected: usize },
    /// No key of these tables may be locked.
    Reach(Reach),
    /// None of these.
    Keys(Locks),
}

impl WriteEntry {
    /// All of a table, to which this was done.
    pub fn table(entry: &Entry, verb: Verb) -> Self {
        let mut tables = Tables::default();
        match verb {
            // What is gone refers to nothing.
            Verb::Delete => drop(tables.written.insert(entry.name.clone())),
            Verb::Insert | Verb::Update => tables.whole(entry),
        }
        Self::Reach(Reach::Tables(tables))
    }
}

/// The description of a table of which only keys are known.
pub fn described(entry: &Entry) -> Option<&Table> {
    entry.table.as_ref().ok()
}

impl WriteSet {
    /// Nothing was written, and no savepoint is known.
    pub fn is_clear(&self) -> bool {
        self.entries.is_empty() && self.savepoints.is_empty()
    }

    pub fn clear(&mut self) {
        self.entries.clear();
        self.savepoints.clear();
    }

    pub fn add(&mut self, entries: Vec<WriteEntry>) {
        self.entries.extend(entries);
    }

    /// All of it in another form; what is taken back later is kept too.
    pub fn replace(&mut self, entries: Vec<WriteEntry>) {
        self.clear();
        self.entries = entries;
    }

    pub fn entries(&self) -> &[WriteEntry] {
        &self.entries
    }

    /// SAVEPOINT: a later one of the same name replaces it.
    pub fn savepoint(&mut self, name: String) {
        self.savepoints.retain(|s| s.0 != name);
        self.savepoints.push((name, self.entries.len()));
    }

    /// Any of them may have been set anew, unseen.
    pub fn forget_savepoints(&mut self) {
        self.savepoints.clear();
    }

    /// ROLLBACK TO. Of a savepoint that was not seen to be set nothing is known, and everything is kept.
    pub fn rollback_to(&mut self, name: &str) {
        let Some(at) = self.savepoints.iter().position(|s| s.0 == name) else { return };
        self.entries.truncate(self.savepoints[at].1);
        self.savepoints.truncate(at + 1);
    }

    /// RELEASE SAVEPOINT.
    pub fn release(&mut self, name: &str) {
        if let Some(at) = self.savepoints.iter().position(|s| s.0 == name) {
            self.savepoints.truncate(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rolled_back_entries_are_dropped() {
        let mut local_writes = WriteSet::default();
        local_writes.savepoint("a".into());
        local_writes.add(vec![WriteEntry::Reach(Reach::Everything)]);
        local_writes.savepoint("b".into());
        local_writes.add(vec![WriteEntry::Reach(Reach::Everything)]);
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

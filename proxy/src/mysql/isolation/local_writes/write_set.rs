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
pub struct Touched {
    marks: Vec<Mark>,
    savepoints: Vec<(String, usize)>,
}

/// One thing written.
#[derive(Debug, Clone)]
pub enum Mark {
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

impl Mark {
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

impl Touched {
    /// Nothing was written, and no savepoint is known.
    pub fn is_clear(&self) -> bool {
        self.marks.is_empty() && self.savepoints.is_empty()
    }

    pub fn clear(&mut self) {
        self.marks.clear();
        self.savepoints.clear();
    }

    pub fn add(&mut self, marks: Vec<Mark>) {
        self.marks.extend(marks);
    }

    /// All of it in another form; what is taken back later is kept too.
    pub fn replace(&mut self, marks: Vec<Mark>) {
        self.clear();
        self.marks = marks;
    }

    pub fn marks(&self) -> &[Mark] {
        &self.marks
    }

    /// SAVEPOINT: a later one of the same name replaces it.
    pub fn savepoint(&mut self, name: String) {
        self.savepoints.retain(|s| s.0 != name);
        self.savepoints.push((name, self.marks.len()));
    }

    /// Any of them may have been set anew, unseen.
    pub fn forget_savepoints(&mut self) {
        self.savepoints.clear();
    }

    /// ROLLBACK TO. Of a savepoint that was not seen to be set nothing is known, and everything is kept.
    pub fn rollback_to(&mut self, name: &str) {
        let Some(at) = self.savepoints.iter().position(|s| s.0 == name) else { return };
        self.marks.truncate(self.savepoints[at].1);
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
    fn what_is_taken_back_needs_no_lock() {
        let mut touched = Touched::default();
        touched.savepoint("a".into());
        touched.add(vec![Mark::Reach(Reach::Everything)]);
        touched.savepoint("b".into());
        touched.add(vec![Mark::Reach(Reach::Everything)]);
        touched.rollback_to("unseen");
        assert_eq!(touched.marks().len(), 2);
        touched.rollback_to("b");
        assert_eq!(touched.marks().len(), 1);
        touched.release("b");
        touched.rollback_to("a");
        assert!(touched.marks().is_empty() && !touched.is_clear());
        touched.clear();
        assert!(touched.is_clear());
    }
}

//! Counts completed undos and remembers the last one of each table, for read-committed checks.
//!
//! A read of a table before its last undo may have seen rows that no longer exist. The commit of a
//! transaction with several branches in one database counts too: an earlier read may have seen only some of
//! them. The counts are not stored, so they cannot be compared across runs or across an installed snapshot.

use super::State;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum tracked tables. On overflow the map restarts, and `floor` marks every table as just undone.
/// Evicting single entries would be unsafe without raising `floor` in the same way.
const TABLES: usize = 10_000;

/// Undo counts by resource and table.
#[derive(Debug, Clone, Default)]
pub struct UndoCounts {
    count: u64,
    /// The last undo that may have affected an untracked table or resource.
    floor: u64,
    resources: BTreeMap<String, (u64, BTreeMap<String, u64>)>,
    tables: usize,
}

impl UndoCounts {
    /// The number of undos so far.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Records one undo that affected these tables.
    pub(super) fn record<'t>(&mut self, resource: &str, tables: impl Iterator<Item = &'t str>) {
        let tables: BTreeSet<&str> = tables.collect();
        if tables.is_empty() {
            return;
        }
        self.count += 1;
        if self.tables + tables.len() > TABLES {
            (self.floor, self.tables) = (self.count, 0);
            self.resources.clear();
        }
        let (last, known) = self.resources.entry(resource.to_owned()).or_default();
        *last = self.count;
        for table in tables {
            self.tables += usize::from(known.insert(table.to_owned(), self.count).is_none());
        }
    }

    /// Whether any of these tables (`None`: any table of the resource) was undone after undo number `count`.
    pub fn since(&self, count: u64, resource: &str, tables: Option<&[String]>) -> bool {
        if self.floor > count {
            return true;
        }
        let Some((last, known)) = self.resources.get(resource) else { return false };
        match tables {
            None => *last > count,
            Some(tables) => tables.iter().any(|table| known.get(table).is_some_and(|at| *at > count)),
        }
    }

    /// The counts after a snapshot has replaced the state: any table may have been undone.
    fn after_a_gap(&self) -> Self {
        let count = self.count + 1;
        Self { count, floor: count, ..Self::default() }
    }
}

impl State {
    /// The undo counts.
    pub fn undo_counts(&self) -> &UndoCounts {
        self.locks.undo_counts()
    }

    /// Continues the undo counts of `old`, which this snapshot replaces.
    pub fn continue_undo_counts(&mut self, old: &Self) {
        self.locks.set_undo_counts(old.undo_counts().after_a_gap());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_undo_of_each_table_is_known_and_after_a_gap_of_none() {
        let mut undone = UndoCounts::default();
        let t = || ["s.t".to_owned()];
        undone.record("a", ["s.t", "s.t", "s.u"].into_iter());
        undone.record("b", ["s.t"].into_iter());
        undone.record("b", std::iter::empty());
        assert_eq!(undone.count(), 2);
        assert!(undone.since(0, "a", Some(&t())) && !undone.since(1, "a", Some(&t())));
        assert!(undone.since(1, "b", Some(&t())) && !undone.since(0, "b", Some(&["s.u".to_owned()])));
        assert!(undone.since(1, "b", None) && !undone.since(1, "a", None) && !undone.since(0, "c", None));
        let later = undone.after_a_gap();
        assert!(later.since(2, "c", Some(&t())) && !later.since(3, "a", Some(&t())));
    }

    #[test]
    fn with_too_many_tables_none_is_taken_for_untouched() {
        let mut undone = UndoCounts::default();
        let names: Vec<String> = (0..=TABLES).map(|n| format!("s.t{n}")).collect();
        names.iter().for_each(|name| undone.record("a", std::iter::once(name.as_str())));
        assert_eq!(undone.tables, 1);
        assert!(undone.since(undone.count() - 1, "a", Some(&names[..1])));
        assert!(!undone.since(undone.count(), "a", Some(&names)));
    }
}

//! Counts completed undos and remembers the last one of each table, for read-committed checks.
//!
//! A read of a table before its last undo may have seen rows that no longer exist. The commit of a
//! transaction with several branches in one database counts too: an earlier read may have seen only some of
//! them. The counts are not stored, so they cannot be compared across runs or across an installed snapshot.

use super::State;
use atone_protocol::BranchId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum tracked tables. On overflow the map restarts, and `floor` marks every table as just undone.
/// Evicting single entries would be unsafe without raising `floor` in the same way.
const TABLES: usize = 10_000;

/// How many of the latest undos are remembered one by one.
const RECENT: usize = 1024;

/// Undo counts by resource and table.
#[derive(Debug, Clone, Default)]
pub struct UndoCounts {
    count: u64,
    /// The last undo that may have affected an untracked table or resource.
    floor: u64,
    resources: BTreeMap<String, (u64, BTreeMap<String, u64>)>,
    tables: usize,
    /// The latest undos, oldest first, each with its resource and tables.
    recent: VecDeque<(BranchId, String, Vec<String>)>,
}

impl UndoCounts {
    /// The number of undos so far.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Records one undo that affected these tables.
    pub(super) fn record<'t>(
        &mut self,
        resource: &str,
        branch: BranchId,
        tables: impl Iterator<Item = &'t str>,
    ) {
        let tables: BTreeSet<&str> = tables.collect();
        if tables.is_empty() {
            return;
        }
        self.count += 1;
        if self.recent.len() == RECENT {
            self.recent.pop_front();
        }
        self.recent.push_back((
            branch,
            resource.to_owned(),
            tables.iter().map(|&table| table.to_owned()).collect(),
        ));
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

    /// The branches behind [`Self::since`], unless they are too many to remember.
    pub fn branches_since(
        &self,
        count: u64,
        resource: &str,
        tables: Option<&[String]>,
    ) -> Option<Vec<BranchId>> {
        if !self.since(count, resource, tables) {
            return Some(Vec::new());
        }
        let first = self.recent.len().checked_sub(usize::try_from(self.count - count).ok()?)?;
        let concerns =
            |undone: &[String]| tables.is_none_or(|tables| tables.iter().any(|table| undone.contains(table)));
        let undos = self.recent.range(first..).filter(|(_, at, undone)| at == resource && concerns(undone));
        Some(undos.map(|(branch, ..)| *branch).collect())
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

    const BRANCH: BranchId = BranchId::new(1);

    #[test]
    fn recent_undos_are_known_by_branch() {
        let (mut undone, t) = (UndoCounts::default(), ["s.t".to_owned()]);
        for (branch, resource, table) in [(1, "a", "s.t"), (2, "b", "s.t"), (3, "a", "s.u"), (4, "a", "s.t")]
        {
            undone.record(resource, BranchId::new(branch), std::iter::once(table));
        }
        assert_eq!(undone.branches_since(0, "a", Some(&t)), Some([1, 4].map(BranchId::new).into()));
        assert_eq!(undone.branches_since(1, "a", None), Some([3, 4].map(BranchId::new).into()));
        assert_eq!(undone.after_a_gap().branches_since(4, "a", None), None);
        (0..RECENT).for_each(|_| undone.record("b", BRANCH, std::iter::once("s.t")));
        assert_eq!(undone.branches_since(3, "a", Some(&t)), None);
        assert_eq!(undone.branches_since(4, "a", Some(&t)), Some(Vec::new()));
    }

    #[test]
    fn the_last_undo_of_each_table_is_known_and_after_a_gap_of_none() {
        let mut undone = UndoCounts::default();
        let t = || ["s.t".to_owned()];
        undone.record("a", BRANCH, ["s.t", "s.t", "s.u"].into_iter());
        undone.record("b", BRANCH, ["s.t"].into_iter());
        undone.record("b", BRANCH, std::iter::empty());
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
        names.iter().for_each(|name| undone.record("a", BRANCH, std::iter::once(name.as_str())));
        assert_eq!(undone.tables, 1);
        assert!(undone.since(undone.count() - 1, "a", Some(&names[..1])));
        assert!(!undone.since(undone.count(), "a", Some(&names)));
    }
}

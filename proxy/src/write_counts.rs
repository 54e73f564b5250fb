//! Counts the writes of one database by account and statement, with and without an xid, for `atone coverage`.

use atone_protocol::{
    activity::truncate,
    coverage::{CoverageEntry, MAX_ENTRIES},
};
use atone_undo_log::shape::Shape;
use dashmap::DashMap;
use std::{
    hash::{BuildHasher, RandomState},
    time::Instant,
};

/// With this many entries, further statements are counted only by table and account.
const MAX_STATEMENTS: usize = MAX_ENTRIES * 3 / 4;

/// How a statement has arrived, or ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Counted {
    Tagged,
    Untagged,
    Refused,
}

/// The counts since the proxy started.
#[derive(Default)]
pub struct WriteCounts {
    /// Each with the time of its last statement.
    entries: DashMap<u64, (CoverageEntry, Instant)>,
    hasher: RandomState,
}

impl WriteCounts {
    pub fn count(&self, account: &str, shape: &Shape, how: Counted) {
        let id = |statement: &str| self.hasher.hash_one((account, &shape.table, statement));
        let fits =
            |statement: &str, limit| self.entries.contains_key(&id(statement)) || self.entries.len() < limit;
        let Some((statement, _)) = [(&*shape.text, MAX_STATEMENTS), ("", MAX_ENTRIES)]
            .into_iter()
            .find(|(text, limit)| fits(text, *limit))
        else {
            return;
        };
        let mut found = self.entries.entry(id(statement)).or_insert_with(|| {
            let [table, account, statement] =
                [&shape.table, account, statement].map(|text| truncate(text.to_owned()));
            (CoverageEntry { table, account, statement, ..CoverageEntry::default() }, Instant::now())
        });
        let (entry, last) = &mut *found;
        *last = Instant::now();
        match how {
            Counted::Tagged => entry.tagged += 1,
            Counted::Untagged => entry.untagged += 1,
            Counted::Refused => entry.refused += 1,
        }
    }

    /// All entries, under this resource name.
    pub fn list(&self, resource: &str) -> Vec<CoverageEntry> {
        let entry = |(entry, last): &(CoverageEntry, Instant)| CoverageEntry {
            resource: resource.to_owned(),
            idle_ms: last.elapsed().as_millis() as u64,
            ..entry.clone()
        };
        self.entries.iter().map(|found| entry(&found)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_counts_by_table_and_stays_bounded() {
        let (counts, shape) = (WriteCounts::default(), |table: usize, text: usize| Shape {
            text: format!("statement {text}"),
            table: format!("t{table}"),
            ..Shape::default()
        });
        (0..MAX_ENTRIES * 2).for_each(|text| counts.count("app", &shape(0, text), Counted::Untagged));
        let list = counts.list("db");
        assert_eq!(list.len(), MAX_STATEMENTS + 1);
        assert_eq!(list.iter().map(|entry| entry.untagged).sum::<u64>(), MAX_ENTRIES as u64 * 2);
        (0..MAX_ENTRIES * 2).for_each(|table| counts.count("app", &shape(table, 0), Counted::Tagged));
        assert_eq!(counts.list("db").len(), MAX_ENTRIES);
    }
}

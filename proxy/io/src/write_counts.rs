//! Counts the writes of one database by account and statement, with and without an xid, for `atone coverage`.
//!
//! A statement is *tagged* if it has an xid. Its *shape* is its text without values. A table is *enlisted* if a global
//! transaction has used it lately, so an untagged write to it may be a mistake. Untagged writes to tables that are known not to
//! be enlisted are not counted. A proxy that does not know the enlisted tables reads them from the database, and this module
//! caches that list.

use atone_protocol::{
    activity::truncate,
    coverage::{CoverageEntry, MAX_ENTRIES},
};
use atone_sql::shape::Shape;
use dashmap::DashMap;
use foldhash::quality::RandomState;
use std::{
    collections::BTreeSet,
    hash::BuildHasher,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// With this many entries, further statements are counted only by table and account.
const MAX_STATEMENTS: usize = MAX_ENTRIES * 3 / 4;
/// How long the database's record of the enlisted tables is taken for current.
const ENLISTED_TTL: Duration = Duration::from_secs(1);

/// The count to which a statement is added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Counted {
    /// It has an xid.
    Tagged,
    /// It has none.
    Untagged,
    /// The proxy has refused it.
    Refused,
}

/// The counts since the proxy started.
#[derive(Default)]
pub struct WriteCounts {
    /// The counts by a hash of account, table and statement, each with the time of its last statement.
    entries: DashMap<u64, (CoverageEntry, Instant), RandomState>,
    hasher: RandomState,
    /// The enlisted tables as the database has last listed them, and when.
    enlisted: Mutex<Option<(BTreeSet<String>, Instant)>>,
}

impl WriteCounts {
    /// Counts one write. If its statement is new and `MAX_STATEMENTS` is reached, it goes into its table's entry without a text.
    /// If that is new too and `MAX_ENTRIES` is reached, it is not counted.
    pub fn count(&self, account: &str, shape: &Shape, how: Counted) {
        // The text's own hash stands for the text, which may be long.
        let id = |statement: &str| {
            let text_id = if statement.is_empty() { None } else { Some(shape.id) };
            self.hasher.hash_one((account, &shape.table, text_id))
        };
        let fits =
            |statement: &str, limit| self.entries.contains_key(&id(statement)) || self.entries.len() < limit;

        // Choose the entry: that of the statement's text if it exists or fits, and otherwise the table's entry, whose text is
        // empty.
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

    /// Stores the list of enlisted tables that was just read from the database. The names have no schemas.
    pub fn enlisted_tables_read(&self, tables: BTreeSet<String>) {
        *self.enlisted.lock().unwrap_or_else(PoisonError::into_inner) = Some((tables, Instant::now()));
    }

    /// Whether a table was in the list from `enlisted_tables_read`. `None` if there is no recent list.
    pub fn was_enlisted(&self, table: &str) -> Option<bool> {
        let enlisted = self.enlisted.lock().unwrap_or_else(PoisonError::into_inner);
        let (tables, _) = enlisted.as_ref().filter(|(_, read)| read.elapsed() < ENLISTED_TTL)?;
        Some(tables.contains(table))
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
            id: text as u32,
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

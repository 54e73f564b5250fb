//! The rows of local statements that name them by key, but cannot return them, as under column grants.
//!
//! The row counters show only that such a write has changed its table. If they count exactly as many rows as these writes have
//! reported, nothing else has changed that table. The commit then checks the named keys, and not the whole table.

use super::{branch::Branch, counted_writes::RowVersions};
use atone_proxy_database::Entry;
use atone_proxy_isolation::locks::Locks;
use atone_sql::postgres::Verb;
use std::{collections::BTreeMap, sync::Arc};

/// The most keys that are kept for one table. Further writes stay unexplained, so the whole table is checked.
const MAX_KEYS: usize = 10_000;

/// The keys that one statement names.
pub(crate) struct NamedRows {
    pub table: Arc<Entry>,
    pub locks: Locks,
}

/// The writes with [`NamedRows`] in one local transaction, by table.
#[derive(Default)]
pub(crate) struct NamedWrites(BTreeMap<String, Written>);

#[derive(Default)]
struct Written {
    locks: Locks,
    /// The row versions that the reported row counts stand for.
    versions: RowVersions,
}

impl NamedWrites {
    /// An UPDATE or DELETE has reported `count` rows.
    pub(crate) fn add(&mut self, rows: NamedRows, verb: Verb, count: u64) {
        let written = self.0.entry(rows.table.name.clone()).or_default();
        if count > 0 && written.locks.exclusive.len() < MAX_KEYS {
            written.locks.extend(&rows.locks);
            written.versions +=
                RowVersions { created: if verb == Verb::Delete { 0 } else { count }, removed: count };
        }
    }

    /// Takes the tables whose changes these writes explain out of a branch's uncaptured ones. Returns the keys to check instead.
    pub(crate) fn explain(&self, branch: &mut Branch) -> Locks {
        let branch = &mut branch.specific;
        let mut locks = Locks::default();
        for (table, written) in &self.0 {
            let mut counted = RowVersions::default();
            for (oid, _) in branch.written.iter().filter(|(_, name)| *name == table) {
                counted += branch.row_versions.get(oid).copied().unwrap_or(RowVersions::UNKNOWN);
            }
            if counted == written.versions && counted.removed > 0 && branch.uncaptured.remove(table) {
                locks.extend(&written.locks);
            }
        }
        // These writes add no references.
        if !locks.is_empty() && branch.uncaptured.is_empty() {
            branch.referred.clear();
        }
        locks
    }
}

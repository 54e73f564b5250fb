//! Lets the commit of a local write check a few keys instead of a whole table, even if the write cannot return its rows.
//!
//! A *local write* is one outside any global transaction. Its changes are collected in a `Branch` too.
//!
//! The commit of a local write must check that no global transaction holds the changed rows. The proxy normally gets
//! their keys with `RETURNING`, but column grants can forbid that. A write such as `UPDATE t SET n = 1 WHERE id = 7`
//! still *names* its row by key.
//!
//! The *row counters*, the server's counts of changed rows for each table, show only that such a write has changed
//! its table. That table is then *uncaptured*: it has changes that no statement has returned. If the counters count
//! exactly as many rows as these writes have reported, nothing else has changed the table, and the writes *explain*
//! its changes. The commit then checks the named keys.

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

/// The writes to one table.
#[derive(Default)]
struct Written {
    /// The keys that they name.
    locks: Locks,
    /// The row versions that their reported row counts stand for. An UPDATE removes one and creates one, and a DELETE
    /// removes one.
    versions: RowVersions,
}

impl NamedWrites {
    /// Records an UPDATE or DELETE whose command tag has reported `count` rows.
    pub(crate) fn add(&mut self, rows: NamedRows, verb: Verb, count: u64) {
        let written = self.0.entry(rows.table.name.clone()).or_default();
        if count > 0 && written.locks.exclusive.len() < MAX_KEYS {
            written.locks.extend(&rows.locks);
            written.versions +=
                RowVersions { created: if verb == Verb::Delete { 0 } else { count }, removed: count };
        }
    }

    /// Removes each table whose changes these writes explain from the branch's uncaptured tables. Returns the keys that the
    /// commit must check in place of those tables.
    pub(crate) fn explain(&self, branch: &mut Branch) -> Locks {
        let branch = &mut branch.specific;
        let mut locks = Locks::default();
        for (table, written) in &self.0 {
            // The server counts by OID, and a partitioned table has one for each partition. `branch.written` maps each OID to its
            // table, and `row_versions` has the server's counts. A missing count is `UNKNOWN`, which equals no real one.
            let mut counted = RowVersions::default();
            for (oid, _) in branch.written.iter().filter(|(_, name)| *name == table) {
                counted += branch.row_versions.get(oid).copied().unwrap_or(RowVersions::UNKNOWN);
            }
            if counted == written.versions && counted.removed > 0 && branch.uncaptured.remove(table) {
                locks.extend(&written.locks);
            }
        }

        // `referred` has the tables that uncaptured rows may reference. These writes add no references, because an UPDATE that
        // assigns a foreign key's column gets no `NamedRows`. So `referred` is not needed once they explain all uncaptured
        // changes.
        if !locks.is_empty() && branch.uncaptured.is_empty() {
            branch.referred.clear();
        }
        locks
    }
}

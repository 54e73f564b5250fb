//! What only a PostgreSQL session knows of its branch.
//!
//! The *row counters* are the server's counts of changed rows for each table (`transaction::counters`). A change is *uncaptured*
//! if no statement has returned its row. The commit then searches the table for it.
//!
//! A table whose counters show such changes is first `unexplained`. If cascades do not explain them, the commit adds it to
//! `uncaptured`.

use super::counted_writes::{LargeObjectWrites, RowVersions};
use atone_protocol::LockKey;
use atone_proxy_branch::{Before, Change, DialectBranch};
use atone_proxy_database::Version;
use atone_sql::{
    postgres::{Verb, Write},
    table::Captured,
};
use atone_undo_log::record::UndoRecord;
use std::collections::{BTreeMap, BTreeSet};

/// The write set of an open local transaction.
pub(crate) type Branch = atone_proxy_branch::Branch<PostgresBranch>;

/// What PostgreSQL's row counters and catalog have shown, besides the rows that statements returned. Table names are those
/// of lock keys.
#[derive(Debug, Default)]
pub(crate) struct PostgresBranch {
    /// The keys of its transaction-level advisory locks. The local commit releases those on the server, so the branch gets a
    /// shared global lock for each. The next holder of such an advisory lock finds that, and waits for the decision.
    pub advisory_locks: BTreeSet<LockKey>,
    /// The tables and partitions written, by OID.
    pub written: BTreeMap<u32, String>,
    /// The tables with changes that no statement returned.
    pub uncaptured: BTreeSet<String>,
    /// For each table, the number of counted changes that no statement returned. Cascades may explain them.
    pub unexplained: BTreeMap<String, u64>,
    /// The parent tables that the uncaptured rows may reference by foreign keys.
    pub referred: BTreeSet<String>,
    /// The number of changes that the row counters show in tables with uncaptured changes. It counts towards `max_rows`.
    pub counted: usize,
    /// The tables whose keys were updated. The old key of each row is known.
    pub moved: BTreeSet<String>,
    /// DDL may have truncated, dropped or altered tables, or added foreign keys. The commit then waits until no global
    /// transaction holds a row of those tables.
    pub takes_tables: bool,
    /// The tables that local DDL has altered, or given triggers or unique indexes.
    pub altered_tables: Vec<String>,
    /// The transaction has created tables with foreign keys. A later write to a table that the catalog lacks may be to one of
    /// them, and so sets `takes_tables`.
    pub created_foreign_keys: bool,
    /// The schema versions that the session has read under its table locks, by OID. A version is a digest of a table's
    /// definition.
    pub versions: BTreeMap<u32, Version>,
    /// The OID that each written table name has been confirmed to mean, under the same locks. A later write with that name needs
    /// no confirmation of its own (`results::prediction`).
    pub names: BTreeMap<String, u32>,
    /// The values in the statements that may have changed rows without returning them. The commit looks for those rows by these
    /// values first.
    pub mentioned: atone_undo_log::images::postgres::likely_rows::MentionedValues,
    /// An upper bound for the row versions that the transaction has created and removed, by OID. The commit fills this in.
    pub row_versions: BTreeMap<u32, RowVersions>,
    /// What the transaction has done to large objects. The commit fills this in.
    pub large_object_writes: Option<Box<LargeObjectWrites>>,
    /// The OIDs of the large objects that it has created, once they have been found.
    pub large_objects: Vec<u32>,
    /// The number of statements that have returned rows. Each row gets its statement's number, which groups the rows of one
    /// statement.
    statements: usize,
}

// The code that both protocols share asks these questions. *Unlisted writes* are those that are not among the branch's changes.
// *Other effects* give the commit work even if no row was written. In an *uncertain* table, the changes may not tell all that has
// happened to a row.
impl DialectBranch for PostgresBranch {
    fn changes_dropped(&mut self) {
        // A rollback to a savepoint may release the table locks under which these were read.
        self.versions.clear();
        self.names.clear();
    }

    fn complete_record(&mut self, record: &mut UndoRecord) {
        record.large_objects = std::mem::take(&mut self.large_objects);
    }

    fn has_unlisted_writes(&self) -> bool {
        !self.uncaptured.is_empty() || !self.unexplained.is_empty()
    }

    fn has_other_effects(&self) -> bool {
        self.takes_tables || !self.advisory_locks.is_empty() || self.large_object_writes.is_some()
    }

    fn uncertain_tables(&self) -> impl Iterator<Item = &String> {
        self.uncaptured.iter().chain(&self.moved).chain(self.unexplained.keys())
    }

    fn written_tables(&self) -> impl Iterator<Item = &String> {
        self.written.values()
    }

    fn referred_tables(&self) -> impl Iterator<Item = &String> {
        self.referred.iter()
    }

    fn shared_locks(&self) -> impl Iterator<Item = &LockKey> {
        self.advisory_locks.iter()
    }
}

/// A row that a write has returned, with its version before that write.
pub(crate) struct RowImages {
    /// The row as `RETURNING` gave it. For a DELETE these are its old values.
    pub now: Captured,
    /// The row before the write. Only PostgreSQL 18 and later return it, so it may be unknown.
    pub old: Before<Captured>,
}

impl RowImages {
    /// The size of both versions in bytes.
    pub(crate) fn size(&self) -> usize {
        self.now.row.size() + self.old.row().map_or(0, |old| old.row.size())
    }
}

/// Whether the commit may have to search a table for changes that no statement has returned.
pub(crate) fn may_need_search(branch: &Branch) -> bool {
    let PostgresBranch { uncaptured, unexplained, moved, .. } = &branch.specific;
    !uncaptured.is_empty()
        || !unexplained.is_empty()
        || !moved.is_empty()
        || branch.tables.iter().any(|entry| entry.as_postgres().has_triggers)
}

/// Adds the rows that a write returned. `table` is their table's index in the branch.
pub(crate) fn add_returned_rows(branch: &mut Branch, table: usize, rows: Vec<RowImages>, write: &Write) {
    let gone = write.verb == Verb::Delete;
    let new = write.verb == Verb::Insert;
    // An upsert may have updated the row instead of inserting it.
    let adds_or_removes = gone || (new && write.assigned.is_empty());

    // Find out whether an UPDATE or upsert may have changed a foreign key's value, or a value that one references. That is
    // assumed of every upsert (`new`), and if a trigger may assign further columns.
    let with_foreign_keys = branch.description(table).filter(|table| table.refers_or_is_referred_to());
    let has_foreign_keys = with_foreign_keys.is_some();
    let has_triggers = branch.tables.get(table).is_some_and(|entry| entry.as_postgres().has_triggers);
    let may_change_references = !adds_or_removes
        && with_foreign_keys
            .is_some_and(|table| new || has_triggers || table.assigns_references(&write.assigned));

    // Without a row's old version, only the images at the commit can show whether such a value has changed.
    branch.may_change_references |= may_change_references && rows.iter().any(|row| !row.old.is_known());

    // Add the rows. `linked` says that a row's change may concern a foreign key.
    branch.bytes += rows.iter().map(RowImages::size).sum::<usize>();
    branch.specific.statements += 1;
    let statement = branch.specific.statements;
    branch.changes.extend(rows.into_iter().map(|RowImages { now, old }| {
        let linked = match &old {
            _ if adds_or_removes => has_foreign_keys,
            Before::Row(old) => old.references != now.references,
            // The upsert has inserted the row.
            Before::Absent => has_foreign_keys,
            Before::Unknown => may_change_references,
        };
        Change::Returned { table, row: now, gone, new, old, linked, statement }
    }));
}

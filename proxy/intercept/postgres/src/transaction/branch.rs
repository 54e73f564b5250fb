//! What only a PostgreSQL session knows of its branch.

use super::counted_writes::{LargeObjectWrites, RowVersions};
use atone_protocol::LockKey;
use atone_proxy_branch::{Change, DialectBranch};
use atone_proxy_database::Version;
use atone_sql::table::Captured;
use atone_undo_log::record::UndoRecord;
use std::collections::{BTreeMap, BTreeSet};

/// The write set of an open local transaction.
pub(crate) type Branch = atone_proxy_branch::Branch<PostgresBranch>;

/// What PostgreSQL's row counters and catalog have shown, besides the rows that statements returned. Table names are those
/// of lock keys.
#[derive(Debug, Default)]
pub(crate) struct PostgresBranch {
    /// The keys of its transaction-level advisory locks.
    pub advisory_locks: BTreeSet<LockKey>,
    /// The tables and partitions written, by OID.
    pub written: BTreeMap<u32, String>,
    /// The tables with changes that no statement returned.
    pub uncaptured: BTreeSet<String>,
    /// For each table, the number of counted changes that no statement returned. Cascades may explain them.
    pub unexplained: BTreeMap<String, u64>,
    /// The tables that the uncaptured rows may reference.
    pub referred: BTreeSet<String>,
    /// The number of uncaptured changes.
    pub counted: usize,
    /// The tables whose keys were updated. The old key of each row is known.
    pub moved: BTreeSet<String>,
    /// DDL may have truncated, dropped or altered tables, or added foreign keys.
    pub takes_tables: bool,
    /// The tables that local DDL has altered, or given triggers or unique indexes.
    pub altered_tables: Vec<String>,
    /// Tables with foreign keys were created, and have no known rows yet.
    pub created_foreign_keys: bool,
    /// The schema versions that the session has read under its table locks, by OID.
    pub versions: BTreeMap<u32, Version>,
    /// The OID that each name of a self-contained write has been confirmed to mean, under the same locks.
    pub names: BTreeMap<String, u32>,
    /// The values in the statements that may have changed rows without returning them.
    pub mentioned: atone_undo_log::images::postgres::likely_rows::MentionedValues,
    /// The most row versions that the transaction has created and removed, by OID. The commit fills this in.
    pub row_versions: BTreeMap<u32, RowVersions>,
    /// What the transaction has done to large objects. The commit fills this in.
    pub large_object_writes: Option<Box<LargeObjectWrites>>,
    /// The OIDs of the large objects that it has created, once they have been found.
    pub large_objects: Vec<u32>,
    /// The number of statements that have returned rows.
    statements: usize,
}

impl DialectBranch for PostgresBranch {
    fn changes_dropped(&mut self) {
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

/// The size of an after image plus its before image, if there is one.
pub(crate) fn size((row, old): &(Captured, Option<Option<Captured>>)) -> usize {
    row.row.size() + old.iter().flatten().map(|old| old.row.size()).sum::<usize>()
}

/// Whether the commit may have to search a table for changes that no statement has returned.
pub(crate) fn may_need_search(branch: &Branch) -> bool {
    let PostgresBranch { uncaptured, unexplained, moved, .. } = &branch.specific;
    !uncaptured.is_empty()
        || !unexplained.is_empty()
        || !moved.is_empty()
        || branch.tables.iter().any(|entry| entry.as_postgres().has_triggers)
}

/// Adds the rows that a write returned.
pub(crate) fn add_returned_rows(
    branch: &mut Branch,
    table: usize,
    rows: Vec<(Captured, Option<Option<Captured>>)>,
    gone: bool,
    new: bool,
    assigned: &[String],
) {
    let description = branch.description(table).filter(|table| table.refers_or_is_referred_to());
    // An upsert may have updated the row instead of inserting it.
    let surely = gone || new && assigned.is_empty();
    let fires = branch.tables.get(table).is_some_and(|entry| entry.as_postgres().has_triggers);
    let touched = description.is_some_and(|table| new || fires || table.assigns_references(assigned));
    let unknown = description.is_some() && touched && !surely;
    let linked = |row: &Captured, old: &Option<Option<Captured>>| match old {
        _ if surely => description.is_some(),
        Some(Some(old)) => old.references != row.references,
        Some(None) => description.is_some(),
        None => unknown,
    };
    let linked: Vec<bool> = rows.iter().map(|(row, old)| linked(row, old)).collect();
    branch.may_change_references |= unknown && rows.iter().any(|(_, old)| old.is_none());
    branch.bytes += rows.iter().map(size).sum::<usize>();
    branch.specific.statements += 1;
    let statement = branch.specific.statements;
    let change = |((row, old), linked)| Change::Left { table, row, gone, new, old, linked, statement };
    branch.changes.extend(rows.into_iter().zip(linked).map(change));
}

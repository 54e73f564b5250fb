//! The rows that the open local transaction has written.
//!
//! At `read_committed` the proxy may run a read again, with before images in place of undecided rows. The transaction's snapshot
//! shows its own version of the rows that it has written, so no before image may replace those.

use super::{state::Transaction, write_set::WriteEntry};
use atone_protocol::LockKey;
use atone_proxy_branch::Change;
use atone_proxy_database::{Entry, Reach};
use atone_proxy_isolation::locks::{Locks, lock_key};
use atone_sql::table::{ColumnKind, Row, Storage};

/// The rows that some writes may have changed.
#[derive(Default)]
pub(crate) struct OwnRows {
    /// Their row keys.
    keys: Vec<LockKey>,
    /// The tables in which any row may have changed.
    tables: Vec<String>,
    /// Any row of any table may have changed.
    has_any_table: bool,
}

impl OwnRows {
    /// The rows of the transaction's writes, after the first `skipped` that it has [recorded](Transaction::recorded).
    pub(crate) fn of(tx: &Transaction, skipped: usize) -> Self {
        let mut own = Self::default();

        // Writes outside a global transaction are in `tx.writes`, and those inside one are in `tx.branch`. A local transaction
        // cannot join a global one after it has written, so only one of the two lists has writes, and `skipped` applies to that.
        for entry in tx.writes.entries().iter().skip(skipped) {
            match entry {
                WriteEntry::Rows { entry, rows, .. } => {
                    own.keys.extend(rows.iter().map(|row| lock_key(&entry.name, &row.key)))
                }
                WriteEntry::Keys(locks) => own.add_keys(locks),
                WriteEntry::Inserted { entry, keys } => own.add_inserted(entry, keys),
                WriteEntry::Unknown(Reach::Tables(tables), _) => {
                    own.tables.extend(tables.written.iter().cloned())
                }
                WriteEntry::Unknown(Reach::Everything, _) => own.has_any_table = true,
                // This entry has the conditions of routines, and no written rows.
                WriteEntry::Searched(..) => {}
            }
        }
        let Some(branch) = &tx.branch else { return own };
        for change in branch.changes.iter().skip(skipped) {
            let table = &branch.tables[change.table()].name;
            match change {
                Change::Updated(_, row) | Change::Deleted(_, row) | Change::Returned { row, .. } => {
                    own.keys.push(lock_key(table, &row.key))
                }
                Change::Moved(_, old, new) => {
                    own.keys.extend([old, new].map(|row| lock_key(table, &row.key)))
                }
                Change::Resolved(_, rows) => {
                    own.keys.extend(rows.iter().map(|row| lock_key(table, &row.key)))
                }
                Change::Inserted(at, keys) => own.add_inserted(&branch.tables[*at], keys),
                Change::Locked { .. } => {}
            }
        }
        own
    }

    /// Adds the rows that these exclusive and counter locks name. A lock on the index `PRIMARY` names a row, and any other lock
    /// only a unique value. If a table has only the latter, its rows are not known, so any row of it counts.
    fn add_keys(&mut self, locks: &Locks) {
        let all = locks.exclusive.iter().chain(locks.counter.iter());
        let (rows, values): (Vec<_>, Vec<_>) = all.partition(|key| key.index() == "PRIMARY");
        let has_row = |value: &&LockKey| rows.iter().any(|row| row.table() == value.table());
        self.tables
            .extend(values.into_iter().filter(|value| !has_row(value)).map(|value| value.table().to_owned()));
        self.keys.extend(rows.into_iter().cloned());
    }

    /// Adds new rows by the literals of their keys. Without the server, a lock key can be computed only from plain integers. With
    /// any other key, the whole table counts.
    fn add_inserted(&mut self, entry: &Entry, keys: &[Vec<String>]) {
        let key_of = |literals: &Vec<String>| {
            let table = entry.table.as_ref().ok()?;
            let mut row = Row::of_nulls(table);
            for (part, literal) in table.key.parts.iter().zip(literals) {
                let is_integer = table.columns[part.column].kind == ColumnKind::Number
                    && table.storage(part.column) == Storage::Plain;
                let number = literal.parse::<i128>().ok().filter(|_| is_integer)?;
                row.0[part.column] = Some(number.to_string().into_bytes().into());
            }
            Some(lock_key(&entry.name, &entry.key_of(table, &row)?))
        };
        match keys.iter().map(key_of).collect::<Option<Vec<_>>>() {
            Some(keys) => self.keys.extend(keys),
            None => self.tables.push(entry.name.clone()),
        }
    }

    /// Their keys, if they are all known.
    pub(crate) fn into_keys(self) -> Option<Vec<LockKey>> {
        (self.tables.is_empty() && !self.has_any_table).then_some(self.keys)
    }

    /// Whether the writes may have changed the row with this key.
    pub(crate) fn may_have(&self, key: &LockKey) -> bool {
        self.has_any_table || self.tables.iter().any(|table| table == key.table()) || self.keys.contains(key)
    }
}

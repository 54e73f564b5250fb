//! The questions of earlier releases, as adapters to [`Database::seen_in`].
#![expect(deprecated)]

use super::{ANY_TABLE, BranchState, Changes, Database, RowKeys, RowSet, Seen, SeenBranch};
use crate::undecided::TableColumns;
use crate::view::{Moment, Window};
use crate::{BranchId, CheckRead, LockKey, Xid};
use std::collections::BTreeSet;

/// The rows of one table that a statement may have met.
#[deprecated(since = "0.7.0", note = "use `RowSet`")]
#[derive(Debug, Clone, Copy)]
pub struct TableRows<'a> {
    /// The table, as lock keys name it.
    pub table: &'a str,
    /// The key of the only row, if the statement names one.
    pub row: Option<&'a LockKey>,
    /// The columns that matter. `None` stands for all.
    pub columns: Option<&'a [String]>,
}

impl<'a> From<TableRows<'a>> for RowSet<'a> {
    fn from(TableRows { table, row, columns }: TableRows<'a>) -> Self {
        Self {
            table,
            keys: row.map_or(RowKeys::All, |row| RowKeys::Listed(std::slice::from_ref(row))),
            columns,
        }
    }
}

/// The rows that a statement expects to find. See [`Database::holders_of`].
#[deprecated(since = "0.7.0", note = "use `Database::seen_in`")]
pub struct KeyWatch<'a> {
    /// The statement's own transaction.
    pub xid: Option<Xid>,
    /// A moment before the statement's snapshot.
    pub since: Moment,
    /// The keys of the rows.
    pub keys: &'a [LockKey],
    /// The columns of its conditions. If the list is empty, any column counts.
    pub columns: &'a [TableColumns],
    /// The branches that are known to hide nothing from it.
    pub harmless: &'a BTreeSet<BranchId>,
}

/// Whether other transactions may have hidden the rows of a [`KeyWatch`].
#[deprecated(since = "0.7.0", note = "use `Seen`")]
#[derive(Debug, PartialEq, Eq)]
pub enum KeyHolders {
    /// No, or they have committed.
    Nobody,
    /// Undecided branches hold these keys.
    Undecided(Vec<LockKey>),
    /// Such a branch was undone during the watch.
    Undone,
    /// The view does not reach back to the start of the watch.
    Unknown,
}

/// What a read at `read_committed` must do next.
#[deprecated(since = "0.7.0", note = "use `Seen`")]
#[derive(Debug, PartialEq, Eq)]
pub enum ReadState {
    /// All that it has seen is committed.
    Committed,
    /// It must wait for the decision of these transactions.
    Undecided(Vec<Xid>),
    /// It may have seen rows that were undone, or only some branches of a transaction. It must run again.
    Void,
}

impl KeyHolders {
    /// `held` gives the keys of the undecided branches.
    fn of(
        seen: Seen,
        counts: impl Fn(&SeenBranch) -> bool,
        held: impl FnOnce(&[SeenBranch]) -> Vec<LockKey>,
    ) -> Self {
        let Seen::Branches(mut branches) = seen else { return Self::Unknown };
        branches.retain(counts);
        if branches.iter().any(|seen| seen.state != BranchState::Undecided) {
            Self::Undone
        } else if branches.is_empty() {
            Self::Nobody
        } else {
            Self::Undecided(held(&branches))
        }
    }
}

impl Database {
    fn keys_of(&self, branches: &[SeenBranch]) -> impl Iterator<Item = &LockKey> {
        branches
            .iter()
            .filter_map(|seen| self.branches.get(&(seen.branch.xid, seen.branch.id)))
            .flat_map(|branch| &branch.keys)
    }

    /// Whether a branch that was undecided at any moment of the watch may have hidden one of its rows.
    #[deprecated(since = "0.7.0", note = "use `seen_in`")]
    pub fn holders_of(&self, watch: &KeyWatch<'_>) -> KeyHolders {
        let rows = watch.keys.iter().flat_map(|key| {
            let columns =
                watch.columns.iter().filter(|one| one.table == key.table()).map(|one| one.columns.as_deref());
            let columns = columns.chain(watch.columns.is_empty().then_some(None));
            columns.map(|columns| TableRows { table: key.table(), row: Some(key), columns })
        });
        let seen = self.seen_in(Window::since(watch.since), watch.xid, Changes::Hiding, &rows);
        let held = |branches: &[SeenBranch]| {
            watch.keys.iter().filter(|key| self.keys_of(branches).any(|one| one == *key)).cloned().collect()
        };
        KeyHolders::of(seen, |seen| !watch.harmless.contains(&seen.branch.id), held)
    }

    /// Like [`Self::holders_of`], for any branch of another transaction that holds a key of this table for which `is_meant` holds.
    #[deprecated(since = "0.7.0", note = "use `seen_in`")]
    pub fn holders_of_any(
        &self,
        table: &str,
        is_meant: impl Fn(&LockKey) -> bool,
        xid: Option<Xid>,
        since: Moment,
    ) -> KeyHolders {
        let rows = std::iter::once(RowSet { keys: RowKeys::Matching(&is_meant), ..RowSet::whole(table) });
        let held = |branches: &[SeenBranch]| {
            self.keys_of(branches).filter(|key| key.table() == table && is_meant(key)).cloned().collect()
        };
        KeyHolders::of(self.seen_in(Window::since(since), xid, Changes::Storable, &rows), |_| true, held)
    }

    /// Whether a branch may have been undone after a moment that has held one of these keys, or changed one of these columns.
    #[deprecated(since = "0.7.0", note = "use `seen_in` and `Seen::may_be_undone`")]
    pub fn has_undone(&self, since: Moment, keys: &[LockKey], columns: &[TableColumns]) -> bool {
        let changed =
            columns.iter().map(|one| RowSet { columns: one.columns.as_deref(), ..RowSet::whole(&one.table) });
        self.seen_in(Window::since(since), None, Changes::Storable, &RowSet::of_keys(keys)).may_be_undone()
            || self.seen_in(Window::since(since), None, Changes::Hiding, &changed).may_be_undone()
    }

    /// Whether a branch may have been undone after a moment that has written a table for which `is_meant` holds.
    #[deprecated(since = "0.7.0", note = "use `seen_in` and `Seen::may_be_undone`")]
    pub fn has_undone_in(&self, since: Moment, is_meant: impl Fn(&str) -> bool) -> bool {
        !self.has_undos_of(Window::since(since), &is_meant)
            || self.undone.ended_after(since).any(|branch| branch.written_tables().any(&is_meant))
    }

    /// What a read of the check's tables must do next. `since` is a moment before its snapshot.
    #[deprecated(since = "0.7.0", note = "use `seen_in`")]
    pub fn read_state(&self, check: &CheckRead, since: Moment) -> ReadState {
        let tables = check.tables.iter().map(String::as_str).chain(check.everything.then_some(ANY_TABLE));
        let Seen::Branches(mut branches) =
            self.seen_in(Window::since(since), check.xid, Changes::All, &tables.map(RowSet::whole))
        else {
            return ReadState::Void;
        };
        branches.retain(|seen| check.only.is_empty() || check.only.contains(&seen.branch.xid));
        let writers = BTreeSet::from_iter(branches.iter().map(|seen| seen.branch.xid));
        if Seen::Branches(branches).may_be_undone() {
            ReadState::Void
        } else if writers.is_empty() {
            ReadState::Committed
        } else {
            ReadState::Undecided(Vec::from_iter(writers))
        }
    }
}

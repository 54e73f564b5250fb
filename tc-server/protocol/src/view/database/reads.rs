//! What the view can say about plain reads: which branches one may have seen, and whom a session should wait for before one.

use super::{Branch, BranchKey, Database, keys_in};
use crate::undecided::UndecidedBranch;
use crate::view::key_index::Mode;
use crate::view::{Moment, Window};
use crate::{LockKey, TxStatus, Xid};
use std::collections::BTreeSet;

/// The branches whose changes to one table a read may have seen, and that have not committed.
#[derive(Debug, Default)]
pub struct Seen {
    /// The branches.
    pub branches: Vec<SeenBranch>,
    /// An undone branch may be missing, because the view has forgotten it or has never had it.
    pub is_incomplete: bool,
}

/// One of those branches.
#[derive(Debug)]
pub struct SeenBranch {
    /// The branch, without its keys.
    pub branch: UndecidedBranch,
    registered_at: Moment,
    ended_at: Moment,
}

impl SeenBranch {
    /// Whether a snapshot from this window may include its changes.
    pub fn is_visible_in(&self, window: Window) -> bool {
        self.registered_at <= window.until && self.ended_at > window.since
    }

    /// Whether its undo is complete.
    pub fn is_undone(&self) -> bool {
        self.ended_at != Moment::FUTURE
    }
}

/// The name of `schema.table` without its schema.
pub(super) fn plain_name(table: &str) -> &str {
    table.split_once('.').map_or(table, |(_, name)| name)
}

impl Branch {
    fn without_keys(&self) -> UndecidedBranch {
        let Self { xid, id, status, undo_key, session, .. } = *self;
        UndecidedBranch {
            xid,
            id,
            status,
            undo_key,
            keys: Vec::new(),
            shared: Vec::new(),
            has_more_keys: true,
            session,
        }
    }
}

/// Whether a name comes from text that is not UTF-8. It can then stand for any name that is not ASCII.
fn is_garbled(name: &str) -> bool {
    !name.is_ascii() && name.contains(char::REPLACEMENT_CHARACTER)
}

/// Whether one of a statement's `names`, which are in lower case and have no schema, may mean this table.
fn may_name(names: &[String], table: &str) -> bool {
    let table = plain_name(table).to_lowercase();
    names.iter().any(|name| *name == table || !table.is_ascii() && is_garbled(name))
}

impl Database {
    /// Whether a transaction other than `xid` has a branch.
    pub fn has_other_branches(&self, xid: Option<Xid>) -> bool {
        let ends = [self.branches.first_key_value(), self.branches.last_key_value()];
        ends.into_iter().flatten().any(|((holder, _), _)| Some(*holder) != xid)
    }

    /// Whether a read that began at `since` may have seen any change of a transaction other than `xid` that has not committed.
    /// `names` gives its tables, in lower case and without their schemas. It is called only if there is such a change at all.
    pub fn may_have_shown<'n>(
        &self,
        since: Moment,
        xid: Option<Xid>,
        names: impl FnOnce() -> &'n [String],
    ) -> bool {
        let has_gap = self.gaps.front().is_some_and(|gap| *gap > since);
        let mut undone = self.undone.ended_after(since).peekable();
        if !has_gap && undone.peek().is_none() && !self.has_other_branches(xid) {
            return false;
        }
        let names = names();
        let is_named = |table: &str| may_name(names, table);
        let mut tables = names.iter().filter_map(|name| self.table_names.get(name)).flatten();
        has_gap && !names.is_empty()
            || names.iter().any(|name| is_garbled(name))
            || tables.any(|table| self.has_holders(table, xid))
            || undone.any(|branch| Some(branch.xid) != xid && branch.written_tables().any(is_named))
            || !self.undone.has_all_after(since, is_named)
    }

    /// The branches of transactions other than `xid` that have written this table, and that a snapshot from this window may
    /// include. With `row`, only those that have written that row.
    pub fn seen_in(&self, window: Window, xid: Option<Xid>, table: &str, row: Option<&LockKey>) -> Seen {
        let undecided: Vec<&Branch> = match row {
            Some(row) => {
                self.locks.conflicting(row, Mode::Shared).filter_map(|id| self.branches.get(&id)).collect()
            }
            None => self.holders_in(table, xid).collect(),
        };
        let has_written = |branch: &Branch| match row {
            Some(row) => branch.keys.binary_search(row).is_ok(),
            None => !keys_in(&branch.keys, table).is_empty(),
        };
        let branches = undecided
            .into_iter()
            .chain(self.undone.ended_after(window.since))
            .filter(|branch| {
                Some(branch.xid) != xid && branch.registered_at <= window.until && has_written(branch)
            })
            .map(|branch| SeenBranch {
                branch: branch.without_keys(),
                registered_at: branch.registered_at,
                ended_at: branch.ended_at,
            });
        let has_all = self.undone.has_all_after(window.since, |forgotten| forgotten == table);
        Seen { branches: branches.collect(), is_incomplete: self.has_gap_in(window) || !has_all }
    }

    /// The transactions other than `xid` that have written any table of these `names`, and that a snapshot from this window may
    /// include. `None` stands for an undone one that the view does not know.
    pub fn writers_seen_by_name(
        &self,
        window: Window,
        xid: Option<Xid>,
        names: &[String],
    ) -> BTreeSet<Option<Xid>> {
        let is_named = |table: &str| may_name(names, table);
        let seen = self.branches.values().chain(self.undone.ended_after(window.since)).filter(|branch| {
            Some(branch.xid) != xid
                && branch.registered_at <= window.until
                && branch.written_tables().any(is_named)
        });
        let mut writers = BTreeSet::from_iter(seen.map(|branch| Some(branch.xid)));
        if self.has_gap_in(window) || !self.undone.has_all_after(window.since, is_named) {
            writers.insert(None);
        }
        writers
    }

    fn has_gap_in(&self, window: Window) -> bool {
        self.gaps.iter().any(|gap| window.since < *gap && *gap <= window.until)
    }

    /// Whether this transaction has an undecided branch here, or has had one that is undone. Otherwise it has committed.
    pub fn may_roll_back(&self, xid: Xid) -> bool {
        self.branches_of(xid).next().is_some() || self.undone.has(xid)
    }

    /// Whether the view still has every branch that was undone after this moment.
    pub fn has_all_undos_after(&self, since: Moment) -> bool {
        self.undone.has_all_after(since, |_| true)
    }

    /// The transactions other than `xid` that hold one of these keys, in either mode.
    pub fn holders_of_keys(&self, keys: &[LockKey], xid: Option<Xid>) -> BTreeSet<Xid> {
        let holders = keys.iter().flat_map(|key| self.locks.conflicting(key, Mode::Exclusive));
        holders.map(|(holder, _)| holder).filter(|holder| Some(*holder) != xid).collect()
    }

    /// Whether this connection may have written a branch that was registered by `until`, and is still undecided. A blocked one
    /// waits for an operator, and does not count.
    pub fn has_branch_of_session(&self, session: u64, until: Moment) -> bool {
        let may_be_its = |branch: &Branch| branch.session == session || branch.session == 0;
        self.branches.values().any(|branch| {
            may_be_its(branch) && branch.registered_at <= until && branch.status != TxStatus::Blocked
        })
    }

    /// A branch that is undecided, or has just been undone. Its keys are left out.
    pub fn branch(&self, id: BranchKey) -> Option<UndecidedBranch> {
        let undone =
            || self.undone.ended_after(Moment::default()).find(|branch| (branch.xid, branch.id) == id);
        self.branches.get(&id).or_else(undone).map(Branch::without_keys)
    }
}

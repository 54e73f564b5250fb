//! Which branches a statement may have seen, and which transactions hold given keys.
//!
//! The answers come from the lock view, the proxy's copy of the global locks. A `Moment` is a time on the view's logical clock,
//! and a `Window` is two moments around a statement's snapshot. A statement may have seen a branch that was undecided at any time
//! in that window, even if it has been undone since.
//!
//! A *split commit* is a committed transaction with several branches in this database. They committed locally at different times,
//! so a snapshot may include only some of them. A *gap* is a time without a stream from the leader, in which the view may have
//! missed a branch.
//!
//! For example, a read takes its snapshot between the moments 10 and 20. It may have seen a branch that was registered at 15, or
//! one that was undone at 12. It cannot have seen one that was undone at 9 or registered at 21.
//!
//! `Database` is the view of one database. Its `branches` are the undecided ones, and `undone` is a *history* of those that were
//! undone lately, which forgets its oldest. `gaps` has the ends of the gaps that may hide an undone branch, newest first.
//! `unseen_end` is the end of the newest gap in which any branch may have ended, if only by a commit.
//!
//! In these queries, `xid` is the statement's own transaction, whose changes never count.

use super::{BranchKey, Database};
use crate::view::branch::Branch;
use crate::view::branch::keys_in;
use crate::view::key_index::Mode;
use crate::view::{Moment, Window};
use atone_protocol::undecided::{TableColumns, UndecidedBranch};
use atone_protocol::{LockKey, TxStatus, Xid};
use std::collections::BTreeSet;

/// Among a statement's table names, this stands for any table.
pub const ANY_TABLE: &str = "";

/// The changes that matter to a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Changes {
    /// Those that have deleted or overwritten a row, and so may hide it from a write or locking read.
    Hiding,
    /// All changes except updates of declared counters. A reader may store a value that it has read, so an undo of that value
    /// matters. But it expects a counter to move anyway.
    Storable,
    /// The storable ones, and [split commits](BranchState::SplitCommit).
    Visible,
}

/// The rows of one table that a statement may have met.
#[derive(Clone, Copy)]
pub struct RowSet<'a> {
    /// The table, as lock keys name it, or [`ANY_TABLE`].
    pub table: &'a str,
    /// Which of its rows.
    pub keys: RowKeys<'a>,
    /// The columns that matter. `None` stands for all.
    pub columns: Option<&'a [String]>,
}

/// The keys of some rows or unique values of one table.
#[derive(Clone, Copy)]
pub enum RowKeys<'a> {
    /// Any key.
    All,
    /// The listed keys. Keys of other tables do not count.
    Listed(&'a [LockKey]),
    /// Those that pass this test.
    Matching(&'a dyn KeyTest),
}

/// A test for the keys of a table.
pub trait KeyTest {
    /// Whether this key may be meant.
    fn may_be(&self, key: &LockKey) -> bool;
}

impl<F: Fn(&LockKey) -> bool> KeyTest for F {
    fn may_be(&self, key: &LockKey) -> bool {
        self(key)
    }
}

impl<'a> RowSet<'a> {
    /// Any row and column of a table.
    pub fn whole(table: &'a str) -> Self {
        Self { table, keys: RowKeys::All, columns: None }
    }

    /// The rows with these keys.
    pub fn of_keys(keys: &'a [LockKey]) -> impl Iterator<Item = Self> + Clone {
        keys.iter()
            .map(|key| Self { keys: RowKeys::Listed(std::slice::from_ref(key)), ..Self::whole(key.table()) })
    }
}

/// The branches that a statement may have seen.
#[derive(Debug)]
pub enum Seen {
    /// These, and no others.
    Branches(Vec<SeenBranch>),
    /// The view has forgotten a branch that may matter, or has never had it.
    Incomplete,
}

impl Seen {
    /// Whether one of the branches has been undone or has made a split commit, or may have.
    pub fn may_be_undone(&self) -> bool {
        match self {
            Self::Branches(branches) => branches.iter().any(|seen| seen.state != BranchState::Undecided),
            Self::Incomplete => true,
        }
    }
}

/// A branch that a statement may have seen.
#[derive(Debug, Clone)]
pub struct SeenBranch {
    /// The branch, with one of its keys among the statement's rows.
    pub branch: UndecidedBranch,
    /// What has become of it.
    pub state: BranchState,
    /// It orders the branches of a transaction. Two that the view has learned of together have the same moment.
    pub registered_at: Moment,
    /// [`Moment::FUTURE`] while it is undecided.
    pub ended_at: Moment,
}

/// What has become of a branch that a statement may have seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BranchState {
    /// The branch still holds its locks.
    Undecided,
    /// The branch's undo is complete.
    Undone,
    /// The branch has committed together with another one, and the statement may have seen only one of them.
    SplitCommit,
}

/// The names that `schema.table` may have without its schema. There are several if either part has a dot.
pub(super) fn plain_names(table: &str) -> impl Iterator<Item = &str> {
    let after_dots = table.match_indices('.').map(|(at, _)| &table[at + 1..]);
    after_dots.chain((!table.contains('.')).then_some(table))
}

impl Branch {
    /// One of its keys among these rows, if it may have changed them in a way that matters.
    fn key_among<'k>(&'k self, rows: RowSet<'k>, changes: Changes) -> Option<&'k LockKey> {
        let written = if rows.table == ANY_TABLE { &self.keys[..] } else { keys_in(&self.keys, rows.table) };
        let first = written.first()?;
        let overlaps = |changed: &TableColumns| {
            if changed.table != rows.table && rows.table != ANY_TABLE {
                return false;
            }
            match (&changed.columns, rows.columns) {
                (Some(changed), Some(wanted)) => changed.iter().any(|column| wanted.contains(column)),
                // `None` stands for all columns.
                (None, _) | (_, None) => true,
            }
        };

        // A branch hides rows only if it has deleted some, or changed a column that matters. One that has not reported its
        // changes yet may have.
        if changes == Changes::Hiding && self.changes.as_ref().is_some_and(|all| !all.iter().any(overlaps)) {
            return None;
        }
        match rows.keys {
            RowKeys::All => Some(first),
            RowKeys::Listed(keys) => keys.iter().find(|key| written.binary_search(key).is_ok()),
            RowKeys::Matching(test) => written.iter().find(|key| test.may_be(key)),
        }
    }

    /// Describes the branch for a caller. Its keys are not copied, and `has_more_keys` says that the lists are incomplete.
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
    // This runs for most examined reads, so it allocates only for names that are not ASCII.
    let is_same = |plain: &str, name: &str| match plain.is_ascii() {
        true => name.eq_ignore_ascii_case(plain),
        false => *name == plain.to_lowercase() || is_garbled(name),
    };
    names.iter().any(|name| name == ANY_TABLE || plain_names(table).any(|plain| is_same(plain, name)))
}

impl Database {
    /// Whether a transaction other than `xid` has a branch.
    pub fn has_other_branches(&self, xid: Option<Xid>) -> bool {
        // The branches are sorted by xid, so another transaction would have the first or the last.
        let ends = [self.branches.first_key_value(), self.branches.last_key_value()];
        ends.into_iter().flatten().any(|((holder, _), _)| Some(*holder) != xid)
    }

    /// Whether a read that began at `since` may have seen a change that is undecided or has been undone, of a transaction other
    /// than `xid`. `names` gives its tables, in lower case and without their schemas. It is called only if there is such a change
    /// at all.
    pub fn may_have_shown<'n>(
        &self,
        since: Moment,
        xid: Option<Xid>,
        names: impl FnOnce() -> &'n [String],
    ) -> bool {
        // The quick answer: nothing has been missed, undone or forgotten since then, and no other transaction has a branch.
        let has_gap = self.gaps.front().is_some_and(|gap| *gap > since);
        let mut undone = self.undone.ended_after(since).peekable();
        if !has_gap
            && undone.peek().is_none()
            && self.has_all_undos_after(since)
            && !self.has_other_branches(xid)
        {
            return false;
        }

        // A gap may hide a branch on any table.
        let names = names();
        if has_gap && !names.is_empty() {
            return true;
        }

        // A name may mean any table.
        if names.iter().any(|name| name == ANY_TABLE || is_garbled(name)) {
            return true;
        }

        // A table that a name may mean has an undecided branch.
        let mut tables = names.iter().filter_map(|name| self.table_names.get(name)).flatten();
        if tables.any(|table| self.has_holders(table, xid)) {
            return true;
        }

        // Such a table has an undone branch, or the history may have forgotten one.
        let is_named = |table: &str| may_name(names, table);
        undone.any(|branch| Some(branch.xid) != xid && branch.written_tables().any(is_named))
            || !self.undone.has_all_after(since, is_named)
    }

    /// Whether a read that began at `since` has certainly seen only whole, committed transactions, besides `xid`. `names` are as
    /// for [`Self::may_have_shown`].
    ///
    /// Beyond that test, no branch may have ended in a gap, `xid` must not be rolling back, and no split commit may have a
    /// branch in the tables.
    pub fn is_quiet(&self, since: Moment, xid: Option<Xid>, names: &[String]) -> bool {
        let is_named = |table: &str| may_name(names, table);
        !self.may_have_shown(since, xid, || names)
            && self.unseen_end <= since
            && !xid.is_some_and(|own| self.is_rolled_back(own))
            && !self
                .split_commits_since(since, |_| true)
                .into_iter()
                .flat_map(Branch::written_tables)
                .any(is_named)
    }

    /// Whether a *namesake* may have had undecided changes after `since`. That is a table which has one of these names, but is
    /// not among the `known` ones, such as `archive.orders` beside `shop.orders`.
    pub fn has_changed_namesake(
        &self,
        since: Moment,
        names: &[String],
        known: impl Fn(&str) -> bool,
    ) -> bool {
        let is_namesake = |table: &str| !known(table) && may_name(names, table);
        let mut tables = names.iter().filter_map(|name| self.table_names.get(name)).flatten();
        tables.any(|table| !known(table) && self.has_holders(table, None))
            || self.undone.ended_after(since).flat_map(Branch::written_tables).any(is_namesake)
            || !self.undone.has_all_after(since, is_namesake)
    }

    /// The branches of transactions other than `xid` that may have made such changes to these rows, and that a snapshot from this
    /// window may include.
    ///
    /// It is the only query that returns the undone branches of given rows. Each item of `rows` is some rows of one table.
    pub fn seen_in<'r, R: Into<RowSet<'r>>>(
        &self,
        window: Window,
        xid: Option<Xid>,
        changes: Changes,
        rows: &(impl Iterator<Item = R> + Clone),
    ) -> Seen {
        let rows = rows.clone().map(R::into);
        let is_meant = |table: &str| rows.clone().any(|one| one.table == table || one.table == ANY_TABLE);

        // Give up if the view may lack an undone branch, or a commit where split commits matter.
        let may_lack_commit = changes == Changes::Visible && self.unseen_end > window.since;
        if may_lack_commit || !self.has_complete_history(window, is_meant) {
            return Seen::Incomplete;
        }

        // The indexes give the undecided branches. A statement by key meets only that key's writers, however many its table has.
        // Those are the holders that conflict with a shared lock.
        let mut undecided = BTreeSet::new();
        for one in rows.clone() {
            match (self.tables.get(one.table), one.keys) {
                // `ANY_TABLE` has no index, and means every branch. Any other table without an index has no branch.
                (None, _) if one.table == ANY_TABLE => undecided.extend(self.branches.keys()),
                (None, _) => {}
                (_, RowKeys::Listed(keys)) => {
                    undecided.extend(keys.iter().flat_map(|key| self.locks.conflicting(key, Mode::Shared)))
                }
                (Some(table), _) if changes == Changes::Hiding => {
                    undecided.extend(table.changers(one.columns))
                }
                (Some(table), _) => undecided.extend(&table.holders),
            }
        }

        // Keep the undecided and undone branches of other transactions that were registered in time, and have a key among the
        // rows.
        let key_of = |branch: &Branch| {
            if Some(branch.xid) == xid || branch.registered_at > window.until {
                return None;
            }
            rows.clone().find_map(|one| branch.key_among(one, changes).cloned())
        };
        let seen = |branch: &Branch, state| {
            Some(SeenBranch {
                branch: UndecidedBranch { keys: Vec::from([key_of(branch)?]), ..branch.without_keys() },
                state,
                registered_at: branch.registered_at,
                ended_at: branch.ended_at,
            })
        };
        let mut all = Vec::from_iter(
            undecided.iter().filter_map(|id| seen(self.branches.get(id)?, BranchState::Undecided)),
        );
        all.extend(
            self.undone.ended_after(window.since).filter_map(|branch| seen(branch, BranchState::Undone)),
        );
        if changes == Changes::Visible {
            // A branch from after the window counts too, since that is the one which the snapshot lacks. `taken_in` is the global
            // transaction in which the snapshot was taken, whose branches are the reader's own. They stay so after its commit,
            // when the statement no longer has that `xid`.
            let concerns = |branch: &Branch| {
                Some(branch.xid) != window.taken_in
                    && rows.clone().any(|one| branch.key_among(one, changes).is_some())
            };
            let mut split = self.split_commits_since(window.since, concerns);

            // A later statement of a kept snapshot may read the branch that it lacks, in any table.
            if let Some(until) = window.kept_until {
                let found = BTreeSet::from_iter(split.iter().map(|branch| branch.id));
                let in_any_table = self.split_commits_since(window.since, |branch| {
                    Some(branch.xid) != window.taken_in && Some(branch.xid) != xid
                });
                split.extend(
                    in_any_table
                        .into_iter()
                        .filter(|branch| branch.registered_at <= until && !found.contains(&branch.id)),
                );
            }
            all.extend(split.into_iter().filter_map(|branch| seen(branch, BranchState::SplitCommit)));
        }
        Seen::Branches(all)
    }

    /// The tables of these `names`, in any schema, that an undecided or undone branch in this window has written. `None` if the view
    /// may lack such a branch.
    pub fn written_tables_named(&self, window: Window, names: &[String]) -> Option<BTreeSet<String>> {
        let is_named = |table: &str| may_name(names, table);
        let branches = self.branches.values().chain(self.undone.ended_after(window.since));
        let tables = BTreeSet::from_iter(
            branches.filter(|branch| branch.registered_at <= window.until).flat_map(Branch::written_tables),
        );
        if !self.has_complete_history(window, is_named) {
            return None;
        }
        Some(tables.into_iter().filter(|table| is_named(table)).map(str::to_owned).collect())
    }

    /// For how long this transaction has had an undecided branch here. `None` if it has none.
    pub fn age_of(&self, xid: Xid) -> Option<std::time::Duration> {
        self.branches_of(xid).map(|branch| branch.known_since.elapsed()).max()
    }

    /// Whether this transaction's rollback waits for an operator.
    pub fn is_blocked(&self, xid: Xid) -> bool {
        self.branches_of(xid).any(|branch| branch.status == TxStatus::Blocked)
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
        // Session 0 means that the writer's connection is not known.
        let may_be_its = |branch: &Branch| branch.session == session || branch.session == 0;
        self.branches.values().any(|branch| {
            may_be_its(branch) && branch.registered_at <= until && branch.status != TxStatus::Blocked
        })
    }

    /// A branch that is undecided, or that a history still has. Its keys are left out.
    pub fn branch(&self, id: BranchKey) -> Option<UndecidedBranch> {
        let ended = || {
            let history = if self.committed.has(id.0) { &self.committed } else { &self.undone };
            history.ended_after(Moment::default()).find(|branch| (branch.xid, branch.id) == id)
        };
        self.branches.get(&id).or_else(ended).map(Branch::without_keys)
    }
}

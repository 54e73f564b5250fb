//! The branches that have left the lock view lately. A statement that began while they were undecided must still learn of them.
//!
//! The history is bounded. For a branch that it has dropped, it keeps only the moment of its end for each written table. So it
//! can tell whether its answer for a table is complete.

use super::Moment;
use super::branch::Branch;
use atone_protocol::Xid;
use std::collections::{BTreeMap, VecDeque};

/// The most branches that are remembered, and the most keys in them.
const MAX_BRANCHES: usize = 4_096;
const MAX_KEYS: usize = 200_000;
/// The most tables whose last forgotten branch is remembered.
const MAX_TABLES: usize = 10_000;

/// The latest branches that have ended in the same way. A database has one history for undone branches, and one for the committed
/// branches of transactions that had several there. Such branches commit locally one after another, so a read's snapshot may have
/// included only some of them. The commit of a single branch makes no read wrong, and is not remembered.
#[derive(Default)]
pub(super) struct History {
    oldest_first: VecDeque<Branch>,
    /// The number of keys in the remembered branches.
    keys: usize,
    /// How many of those branches each transaction has.
    transactions: BTreeMap<Xid, usize>,
    /// For each table, the end of the last branch that wrote it and was then forgotten.
    forgotten: BTreeMap<String, Moment>,
    /// When `forgotten` was last cleared for lack of room. It may lack a branch that ended then or earlier.
    floor: Moment,
    /// The end of the last branch that was forgotten.
    last_forgotten: Moment,
}

impl History {
    pub(crate) fn push(&mut self, branch: Branch) {
        self.keys += branch.key_count();
        *self.transactions.entry(branch.xid).or_default() += 1;
        self.oldest_first.push_back(branch);
        while self.oldest_first.len() > MAX_BRANCHES || self.keys > MAX_KEYS {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let Some(branch) = self.oldest_first.pop_front() else { return };
        let end = branch.ended_at;
        self.last_forgotten = end;
        self.keys -= branch.key_count();
        if let Some(branches) = self.transactions.remove(&branch.xid).filter(|branches| *branches > 1) {
            self.transactions.insert(branch.xid, branches - 1);
        }

        // With too many tables, one moment, `floor`, stands for all of them.
        if self.forgotten.len() > MAX_TABLES {
            self.forgotten.clear();
            self.floor = end;
        }
        for table in branch.written_tables() {
            match self.forgotten.get_mut(table) {
                Some(last) => *last = end,
                None => drop(self.forgotten.insert(table.to_owned(), end)),
            }
        }
    }

    pub(crate) fn has(&self, xid: Xid) -> bool {
        self.transactions.contains_key(&xid)
    }

    /// The remembered branches that have ended after this moment, newest first.
    pub(crate) fn ended_after(&self, since: Moment) -> impl Iterator<Item = &Branch> {
        self.oldest_first.iter().rev().take_while(move |branch| branch.ended_at > since)
    }

    /// Whether [`Self::ended_after`] has every branch that wrote a table for which `is_meant` holds.
    pub(crate) fn has_all_after(&self, since: Moment, is_meant: impl Fn(&str) -> bool) -> bool {
        // Either nothing that ended after `since` was forgotten, or the record by table reaches back that far and has none of
        // these tables.
        self.last_forgotten <= since
            || self.floor <= since
                && !self.forgotten.iter().any(|(table, last)| *last > since && is_meant(table))
    }
}

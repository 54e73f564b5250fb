//! The branches that have left a view lately. A statement that began while they were undecided must still learn of them.

use super::Moment;
use super::database::Branch;
use crate::Xid;
use std::collections::{BTreeMap, VecDeque};

/// The most branches that are remembered, and the most keys in them.
const MAX_BRANCHES: usize = 4_096;
const MAX_KEYS: usize = 200_000;
/// The most tables whose last forgotten branch is remembered.
const MAX_TABLES: usize = 10_000;

/// The latest branches with one outcome. Each has the view's count at its end, which a mark is compared with.
#[derive(Default)]
pub(super) struct History {
    oldest_first: VecDeque<(u64, Branch)>,
    keys: usize,
    /// How many of those branches each transaction has.
    transactions: BTreeMap<Xid, usize>,
    /// For each table, the end of the last branch that wrote it and was then forgotten.
    forgotten: BTreeMap<String, End>,
    /// A branch that ended then or earlier may be missing from `forgotten` too.
    floor: End,
    /// The end of the last branch that was forgotten.
    last_forgotten: End,
}

/// When a branch has ended, by the count of marks and by the view's clock.
#[derive(Clone, Copy, Default)]
struct End {
    count: u64,
    moment: Moment,
}

impl History {
    pub fn push(&mut self, count: u64, branch: Branch) {
        self.keys += branch.key_count();
        *self.transactions.entry(branch.xid).or_default() += 1;
        self.oldest_first.push_back((count, branch));
        while self.oldest_first.len() > MAX_BRANCHES || self.keys > MAX_KEYS {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let Some((count, branch)) = self.oldest_first.pop_front() else { return };
        let end = End { count, moment: branch.ended_at };
        self.last_forgotten = end;
        self.keys -= branch.key_count();
        if let Some(branches) = self.transactions.remove(&branch.xid).filter(|branches| *branches > 1) {
            self.transactions.insert(branch.xid, branches - 1);
        }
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

    pub fn has(&self, xid: Xid) -> bool {
        self.transactions.contains_key(&xid)
    }

    /// The remembered branches that have ended after this count, newest first.
    pub fn since(&self, count: u64) -> impl Iterator<Item = &Branch> {
        self.oldest_first.iter().rev().take_while(move |(at, _)| *at > count).map(|(_, branch)| branch)
    }

    /// Like [`Self::since`], by the view's clock.
    pub fn ended_after(&self, since: Moment) -> impl Iterator<Item = &Branch> {
        self.oldest_first
            .iter()
            .rev()
            .map(|(_, branch)| branch)
            .take_while(move |branch| branch.ended_at > since)
    }

    /// Whether [`Self::since`] has every branch that wrote a table for which `is_meant` holds.
    pub fn is_complete(&self, count: u64, is_meant: impl Fn(&str) -> bool) -> bool {
        self.has_forgotten_none(|end| end.count > count, is_meant)
    }

    /// The same for [`Self::ended_after`].
    pub fn has_all_after(&self, since: Moment, is_meant: impl Fn(&str) -> bool) -> bool {
        self.has_forgotten_none(|end| end.moment > since, is_meant)
    }

    fn has_forgotten_none(&self, is_later: impl Fn(End) -> bool, is_meant: impl Fn(&str) -> bool) -> bool {
        !is_later(self.last_forgotten)
            || !is_later(self.floor)
                && !self.forgotten.iter().any(|(table, last)| is_later(*last) && is_meant(table))
    }
}

//! The keys of all branches of a transaction, in order. A branch *needs* a key if it has that key among its locks. A lock records
//! only its transaction, so a list of locks uses this to find the branch.
//!
//! Each branch's keys are sorted, so this merges them on demand, with a heap that holds the next key of each list. Listing the
//! first locks then costs little, however many the transaction holds. That matters because no log entry is applied while a list
//! reads the state.

use super::{Key, Transaction};
use atone_protocol::BranchId;
use std::cmp::Reverse;
use std::collections::binary_heap::{BinaryHeap, PeekMut};

/// A key, and the first branch that needs it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Need<'a> {
    /// The name of the database. Keys are ordered by it first.
    pub resource: &'a str,
    pub key: &'a Key,
    /// The branch's sequence number, by which the first branch with a key sorts first.
    sequence: u64,
    pub branch: BranchId,
    /// The branch's further keys of the same mode.
    rest: &'a [Key],
}

/// Yields each key of a transaction once.
pub(super) struct Needs<'a>(BinaryHeap<Reverse<Need<'a>>>);

impl<'a> Needs<'a> {
    pub(super) fn of(tx: &'a Transaction) -> Self {
        let mut firsts = Vec::new();
        for (id, branch) in &tx.branches {
            for keys in [&branch.keys, &branch.shared] {
                if let Some((key, rest)) = keys.split_first() {
                    let resource = branch.resource.as_str();
                    firsts.push(Reverse(Need {
                        resource,
                        key,
                        sequence: branch.sequence,
                        branch: *id,
                        rest,
                    }));
                }
            }
        }
        Self(firsts.into())
    }

    /// Skips to this key, and returns the first branch that needs it. The keys of successive calls must ascend.
    pub(super) fn seek(&mut self, resource: &str, key: &Key) -> Option<BranchId> {
        self.skip_keys(|other| other < (resource, key));
        let Reverse(next) = self.0.peek()?;
        (next.resource == resource && next.key == key).then_some(next.branch)
    }

    /// Drops the lowest keys, as long as they meet the condition.
    fn skip_keys(&mut self, is_skipped: impl Fn((&str, &Key)) -> bool) {
        while let Some(mut lowest) = self.0.peek_mut() {
            let Reverse(need) = *lowest;
            if !is_skipped((need.resource, need.key)) {
                return;
            }
            let skipped = need.rest.partition_point(|key| is_skipped((need.resource, key)));
            match need.rest[skipped..].split_first() {
                Some((key, rest)) => *lowest = Reverse(Need { key, rest, ..need }),
                None => drop(PeekMut::pop(lowest)),
            }
        }
    }
}

impl<'a> Iterator for Needs<'a> {
    type Item = Need<'a>;

    fn next(&mut self) -> Option<Need<'a>> {
        let Reverse(next) = *self.0.peek()?;
        self.skip_keys(|other| other <= (next.resource, next.key));
        Some(next)
    }
}

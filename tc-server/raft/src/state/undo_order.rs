//! An index for the rollback of a transaction with many branches.
//!
//! Branches are undone one at a time. Without the index, each step looks at all branches to find the next one, and the keys that it
//! may release. The index follows from the branches alone, and is never stored. It exists only while all open branches wait for an
//! ordinary undo, and any other change of the transaction drops it.
//!
//! A branch is *open* until it has failed or is undone. An *ordinary undo* is that of a proxy's local transaction, which is
//! neither blocked nor being resolved by an operator.

use super::{Branch, BranchStatus, Decision, Key, Kind, Transaction};
use atone_protocol::BranchId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// For fewer branches, a search is cheaper.
const MIN_BRANCHES: usize = 32;

/// How many open branches of a transaction need a key.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Holders {
    pub exclusive: usize,
    pub shared: usize,
}

/// The open branches of one resource.
#[derive(Debug, Clone, Default)]
struct OpenBranches {
    /// The branches in the order of their registration. The last is undone next.
    by_sequence: BTreeMap<u64, BranchId>,
    holders: BTreeMap<Key, Holders>,
}

/// The index.
#[derive(Debug, Clone, Default)]
pub struct UndoOrder {
    by_resource: BTreeMap<String, OpenBranches>,
    /// The branches that have released their keys since the index was built, in that order.
    released: Vec<BranchId>,
    /// Tells this index from a later one of the same transaction.
    identity: Arc<()>,
}

/// How far a rollback had come: the `identity` of its index, and the length of `released` then. See
/// [`UndoOrder::released_since`].
#[derive(Debug)]
pub struct UndoPosition(Arc<()>, usize);

/// A transaction's index, if it has one. It takes no part in a comparison of states.
#[derive(Debug, Clone, Default)]
pub(super) struct CachedUndoOrder(pub Option<Box<UndoOrder>>);

impl PartialEq for CachedUndoOrder {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl UndoOrder {
    /// `None` if the transaction is small, or if its rollback has more to do than ordinary undos.
    pub(super) fn of(tx: &Transaction) -> Option<Self> {
        let open = tx.branches.iter().filter(|(_, branch)| branch.status.is_open());
        let is_ordinary =
            |branch: &Branch| branch.kind == Kind::At && branch.status == BranchStatus::Registered;
        if tx.branches.len() < MIN_BRANCHES
            || !matches!(tx.decision, Some(Decision::Rollback(_)))
            || !open.clone().all(|(_, branch)| is_ordinary(branch))
        {
            return None;
        }
        let mut order = Self::default();
        for (id, branch) in open {
            let open = order.by_resource.entry(branch.resource.clone()).or_default();
            open.by_sequence.insert(branch.sequence, *id);
            branch.keys.iter().for_each(|key| open.holders.entry(key.clone()).or_default().exclusive += 1);
            branch.shared.iter().for_each(|key| open.holders.entry(key.clone()).or_default().shared += 1);
        }
        Some(order)
    }

    /// Takes out a branch that is about to release its keys.
    pub(super) fn remove(&mut self, id: BranchId, branch: &Branch) {
        let Some(open) = self.by_resource.get_mut(&branch.resource) else { return };
        if open.by_sequence.remove(&branch.sequence).is_none() {
            return;
        }
        branch.keys.iter().for_each(|key| open.holders.entry(key.clone()).or_default().exclusive -= 1);
        branch.shared.iter().for_each(|key| open.holders.entry(key.clone()).or_default().shared -= 1);
        self.released.push(id);
    }

    /// How many open branches still need this key, in each mode.
    pub(super) fn holders(&self, resource: &str, key: &Key) -> Holders {
        self.by_resource.get(resource).and_then(|open| open.holders.get(key)).copied().unwrap_or_default()
    }

    /// The newest open branch of each resource.
    pub fn next_branches(&self) -> impl Iterator<Item = BranchId> {
        self.by_resource.values().filter_map(|open| open.by_sequence.values().next_back().copied())
    }

    /// How far the rollback has come.
    pub fn position(&self) -> UndoPosition {
        UndoPosition(self.identity.clone(), self.released.len())
    }

    /// The branches that were undone since this position was taken. `None` if the index has been rebuilt since, so that anything
    /// else may have happened to the transaction.
    pub fn released_since(&self, UndoPosition(identity, count): &UndoPosition) -> Option<&[BranchId]> {
        self.released.get(*count..).filter(|_| Arc::ptr_eq(identity, &self.identity))
    }
}

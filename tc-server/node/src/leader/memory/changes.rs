//! Which columns each branch has changed. A branch without a report, as after a failover, counts as having changed everything.
//!
//! A branch *reports* its columns after its local commit. The feed, the stream that updates each proxy's copy of the global
//! locks, passes the report on. A statement need not wait for a branch that has changed only columns which it does not use.

use atone_protocol::{BranchId, Xid, undecided::TableColumns};
use atone_tc_server_raft::state::{Decision, Transaction};
use std::collections::{BTreeMap, VecDeque};

/// How many branches of decided transactions keep their reports.
const MAX_DECIDED: usize = 10_000;

/// What each branch has changed, as far as it was reported.
#[derive(Debug, Default)]
pub(in crate::leader) struct Changes {
    active: BTreeMap<Xid, BTreeMap<BranchId, Vec<TableColumns>>>,
    /// The reports of the branches that were decided lately. After a rollback, they say which columns the undo brings back.
    decided: BTreeMap<BranchId, Vec<TableColumns>>,
    /// The keys of `decided`, in the order in which they are dropped.
    oldest_first: VecDeque<BranchId>,
}

impl Changes {
    pub(crate) fn report(&mut self, xid: Xid, branch: BranchId, tables: Vec<TableColumns>) {
        self.active.entry(xid).or_default().insert(branch, tables);
    }

    /// Removes the reports of a decided transaction from `active`. `tx` is `None` if the log's state no longer has it.
    ///
    /// After a rollback, or without `tx`, the reports move to `decided`. After a commit they are dropped. If the committed
    /// transaction has several branches, each gets an empty report in `decided`, which says that no undo brings a column back.
    /// The feed does not send those, because it announces only branches that hold locks, and a commit releases them all.
    pub(crate) fn decide(&mut self, xid: Xid, tx: Option<&Transaction>) {
        let reports = self.active.remove(&xid).unwrap_or_default();
        let decided = match tx.filter(|tx| tx.decision == Some(Decision::Commit)) {
            Some(tx) if tx.branches.len() > 1 => tx.branches.keys().map(|id| (*id, Vec::new())).collect(),
            Some(_) => return,
            None => reports,
        };
        self.oldest_first.extend(decided.keys());
        self.decided.extend(decided);
        for branch in self.oldest_first.drain(..self.oldest_first.len().saturating_sub(MAX_DECIDED)) {
            self.decided.remove(&branch);
        }
    }

    /// What a branch has reported.
    pub(crate) fn of(&self, xid: Xid, branch: BranchId) -> Option<&Vec<TableColumns>> {
        self.active.get(&xid).and_then(|branches| branches.get(&branch)).or_else(|| self.decided.get(&branch))
    }
}

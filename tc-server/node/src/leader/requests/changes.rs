//! Takes the proxies' reports of the columns that each branch has changed, and passes them on in the feed.
//!
//! A statement's condition then meets few branches, and usually none.

use crate::leader::Leader;
use atone_protocol::undecided::BranchChanges;

impl Leader {
    /// Records what a registered branch of an active transaction has changed.
    pub fn report_changes(&self, BranchChanges { xid, branch, tables }: BranchChanges) {
        self.with(|state, memory| {
            if state.transaction(xid).is_some_and(|tx| tx.decision.is_none() && tx.branch(branch).is_some()) {
                memory.feed.reported((xid, branch), &tables);
                memory.changes.report(xid, branch, tables);
            }
        });
    }
}

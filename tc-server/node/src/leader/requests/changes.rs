//! Takes the proxies' reports of the columns that each branch has changed, and passes them on in the feed.
//!
//! The *feed* is the stream of lock events to the proxies. With these reports, a statement must consider only the undecided
//! branches that have changed a column which it uses. Those are few, and usually there is none.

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

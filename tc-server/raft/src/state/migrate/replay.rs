//! The rules for log entries that precede an [`Entry::Upgrade`](crate::state::Entry::Upgrade) to today's format.
//!
//! One node finds such an entry in a snapshot, as the old release has applied it, and another replays it from its log. Both must
//! reach the same state. So the entry is applied as any other, and then the data that its format did not keep is discarded.
//!
//! Three newer rules change an entry's result, and cannot be taken back in that way. The first three functions here tell `apply`
//! whether each of them is in force.

use crate::state::losses::{Losses, Restores};
use crate::state::{BranchStatus, Effects, State};
use std::sync::Arc;

impl State {
    /// Whether a saga can only go forward once it has reached its *pivot*, a step that cannot be compensated. Before format 6 it
    /// could still roll back.
    pub(in crate::state) fn sagas_have_pivots(&self) -> bool {
        self.format >= 6
    }

    /// Whether finished transactions move to the archive. Before format 8 they stayed as they were.
    pub(in crate::state) fn has_archive(&self) -> bool {
        self.format >= 8
    }

    /// Whether the reason for a reader's rollback may say that its writer is blocked. A *reader* is a global transaction that has
    /// read undecided rows of another, its *writer*, and that cannot commit a write if the writer rolls back. The text of the
    /// reason is part of the state, so before format 9 it must keep its old wording.
    pub(in crate::state) fn names_blocked_writers(&self) -> bool {
        self.format >= 9
    }

    /// Discards the data that the last entry has added, if the release that wrote the log did not keep such data. `self.format`
    /// is the log's format at that entry.
    pub(in crate::state) fn discard_data_of_later_formats(&mut self, effects: &Effects) {
        // Format 8 has added three things. `releases` has the counts of released locks. `rows` has the first lock keys of each
        // committed transaction, which tell an operator what it wrote if a database loses that commit. `restores` has the newest
        // time that each database is known to hold. An older time there shows that it was restored from a backup.
        if self.format < 8 {
            self.locks.releases.clear();
            self.retention.rows.clear();
            self.restores = Restores::default();
        }

        // Format 7 has added the record of commits that a database has lost.
        if self.format < 7 {
            self.losses = Losses::default();
            self.discard_keys_of_undone_branches(effects);
        }

        // Format 6 has added the ids of sagas that are no longer retained in full.
        if self.format < 6 {
            self.callback_data.ended_sagas = Default::default();
        }
    }

    /// Drops the undo keys of the branches whose phase two is over, which have the status `Done`. An *undo key* signs a branch's
    /// undo record. From format 7 on, a branch that was undone keeps its key, so that the undo can be repeated after a failover.
    /// The older formats keep it for no `Done` branch, undone or committed. `effects.moved` has the transactions in which the
    /// entry has changed a branch.
    fn discard_keys_of_undone_branches(&mut self, effects: &Effects) {
        for xid in &effects.moved {
            let Some(tx) = self.transactions.get_mut(xid).map(Arc::make_mut) else { continue };
            for branch in tx.branches.values_mut().filter(|branch| branch.status == BranchStatus::Done) {
                branch.undo_key = None;
            }
        }
    }
}

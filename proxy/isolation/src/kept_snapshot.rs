//! The snapshot of a MySQL transaction at REPEATABLE READ, which keeps an undecided change even after its undo.
//!
//! The snapshot was taken within a window. A branch that held its global locks throughout that window has the committed rows of that
//! time as its before images, so those can answer a read. They must then answer all later reads too, also after the branch has
//! committed, or the reads would not repeat. Only the transaction's own change of a row ends that.
//!
//! Of a branch that came or went within the window, only the snapshot itself can tell. A branch commits its undo record with its
//! rows, and its undo ends that record. So the snapshot has the branch's changes if, and only if, it has that record.
//!
//! The *view* is the proxy's copy of the global locks. A *moment* is a time on its clock, and a *window* is the time between two
//! of them. A read *hides* a change when it is answered from that change's before image (`before_images`).

use crate::{
    examine::{Depth, PartKeys, Question, Suspect, rows_met},
    key_set::KeySet,
    restricted::Constants,
    table_uses::{Role, TableUses},
    undecided::UndecidedRows,
};
use atone_protocol::{BranchId, LockKey, Xid};
use atone_proxy_coordinator_client::{
    client::ReadEnd,
    view::{BranchState, Changes, Moment, SeenBranch, Window},
};
use std::collections::{BTreeMap, BTreeSet};

/// What is known of the snapshot of one local transaction.
#[derive(Default, Clone)]
pub struct KeptSnapshot {
    /// A moment before the first statement that may have taken it.
    since: Option<Moment>,
    taken: Option<Taken>,
    /// A moment after all statements before the running one.
    statement_began: Option<Moment>,
    /// All branches of the transactions that a read has hidden.
    pub(crate) hidden: Vec<Suspect>,
    /// The branches that the snapshot was asked about, each with whether it has their changes.
    examined: BTreeMap<BranchId, bool>,
    /// The rows that the transaction has certainly changed since, and so sees in its own version.
    pub(crate) changed: KeySet,
    /// The transaction may have ended, and another one may have begun.
    is_doubtful: bool,
}

/// Two moments after the snapshot.
#[derive(Clone)]
struct Taken {
    /// The view had every registration from before the snapshot.
    until: ReadEnd,
    /// It also had every release. So a branch that it has lost later still held its locks at the snapshot.
    settled: ReadEnd,
    /// The global transaction of the statement that has taken it.
    xid: Option<Xid>,
}

impl KeptSnapshot {
    /// The snapshot of a transaction whose statements since this moment have not been followed.
    pub fn unknown_since(since: Moment) -> Self {
        Self { since: Some(since), ..Self::default() }
    }

    /// The next statement may take the snapshot.
    pub fn may_begin(&mut self, undecided: &UndecidedRows) {
        let now = undecided.mark();
        self.since.get_or_insert(now);
        self.statement_began = Some(now);
    }

    pub fn is_taken(&self) -> bool {
        self.taken.is_some()
    }

    /// The last statement has certainly had the snapshot.
    pub fn was_taken(&mut self, undecided: &UndecidedRows, xid: Option<Xid>) {
        if self.taken.is_none() && !self.is_doubtful {
            let view = undecided.view();
            let after = view.after_read(|view| view.has_other_branches(xid));
            let settled = if after.may_be_speculative { view.confirm_later() } else { after.end.clone() };
            self.taken = Some(Taken { until: after.end, settled, xid });
        }
    }

    /// An error or a routine may have ended the transaction. Its later reads may have this snapshot, or a new one.
    pub fn may_have_ended(&mut self) {
        self.is_doubtful |= self.since.is_some();
        self.taken = None;
        self.examined.clear();
    }

    pub fn is_doubtful(&self) -> bool {
        self.is_doubtful
    }

    /// The window in which the snapshot was taken. It has no end until a statement has certainly had the snapshot.
    pub fn window(&self) -> Window {
        Window {
            since: self.since.unwrap_or_default(),
            until: self.taken.as_ref().map_or(Moment::FUTURE, |taken| taken.until.moment()),
            taken_in: self.taken.as_ref().and_then(|taken| taken.xid),
        }
    }

    /// Whether a later read may have to know which rows the transaction has changed.
    pub fn may_hide(&self, undecided: &UndecidedRows, xid: Option<Xid>) -> bool {
        self.since.is_some_and(|since| {
            !self.hidden.is_empty() || !undecided.seems_quiet(since, xid, crate::table_uses::any_table())
        })
    }

    /// The transaction has changed these rows.
    pub fn rows_changed(&mut self, keys: impl IntoIterator<Item = LockKey>) {
        self.changed.extend(keys);
    }

    /// ROLLBACK TO may have taken some of those changes back.
    pub fn partly_rolled_back(&mut self) {
        self.changed = KeySet::default();
    }

    /// Whether a read may meet a change that an earlier one has hidden.
    pub fn hides_from(&self, uses: &TableUses, constants: &dyn Constants) -> bool {
        if self.hidden.is_empty() {
            return false;
        }
        let parts = uses.parts(Role::Read, |_| PartKeys::All);
        let question = Question {
            xid: None,
            window: self.window(),
            changes: Changes::Visible,
            depth: Depth::Images,
            parts: &parts,
        };
        !rows_met(&self.hidden, constants, &question).is_empty()
    }

    /// Of the branches that it was `asked` about, the snapshot has the undo records of the `found` ones.
    pub fn note_records(&mut self, asked: &[BranchId], found: &BTreeSet<BranchId>) {
        self.examined.extend(asked.iter().map(|branch| (*branch, found.contains(branch))));
    }

    /// Whether the snapshot certainly has no change of this branch.
    pub(crate) fn lacks(&self, seen: &SeenBranch) -> bool {
        self.examined.get(&seen.branch.id) == Some(&false)
    }

    /// Whether only its undo record can tell what the snapshot has of this branch. A commit deletes that record too.
    pub(crate) fn is_unsure_of(&self, seen: &SeenBranch) -> bool {
        seen.state != BranchState::SplitCommit && !self.lacks(seen) && !self.has_images_of(seen)
    }

    /// Whether the before images of this branch are certainly the committed rows of the snapshot.
    pub(crate) fn has_images_of(&self, seen: &SeenBranch) -> bool {
        let settled = self.taken.as_ref().map_or(Moment::FUTURE, |taken| taken.settled.moment());
        let has_outlasted = match seen.state {
            BranchState::Undecided => true,
            BranchState::Undone => seen.ended_at > settled,
            // If it had committed before this statement, an earlier read may have shown it.
            BranchState::SplitCommit => {
                seen.ended_at > settled && self.statement_began.is_some_and(|began| seen.ended_at > began)
            }
        };
        let was_hidden = self.hidden.iter().any(|hidden| hidden.seen.branch.id == seen.branch.id);
        let has_record = self.examined.get(&seen.branch.id) == Some(&true);
        seen.registered_at <= self.window().since && (has_outlasted || was_hidden)
            || has_record && (seen.state != BranchState::SplitCommit || was_hidden)
    }
}

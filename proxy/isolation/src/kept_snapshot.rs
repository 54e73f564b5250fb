//! The snapshot of a MySQL transaction at REPEATABLE READ, which keeps an undecided change even after its undo.
//!
//! For example, a branch changes a stock from 50 to 49, the transaction takes its snapshot, and the branch is undone. The
//! snapshot goes on showing 49, which was never committed. So each read must *hide* that change: it is answered from the before
//! image (`before_images`).
//!
//! The *view* is the proxy's copy of the global locks, and a *moment* is a time on its clock. The proxy does not know the exact
//! moment of the snapshot, but only a *window* between two moments. There are two ways to know that a branch's before images are
//! the committed rows of the snapshot:
//!
//! * The branch held its global locks throughout the window.
//! * The branch came or went within the window, but the snapshot has its undo record. A branch commits that record with its rows,
//!   and its undo marks the record as undone when it restores them. So the snapshot has the branch's changes if, and only if, it
//!   has that record without the mark.
//!
//! Once images have answered a read, they must answer all later reads too, also after the branch has committed, or the reads
//! would not repeat. Only the transaction's own change of a row ends that.
//!
//! A `SeenBranch` is a branch as the view lists it, with the moments of its registration and its end. It is undecided, undone, or
//! part of a *split commit*: a committed transaction with several branches, of which the snapshot may have only some.
//! `UndecidedRows` gives access to the view, and its `mark` is the present moment.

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
    /// A moment before the first statement that may have taken the snapshot. It begins the window.
    since: Option<Moment>,
    /// Set once a statement has certainly read from the snapshot, which therefore exists.
    taken: Option<Taken>,
    /// All branches of the transactions that a read has hidden. A `Suspect` is a branch with its undo record.
    pub(crate) hidden: Vec<Suspect>,
    /// The branches whose undo records the session has looked for in the snapshot, each with whether the record was there.
    examined: BTreeMap<BranchId, bool>,
    /// The rows that the transaction has certainly changed since, and so sees in its own version.
    pub(crate) changed: KeySet,
    /// The transaction may have ended, and another one may have begun.
    is_doubtful: bool,
}

/// Two moments after the snapshot. The view learns of each registration and release of locks with a delay, so these say when it
/// had caught up. A `ReadEnd` is a moment that may be known only once the leader has answered in the background.
#[derive(Clone)]
struct Taken {
    /// At this moment, the view had every registration from before the snapshot. It ends the window.
    until: ReadEnd,
    /// At this moment, the view also had every release. So a branch that has ended later still held its locks at the snapshot.
    settled: ReadEnd,
    /// The global transaction of the statement that has taken it.
    xid: Option<Xid>,
}

impl KeptSnapshot {
    /// The snapshot of a transaction whose statements since this moment have not been followed.
    pub fn unknown_since(since: Moment) -> Self {
        Self { since: Some(since), ..Self::default() }
    }

    /// Call this before each statement that may take the snapshot.
    pub fn may_begin(&mut self, undecided: &UndecidedRows) {
        self.since.get_or_insert_with(|| undecided.mark());
    }

    pub fn is_taken(&self) -> bool {
        self.taken.is_some()
    }

    /// Closes the window, because the last statement has certainly read from the snapshot. `xid` is its global transaction.
    pub fn was_taken(&mut self, undecided: &UndecidedRows, xid: Option<Xid>) {
        if self.taken.is_none() && !self.is_doubtful {
            undecided.note_kept_snapshot();
            let view = undecided.view();
            let after = view.after_read(|view| view.has_other_branches(xid));

            // The view may be late about releases. That matters only if other transactions may have branches, which is what
            // `may_be_speculative` says. The leader is then asked in the background.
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

    /// Whether it is unknown if the transaction still has the snapshot that this describes.
    pub fn is_doubtful(&self) -> bool {
        self.is_doubtful
    }

    /// The window in which the snapshot was taken. It has no end until `was_taken` is called.
    pub fn window(&self) -> Window {
        let until = self.taken.as_ref().map_or(Moment::FUTURE, |taken| taken.until.moment());
        Window {
            since: self.since.unwrap_or_default(),
            until,
            kept_until: Some(until),
            taken_in: self.taken.as_ref().and_then(|taken| taken.xid),
        }
    }

    /// Whether a later read may have to hide a change. It must then know which rows the transaction has changed itself
    /// (`rows_changed`).
    ///
    /// That is so if the snapshot hides a change already, or if a branch of another transaction seems to have been undecided
    /// since the window began.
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

    /// Whether a read may meet a change that an earlier one has hidden. `uses` has the read's tables and conditions, and
    /// `constants` the values in them.
    pub fn hides_from(&self, uses: &TableUses, constants: &dyn Constants) -> bool {
        if self.hidden.is_empty() {
            return false;
        }

        // Ask about each table that it reads, for rows with any key. Count every change that a reader can see, and compare the
        // conditions with the images.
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

    /// Records what a query in the snapshot has shown: of the `asked` branches, it has the undo records of the `found` ones.
    pub fn note_records(&mut self, asked: &[BranchId], found: &BTreeSet<BranchId>) {
        self.examined.extend(asked.iter().map(|branch| (*branch, found.contains(branch))));
    }

    /// Whether the snapshot lacks this branch's undo record, so that there is nothing to hide. Either it has no change of the
    /// branch, or the whole transaction had committed before it, and the record was deleted.
    pub(crate) fn lacks(&self, seen: &SeenBranch) -> bool {
        self.examined.get(&seen.branch.id) == Some(&false)
    }

    /// Whether only its undo record can tell what the snapshot has of this branch.
    pub(crate) fn is_unsure_of(&self, seen: &SeenBranch) -> bool {
        !self.lacks(seen) && !self.has_images_of(seen)
    }

    /// Whether the before images of this branch are certainly the committed rows of the snapshot.
    pub(crate) fn has_images_of(&self, seen: &SeenBranch) -> bool {
        let settled = self.taken.as_ref().map_or(Moment::FUTURE, |taken| taken.settled.moment());

        // Whether the branch still held its global locks when the snapshot was taken.
        let has_outlasted = match seen.state {
            // It holds them even now.
            BranchState::Undecided => true,
            // An end before `settled` may have come before the snapshot.
            BranchState::Undone | BranchState::SplitCommit => seen.ended_at > settled,
        };
        let was_hidden = self.hidden.iter().any(|hidden| hidden.seen.branch.id == seen.branch.id);
        let has_record = self.examined.get(&seen.branch.id) == Some(&true);

        // These are the two ways of the module comment. The first line: the branch had its locks before the window began, and
        // kept them through it, or an earlier read has hidden it. The second line: the snapshot has its undo record. For a split
        // commit the record is not enough, because it outlasts the commit, after which others may have changed the rows.
        let had_locks = has_outlasted || was_hidden;
        seen.registered_at <= self.window().since && had_locks
            || has_record && (seen.state != BranchState::SplitCommit || had_locks)
    }
}

//! The check after a write or locking read: has an undecided branch hidden a row from it?
//!
//! For example, a branch has set an order to `void`, and `UPDATE … WHERE id = 1 AND state = 'open'` has then found no row. If that
//! branch is undone, the order is open again, and the UPDATE's "0 rows" is wrong.
//!
//! A branch *hides* a row if the row's before image meets the statement's condition, and the branch has changed or deleted it.
//! The *view* is the proxy's copy of the global locks, and a *mark* is a time on its clock.
//!
//! A statement first waits for hidden rows (`row_wait`), but that is only advice. It relies on *reservations*, which are places
//! in the leader's queue for a key. They are lost in an election, NOWAIT makes none, and cascades and triggers write without one.
//! So after the statement, and before its reply, the view is asked whether a branch that was undecided at any moment since the
//! statement's snapshot may have hidden one of its rows:
//!
//! * If there is none, the result stands. That is the usual case, and costs no query.
//! * If such a branch is still undecided, the statement waits for it. After a commit, the result stands.
//! * After an undo, or if the view cannot tell, the statement runs again where it can, and otherwise fails with a retryable error.
//!
//! `examine` gives that answer as a `Met`: `Nobody`, `Writers` that are still undecided, `Undone` or `Unknown`. `find` wraps it
//! in a `Finding`, on which `writer_wait` acts. The parameter `undecided` gives access to the view and the undo records.
//! `constants` converts the operands of the statement's conditions, so that they can be compared with images.

use super::{
    examine::{Depth, Met, Part, PartKeys, Question, examine},
    hidden_rows::Hidden,
    locks::Locks,
    reservations::MAX_KEYS,
    table_uses::{Role, TableUses},
    undecided::UndecidedRows,
    writer_wait::{Finding, Purpose},
};
use crate::restricted::Constants;
use atone_protocol::{
    BranchId, EXISTENCE, LockKey, Xid,
    planted::{Bug, planted},
};
use atone_proxy_coordinator_client::view::{Moment, Window};
use atone_sql::table::Table;
use std::collections::BTreeSet;

/// What must be checked once a statement has run.
#[derive(Debug, Clone)]
pub struct MissCheck {
    xid: Option<Xid>,
    /// The mark from before the statement's snapshot.
    since: Moment,
    rows: Rows,
    /// The statement's tables, with its conditions on them. It is empty if the statement names its rows.
    uses: TableUses,
    /// The branches whose undo would not matter, because they are known to hide no row or were undone before the statement.
    harmless: BTreeSet<BranchId>,
}

/// What is known of the rows that a statement should find.
#[derive(Debug, Clone)]
enum Rows {
    /// The statement gives the keys of its rows. If it has found as many rows, it has missed none.
    Named(Vec<LockKey>),
    /// The keys were read just before the statement ran, and no other row was hidden then.
    Read(Vec<LockKey>),
    /// The keys cannot be read beforehand, as for a routine. For each change of other branches, its images must prove that it
    /// hides no row.
    Unknown,
}

/// The keys of rows and unique values among these locks. An *existence lock*, which protects a value that foreign keys reference,
/// hides nothing and is left out. `identity().1` is the name of a key's index.
pub(crate) fn row_keys(locks: &Locks) -> Vec<LockKey> {
    let keys = locks.exclusive.iter().chain(locks.shared.iter()).chain(locks.counter.iter());
    keys.filter(|key| !key.identity().1.starts_with(EXISTENCE.as_bytes())).cloned().collect()
}

/// Of the keys that a statement gives, those in the index that identifies the table's rows, usually its primary key. Other unique
/// values are left out: in `SET email = 'a'`, the value finds no row.
pub fn named_rows(given: &Locks, table: &Table) -> Vec<LockKey> {
    let keys = given.exclusive.iter().chain(given.shared.iter());
    keys.filter(|key| key.identity().1 == table.key.name.as_bytes()).cloned().collect()
}

/// The same key, but one that does not show its value in an error. A routine's caller may have no right to read that value.
fn without_value(key: &LockKey) -> LockKey {
    LockKey::new(key.table(), key.index(), key.value(), "hidden row")
}

impl MissCheck {
    /// The check for a statement that gives the keys of all its rows, and is about to run.
    pub fn of_named_rows(undecided: &UndecidedRows, xid: Option<Xid>, keys: Vec<LockKey>) -> Self {
        Self {
            since: undecided.mark(),
            rows: Rows::Named(keys),
            ..Self::of_conditions(TableUses::default(), xid)
        }
    }

    /// The check for a statement that has waited for its rows, and is about to run. `keys` is `None` if they could not all be read.
    pub(crate) fn after_wait(
        undecided: &UndecidedRows,
        xid: Option<Xid>,
        keys: Option<Vec<LockKey>>,
        uses: TableUses,
        harmless: BTreeSet<BranchId>,
    ) -> Self {
        Self { xid, since: undecided.mark(), rows: keys.map_or(Rows::Unknown, Rows::Read), uses, harmless }
    }

    /// The check for a statement whose rows cannot be read beforehand. Call [`Self::hidden_now`] before it runs.
    pub fn of_conditions(uses: TableUses, xid: Option<Xid>) -> Self {
        Self { xid, since: Moment::default(), rows: Rows::Unknown, uses, harmless: BTreeSet::new() }
    }

    /// The keys of the rows that may be hidden now, which the statement should wait for. Call [`Self::restart`] after that wait.
    pub async fn hidden_now(&mut self, undecided: &UndecidedRows, constants: &dyn Constants) -> Locks {
        self.since = undecided.mark();
        let hidden =
            match self.uses.hidden(undecided, constants, self.xid, self.since, &mut self.harmless).await {
                Met::Nobody => Hidden::default(),
                Met::Writers(rows) | Met::Undone(rows) => Hidden::among(rows),
                // This wait is only advice, and the check afterwards decides. The view may have had a gap, in which it missed
                // events. The new mark keeps that gap from failing the check.
                Met::Unknown(_) => {
                    self.since = undecided.mark();
                    Hidden::default()
                }
            };

        // An undo that has ended before the statement runs cannot hide anything from it.
        self.harmless.extend(hidden.undone);
        Locks { shared: hidden.keys.iter().take(MAX_KEYS).map(without_value).collect(), ..Locks::default() }
    }

    /// Starts the check anew after a wait for hidden rows, so that the undo which has ended the wait does not fail the statement.
    pub async fn restart(&mut self, undecided: &UndecidedRows, constants: &dyn Constants) {
        undecided.catch_up().await;
        // Rows that others have hidden meanwhile are left to the check after the statement.
        self.hidden_now(undecided, constants).await;
    }

    /// A cheap test of whether `uses_old_snapshot` is needed. `mark` is from before the transaction's snapshot, which may be
    /// older than the statement. Returns whether an undo since then may concern the statement: one of a row with one of its keys,
    /// or of a column in its conditions. If `mark` is the check's own, the check afterwards covers that whole time anyway.
    ///
    /// Without a view, both lookups give `None`, which counts as yes. The view need not be current here, since the check
    /// afterwards covers every undo that it does not have yet.
    pub fn may_concern_undo_since(&self, undecided: &UndecidedRows, mark: Moment) -> bool {
        mark != self.since
            && (undecided.has_undone_key(self.keys(), mark) != Some(false)
                || self.uses.was_undone(undecided, mark) != Some(false))
    }

    /// For a statement whose snapshot is as old as this mark, as at REPEATABLE READ. Returns whether a row that it should find
    /// may be hidden in that snapshot by a change that has been undone since. If the statement names its rows, only its result
    /// can tell, so the check afterwards is extended back to the mark.
    pub async fn uses_old_snapshot(
        &mut self,
        undecided: &UndecidedRows,
        constants: &dyn Constants,
        mark: Moment,
    ) -> bool {
        if self.uses.is_empty() {
            self.since = mark;
            return false;
        }
        match self.uses.hidden(undecided, constants, self.xid, mark, &mut BTreeSet::new()).await {
            // Writers that are still undecided are left to the check after the statement.
            Met::Nobody | Met::Writers(_) => false,
            Met::Undone(_) | Met::Unknown(_) => true,
        }
    }

    /// Whether a statement that has found this many rows needs no check. An unknown number counts as none.
    pub fn has_found_all(&self, found: Option<u64>) -> bool {
        match &self.rows {
            Rows::Named(keys) => found.unwrap_or(0) >= keys.len() as u64,
            // If no row matched and none was hidden, there is nothing to miss. Otherwise a count proves nothing, because a row
            // that has begun to match since the keys were read may have taken the place of a hidden one.
            Rows::Read(keys) => keys.is_empty(),
            Rows::Unknown => self.uses.is_empty(),
        }
    }

    fn keys(&self) -> &[LockKey] {
        match &self.rows {
            Rows::Named(keys) | Rows::Read(keys) => keys,
            Rows::Unknown => &[],
        }
    }

    /// Asks the view, after the statement has run. A check by key reads no undo record.
    pub async fn find(&self, undecided: &UndecidedRows, constants: &dyn Constants) -> Finding {
        // Each `Part` names rows of one table to ask about. `Depth::Keys` judges a branch by its lock keys and changed columns,
        // and `Depth::Images` also by its undo record. `planted` is true only in test builds with a deliberate bug.
        let (depth, parts) = match &self.rows {
            _ if planted(Bug::IgnoreHiddenRows) => (Depth::Keys, Vec::new()),
            // Without keys, each change of its tables is compared with its conditions.
            Rows::Unknown => (Depth::Images, self.uses.searched_parts()),
            // Without conditions, any change of a row with one of these keys counts.
            Rows::Named(keys) | Rows::Read(keys) if self.uses.is_empty() => {
                let of_table = |keys| Part::of_keys(keys);
                (Depth::Keys, keys.chunk_by(|one, next| one.table() == next.table()).map(of_table).collect())
            }
            // With conditions, only a change of a column that they mention counts.
            Rows::Named(keys) | Rows::Read(keys) => {
                (Depth::Keys, self.uses.parts(Role::Locked, |_| PartKeys::Listed(keys)))
            }
        };

        // The kinds of change that count. In a table that the statement only consults, as in a subquery, a row that matches only
        // after its change counts too.
        let changes = self.uses.searched_changes();
        let question =
            Question { xid: self.xid, window: Window::since(self.since), changes, depth, parts: &parts };
        let mut met = examine(undecided, constants, &question, &mut self.harmless.clone()).await;

        // The client has not given or read these keys, so an error must not show their values.
        if let (Met::Writers(rows), Rows::Unknown) = (&mut met, &self.rows) {
            rows.iter_mut().for_each(|row| row.key = without_value(&row.key));
        }
        Finding::new(met, Purpose::Keys(self.since, changes), &parts)
    }
}

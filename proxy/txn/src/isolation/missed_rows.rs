//! The check after a write or locking read: has an undecided branch hidden a row from it?
//!
//! For example, a branch has set an order to `void`, and `UPDATE … WHERE id = 1 AND state = 'open'` has then found no row. If that
//! branch is undone, the order is open again, and the UPDATE's "0 rows" is wrong.
//!
//! A statement first waits for such rows (`row_wait`), but that is only advice. Reservations are lost in an election, NOWAIT makes
//! none, and cascades and triggers pass them. So after the statement, and before its reply, the proxy's view is asked whether a
//! branch that was undecided at any moment since the statement's snapshot may have hidden one of its rows:
//!
//! * If there is none, the result stands. That is the usual case, and costs no query.
//! * If such a branch is still undecided, the statement waits for it. After a commit, the result stands.
//! * After an undo, or if the view cannot tell, the statement runs again where it can, and otherwise fails with a retryable error.
//!
//! A duplicate-key error is checked in the same way, since the existing row may be undone.

use super::{
    duplicates::Duplicate,
    examine::{Met, Unknown},
    hidden_rows::{Chosen, Hidden},
    key_set::KeySet,
    lock_check::{CheckError, LockCheck, LockRequest},
    locks::Locks,
    matching::{Evaluator, Match},
    reservations::MAX_KEYS,
    undecided::UndecidedRows,
};
use atone_protocol::{
    BranchId, CallError, EXISTENCE, LockKey, Xid,
    planted::{Bug, planted},
    view::{BranchState, Changes, Database, KeyHolders, KeyWatch, Moment, Seen, TableRows, Window},
};
use atone_undo_log::table::Table;
use std::{collections::BTreeSet, time::Duration};

/// How often the suspects are waited for. The leader's answer can precede the view's event by a moment.
const MAX_WAITS: u32 = 5;
const EVENT_DELAY: Duration = Duration::from_millis(1);

/// What must be checked once a statement has run.
#[derive(Debug, Clone)]
pub struct MissCheck {
    xid: Option<Xid>,
    /// The mark from before the statement's snapshot.
    since: Moment,
    rows: Rows,
    /// The statement's conditions. They are empty if it names its rows.
    chosen: Chosen,
    /// The branches whose undo would not matter.
    harmless: BTreeSet<BranchId>,
}

/// What is known of the rows that a statement should find.
#[derive(Debug, Clone)]
enum Rows {
    /// The statement gives the keys of its rows. If it has found as many rows, it has missed none.
    Named(Vec<LockKey>),
    /// The keys were read just before the statement ran, and no other row was hidden then.
    Read(Vec<LockKey>),
    /// The keys cannot be read beforehand, as for a routine. The statement's conditions are evaluated on the images of other branches.
    Unknown,
    /// The write has failed, because a row with one of its unique values exists.
    Duplicate(Box<Duplicate>),
}

/// What the view says about a statement that has run.
pub enum Finding {
    /// The statement has missed no row.
    Clear,
    /// The statement has missed no row, unless one of these is undone.
    Suspects(Suspects),
    /// The statement may have missed a row.
    Missed,
    /// No leader has confirmed the view.
    Unchecked(CallError),
}

/// Undecided branches that may have hidden rows from a statement.
pub struct Suspects {
    /// The keys to wait for.
    locks: Locks,
    /// For [`Rows::Unknown`]: the branches that hold those keys.
    hiders: BTreeSet<BranchId>,
}

/// Why a statement's result does not stand.
pub enum MissError {
    /// A row that it may have missed has come back.
    Undone,
    /// The wait for a suspect has failed, or there is no leader.
    Lock(CheckError),
}

/// The keys of rows and unique values. A lock on a row's existence hides nothing.
pub(crate) fn row_keys(locks: &Locks) -> Vec<LockKey> {
    let keys = locks.exclusive.iter().chain(locks.shared.iter()).chain(locks.counter.iter());
    keys.filter(|key| !key.identity().1.starts_with(EXISTENCE.as_bytes())).cloned().collect()
}

/// The row keys among the keys that a statement gives. It finds no row by a unique value that it only assigns.
pub fn named_rows(given: &Locks, table: &Table) -> Vec<LockKey> {
    let keys = given.exclusive.iter().chain(given.shared.iter());
    keys.filter(|key| key.identity().1 == table.key.name.as_bytes()).cloned().collect()
}

/// The keys do not show their values, because a routine's caller may have no right to read those.
fn without_values(keys: KeySet) -> Locks {
    let keys = keys.into_iter().map(|key| LockKey::new(key.table(), key.index(), key.value(), "hidden row"));
    Locks { shared: keys.take(MAX_KEYS).collect(), ..Locks::default() }
}

impl MissCheck {
    /// The check for a statement that gives the keys of all its rows, and is about to run.
    pub fn of_named_rows(undecided: &UndecidedRows, xid: Option<Xid>, keys: Vec<LockKey>) -> Self {
        let since = undecided.mark();
        Self { xid, since, rows: Rows::Named(keys), chosen: Chosen::default(), harmless: BTreeSet::new() }
    }

    /// The check for a statement that has waited for its rows, and is about to run. `keys` is `None` if they could not all be read.
    pub(crate) fn after_wait(
        undecided: &UndecidedRows,
        xid: Option<Xid>,
        keys: Option<Vec<LockKey>>,
        chosen: Chosen,
        harmless: BTreeSet<BranchId>,
    ) -> Self {
        Self { xid, since: undecided.mark(), rows: keys.map_or(Rows::Unknown, Rows::Read), chosen, harmless }
    }

    /// The check for a statement whose rows cannot be read beforehand. Call [`Self::hidden_now`] before it runs.
    pub fn of_conditions(chosen: Chosen, xid: Option<Xid>) -> Self {
        Self { xid, since: Moment::default(), rows: Rows::Unknown, chosen, harmless: BTreeSet::new() }
    }

    /// The check for a write that has failed with a duplicate-key error. `since` is a mark from before it ran.
    pub fn of_duplicate(duplicate: Duplicate, xid: Option<Xid>, since: Moment) -> Self {
        Self {
            xid,
            since,
            rows: Rows::Duplicate(Box::new(duplicate)),
            chosen: Chosen::default(),
            harmless: BTreeSet::new(),
        }
    }

    /// The conditions that the check may have evaluated after the statement.
    pub fn conditions_to_evaluate(&mut self) -> Option<&mut Chosen> {
        matches!(self.rows, Rows::Unknown).then_some(&mut self.chosen)
    }

    /// The keys of the rows that may be hidden now, which the statement should wait for. Call [`Self::restart`] after that wait.
    pub async fn hidden_now<E: Evaluator>(
        &mut self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
    ) -> Result<Locks, E::Stop> {
        self.since = undecided.mark();
        let hidden =
            match self.chosen.hidden(undecided, evaluator, self.xid, self.since, &mut self.harmless).await? {
                Met::Nobody => Hidden::default(),
                Met::Writers(rows) | Met::Undone(rows) => Hidden::among(rows, Match::Perhaps),
                // This wait is only advice, and the check afterwards decides. A gap that has ended does not concern that check.
                Met::Unknown(_) => {
                    self.since = undecided.mark();
                    Hidden::default()
                }
            };
        self.harmless.extend(hidden.undone);
        Ok(without_values(hidden.keys))
    }

    /// Starts the check anew after a wait for hidden rows, so that the undo which has ended the wait does not fail the statement.
    pub async fn restart<E: Evaluator>(
        &mut self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
    ) -> Result<(), E::Stop> {
        undecided.catch_up().await;
        // Rows that others have hidden meanwhile are left to the check after the statement.
        self.hidden_now(undecided, evaluator).await.map(drop)
    }

    /// Whether an undo since this older mark may concern the statement. The view is not confirmed, since the check afterwards
    /// covers every undo that it does not have yet.
    pub fn may_concern_undo_since(&self, undecided: &UndecidedRows, mark: Moment) -> bool {
        let view = undecided.view();
        mark != self.since
            && view.peek(|view| view.has_undone(mark, self.keys(), self.chosen.columns())).unwrap_or(true)
    }

    /// The statement's snapshot is as old as this mark. Returns whether a row that it should find may be hidden there. If it names
    /// its rows, only its result can tell, and the check afterwards decides.
    pub async fn uses_old_snapshot<E: Evaluator>(
        &mut self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
        mark: Moment,
    ) -> Result<bool, E::Stop> {
        if self.chosen.is_empty() {
            self.since = mark;
            return Ok(false);
        }
        Ok(match self.chosen.hidden(undecided, evaluator, self.xid, mark, &mut BTreeSet::new()).await? {
            Met::Nobody | Met::Writers(_) => false,
            Met::Undone(_) | Met::Unknown(_) => true,
        })
    }

    /// Whether a statement with this many rows in its result needs no check.
    pub fn has_found_all(&self, found: Option<u64>) -> bool {
        match &self.rows {
            Rows::Named(keys) => found.unwrap_or(0) >= keys.len() as u64,
            Rows::Read(keys) => keys.is_empty(),
            Rows::Unknown => self.chosen.is_empty(),
            Rows::Duplicate(_) => false,
        }
    }

    fn keys(&self) -> &[LockKey] {
        match &self.rows {
            Rows::Named(keys) | Rows::Read(keys) => keys,
            Rows::Unknown | Rows::Duplicate(_) => &[],
        }
    }

    fn tables(&self) -> Vec<String> {
        if let Rows::Duplicate(duplicate) = &self.rows {
            return vec![duplicate.table().to_owned()];
        }
        let of_conditions = self.chosen.columns().iter().map(|one| one.table.as_str());
        let tables: BTreeSet<_> = self.keys().iter().map(LockKey::table).chain(of_conditions).collect();
        tables.into_iter().map(str::to_owned).collect()
    }

    /// Asks the view, after the statement has run. Pass the result to [`LockCheck::settle`].
    pub async fn find<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
    ) -> Result<Finding, E::Stop> {
        match self.rows {
            Rows::Unknown if !planted(Bug::IgnoreHiddenRows) => {
                Box::pin(self.find_by_conditions(undecided, evaluator)).await
            }
            _ => Ok(self.find_by_keys(undecided).await),
        }
    }

    /// Like [`Self::find`], for a check that has no conditions to evaluate.
    pub async fn find_by_keys(&self, undecided: &UndecidedRows) -> Finding {
        let finding = self.find_among(undecided, None).await;
        if let (Rows::Duplicate(duplicate), Finding::Suspects(suspects)) = (&self.rows, &finding)
            && Box::pin(duplicate.outlasts_any_undo(undecided, self.xid, &suspects.locks)).await
        {
            return Finding::Clear;
        }
        finding
    }

    /// `awaited` are the keys that the check has waited for. A duplicate can be no other key then, so later holders do not count.
    async fn find_among(&self, undecided: &UndecidedRows, awaited: Option<&Locks>) -> Finding {
        if planted(Bug::IgnoreHiddenRows) {
            return Finding::Clear;
        }
        let xid = self.xid;
        let since = self.since;
        let holders = |view: &Database| match &self.rows {
            Rows::Duplicate(duplicate) => {
                let is_meant = |key: &LockKey| {
                    awaited.map_or_else(|| duplicate.may_be(key), |locks| locks.shared.contains(key))
                };
                view.holders_of_any(duplicate.table(), is_meant, xid, since)
            }
            Rows::Named(_) | Rows::Read(_) | Rows::Unknown => {
                let keys = self.keys();
                let columns = self.chosen.columns();
                view.holders_of(&KeyWatch { xid, since, keys, columns, harmless: &self.harmless })
            }
        };
        match undecided.look(|| Some(self.tables()), holders).await {
            Ok(None | Some(KeyHolders::Nobody)) => Finding::Clear,
            Ok(Some(KeyHolders::Undecided(keys))) => {
                let locks = Locks { shared: keys.into_iter().collect(), ..Locks::default() };
                Finding::Suspects(Suspects { locks, hiders: BTreeSet::new() })
            }
            Ok(Some(KeyHolders::Undone)) => Finding::Missed,
            Ok(Some(KeyHolders::Unknown)) => Box::pin(self.beyond_the_view(undecided)).await,
            Err(error) => Finding::Unchecked(error),
        }
    }

    async fn find_by_conditions<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
    ) -> Result<Finding, E::Stop> {
        Ok(
            match self
                .chosen
                .hidden(undecided, evaluator, self.xid, self.since, &mut self.harmless.clone())
                .await?
            {
                Met::Nobody => Finding::Clear,
                Met::Writers(rows) => {
                    let hidden = Hidden::among(rows, Match::Perhaps);
                    Finding::Suspects(Suspects { locks: without_values(hidden.keys), hiders: hidden.hiders })
                }
                Met::Undone(_) | Met::Unknown(Unknown::Gap) => Finding::Missed,
                Met::Unknown(Unknown::NoLeader(error)) => Finding::Unchecked(error),
            },
        )
    }

    /// The view does not reach back to the statement's snapshot, as after an election. Anything may have been undone, but only in
    /// tables that have had global locks.
    async fn beyond_the_view(&self, undecided: &UndecidedRows) -> Finding {
        if undecided.are_unenlisted(Some(&self.tables())).await { Finding::Clear } else { Finding::Missed }
    }

    /// Asks the view again, after the suspects' keys were free.
    async fn find_again(&self, undecided: &UndecidedRows, suspects: Suspects) -> Finding {
        if !matches!(self.rows, Rows::Unknown) {
            return self.find_among(undecided, Some(&suspects.locks)).await;
        }
        let rows = Vec::from_iter(self.chosen.columns().iter().map(|one| TableRows {
            table: &one.table,
            row: None,
            columns: one.columns.as_deref(),
        }));
        let look = |view: &Database| {
            view.seen_in(Window::since(self.since), self.xid, Changes::Hiding, &rows.iter().copied())
        };
        let mut hiders = match undecided.look(|| Some(self.tables()), look).await {
            Ok(Some(Seen::Branches(branches))) => branches,
            Ok(Some(Seen::Incomplete)) => return Finding::Missed,
            Ok(None) => return Finding::Clear,
            Err(error) => return Finding::Unchecked(error),
        };
        hiders.retain(|seen| suspects.hiders.contains(&seen.branch.id));
        if hiders.iter().any(|seen| seen.state == BranchState::Undone) {
            Finding::Missed
        } else if hiders.is_empty() {
            Finding::Clear
        } else {
            Finding::Suspects(suspects)
        }
    }
}

impl LockCheck<'_> {
    /// Waits up to `wait` for the suspects of a finding. `Ok`: the statement's result stands.
    pub async fn settle(
        &mut self,
        check: &MissCheck,
        mut finding: Finding,
        wait: Duration,
    ) -> Result<(), MissError> {
        for waits in 0..MAX_WAITS {
            let suspects = match finding {
                Finding::Clear => return Ok(()),
                Finding::Missed => break,
                Finding::Unchecked(error) => return Err(MissError::Lock(error.into())),
                Finding::Suspects(suspects) => suspects,
            };
            if waits > 0 {
                tokio::time::sleep(EVENT_DELAY * waits).await;
            }
            let wanted = LockRequest { locks: suspects.locks.clone(), ..LockRequest::default() };
            Box::pin(self.await_free(wanted, wait)).await.map_err(MissError::Lock)?;
            finding = Box::pin(check.find_again(self.undecided, suspects)).await;
        }
        Err(MissError::Undone)
    }
}

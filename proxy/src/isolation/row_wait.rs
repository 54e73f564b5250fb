//! Makes a write or locking read wait for its rows before it runs, as it would for uncommitted changes in one database.
//!
//! The statement must wait for the rows that meet its condition now, and for *hidden* rows: those whose before image meets
//! it, and that an undecided branch has changed or deleted. Each round has these steps:
//!
//! 1. Read the keys of the rows that match now, without locks.
//! 2. Reserve them. In the same round trip, list the branches that have deleted rows of the table or changed a column of
//!    the condition. Usually there are none.
//! 3. Have the database evaluate the condition on those branches' before images, and reserve the matches.
//!
//! A row that was hidden at step 1 was registered before step 2, and one that was visible is reserved. After a wait, or an
//! undo since step 1, the rows may be others, and the next round begins.

use super::{
    locks::{Locks, lock_key},
    matching::{Evaluator, Match, Restricted},
    reservations::{MAX_KEYS, Reservations},
    undecided::{Images, UndecidedRows},
};
use crate::backend::Entry;
use atone_protocol::{
    LockKey, UndoMark, Xid,
    planted::{Bug, planted},
    undecided::{Scope, TableColumns, Undecided, UndecidedBranch},
};
use atone_undo_log::{
    condition::{Conditions, Restriction},
    table::{Canonical, Intent, Table},
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The most rounds of a statement without a limit. The first has reserved all rows that matched then, and further rows
/// could as well have come after the statement.
const MAX_ROUNDS: usize = 4;
/// The most rounds of a statement with a limit, whose rows may be taken by those ahead of it.
const MAX_ROUNDS_WITH_LIMIT: usize = 1_000;
/// The most rounds that follow no wait, but only an undo.
const MAX_RESTARTS: usize = 3;

/// How a statement waits for keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// For rows that it sees. If it does not wait, it meets their global locks later.
    Visible,
    /// For hidden rows. Nothing meets those later, so a session that does not wait gets the lock error here.
    Hidden,
}

impl Wait {
    /// How long to wait, given the session's lock wait timeout.
    pub fn limit(self, timeout: Duration) -> Duration {
        match self {
            Self::Visible => timeout,
            Self::Hidden => timeout.max(Duration::from_millis(1)),
        }
    }
}

/// A statement in its session.
pub trait Waiter: Evaluator {
    fn reservations(&mut self) -> &mut Reservations;

    /// The keys of the rows that match now.
    fn read_keys(&mut self) -> impl Future<Output = Result<Locks, Self::Stop>> + Send;

    /// Reserves keys. Returns whether others had them first.
    fn reserve(&mut self, locks: Locks, wait: Wait) -> impl Future<Output = Result<bool, Self::Stop>> + Send;

    /// Fails if one of these keys has a global lock.
    fn check(&mut self, locks: Locks) -> impl Future<Output = Result<(), Self::Stop>> + Send;

    /// Called after a wait or an undo, with the transactions that had hidden matching rows.
    fn before_next_round(
        &mut self,
        _: &BTreeSet<Xid>,
    ) -> impl Future<Output = Result<(), Self::Stop>> + Send {
        async { Ok(()) }
    }
}

/// What a statement is expected to lock.
pub struct RowWait<'a> {
    pub undecided: &'a UndecidedRows,
    pub xid: Option<Xid>,
    /// The keys whose values it gives.
    pub given: Locks,
    /// Its conditions on the tables whose rows it locks. Empty if no row can be hidden from it.
    pub conditions: Chosen,
    pub mode: LockMode,
    /// With NOWAIT it reserves nothing, and fails if a row is hidden.
    pub is_nowait: bool,
}

/// How a statement chooses its rows.
#[derive(Default)]
pub struct Chosen {
    tables: Vec<Restricted>,
    has_limit: bool,
}

impl Chosen {
    /// `locked` are the tables whose rows it locks, and `is_use_of` tells which of them a name means. Without
    /// `conditions`, any of their rows may match.
    pub fn new<'e>(
        conditions: Option<&Conditions>,
        locked: impl Iterator<Item = &'e Arc<Entry>>,
        is_use_of: impl Fn(&[String], &Table) -> bool,
    ) -> Self {
        // A hidden row is locked, so it would be skipped anyway.
        let locked = locked.filter(|_| !conditions.is_some_and(Conditions::skips_locked));
        let mut tables = Vec::new();
        for (entry, table) in locked.filter_map(|entry| Some((entry, entry.table.as_ref().ok()?))) {
            let uses =
                conditions.into_iter().flat_map(Conditions::uses).filter(|one| is_use_of(&one.path(), table));
            let mut restrictions: Vec<_> = uses.map(|one| one.restriction(table)).collect();
            if restrictions.is_empty() {
                restrictions.push(Restriction::default());
            }
            tables.extend(restrictions.into_iter().map(|by| Restricted { entry: entry.clone(), by }));
        }
        Self { tables, has_limit: conditions.is_some_and(Conditions::has_limit) }
    }
}

/// The locks that a statement takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockMode {
    Exclusive,
    Shared,
    Counter,
}

/// The hidden rows that a statement must wait for.
#[derive(Default)]
struct Hidden {
    keys: BTreeSet<LockKey>,
    /// The transactions that hide rows which certainly match.
    holders: BTreeSet<Xid>,
    /// A listed branch has just been undone.
    has_undo: bool,
}

impl LockMode {
    pub fn of(intent: Intent, is_counter_update: bool) -> Self {
        match intent {
            _ if is_counter_update => Self::Counter,
            Intent::Share => Self::Shared,
            Intent::Insert | Intent::Update | Intent::Delete => Self::Exclusive,
        }
    }

    /// Turns the locks of a write into those of this mode.
    pub fn applied_to(self, mut locks: Locks) -> Locks {
        match self {
            Self::Exclusive => {}
            Self::Shared => locks.shared.append(&mut locks.exclusive),
            Self::Counter => locks.share_counters(),
        }
        locks
    }
}

impl RowWait<'_> {
    /// Waits until the statement's rows are reserved, and none is hidden.
    pub async fn run<W: Waiter>(&self, waiter: &mut W) -> Result<(), W::Stop> {
        let rounds = if self.conditions.has_limit { MAX_ROUNDS_WITH_LIMIT } else { MAX_ROUNDS };
        let (position, mut reserved) = (waiter.reservations().position(), Locks::default());
        // Under steady traffic some row always matches perhaps, so such rows are awaited only once.
        let (mut least, mut restarts) = (Match::Perhaps, 0);
        for round in 1..=rounds {
            let since = self.undecided.mark();
            let mut locks = Locks::default();
            if !self.is_nowait {
                locks = waiter.read_keys().await?;
                locks.extend(&self.given);
            }
            let locks = self.mode.applied_to(locks);
            // Without a limit it keeps its earlier keys, so that those behind it cannot bring a matching row back first.
            if self.conditions.has_limit {
                waiter.reservations().supersede(position, &reserved, &locks);
            }
            reserved = locks.clone();
            let list = self.conditions.changes(self.undecided, self.xid, since);
            let (waited, listed) = tokio::join!(waiter.reserve(locks, Wait::Visible), list);
            if waited? {
                waiter.before_next_round(&BTreeSet::new()).await?;
                if round < rounds {
                    continue;
                }
            }
            let Some(listed) = listed else { break };
            let hidden = self.conditions.hidden(self.undecided, waiter, &listed.branches, least).await?;
            if hidden.keys.is_empty()
                && !hidden.has_undo
                && listed.undone.is_some_and(|undone| undone.is_empty())
            {
                break;
            }
            let locks = self.mode.applied_to(Locks { exclusive: hidden.keys, ..Locks::default() });
            reserved.extend(&locks);
            if !locks.is_empty() {
                least = Match::Yes;
            }
            if self.is_nowait {
                return waiter.check(locks).await;
            }
            let waited = waiter.reserve(locks, Wait::Hidden).await?;
            waiter.before_next_round(&hidden.holders).await?;
            restarts += usize::from(!waited);
            if restarts > MAX_RESTARTS {
                break;
            }
        }
        Ok(())
    }
}

impl Chosen {
    /// Adds a use of a table, by a statement whose matching rows cannot be read beforehand.
    pub fn add(&mut self, entry: Arc<Entry>, restriction: impl FnOnce(&Table) -> Restriction) {
        if let Ok(by) = entry.table.as_ref().map(restriction) {
            self.tables.push(Restricted { entry, by });
        }
    }

    /// The keys of the rows that may be hidden from it now. They do not show their values, because a routine's caller may
    /// have no right to read those.
    pub async fn hidden_keys<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        xid: Option<Xid>,
        evaluator: &mut E,
    ) -> Result<Locks, E::Stop> {
        let branches =
            self.changes(undecided, xid, None).await.map(|listed| listed.branches).unwrap_or_default();
        let hidden = self.hidden(undecided, evaluator, &branches, Match::Perhaps).await?;
        let keys = hidden.keys.into_iter().map(|key| LockKey { shown: "hidden row".into(), ..key });
        Ok(Locks { shared: keys.take(MAX_KEYS).collect(), ..Locks::default() })
    }

    /// The branches that have deleted rows of its tables, or changed a column of its conditions. Like a reservation, this is
    /// skipped without a coordinator.
    async fn changes(
        &self,
        undecided: &UndecidedRows,
        xid: Option<Xid>,
        since: Option<UndoMark>,
    ) -> Option<Undecided> {
        if self.tables.is_empty() || planted(Bug::IgnoreHiddenRows) {
            return None;
        }
        let columns = |table: &Restricted| TableColumns {
            table: table.entry.name.clone(),
            columns: table.by.depends_on.clone(),
        };
        undecided.list(xid, Scope::Changed(self.tables.iter().map(columns).collect()), since, 1).await.ok()
    }

    /// The hidden rows of these branches that match, or with `least` [`Match::Perhaps`] may match.
    async fn hidden<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
        branches: &[UndecidedBranch],
        least: Match,
    ) -> Result<Hidden, E::Stop> {
        let (mut hidden, mut records) = (Hidden::default(), Vec::new());
        for (branch, images) in branches.iter().zip(undecided.images(branches).await) {
            match images {
                Images::Known(record) => records.push((branch.xid, record)),
                Images::Unreadable if least == Match::Perhaps => {
                    hidden.keys.extend(branch.keys.iter().cloned())
                }
                Images::Undone => hidden.has_undo = true,
                // Without a record its rows were visible at step 1, or it has committed.
                Images::Absent | Images::Unreadable => {}
            }
        }
        for table in &self.tables {
            let (mut rows, mut images) = (Vec::new(), Vec::new());
            for (xid, record) in &records {
                for effect in record.effects() {
                    let shape = &record.tables[effect.row.table as usize];
                    if let Some(before) = effect.hidden().filter(|_| {
                        table.entry.is(shape) && effect.changes(shape, table.by.depends_on.as_deref())
                    }) {
                        rows.push((*xid, effect.row));
                        images.push((shape, before));
                    }
                }
            }
            let Some(index) = table.table().map(|table| &table.key.name) else { continue };
            for ((xid, row), found) in rows.into_iter().zip(table.matches(evaluator, &images).await?) {
                if found == Match::Yes || found == least {
                    let key = Canonical {
                        index: index.clone(),
                        bytes: row.canonical.clone(),
                        shown: row.shown.clone(),
                    };
                    hidden.keys.insert(lock_key(&table.entry.name, &key));
                    hidden.holders.extend((found == Match::Yes).then_some(xid));
                }
            }
        }
        Ok(hidden)
    }
}

//! Makes a write or locking read wait for its rows before it runs, as it would for uncommitted changes in one database.
//!
//! The statement must wait for the rows that meet its condition now, and for *hidden* rows: those whose before image meets
//! it, and that an undecided branch has changed or deleted. Each round has these steps:
//!
//! 1. Read the keys of the rows that match now, without locks.
//! 2. Reserve them. Then list the branches that have deleted rows of the table or changed a column of the condition. The
//!    proxy's view has that list, and usually it is empty.
//! 3. Reserve those branches' rows for which there is no [proof](super::proof) that the condition rules them out.
//!
//! For example, a branch has changed an order from `open` to `void`. `UPDATE … WHERE state = 'open'` does not see that order, but
//! would after an undo.
//!
//! The steps miss no row. One that was visible at step 1 is reserved. If one was hidden then, its branch was already registered,
//! so step 2 lists it. After a wait, or an undo since step 1, other rows may match, and the next round begins.
//!
//! A reservation is no guarantee: an election loses it, and cascades and triggers write without one. So the wait ends with the
//! keys that `missed_rows` must check after the statement.
//!
//! To *reserve* a key is to take a place in the leader's queue for it (`reservations`). The *view* is the proxy's copy of the
//! global locks. A statement's *given* keys are those whose values its text has, as in `WHERE id = 7`. A statement reserves at
//! most `MAX_KEYS` keys. A `Moment` is a point in the view's history, and `mark` gives the current one.
//!
//! A *counter update* only adds to declared counter columns. Several transactions may hold its lock at once, and it hides no row.
//! Such a *counter lock* is taken in place of the row's exclusive lock.
//!
//! A statement has a *limit* if it takes only the first rows in some order, as `… ORDER BY id LIMIT 1 FOR UPDATE` does. A wait
//! may then give it entirely other rows, so it gets more rounds.

use super::{
    examine::{Met, Unknown},
    hidden_rows::Hidden,
    locks::Locks,
    missed_rows::{MissCheck, row_keys},
    reservations::{MAX_KEYS, Reservations},
    table_uses::TableUses,
    undecided::UndecidedRows,
};
use crate::{key_set::KeySet, restricted::Constants};
use atone_protocol::{BranchId, Xid, failpoint, undecided::Scope};
use atone_proxy_coordinator_client::{CallError, view::Moment};
use atone_sql::table::Intent;
use std::{collections::BTreeSet, time::Duration};

/// The most rounds of a statement without a limit. The first has reserved all rows that matched then, and further rows
/// could as well have come after the statement.
const MAX_ROUNDS: usize = 4;
/// The most rounds of a statement with a limit, whose rows may be taken by those ahead of it.
const MAX_ROUNDS_WITH_LIMIT: usize = 1_000;
/// The most waits for hidden rows of a statement with a limit, whose rows may be others after each.
const MAX_HIDDEN_WAITS_WITH_LIMIT: usize = 4;

/// The most rounds that follow no wait, but only an undo.
const MAX_RESTARTS: usize = 3;

/// The most keys of a branch that are searched for a counter lock.
const MAX_COUNTER_KEYS: u32 = 100;

/// How a statement waits for keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// A wait for rows that the statement sees. If the session does not wait here, a later check still finds their global locks.
    Visible,
    /// A wait for hidden rows. The statement will not lock those rows. So even a session with a timeout of zero waits for 1 ms,
    /// and gets the lock error here.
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

/// What `RowWait` needs from the session that runs the statement. Each dialect implements it.
pub trait Waiter {
    /// What ends the statement or the session.
    type Stop;

    fn reservations(&mut self) -> &mut Reservations;

    /// The keys of the rows that match now. `None` if they cannot be read before the statement.
    fn read_keys(&mut self) -> impl Future<Output = Result<Option<Locks>, Self::Stop>> + Send;

    /// What stops the statement if no leader can say which rows are hidden.
    fn unavailable(&self, error: &CallError) -> Self::Stop;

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

/// The wait of one statement, with what that statement is expected to lock.
pub struct RowWait<'a> {
    /// The source of the undecided branches and their images.
    pub undecided: &'a UndecidedRows,
    pub xid: Option<Xid>,
    /// The keys whose values it gives.
    pub given: Locks,
    /// The statement can match no rows besides those of the given keys.
    pub names_all_rows: bool,
    /// The statement's conditions on the tables whose rows it locks. Empty if no row can be hidden from it.
    pub conditions: TableUses,
    /// The values in those conditions.
    pub constants: &'a dyn Constants,
    /// Whether it inserts, updates, deletes or shares its rows.
    pub intent: Intent,
    /// The mode in which it locks its rows.
    pub mode: LockMode,
    /// With NOWAIT it reserves nothing, and fails if a matching row is hidden.
    pub is_nowait: bool,
}

/// The locks that a statement takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockMode {
    Exclusive,
    Shared,
    Counter,
}

impl LockMode {
    pub fn of(intent: Intent, is_counter_update: bool) -> Self {
        match intent {
            _ if is_counter_update => Self::Counter,
            Intent::Share => Self::Shared,
            Intent::Insert | Intent::Update | Intent::Delete => Self::Exclusive,
        }
    }

    /// Whether the statement may do without the exclusive lock on a row with counters, if that row does not match. It must then
    /// read whether the row matches, even if it gives the key.
    pub fn may_spare_counter(self, intent: Intent) -> bool {
        self == Self::Exclusive && intent != Intent::Insert
    }

    /// Turns the locks of a write into those of this mode.
    pub fn applied_to(self, mut locks: Locks) -> Locks {
        match self {
            Self::Exclusive => {}
            Self::Shared => locks.shared.extend(std::mem::take(&mut locks.exclusive)),
            Self::Counter => locks.share_counters(),
        }
        locks
    }
}

impl RowWait<'_> {
    /// Whether the statement's transaction has a counter lock on the row that the statement names. No change can be hidden there,
    /// so if the row does not match, the statement needs no exclusive lock.
    ///
    /// Asking for one could deadlock. For example, two transactions have each added to the counter in row 7, and each then runs
    /// `DELETE … WHERE id = 7 AND n = 0`. Each would wait for the other's counter lock, although neither deletes the row.
    async fn shares_its_row(&self, reservations: &Reservations) -> bool {
        let keys = &self.given.exclusive;
        if !self.mode.may_spare_counter(self.intent) || !reservations.may_be_counter(&self.given) {
            return false;
        } else if keys.iter().any(|key| reservations.has_counter(key)) {
            return true;
        }

        // An earlier branch of the same global transaction may have the counter lock, which the coordinator lists as shared.
        let Some(xid) = self.xid else { return false };
        let tables = Scope::Tables(self.given.tables().into_iter().map(str::to_owned).collect());
        // With `None`, the list leaves out no transaction. If listing fails, the statement asks for the exclusive lock, which is
        // always safe.
        let listed = Box::pin(self.undecided.list(None, tables, MAX_COUNTER_KEYS)).await;
        let mut own = listed.iter().flatten().filter(|branch| branch.xid == xid);
        own.any(|branch| branch.shared.iter().any(|key| keys.contains(key)))
    }

    /// Whether the statement writes or references more rows than it can reserve, and global transactions seem to
    /// write such rows too. If that is not known, it is assumed for an UPDATE or INSERT. A DELETE is then taken to
    /// remove old rows, which nobody writes.
    async fn is_large(&self, locks: &Locks) -> bool {
        let keys = match self.intent {
            Intent::Update | Intent::Delete if self.mode == LockMode::Exclusive => &locks.exclusive,
            // The shared keys of an INSERT are the parents that its rows reference.
            Intent::Insert => &locks.shared,
            Intent::Update | Intent::Delete | Intent::Share => return false,
        };
        if keys.len() < MAX_KEYS {
            return false;
        }
        let meets = Box::pin(self.conditions.meet_undecided(self.undecided, self.constants)).await;
        meets.unwrap_or(self.intent != Intent::Delete)
    }

    /// Whether the statement has a limit, and a row that it has chosen was undone before its reservation. An undone insert hides
    /// nothing, but the next row takes its place within the limit, and that row is not reserved.
    async fn has_lost_first_rows(&self, reserved: &Locks, since: Moment) -> bool {
        self.conditions.has_limit()
            && !reserved.is_empty()
            && self.undecided.was_undone_before_grant(self.xid, &row_keys(reserved), since).await
    }

    /// Waits until the statement's rows are reserved, and none is hidden. Returns what must be checked once it has run, or `None`
    /// for an INSERT.
    pub async fn run<W: Waiter>(self, waiter: &mut W) -> Result<Option<MissCheck>, W::Stop> {
        let has_limit = self.conditions.has_limit();
        if has_limit {
            // The workers of a job queue all choose the same first rows at once, so these keys must count as contended.
            waiter.reservations().expect_first_rows();
        }
        let mut progress = Progress::new(waiter.reservations().position(), has_limit);
        let rounds = if has_limit { MAX_ROUNDS_WITH_LIMIT } else { MAX_ROUNDS };
        for round in 1..=rounds {
            let since = self.undecided.mark();
            let locks = self.read_keys(waiter, &mut progress).await?;

            // A large local write, such as a backfill, first keeps new global transactions out of its tables. Otherwise it would
            // meet undecided rows while it has their row locks, and fail if one is undone.
            if round == 1 && self.xid.is_none() && !self.is_nowait && self.is_large(&locks).await {
                waiter.reservations().close_tables(locks.tables()).await;
            }

            // After a wait other rows may match, so the next round reads them again. The last round goes on to the hidden rows
            // anyway.
            let next = self.reserve_visible_rows(waiter, &mut progress, locks, since).await?;
            if next == Next::ChooseAgain && round < rounds {
                continue;
            }
            if self.conditions.is_empty()
                || self.wait_for_hidden_rows(waiter, &mut progress, since).await? == Next::Proceed
            {
                break;
            }
        }
        Ok(self.into_check(progress))
    }

    /// Step 1: the keys that the statement gives, and those of the rows that match now.
    async fn read_keys<W: Waiter>(&self, waiter: &mut W, progress: &mut Progress) -> Result<Locks, W::Stop> {
        // With NOWAIT nothing is reserved, so a statement that gives all its keys needs no query.
        let read = if self.is_nowait && self.names_all_rows {
            Some(Locks::default())
        } else {
            waiter.read_keys().await?
        };
        progress.has_all_keys =
            self.names_all_rows || read.as_ref().is_some_and(|keys| keys.len() < MAX_KEYS);
        let mut locks = read.unwrap_or_default();

        // The given keys are left out only if no row matches, and the transaction has a counter lock there.
        if !locks.is_empty() || !self.shares_its_row(waiter.reservations()).await {
            locks.extend(&self.given);
        }
        failpoint::reach("proxy.after_read_keys").await;
        Ok(locks)
    }

    /// Step 2: reserves the keys that were read after `since`.
    async fn reserve_visible_rows<W: Waiter>(
        &self,
        waiter: &mut W,
        progress: &mut Progress,
        locks: Locks,
        since: Moment,
    ) -> Result<Next, W::Stop> {
        let locks = self.mode.applied_to(locks);

        // Without a limit the statement keeps its earlier keys, so that those behind it cannot bring a matching row back first.
        // With a limit, its new keys replace the old ones. If the keys are the same, it keeps its reservation. It may have been
        // let ahead of others to break a deadlock, and a new one would lose that place.
        if !self.conditions.has_limit() {
            progress.reserved.extend(&locks);
        } else if locks != progress.reserved {
            waiter.reservations().supersede(progress.position, &progress.reserved, &locks);
            progress.reserved = locks.clone();
        }
        if self.is_nowait {
            return Ok(Next::Proceed);
        }

        let has_waited = waiter.reserve(locks, Wait::Visible).await?;
        if !has_waited && !self.has_lost_first_rows(&progress.reserved, since).await {
            return Ok(Next::Proceed);
        }
        waiter.before_next_round(&BTreeSet::new()).await?;
        Ok(Next::ChooseAgain)
    }

    /// Step 3: finds the hidden rows, and waits for them. The round has begun at `since`.
    async fn wait_for_hidden_rows<W: Waiter>(
        &self,
        waiter: &mut W,
        progress: &mut Progress,
        since: Moment,
    ) -> Result<Next, W::Stop> {
        // Find them. `Met` says whether the conditions may match rows of undecided branches (`Writers`), or of undone ones too
        // (`Undone`).
        progress.harmless.clear();
        let now = self.undecided.mark();
        let met = self
            .conditions
            .hidden(self.undecided, self.constants, self.xid, now, &mut progress.harmless)
            .await;
        let mut hidden = match met {
            // A gap is a time that the view has missed. The view cannot rule out an undo in it, so `was_undone` below is true,
            // and the next round begins.
            Met::Nobody | Met::Unknown(Unknown::Gap) => Hidden::default(),
            Met::Writers(rows) | Met::Undone(rows) => Hidden::among(rows),
            Met::Unknown(Unknown::NoLeader(error)) => return Err(waiter.unavailable(&error)),
        };
        progress.count_wait_for(&mut hidden);

        // An undo during this round may have brought back a row that step 1 has not seen.
        let was_undone =
            !hidden.undone.is_empty() || self.conditions.was_undone(self.undecided, since) == Some(true);
        // These undos are complete, but the view may learn of them only after the statement has begun. The check after the
        // statement must not take them for undos that ran beside it, so they are noted as harmless.
        progress.harmless.extend(hidden.undone);
        if hidden.keys.is_empty() && !was_undone {
            return Ok(Next::Proceed);
        }

        // Wait for them.
        let locks = self.mode.applied_to(Locks { exclusive: hidden.keys, ..Locks::default() });
        progress.reserved.extend(&locks);
        let has_waited = if self.is_nowait {
            waiter.check(locks).await?;
            false
        } else {
            // A cascade or trigger may have hidden a row that the statement has reserved already. So `request_again` makes the
            // next request wait for the global locks of such keys too.
            waiter.reservations().request_again(&locks);
            let has_waited = waiter.reserve(locks, Wait::Hidden).await?;
            waiter.before_next_round(&hidden.holders).await?;
            has_waited
        };
        if !has_waited {
            progress.restarts += 1;
        }
        // Steady undos must not keep the statement here. If it goes on, the check after it decides.
        Ok(if progress.restarts > MAX_RESTARTS { Next::Proceed } else { Next::ChooseAgain })
    }

    /// What must be checked after the statement. No row can be hidden from an INSERT.
    fn into_check(self, progress: Progress) -> Option<MissCheck> {
        if self.intent == Intent::Insert {
            return None;
        }

        // A check by keys suffices only if every row that could match is reserved. It does not if some keys were not read, or if
        // the statement has not waited for some hidden rows. The keys of *heirs*, the tables that inherit from the statement's,
        // are never read.
        let has_heirs = self.conditions.restricted().any(|rows| !rows.entry.heirs().is_empty());
        let are_all_rows_reserved = progress.has_all_keys && !progress.has_passed_hidden_rows && !has_heirs;
        let keys_suffice = self.conditions.is_empty() || are_all_rows_reserved;
        let keys = keys_suffice.then(|| row_keys(&progress.reserved));
        Some(MissCheck::after_wait(self.undecided, self.xid, keys, self.conditions, progress.harmless))
    }
}

/// What follows a step.
#[derive(PartialEq, Eq)]
enum Next {
    /// The next step, or after the last one the statement.
    Proceed,
    /// The next round, because the statement may now match other rows.
    ChooseAgain,
}

/// What a wait remembers from one round to the next.
struct Progress {
    /// Where the statement's reservations begin among those of its transaction.
    position: usize,
    /// The keys that it has reserved.
    reserved: Locks,
    /// The last round could read the keys of all matching rows.
    has_all_keys: bool,
    /// The branches that the last round has found undone, or *harmless*, which means that they hide no row from the statement.
    /// The check after the statement skips them.
    harmless: BTreeSet<BranchId>,
    /// How often it may still wait for hidden rows. Under steady traffic there may always be another, so waiting for
    /// all would starve.
    hidden_waits_left: usize,
    /// Every row that could match in the first round is reserved. A row that is hidden later then counts as changed after the
    /// statement, and needs no wait. It is false with a limit, where each round may choose other rows. It also becomes false if
    /// the hidden rows could not all be listed or reserved.
    has_reserved_all: bool,
    /// The last round has not waited for hidden rows that may have come before the statement.
    has_passed_hidden_rows: bool,
    /// The number of rounds that have followed no wait, but only an undo.
    restarts: usize,
}

impl Progress {
    fn new(position: usize, has_limit: bool) -> Self {
        Self {
            position,
            reserved: Locks::default(),
            has_all_keys: true,
            harmless: BTreeSet::new(),
            hidden_waits_left: if has_limit { MAX_HIDDEN_WAITS_WITH_LIMIT } else { 1 },
            has_reserved_all: !has_limit,
            has_passed_hidden_rows: false,
            restarts: 0,
        }
    }

    /// Uses up one wait for these hidden rows. If none is left, they are removed from `hidden`, and the check after the statement decides.
    fn count_wait_for(&mut self, hidden: &mut Hidden) {
        let has_rows = !hidden.keys.is_empty();
        self.has_passed_hidden_rows = self.hidden_waits_left == 0 && has_rows && !self.has_reserved_all;
        if self.hidden_waits_left == 0 {
            hidden.keys = KeySet::default();
            hidden.holders.clear();
        } else if has_rows {
            self.hidden_waits_left -= 1;
            self.has_reserved_all &= hidden.has_all_keys && hidden.keys.len() < MAX_KEYS;
        }
    }
}

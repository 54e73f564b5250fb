//! The one wait after a statement: for the writers of the undecided rows that it has met.
//!
//! After their commit the statement's result stands. After an undo, or if the view cannot tell, it does not. Later writers cannot
//! have changed what the statement has seen, so they are not waited for. If undos make a statement fail again and again, it gets
//! a [turn](super::starvation): its tables are closed to new global transactions while it runs.
//!
//! A row is *undecided* while the global transaction that has changed it, its *writer*, may still roll back. The *view* is the
//! proxy's copy of the global locks. `examine` finds the rows that a statement has *met*: those on which its result may depend.
//!
//! Its answer is a `Met`. `Nobody` lets the result stand, `Writers` has the undecided rows to wait for, and `Undone` says that
//! one of the rows has been undone since. The answer is `Unknown` without a leader, or if the view has a *gap*: a time that it
//! has missed. A `Window` is two moments on the view's clock between which a snapshot was taken, and its end is `Moment::FUTURE`
//! while it is still open. A *split commit* is a committed transaction of whose branches the snapshot may have only some. It
//! counts like an undo.
//!
//! A `LockCheck` makes these waits for one session. `planted` is true only in test builds, which plant a bug to show that the
//! tests find it.

use super::{
    closure::OPTIONAL_WAIT,
    examine::{Depth, Met, MetRow, Part, PartKeys, Question, Unknown, examine, examine_read},
    lock_check::{CheckError, LockCheck, LockRequest},
    locks::Locks,
    reservations::MAX_KEYS,
    table_uses::{Role, TableUses, UsedTable},
    undecided::UndecidedRows,
};
use crate::restricted::Constants;
use crate::restricted::NoConstants;
use crate::server_wait::{Stopped, WaitKind};
use atone_protocol::planted::{Bug, planted};
use atone_protocol::{CheckRead, Refusal, TxStatus, Xid, dependencies::NextStep, dyn_future, failpoint};
use atone_proxy_coordinator_client::CallError;
use atone_proxy_coordinator_client::view::{ANY_TABLE, BranchState, Changes, Moment, Window};
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// How many waits in a row may be *idle*: the leader ends the wait, but the view still lists as many undecided rows. The leader's
/// answer can precede the view's event by a moment.
const MAX_IDLE_WAITS: u32 = 5;
/// The pause after an idle wait. It grows with their number.
const EVENT_DELAY: Duration = Duration::from_millis(1);

/// What the view has said about a statement that has run. Pass it to [`LockCheck::await_writers`].
#[must_use]
pub struct Finding {
    met: Met,
    purpose: Purpose,
    /// The tables that it was asked about.
    tables: Vec<String>,
    /// The view was asked about rows whose keys are not known. Only such a statement can starve, and so get a turn: any new
    /// writer of its tables may fail it again.
    has_unknown_keys: bool,
}

/// Why a statement waits.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    /// The statement is a write or locking read that has not found a row, or has failed on a duplicate key. An undo after this
    /// moment would bring that row back, or remove the duplicate. `Changes` says which kinds of change count.
    Keys(Moment, Changes),
    /// The statement has read rows, in a snapshot that was taken within this window. An undo would take back what it has read.
    Read(Window, RowLocks),
    /// The caller only needs the present global locks in these tables to end, as before a turn, or when it has locked rows whose
    /// keys it does not know. An undo ends them as a commit does, and so is harmless.
    Holders,
}

/// Whether a session holds row locks. An undo may need them, so this decides how long the session waits for one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RowLocks {
    /// It holds none, and waits for an undo like for a decision.
    None,
    /// It holds some, and an undo fails its statement. So it fails as soon as a rollback is decided.
    Held,
    /// It holds some, but its read can run again after an undo. So it waits briefly for one.
    HeldByRepeatingRead,
}

impl RowLocks {
    pub fn held_if(are_held: bool) -> Self {
        if are_held { Self::Held } else { Self::None }
    }

    /// The locks of a read that runs again after an undo if it `can_repeat`.
    pub fn of_read(are_held: bool, can_repeat: bool) -> Self {
        if are_held && can_repeat { Self::HeldByRepeatingRead } else { Self::held_if(are_held) }
    }

    /// What the leader must know of a read with these locks, while that waits for decisions.
    pub fn next_step(self) -> NextStep {
        match self {
            Self::None => NextStep::Read,
            Self::Held | Self::HeldByRepeatingRead => NextStep::ReadWithRowLocks,
        }
    }
}

/// Why a statement's result does not stand.
pub enum MissError {
    /// A row that it has met was undone.
    Undone,
    /// The wait has failed, or there is no leader.
    Lock(CheckError),
}

impl MissError {
    /// Whether another run may pass at once: a writer was rolled back, or the two have waited for each other.
    fn is_transient(&self) -> bool {
        match self {
            Self::Undone => true,
            Self::Lock(CheckError::Call(error)) => matches!(
                &**error,
                CallError::Refused(Refusal::Conflict { holder_status, deadlock, .. })
                    if *holder_status == TxStatus::RollingBack || !deadlock.is_empty()
            ),
            Self::Lock(CheckError::Unskippable(_) | CheckError::Stopped(_)) => false,
        }
    }

    /// The writer whose running rollback has ended the wait, unless the wait has ended in a deadlock.
    fn rolling_back_writer(&self) -> Option<Xid> {
        let Self::Lock(CheckError::Call(error)) = self else { return None };
        match &**error {
            CallError::Refused(Refusal::Conflict { holder, holder_status, deadlock, .. })
                if *holder_status == TxStatus::RollingBack && deadlock.is_empty() =>
            {
                Some(*holder)
            }
            _ => None,
        }
    }
}

/// Whether the view shows that this global transaction has rolled back.
fn is_known_rolled_back(undecided: &UndecidedRows, xid: Xid) -> bool {
    undecided.view().peek(|view| view.is_rolled_back(xid)) == Some(true)
}

impl Finding {
    pub(crate) fn new(met: Met, purpose: Purpose, parts: &[Part<'_>]) -> Self {
        // This is the usual case, which must not allocate.
        let parts = if matches!((&met, purpose), (Met::Nobody, Purpose::Keys(..))) { &[] } else { parts };
        let has_unknown_keys =
            parts.iter().any(|part| matches!(part.keys, PartKeys::All | PartKeys::Matching(_)));
        Self {
            met,
            purpose,
            has_unknown_keys,
            tables: parts.iter().map(|part| part.table.to_owned()).collect(),
        }
    }

    /// For `read_committed`: the changes whose before or after image meets a read's conditions. Its snapshot lies in the
    /// `window`. `uses` describes the rows and columns that it reads, and `constants` has the values in its conditions.
    pub async fn of_read(
        undecided: &UndecidedRows,
        uses: &TableUses,
        constants: &dyn Constants,
        xid: Option<Xid>,
        window: Window,
        locks: RowLocks,
    ) -> Self {
        // Each `Part` is a table to ask the view about: one of its rows if the read gives a key, and otherwise all of them.
        let parts = uses.parts(Role::Read, |rows| PartKeys::only_row(rows, constants));

        // Undo records are read only if they can help. A read of all columns without a condition meets every change anyway.
        let may_have_proof =
            |table: &UsedTable| table.columns.is_some() || !table.rows.predicate.columns().is_empty();
        // Only its images show that a change has just added to a counter.
        let has_counters = !undecided.backend.counters().is_empty();
        let depth =
            if has_counters || uses.tables.iter().any(may_have_proof) { Depth::Images } else { Depth::Keys };
        let question = Question { xid, window, changes: Changes::Visible, depth, parts: &parts };
        failpoint::reach("proxy.before_check_read").await;
        let met = examine_read(undecided, constants, &question).await;
        let met = met.retain(|row| row.state == BranchState::Undecided || !planted(Bug::ForgetUndoneReads));
        Self::new(met, Purpose::Read(window, locks), &parts)
    }

    /// The transactions other than `xid` that have global locks in these tables now.
    pub async fn of_holders(undecided: &UndecidedRows, uses: &TableUses, xid: Option<Xid>) -> Self {
        let mut finding =
            Self::new(Met::Nobody, Purpose::Holders, &uses.parts(Role::Read, |_| PartKeys::All));
        finding.met = finding.ask(undecided, xid).await;
        finding
    }

    /// Leaves out the rows of all other transactions.
    pub fn only_of(mut self, writers: &BTreeSet<Xid>) -> Self {
        self.met = self.met.retain(|row| writers.contains(&row.writer));
        self
    }

    /// Whether the statement's result stands without a wait.
    pub fn is_clear(&self) -> bool {
        matches!(self.met, Met::Nobody)
    }

    /// Whether a client may get the rows that this read has returned so far. It may not if its own global transaction has rolled
    /// back, because the reader's own changes may have been undone.
    pub fn lets_rows_pass(&self, undecided: &UndecidedRows, xid: Option<Xid>) -> bool {
        self.is_clear() && !xid.is_some_and(|own| is_known_rolled_back(undecided, own))
    }

    /// Asks the view for all branches of the tables. It reads no undo record.
    async fn ask(&self, undecided: &UndecidedRows, xid: Option<Xid>) -> Met {
        let parts = Vec::from_iter(self.tables.iter().map(|table| Part::whole(table)));
        loop {
            // `mark` is the present moment on the view's clock.
            let (window, changes) = match self.purpose {
                Purpose::Keys(since, changes) => (Window::since(since), changes),
                Purpose::Read(window, _) => (window, Changes::Visible),
                Purpose::Holders => (Window::since(undecided.mark()), Changes::Storable),
            };
            if window.until != Moment::FUTURE {
                // For a window that has ended, `examine` takes the view as it is. But here the view must have the
                // latest decisions.
                undecided.catch_up().await;
            }
            let question = Question { xid, window, changes, depth: Depth::Keys, parts: &parts };
            let met = examine(undecided, &NoConstants, &question, &mut BTreeSet::new()).await;
            match (met, self.purpose) {
                // Only the present matters here. The gap has ended, so the next question, with a new mark, is past it.
                (Met::Unknown(Unknown::Gap), Purpose::Holders) => {}
                (met, Purpose::Holders) => return met.retain(|row| row.state == BranchState::Undecided),
                (met, Purpose::Keys(..) | Purpose::Read(..)) => return met,
            }
        }
    }
}

impl LockCheck<'_> {
    /// Waits up to `wait` for the writers that a statement has met. `Ok`: its result stands.
    pub async fn await_writers(&mut self, mut finding: Finding, wait: Duration) -> Result<(), MissError> {
        if matches!((&finding.met, finding.purpose), (Met::Writers(_), Purpose::Read(..))) {
            self.waiter.backend.metrics().reads_without_images.inc();
        }
        let begun = Instant::now();
        let mut waited = self.follow_writers(&mut finding, wait).await;

        // The leader ends the wait of a session with row locks as soon as a rollback is decided. But the undo rarely needs those
        // locks, and the read can run again after it. So wait a second time, now for the undo. The leader keeps this wait short,
        // and ends it if the undo in turn waits for this session.
        if let Purpose::Read(_, locks @ RowLocks::HeldByRepeatingRead) = finding.purpose
            && let Some(writer) = waited.as_ref().err().and_then(MissError::rolling_back_writer)
        {
            let left = wait.saturating_sub(begun.elapsed());
            let decisions = self.await_decisions(vec![writer], locks.next_step(), begun, left).await;
            if decisions.map_err(MissError::Lock)?.undone.contains(&writer) {
                waited = Err(MissError::Undone);
            }
        }

        // Count the failure towards a turn. A caller that passes no `wait` only asks whether there are writers, and an undo is
        // harmless to a check for holders. Neither counts.
        let failure_counts = !wait.is_zero() && !matches!(finding.purpose, Purpose::Holders);
        if failure_counts && finding.has_unknown_keys && waited.as_ref().is_err_and(MissError::is_transient) {
            self.turn.note_failure(&finding.tables);
        }
        waited
    }

    /// Closes the tables of a statement that undos have failed again and again, and gives their present writers time to finish.
    /// It does nothing for any other statement. The statement goes on even if they do not finish, because the usual check follows
    /// it.
    #[dyn_future]
    pub async fn take_turn(&mut self) -> Result<(), Stopped> {
        let undecided = self.undecided;
        let resource = self.waiter.backend.name();
        let Some(tables) = self.turn.close(&undecided.streaks, self.coordinator, resource, self.connection)
        else {
            return Ok(());
        };
        tracing::info!(resource, ?tables, "new writers wait for a statement that rollbacks have failed");

        // `unresolved` takes tables of which only the names are known.
        let uses = TableUses { unresolved: tables, ..TableUses::default() };
        let begun = Instant::now();
        // Ask again after each wait, because transactions that had begun a write before the closure may still add their branches.
        while let Some(left) = OPTIONAL_WAIT.checked_sub(begun.elapsed()) {
            let mut holders = Finding::of_holders(undecided, &uses, self.xid).await;
            if holders.is_clear() {
                break;
            }
            match self.follow_writers(&mut holders, left).await {
                Ok(()) => {}
                Err(MissError::Lock(CheckError::Stopped(stopped))) => return Err(stopped),
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// Waits for the finding's writers and asks the view again, until none is left, one has been undone, or `wait` has passed.
    async fn follow_writers(&mut self, finding: &mut Finding, wait: Duration) -> Result<(), MissError> {
        let deadline = Instant::now() + wait;
        if !matches!(finding.purpose, Purpose::Keys(..)) && !finding.tables.is_empty() {
            // A replica has no global locks, so a check for holders would always pass there. Its reads see what the primary has
            // sent.
            if let Purpose::Holders = finding.purpose {
                self.refuse_on_replica().map_err(MissError::Lock)?;
            }
            // If the reader's own transaction has rolled back, its changes may have been undone, so the result cannot stand. The
            // leader is asked all the same, because its refusal tells the client why the transaction has rolled back.
            if let Some(own) = self.xid
                && is_known_rolled_back(self.undecided, own)
            {
                self.await_decided(finding, vec![own], wait).await.map_err(MissError::Lock)?;
                return Err(MissError::Undone);
            }
        }
        let metrics = self.waiter.backend.metrics();

        // A read that passes is counted under one of these two metrics, depending on whether it had to wait.
        let read_metric = if finding.is_clear() { &metrics.relayed_reads } else { &metrics.waited_reads };
        let mut idle_waits = 0;
        loop {
            let rows = match std::mem::replace(&mut finding.met, Met::Nobody) {
                Met::Nobody => {
                    if let Purpose::Read(..) = finding.purpose {
                        read_metric.inc();
                    }
                    return Ok(());
                }
                Met::Writers(rows) if idle_waits < MAX_IDLE_WAITS => rows,
                Met::Undone(_) if planted(Bug::ForgetUndoneReads) => return Ok(()),
                // After a gap or too many idle waits, the view cannot show that the writers have committed. That counts as an
                // undo, which at worst repeats the statement or fails it with a retryable error.
                Met::Writers(_) | Met::Undone(_) | Met::Unknown(Unknown::Gap) => {
                    return Err(MissError::Undone);
                }
                Met::Unknown(Unknown::NoLeader(error)) => return Err(MissError::Lock(error.into())),
            };
            if idle_waits > 0 {
                tokio::time::sleep(EVENT_DELAY * idle_waits).await;
            }

            // Wait at the leader, which finds deadlocks.
            let left = deadline.saturating_duration_since(Instant::now());
            let writers = BTreeSet::from_iter(rows.iter().map(|row| row.writer));

            // A check by keys waits until those rows have no writer, which it asks for as shared locks. The others wait for the
            // decisions of their writers.
            let waited = if let Purpose::Keys(..) = finding.purpose {
                let locks = Locks {
                    shared: rows.iter().take(MAX_KEYS).map(|row| row.key.clone()).collect(),
                    ..Locks::default()
                };
                Box::pin(self.await_free(LockRequest { locks, ..LockRequest::default() }, left)).await
            } else {
                Box::pin(self.await_decided(finding, writers.iter().copied().collect(), left)).await
            };
            waited.map_err(MissError::Lock)?;

            // Ask again. For a read, another branch of the same writers may have made a split commit.
            let branches = BTreeSet::from_iter(rows.iter().map(|row| row.branch));
            let is_suspect = |row: &MetRow| match finding.purpose {
                Purpose::Keys(..) => branches.contains(&row.branch),
                Purpose::Read(..) | Purpose::Holders => writers.contains(&row.writer),
            };
            finding.met = Box::pin(finding.ask(self.undecided, self.xid)).await.retain(is_suspect);
            // `ask` gives one row for each branch, so this compares two numbers of branches.
            let is_idle = matches!(&finding.met, Met::Writers(rows) if rows.len() >= branches.len());
            idle_waits = if is_idle { idle_waits + 1 } else { 0 };
        }
    }

    /// Like [`Self::await_writers`] for a read, but waits only until each writer's first branch is `read_wait` old, or until the wait
    /// closes a cycle. [`MissError::Undone`] then also means that a writer is still undecided.
    ///
    /// Before images alone would hide a *local* commit that the application has already acted on. For example, it commits a
    /// branch and then frees a lock outside the database, whose next holder expects to see the change. This wait gives the global
    /// commit time to follow.
    pub async fn await_writers_briefly(
        &mut self,
        mut finding: Finding,
        read_wait: Duration,
        lock_wait: Duration,
    ) -> Result<(), MissError> {
        // There is no leader to wait at, so the writers count as undecided.
        if let Met::Unknown(Unknown::NoLeader(_)) = finding.met {
            return Err(MissError::Undone);
        }
        let (Met::Writers(rows) | Met::Undone(rows), Purpose::Read(_, locks)) =
            (&finding.met, finding.purpose)
        else {
            return self.follow_writers(&mut finding, lock_wait).await;
        };

        // A writer that the view no longer has is decided, so the leader answers for it at once.
        let wait_for = |writer: &Xid| {
            let age = self.undecided.view().peek(|view| view.age_of(*writer)).flatten();
            read_wait.saturating_sub(age.unwrap_or_default()).min(lock_wait)
        };
        let writers = BTreeSet::from_iter(rows.iter().map(|row| row.writer));

        // Only the young writers are waited for, whose first branch is less than `read_wait` old. With an old one, the read needs
        // before images anyway. It still waits for the young ones, so that its next run sees their commits.
        let (young, old): (Vec<Xid>, Vec<Xid>) =
            writers.into_iter().partition(|writer| !wait_for(writer).is_zero());
        let Some(wait) = young.iter().map(wait_for).max() else { return Err(MissError::Undone) };
        let decisions = self
            .await_decisions(young, locks.next_step(), Instant::now(), wait)
            .await
            .map_err(MissError::Lock)?;

        if planted(Bug::ForgetUndoneReads) && !decisions.undone.is_empty() {
            return Ok(());
        }

        // `decisions` lists only the writers that have not committed.
        let young_have_committed = decisions == Default::default();
        if old.is_empty() && young_have_committed {
            // This asks the view again.
            self.follow_writers(&mut finding, lock_wait).await
        } else {
            Err(MissError::Undone)
        }
    }

    /// Waits until all these transactions have committed, or one has made the read invalid. The view then shows which.
    async fn await_decided(
        &mut self,
        finding: &Finding,
        writers: Vec<Xid>,
        wait: Duration,
    ) -> Result<(), CheckError> {
        let everything = finding.tables.iter().any(|table| table == ANY_TABLE);
        let tables = (!everything).then_some(&finding.tables[..]);
        let request = CheckRead {
            xid: self.xid,
            resource: self.waiter.backend.name().to_owned(),
            tables: tables.unwrap_or_default().to_vec(),
            everything,
            wait,
            session: self.connection,
            holds_rows: !matches!(finding.purpose, Purpose::Read(_, RowLocks::None)),
            writers,
        };

        // Without a leader the check still passes if none of the tables is enlisted, because they can then have no global locks.
        let check = self.undecided.unless_unenlisted(tables, self.coordinator.check_read(request));
        self.ask_leader(WaitKind::Check, Instant::now(), wait, check).await.map(drop)
    }
}

//! [`Rerun`]: whether a statement may run again.
//!
//! The session's driver runs a statement until a *stage*, which is a step of the statement's route, answers the client. A stage
//! that has met a reason for another run asks here. If the answer is yes, it takes the run back and returns `Attempt::Repeat`.
//!
//! To *take a run back* is to roll back and begin the same transaction again, which a `Restart` does. InnoDB keeps row locks
//! after ROLLBACK TO SAVEPOINT, so the statement must be the whole of its transaction: it autocommits, or is the first one. The
//! proxy rolls back before the client has seen anything, waits for the key without row locks, and begins the transaction again. A
//! statement with SKIP LOCKED does not wait: its next run skips the row.
//!
//! A *claim* is a statement by which a worker takes jobs from a table, with SKIP LOCKED or LIMIT. A *hold* is a short row lock of
//! the service account on undecided rows, which makes SKIP LOCKED pass them (`super::skipping`).
//!
//! Each reason for another run has a limit. `Repeats` is a statement's fixed budget of further runs.
//!
//! | Reason | Limit |
//! |---|---|
//! | The run has met a global lock that it had not reserved | The lock wait timeout, since the next run waits for the key |
//! | A claim has taken a row with a global lock, or a read of jobs has met a row lock | Half of its [`Repeats`]. Then it waits |
//! | The run has missed rows, or has read rows that were undone | Its [`Repeats`] |

use crate::{
    link::{End, Link, QueryResult, ROLLBACK},
    reserve::{Reserved, await_keys},
    transaction::Transaction,
};
use atone_protocol::Refusal;
use atone_proxy_branch::{CommitError, Retry};
use atone_proxy_coordinator_client::CallError;
use atone_proxy_database::Hold;
use atone_proxy_io::wire::mysql::capability::{AUTOCOMMIT, IN_TRANS};
use atone_proxy_isolation::{
    lock_check::CheckError, repeats::Repeats, skip_locked::SkipAttempts, writer_wait::MissError,
};
use std::time::{Duration, Instant};

/// For how long after its start a statement with SKIP LOCKED runs again at once. Then it waits, as others do.
const SKIPPING: Duration = Duration::from_secs(2);

/// How a statement with SKIP LOCKED locks the rows that it takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Skips {
    Exclusively,
    Sharing,
}

/// The statements that bring the session back to where it was before a statement, after a ROLLBACK.
#[derive(Clone, Default)]
pub(crate) struct Restart {
    statements: Vec<String>,
}

impl Restart {
    fn from_opening<'s>(opening: impl IntoIterator<Item = &'s str>) -> Self {
        Self { statements: opening.into_iter().map(str::to_owned).collect() }
    }

    /// Builds the restart for the statement that is about to run. `None` if the statement is not the first of its transaction, or
    /// if the transaction cannot be begun identically. With `autocommit = 0` this may cost a ping.
    pub(crate) async fn of(link: &mut Link, has_written: bool) -> Result<Option<Self>, End> {
        // `opening` has the statements that would begin the same transaction again. It is `None` if another statement may have
        // run in it.
        let Some(opening) = link.transaction_start.opening(link.state.in_transaction()) else {
            return Ok(None);
        };

        // A ROLLBACK must lose nothing and go unnoticed. So the transaction must not have written, been aborted or be an XA
        // transaction, and the client must not track the transaction's state (`session_track_transaction_info`).
        if has_written
            || link.state.aborted().is_some()
            || link.state.is_tracked()
            || link.server.xa().is_some()
        {
            return Ok(None);
        }
        if !link.state.autocommit() && !link.state.in_transaction() {
            // An ERR packet has no status flags, so a failed statement may have opened a transaction unnoticed. The ping shows
            // that.
            let QueryResult::Ok(ok, _) = link.server.ping().await? else { return Err(End::Done) };
            if ok.status & (IN_TRANS | AUTOCOMMIT) != 0 || link.transaction_start.may_have_savepoint() {
                return Ok(None);
            }
        }
        Ok(Some(Self::from_opening(opening)))
    }

    /// Like [`Self::of`], without a round trip. It returns `None` if an earlier error may have made the status flags stale.
    /// Unlike `of`, it does not rule out an XA transaction. The caller must do that before it runs the restart.
    pub(crate) fn if_certain(link: &Link, has_written: bool) -> Option<Self> {
        let state = &link.state;
        let is_first = !has_written
            && state.aborted().is_none()
            && state.unverified_error().is_none()
            && !state.is_tracked()
            && !link.transaction_start.may_have_savepoint();
        if !is_first {
            return None;
        }
        link.transaction_start.opening(state.in_transaction()).map(Self::from_opening)
    }

    /// Saves these user variables, or `LAST_INSERT_ID()`, so that the restart restores them. `None` if they cannot be saved.
    ///
    /// A ROLLBACK does not reset such values, so `SET n = (@n := @n + 1)` would otherwise count the first run too. Each value is
    /// copied into a user variable of the proxy. `LAST_INSERT_ID(x)` is the way to set that function's value.
    pub(crate) async fn keeping(mut self, link: &mut Link, values: &[String]) -> Result<Option<Self>, End> {
        let mut save = Vec::new();
        let mut restore = Vec::new();
        for (at, value) in values.iter().enumerate() {
            let copy = format!("@`atone kept {at}`");
            save.push(format!("{copy} = {value}"));
            restore.push(match value.starts_with('@') {
                true => format!("{value} = {copy}"),
                false => format!("{copy} = LAST_INSERT_ID({copy})"),
            });
        }
        if values.is_empty() {
            return Ok(Some(self));
        }
        self.statements.insert(0, format!("SET {}", restore.join(", ")));
        let saved = link.server.query_one(&format!("SET {}", save.join(", "))).await?;
        Ok(matches!(saved, QueryResult::Ok(..)).then_some(self))
    }

    /// Rolls back and begins again. False if that has failed, or if a table without transactions keeps its changes.
    pub(crate) async fn run(&self, link: &mut Link) -> Result<bool, End> {
        let statements: Vec<&str> =
            [ROLLBACK].into_iter().chain(self.statements.iter().map(String::as_str)).collect();
        for result in link.server.query(&statements).await? {
            match result {
                // ROLLBACK warns if it could not undo the changes to a table without transactions.
                QueryResult::Ok(ok, _) if ok.warnings == 0 => {
                    link.state.server_replied(ok.status);
                    link.state.error_handled();
                }
                QueryResult::Ok(..) | QueryResult::Error(_) => return Ok(false),
                QueryResult::Rows(_) | QueryResult::TooMany => return Err(End::Done),
            }
        }

        // The client gets no error of the run that was taken back, so that run must not count as a failed write.
        link.write_log.retrying();
        Ok(true)
    }
}

/// What one statement keeps from run to run.
///
/// Before the first run, a stage chooses the `restart`. Analysed writes and locking reads call `set_up`. Claims and statements
/// that the proxy does not analyse call `tailor`, through `super::behavior`. They need more, because they may skip locked rows or
/// change session state that a ROLLBACK leaves. `progress` keeps later runs from choosing again, but lets `tailor` replace the
/// choice of `set_up`.
///
/// After a failed run, one of the `after_…` methods decides on another. Two limits apply: `retry` bounds the time spent on global
/// locks, and `repeats` bounds the number of runs.
#[derive(Default)]
pub(crate) struct Rerun {
    progress: Progress,
    /// How to take a run back. `None`: that is not possible.
    restart: Option<Restart>,
    /// The global lock that the last run has met, and the time since the first run.
    retry: Retry,
    /// Set if the statement has SKIP LOCKED.
    skipping: Option<Skipping>,
    /// The budget of further runs.
    repeats: Repeats,
    /// The statement's last run has stopped at a row lock, without waiting.
    has_met_row_lock: bool,
    /// The rows that the service account holds, so that the next run of a read with SKIP LOCKED passes them.
    pub(super) held_rows: Option<Box<HeldRows>>,
}

/// How a statement skips locked rows, and since when.
#[derive(Clone, Copy)]
struct Skipping {
    mode: Skips,
    since: Instant,
}

/// The steps that happen once for a statement, in their order.
#[derive(Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    #[default]
    New,
    /// The first run has begun. What happens only once, such as listing the statement for operators, is not repeated.
    Begun,
    /// The way to take a run back has been chosen.
    SetUp,
    /// The way to take a run back was chosen again, from all that the statement may do to its session.
    Tailored,
}

/// What the runs of a read with SKIP LOCKED have found so far.
#[derive(Default)]
pub(super) struct HeldRows {
    /// The service account's row locks on the undecided rows that the runs have met.
    pub hold: Option<Hold>,
    /// The runs so far. Their progress bounds them, since each passes further rows.
    pub attempts: SkipAttempts,
}

impl Rerun {
    /// A stage begins a run. Returns whether it is the statement's first.
    pub(crate) fn begin(&mut self) -> bool {
        let is_first = self.progress == Progress::New;
        self.progress = self.progress.max(Progress::Begun);
        is_first
    }

    /// Whether a stage has already chosen how a run is taken back, or found that it cannot be.
    pub(crate) fn is_set_up(&self) -> bool {
        self.progress >= Progress::SetUp
    }

    /// Says how a run is taken back. The statement's lock wait timeout counts from now.
    pub(crate) fn set_up(&mut self, restart: Option<Restart>) {
        self.progress = Progress::SetUp;
        self.restart = restart;

        // `true` marks the statement as repeatable, which starts that clock.
        self.retry = Retry::new(true);
    }

    /// Whether [`Self::tailor`] has been called, so that a later run need not work the `Behavior` out again.
    pub(super) fn is_tailored(&self) -> bool {
        self.progress == Progress::Tailored
    }

    /// Like [`Self::set_up`], for a statement whose `Behavior` has been worked out. That is a summary of what the statement may
    /// do, also in its routines. `skips` is set if it has SKIP LOCKED. `restart` also restores the session state that a run may
    /// change, such as user variables.
    pub(super) fn tailor(&mut self, restart: Option<Restart>, skips: Option<Skips>) {
        self.set_up(restart);
        self.progress = Progress::Tailored;
        self.skipping = skips.map(|mode| Skipping { mode, since: Instant::now() });
    }

    /// The local transaction has begun anew, so the next run takes all steps of a first one. The budget stays as it is.
    pub(crate) fn start_over(&mut self) {
        *self = Self { repeats: self.repeats, ..Self::default() };
    }

    /// Whether a run can be taken back, so that the statement can run again.
    pub(crate) fn is_possible(&self) -> bool {
        self.restart.is_some()
    }

    pub(super) fn restart(&self) -> Option<&Restart> {
        self.restart.as_ref()
    }

    /// Rules out any further restart, as when the client has got a part of the reply, or a rollback would leave effects of the
    /// run.
    pub(crate) fn stop(&mut self) {
        self.restart = None;
    }

    /// Takes one run from the budget. Returns false if none is left.
    pub(crate) fn spend(&mut self) -> bool {
        self.repeats.spend()
    }

    /// Whether a run may still try to avoid a wait, by skipping rows or by NOWAIT. Only the first half of the budget may go to
    /// that.
    pub(crate) fn may_avoid_waits(&self) -> bool {
        self.repeats.may_avoid_waits()
    }

    /// Whether a locking read that cannot be taken back should first *probe*: try its row locks with NOWAIT. A locked row may be
    /// about to get a global lock. If the probe fails, the next run can reserve that row before it waits for the row lock.
    /// `reserved` says whether this run's reservation has had to wait.
    ///
    /// The read stops probing if a probe has failed, and the reservation after that had no wait (`Reserved::AtOnce`). The row
    /// lock is then no global transaction's, so the read may simply wait for it.
    pub(super) fn may_probe(&self, reserved: Reserved) -> bool {
        let is_ordinary_row_lock = self.has_met_row_lock && reserved == Reserved::AtOnce;
        self.may_avoid_waits() && !is_ordinary_row_lock
    }

    /// A probe has met a row lock, and the read runs again. The result of `spend` does not matter, because `may_probe` allows
    /// probes only within the first half of the budget.
    pub(super) fn met_row_lock(&mut self) {
        self.has_met_row_lock = true;
        self.repeats.spend();
    }

    /// How the next run skips undecided rows, if it does.
    pub(crate) fn skips(&self) -> Option<Skips> {
        let Skipping { mode, since } = self.skipping?;
        (self.may_avoid_waits() && since.elapsed() < SKIPPING).then_some(mode)
    }

    /// How long a run's lock check waits while it keeps its row locks. A statement with SKIP LOCKED that can run again does not
    /// wait at all, because its next run skips the row.
    pub(crate) fn lock_wait(&self, link: &Link) -> Duration {
        if self.skips().is_some() && self.restart.is_some() { Duration::ZERO } else { link.lock_wait() }
    }

    /// A lock check has failed, after waiting for at most `waited`. If the statement may run again, this rolls back, waits for
    /// the key, and returns true. If not, the caller must roll back.
    pub(crate) async fn after_conflict(
        &mut self,
        link: &mut Link,
        tx: &mut Transaction,
        error: &CheckError,
        waited: Duration,
    ) -> Result<bool, End> {
        // Another run needs a way to take this one back, and an answer of the coordinator that may name a conflict.
        let (Some(restart), CheckError::Call(error)) = (&self.restart, error) else { return Ok(false) };
        self.retry.note_call(error);
        let due = self.retry.due(link.lock_wait());
        let is_conflict = matches!(**error, CallError::Refused(Refusal::Conflict { .. }));

        // The next run follows at once if it will skip the row, or if this check was given less than the session's lock wait.
        // That happens when `lock_wait` gave it no time, in order to skip, and the time for skipping has run out since.
        //
        // The result of `spend` is ignored, because `skips` ends these repeats: it returns `None` after `SKIPPING`, or once half
        // of the budget is spent. The next check then gets the whole lock wait.
        if is_conflict && (self.skips().is_some() || waited < link.lock_wait()) {
            self.repeats.spend();
            return restart.run(link).await;
        }

        // Otherwise the statement waits for the key without its row locks. `due` has that key, and the time at which the first
        // run began. It is `None` if the lock wait timeout has passed, if the error was no conflict, or if the holder's rollback
        // is blocked.
        let Some((key, begun)) = due else { return Ok(false) };
        Ok(restart.run(link).await? && Box::pin(await_keys(link, tx, key, begun)).await?)
    }

    /// Phase one of an autocommit write has failed, and has rolled it back. If the cause was a global lock, this waits for the
    /// key, and returns whether the write runs again.
    pub(crate) async fn after_failed_commit(
        &mut self,
        link: &mut Link,
        tx: &mut Transaction,
        error: &CommitError,
    ) -> Result<bool, End> {
        self.retry.note(error);
        let Some((key, begun)) = self.retry.due(link.lock_wait()) else { return Ok(false) };
        Box::pin(await_keys(link, tx, key, begun)).await
    }

    /// An autocommit write of a global transaction has failed its check for missed rows. If it may run again, this rolls back,
    /// waits for the hidden row, and returns true.
    pub(crate) async fn after_autocommit_miss(
        &mut self,
        link: &mut Link,
        tx: &mut Transaction,
        error: &MissError,
    ) -> Result<bool, End> {
        self.retry.note_miss(error);
        let Some((keys, begun)) = self.retry.due(link.lock_wait()) else { return Ok(false) };
        if !self.spend() {
            return Ok(false);
        }
        link.roll_back().await?;
        link.write_log.retrying();
        Box::pin(await_keys(link, tx, keys, begun)).await
    }

    /// Takes back a run whose result is invalid through no fault of the statement, and returns whether it runs again. Missed rows
    /// are only the first of three causes:
    ///
    /// * A change that has since been undone may have hidden rows from the statement, or decided whether it met a duplicate key
    ///   or a missing parent.
    /// * A claim was the victim of a deadlock in the server, perhaps with an undo.
    /// * A claim's hold has ended early, so that it has chosen other rows than the proxy had captured.
    pub(crate) async fn after_miss(&mut self, link: &mut Link) -> Result<bool, End> {
        if !self.is_possible() || !self.spend() {
            return Ok(false);
        }
        match &self.restart {
            Some(restart) if restart.run(link).await? => Ok(true),
            // The ROLLBACK may have discarded the first run, so the caller can no longer report that run's result. The session
            // ends.
            Some(_) | None => Err(End::Done),
        }
    }
}

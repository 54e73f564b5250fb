//! Runs a statement again that has met a global lock after it took its row locks.
//!
//! InnoDB keeps row locks after ROLLBACK TO SAVEPOINT, so the statement must be the whole of its transaction: it
//! autocommits, or is the first one. The proxy rolls back before the client has seen anything, waits for the key without
//! row locks, and begins the transaction again. A statement with SKIP LOCKED does not wait: its next run skips the row.

use crate::{
    isolation::lock_check::CheckError,
    mysql::{
        link::{End, Link, QueryResult, ROLLBACK},
        reserve::await_keys,
        transaction::Transaction,
    },
    txn::Retry,
    wire::mysql::capability::{AUTOCOMMIT, IN_TRANS},
};
use atone_protocol::{CallError, Refusal};
use std::time::{Duration, Instant};

/// For how long after its start, and how often, a statement with SKIP LOCKED runs again at once. Then it waits, as others do.
const SKIPPING: Duration = Duration::from_secs(2);
const MAX_SKIPS: u32 = 16;
/// See [`Rerun::after_miss`].
const MAX_MISSES: u32 = 4;

/// How a statement with SKIP LOCKED locks the rows that it takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Skips {
    Exclusively,
    Sharing,
}

/// The statements that bring the session back to where it was before a statement, after a ROLLBACK.
#[derive(Clone, Default)]
pub struct Restart(Vec<String>);

impl Restart {
    /// Call it before the statement. `None`: the transaction has done more, or cannot be begun identically.
    pub async fn of(link: &mut Link, has_written: bool) -> Result<Option<Self>, End> {
        let Some(opening) = link.transaction_start.opening(link.state.in_transaction()) else {
            return Ok(None);
        };
        let mut is_first = !has_written
            && link.state.aborted().is_none()
            && !link.state.is_tracked()
            && link.server.xa().is_none();
        if is_first && !link.state.autocommit() && !link.state.in_transaction() {
            // An earlier error would have hidden an open transaction.
            let QueryResult::Ok(ok, _) = link.server.ping().await? else { return Err(End::Done) };
            is_first =
                ok.status & (IN_TRANS | AUTOCOMMIT) == 0 && !link.transaction_start.may_have_savepoint();
        }
        Ok(is_first.then(|| Self(opening.into_iter().map(str::to_owned).collect())))
    }

    /// Saves these user variables, or `LAST_INSERT_ID()`, so that the restart restores them.
    pub async fn keeping(mut self, link: &mut Link, values: &[String]) -> Result<Option<Self>, End> {
        let (mut save, mut restore) = (Vec::new(), Vec::new());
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
        self.0.insert(0, format!("SET {}", restore.join(", ")));
        let saved = link.server.query_one(&format!("SET {}", save.join(", "))).await?;
        Ok(matches!(saved, QueryResult::Ok(..)).then_some(self))
    }

    /// Rolls back and begins again. False if that has failed, or if a table without transactions keeps its changes.
    pub async fn run(&self, link: &mut Link) -> Result<bool, End> {
        let statements: Vec<&str> = [ROLLBACK].into_iter().chain(self.0.iter().map(String::as_str)).collect();
        for result in link.server.query(&statements).await? {
            match result {
                QueryResult::Ok(ok, _) if ok.warnings == 0 => {
                    link.state.server_replied(ok.status);
                    link.state.error_handled();
                }
                QueryResult::Ok(..) | QueryResult::Error(_) => return Ok(false),
                QueryResult::Rows(_) | QueryResult::TooMany => return Err(End::Done),
            }
        }
        link.write_log.retrying();
        Ok(true)
    }
}

/// The runs of one statement.
#[derive(Default)]
pub struct Rerun {
    /// `None`: it runs only once.
    restart: Option<Restart>,
    retry: Retry,
    skips: Option<(Skips, Instant)>,
    skipped: u32,
    misses: u32,
}

impl Rerun {
    /// For a statement that begins now.
    pub fn new(restart: Option<Restart>, skips: Option<Skips>) -> Self {
        Self {
            restart,
            retry: Retry::new(true),
            skips: skips.map(|skips| (skips, Instant::now())),
            skipped: 0,
            misses: 0,
        }
    }

    pub fn is_possible(&self) -> bool {
        self.restart.is_some()
    }

    /// The last run cannot be taken back.
    pub fn stop(&mut self) {
        self.restart = None;
    }

    /// How the next run skips undecided rows, if it does.
    pub fn skips(&self) -> Option<Skips> {
        let (skips, begun) = self.skips?;
        (self.skipped < MAX_SKIPS && begun.elapsed() < SKIPPING).then_some(skips)
    }

    /// How long a run's lock check waits with its row locks.
    pub fn lock_wait(&self, link: &Link) -> Duration {
        if self.skips().is_some() && self.restart.is_some() { Duration::ZERO } else { link.lock_wait() }
    }

    /// After a check that has `waited` at most that long and failed: whether the statement runs again. If not, the caller
    /// must roll back.
    pub async fn is_due(
        &mut self,
        link: &mut Link,
        tx: &mut Transaction,
        error: &CheckError,
        waited: Duration,
    ) -> Result<bool, End> {
        let (Some(restart), CheckError::Call(error)) = (&self.restart, error) else { return Ok(false) };
        self.retry.note_call(error);
        let due = self.retry.due(link.lock_wait());
        let is_conflict = matches!(**error, CallError::Refused(Refusal::Conflict { .. }));
        if is_conflict && (self.skips().is_some() || waited < link.lock_wait()) {
            self.skipped += 1;
            return restart.run(link).await;
        }
        let Some((key, begun)) = due else { return Ok(false) };
        Ok(restart.run(link).await? && Box::pin(await_keys(link, tx, key, begun)).await?)
    }

    /// Takes back a statement that has missed rows through no fault of its own: they were hidden, it was the victim of a
    /// deadlock, perhaps with an undo, or it has lost its hold. Returns whether it runs again.
    pub async fn after_miss(&mut self, link: &mut Link) -> Result<bool, End> {
        let Some(restart) = self.restart.as_ref().filter(|_| self.misses < MAX_MISSES) else {
            return Ok(false);
        };
        self.misses += 1;
        // The caller could not report the first run any more.
        if restart.run(link).await? { Ok(true) } else { Err(End::Done) }
    }
}

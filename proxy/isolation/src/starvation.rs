//! Keeps a statement from failing for ever while other transactions keep rolling back.
//!
//! A statement fails, or runs again, if a transaction is rolled back whose rows it may have used. A statement that runs dynamic
//! SQL may use any row, so beside many writers nearly each of its runs meets a rollback. After [`FAILURES_BEFORE_TURN`] such runs
//! in a row, the next run gets a *turn*: its tables are [closed](super::closure) to new global transactions, and the present ones
//! get time to finish.
//!
//! Runs are counted by the statement's text without its values. Each session counts its own runs. The proxy also counts across
//! sessions, because the client may retry on another connection.
//!
//! A *streak* is the failed runs of one statement in a row, and the statement is *starved* once its streak is long enough. Each
//! session has its own streak in its `Turn`, and `Streaks` has those of all sessions.

use super::closure::{BRIEF_CLOSURE, Closure};
use atone_protocol::FENCE;
use atone_proxy_coordinator_client::{Client, view::ANY_TABLE};
use atone_proxy_io::activity::RunningStatement;
use dashmap::DashMap;
use std::{
    collections::BTreeSet,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

const FAILURES_BEFORE_TURN: u32 = 3;
/// A failure is forgotten after this time.
const MEMORY: Duration = Duration::from_secs(60);
/// For how long after a failure the session's statements may be its retry.
const RETRY_TIME: Duration = Duration::from_secs(5);
/// The most statements whose streaks are counted across sessions.
const MAX_STATEMENTS: usize = 1_000;

/// The runs of one statement that have failed in a row.
#[derive(Clone)]
struct Streak {
    failures: u32,
    /// The tables of the last one, as lock keys name them.
    tables: BTreeSet<String>,
    last: Instant,
}

impl Streak {
    fn is_recent(&self) -> bool {
        self.last.elapsed() < MEMORY
    }
}

/// The streaks of all sessions of one database, by statement.
#[derive(Default)]
pub struct Streaks {
    by_statement: DashMap<String, Streak>,
    /// False if the map is empty, which is the usual case.
    may_have_any: AtomicBool,
}

impl Streaks {
    fn add(&self, statement: &str, run: &Streak) {
        self.by_statement.retain(|_, streak| streak.is_recent());
        if let Some(mut streak) = self.by_statement.get_mut(statement) {
            *streak = Streak { failures: streak.failures + 1, ..run.clone() };
        } else if self.by_statement.len() < MAX_STATEMENTS {
            self.by_statement.insert(statement.to_owned(), Streak { failures: 1, ..run.clone() });
        }
        self.may_have_any.store(true, Ordering::Relaxed);
    }

    fn end(&self, statement: &str) {
        self.by_statement.retain(|text, streak| text != statement && streak.is_recent());
        if self.by_statement.is_empty() {
            self.may_have_any.store(false, Ordering::Relaxed);
        }
    }
}

/// One session's failed runs, and its turn.
///
/// A check that fails a run calls `note_failure`. That failure is added to both streaks by `begin_repeat` or `end_statement`,
/// whichever comes next. The streaks end when `begin_statement` finds that the previous statement has not failed.
#[derive(Default)]
pub struct Turn {
    /// The session's latest statement. It may have a large text, which an idle session must not keep.
    statement: Option<Weak<dyn RunningStatement>>,
    /// That statement's [`Self::counted_text`] when it ended. It serves once the statement itself has been freed.
    ended_text: Option<String>,
    /// The tables of the check that has failed the statement's latest run.
    failed_on: Option<BTreeSet<String>>,
    /// The statement's last run has failed, and has been counted.
    has_failed: bool,
    /// This session's own streak, with its statement's text. The same text may succeed in other sessions, with other values. That
    /// must not end this streak.
    own: Option<(String, Streak)>,
    /// Keeps the tables closed during the statement's turn.
    closure: Option<Closure>,
}

impl Turn {
    /// The session begins a statement. Returns whether that should [take a turn](super::lock_check::LockCheck::take_turn).
    pub fn begin_statement(&mut self, streaks: &Streaks, statement: Arc<dyn RunningStatement>) -> bool {
        // End the previous statement first. On PostgreSQL, its checks may be deferred until the client's pipeline of messages
        // runs, so its success is known only now.
        self.end_statement(streaks);

        // The previous statement has succeeded, which ends its streaks.
        if !std::mem::take(&mut self.has_failed)
            && let Some(last) = self.counted_text(streaks)
        {
            streaks.end(&last);
            self.own.take_if(|(text, streak)| *text == last || !streak.is_recent());
        }
        (self.statement, self.ended_text) = (Some(Arc::downgrade(&statement)), None);
        self.starved_of(streaks).is_some()
    }

    /// Like [`Self::begin_statement`], for another run of the same statement.
    pub fn begin_repeat(&mut self, streaks: &Streaks) -> bool {
        self.count_failure(streaks);
        self.closure.is_none() && self.starved_of(streaks).is_some()
    }

    /// Drops a noted failure. Call it after the wait that precedes a statement. An undo during that wait is noted like any other,
    /// but has not failed the statement, which has not run yet.
    pub fn forget_undos(&mut self) {
        self.failed_on = None;
    }

    /// Whether one of the session's statements has failed within the last `RETRY_TIME`, and has not succeeded since. The caller
    /// then brings its copy of the global locks up to date, so that the same undo does not fail the retry too.
    pub fn expects_retry(&self) -> bool {
        self.own.as_ref().is_some_and(|(_, streak)| streak.last.elapsed() < RETRY_TIME)
    }

    /// Whether the running statement has its turn.
    pub fn is_taken(&self) -> bool {
        self.closure.is_some()
    }

    /// Counts the statement's failure, if any, and opens its tables.
    pub fn end_statement(&mut self, streaks: &Streaks) {
        self.has_failed |= self.failed_on.is_some();
        self.count_failure(streaks);
        self.ended_text = self.counted_text(streaks);
        self.closure = None;
    }

    /// Records that a check on these tables has failed the current run.
    pub(crate) fn note_failure(&mut self, tables: &[String]) {
        self.failed_on = Some(tables.iter().cloned().collect());
    }

    /// Closes the tables of a starved statement, and returns them. They open again when the statement ends, or after
    /// `BRIEF_CLOSURE` at the latest. `session` is the database's id of the connection.
    pub(crate) fn close(
        &mut self,
        streaks: &Streaks,
        coordinator: &Client,
        resource: &str,
        session: u64,
    ) -> Option<Vec<String>> {
        let tables = self.starved_of(streaks)?;

        // `ANY_TABLE` among the names says that the statement may use any table. It then closes the whole database, for which
        // `FENCE` stands.
        let closed = match tables.contains(ANY_TABLE) {
            true => vec![FENCE],
            false => tables.iter().map(String::as_str).collect(),
        };
        let closure = Closure::new(coordinator, resource, session, closed);
        closure.reopen_in(BRIEF_CLOSURE);
        self.closure = Some(closure);
        Some(tables.into_iter().collect())
    }

    /// The statement's text without its values. `None` if no statement has a streak, which saves building that text.
    fn counted_text(&self, streaks: &Streaks) -> Option<String> {
        let is_counted = self.own.is_some() || streaks.may_have_any.load(Ordering::Relaxed);
        is_counted.then(|| self.text())?
    }

    fn text(&self) -> Option<String> {
        let statement = self.statement.as_ref()?.upgrade();
        statement.map(|statement| statement.text_for_operators()).or_else(|| self.ended_text.clone())
    }

    /// Adds the noted failure, if there is one, to the session's own streak and to the shared one.
    fn count_failure(&mut self, streaks: &Streaks) {
        let Some(tables) = self.failed_on.take() else { return };
        let Some(text) = self.text() else { return };
        let earlier = self.own.take().filter(|(own, streak)| *own == text && streak.is_recent());
        let failures = earlier.map_or(0, |(_, streak)| streak.failures) + 1;
        let streak = Streak { failures, tables, last: Instant::now() };
        streaks.add(&text, &streak);
        self.own = Some((text, streak));
    }

    /// The statement's tables, if it has failed often enough.
    fn starved_of(&self, streaks: &Streaks) -> Option<BTreeSet<String>> {
        let text = self.counted_text(streaks)?;
        let own = self.own.as_ref().filter(|(own, _)| *own == text).map(|(_, streak)| streak.clone());
        let shared = streaks.by_statement.get(&text).map(|streak| streak.clone());
        let is_starved = |streak: &Streak| streak.failures >= FAILURES_BEFORE_TURN && streak.is_recent();
        own.into_iter().chain(shared).find(is_starved).map(|streak| streak.tables)
    }
}

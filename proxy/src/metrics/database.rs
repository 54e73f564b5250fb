//! What is measured of one database, for `/metrics`. Every label has few values: they are all named here.

use atone_protocol::{
    TaskKind,
    metrics::{Counter, Latency, Scrape, labels},
};
use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// How the local commit of a branch ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BranchOutcome {
    /// It is there.
    Committed,
    /// A global lock was not free in time.
    LockWait,
    /// It would have waited in a circle.
    Deadlock,
    /// A lock's holder was being rolled back.
    HolderRollingBack,
    /// The global transaction was decided already.
    Decided,
    /// Something in it cannot be protected, or was too large.
    Unprotected,
    /// The database said no.
    Database,
    /// The coordinator did not answer.
    NoCoordinator,
    /// A connection was lost, and it surely did not commit.
    Lost,
    /// Nobody knows yet.
    InDoubt,
}

/// Why phase two of a branch will be tried again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryReason {
    /// The database answered with an error, or not at all.
    Database,
    /// No connection in time.
    NoConnection,
    /// The server is not the primary, or not as it must be.
    NotPrimary,
    /// Too much is under way here.
    Busy,
}

const OUTCOMES: [(BranchOutcome, &str); 10] = [
    (BranchOutcome::Committed, "committed"),
    (BranchOutcome::LockWait, "lock wait"),
    (BranchOutcome::Deadlock, "deadlock"),
    (BranchOutcome::HolderRollingBack, "holder rolls back"),
    (BranchOutcome::Decided, "already decided"),
    (BranchOutcome::Unprotected, "not protected"),
    (BranchOutcome::Database, "database"),
    (BranchOutcome::NoCoordinator, "no coordinator"),
    (BranchOutcome::Lost, "connection lost"),
    (BranchOutcome::InDoubt, "in doubt"),
];

const RETRY_REASONS: [(RetryReason, &str); 4] = [
    (RetryReason::Database, "database"),
    (RetryReason::NoConnection, "no connection"),
    (RetryReason::NotPrimary, "not the primary"),
    (RetryReason::Busy, "busy"),
];

/// Kinds of tasks; a look is one whatever it looks at.
const KINDS: [&str; 6] = ["resolve", "roll back", "restore", "keep", "forget", "look"];

fn kind(task: TaskKind) -> usize {
    match task {
        TaskKind::Resolve => 0,
        TaskKind::RollBack => 1,
        TaskKind::Restore => 2,
        TaskKind::Keep => 3,
        TaskKind::Forget => 4,
        TaskKind::Look { .. } => 5,
    }
}

/// What is in the undo table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UndoTableStats {
    /// Rows, up to [`UndoTableStats::MAX_COUNTED`].
    pub rows: u64,
    /// How old the oldest is.
    pub age: Duration,
}

impl UndoTableStats {
    /// More are not counted: it must stay cheap when something is wrong.
    pub const MAX_COUNTED: u64 = 10_000;
}

/// The numbers.
#[derive(Debug, Default)]
pub struct DatabaseMetrics {
    /// Until the coordinator has registered a branch, with its wait for locks.
    pub register: Latency,
    /// Until the undo record and the local transaction are committed.
    pub commit: Latency,
    /// The whole local commit.
    pub whole: Latency,
    ended: [Counter; OUTCOMES.len()],
    tasks: [Latency; KINDS.len()],
    again: [Counter; RETRY_REASONS.len()],
    undo: Mutex<Option<UndoTableStats>>,
    /// The last look at it failed.
    unreachable: AtomicBool,
}

impl DatabaseMetrics {
    /// A look at it has succeeded, or not.
    pub fn reached(&self, reached: bool) {
        self.unreachable.store(!reached, Relaxed);
    }

    /// A local commit has ended.
    pub fn ended(&self, how: BranchOutcome, begun: Instant) {
        self.ended[how as usize].inc();
        if how == BranchOutcome::Committed {
            self.whole.observe(begun.elapsed());
        }
    }

    /// A task of phase two was carried out, or will be again.
    pub fn task(&self, task: TaskKind, begun: Instant, result: Result<(), RetryReason>) {
        match result {
            Ok(()) => self.tasks[kind(task)].observe(begun.elapsed()),
            Err(why) => drop(self.again[why as usize].inc()),
        }
    }

    /// What the undo table holds now; None when the database does not say.
    pub fn undo(&self, undo: Option<UndoTableStats>) {
        *self.undo.lock().unwrap_or_else(PoisonError::into_inner) = undo;
    }

    fn undo_table(&self) -> Option<UndoTableStats> {
        *self.undo.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds the metrics of these databases to a scrape.
pub fn render(scrape: &mut Scrape, all: &[(&str, &DatabaseMetrics)]) {
    let of = |database: &str, name, value: &str| labels(&[("database", database), (name, value)]);
    scrape.counters(
        "atone_proxy_branches_total",
        "Local commits in global transactions, by outcome",
        all.iter().flat_map(|(database, metrics)| {
            OUTCOMES
                .iter()
                .zip(&metrics.ended)
                .map(move |((_, outcome), count)| (of(database, "outcome", outcome), count.get()))
        }),
    );
    scrape.histograms("atone_proxy_branch_seconds", "Duration of a branch's local commit: register (with the lock wait), commit (with the undo record), and whole",
all.iter().flat_map(|(database, metrics)| { let parts = [("register", &metrics.register), ("commit", &metrics.commit), ("whole", &metrics.whole)];
parts.map(|(part, latency)| (of(database, "part", part), latency)) }));
    scrape.histograms(
        "atone_proxy_task_seconds",
        "Duration of completed phase-two tasks",
        all.iter().flat_map(|(database, metrics)| {
            KINDS.iter().zip(&metrics.tasks).map(move |(kind, latency)| (of(database, "kind", kind), latency))
        }),
    );
    scrape.counters(
        "atone_proxy_task_retries_total",
        "Phase-two tasks that must be retried, by reason",
        all.iter().flat_map(|(database, metrics)| {
            RETRY_REASONS
                .iter()
                .zip(&metrics.again)
                .map(move |((_, reason), count)| (of(database, "reason", reason), count.get()))
        }),
    );
    let per_database = |value: fn(&DatabaseMetrics) -> Option<u64>| {
        all.iter()
            .filter_map(move |(database, metrics)| Some((labels(&[("database", database)]), value(metrics)?)))
    };
    scrape.gauges(
        "atone_proxy_database_reached",
        "Whether the service account reaches the database",
        per_database(|metrics| Some(u64::from(!metrics.unreachable.load(Relaxed)))),
    );
    scrape.gauges(
        "atone_proxy_undo_rows",
        "Rows in the undo table, counted up to 10000",
        per_database(|metrics| Some(metrics.undo_table()?.rows)),
    );
    scrape.gauges(
        "atone_proxy_undo_age_seconds",
        "Age of the oldest row in the undo table; 0 if it is empty",
        per_database(|metrics| Some(metrics.undo_table()?.age.as_secs())),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_word_stands_at_its_own_number() {
        assert!(OUTCOMES.iter().enumerate().all(|(at, (ended, _))| *ended as usize == at));
        assert!(RETRY_REASONS.iter().enumerate().all(|(at, (again, _))| *again as usize == at));
    }
}

//! The proxy's metrics of one database. Label values are fixed in this file, so that their number is bounded. The exceptions are
//! the database's name, and the targets and states of undelivered messages.
//!
//! A *phase-two task* is the work on one branch that the coordinator assigns to a proxy, such as its undo.

use crate::plan_cache::PlanMetrics;
use atone_protocol::targets::Backlog;
use atone_protocol::{
    TaskKind,
    metrics::{Counter, Latency, Scrape, labels},
};
use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// How the local commit of a branch ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BranchOutcome {
    Committed,
    /// A global lock was not released in time.
    LockWait,
    Deadlock,
    /// The global transaction that holds one of its locks is rolling back.
    HolderRollingBack,
    /// The global transaction was already decided.
    Decided,
    /// The branch could not be captured, or was too large.
    Unprotected,
    /// The database returned an error.
    Database,
    /// The coordinator did not reply.
    NoCoordinator,
    /// A connection was lost, and the branch did not commit.
    Lost,
    /// The outcome is unknown.
    InDoubt,
}

/// Why a phase-two task will be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryReason {
    /// The database returned an error or did not reply.
    Database,
    /// Connecting timed out.
    NoConnection,
    /// The server is not the primary any more, or the proxy refuses to use it because of its setup.
    NotPrimary,
    /// This proxy is running too many tasks.
    Busy,
}

/// The label values. They are in the order of the variants, because a variant's number is the index of its counter.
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

/// The label values, also in the order of the variants.
const RETRY_REASONS: [(RetryReason, &str); 4] = [
    (RetryReason::Database, "database"),
    (RetryReason::NoConnection, "no connection"),
    (RetryReason::NotPrimary, "not the primary"),
    (RetryReason::Busy, "busy"),
];

/// The label values for the kinds of phase-two task. Related kinds share one.
///
/// `resolve` finds out whether a branch has committed locally, and `forget` deletes its undo record after a global commit.
/// `restore` and `keep` are an operator's choices for a blocked rollback, and `look` is an operator's other requests. `messages`
/// releases or discards the messages that a transaction has published.
const KINDS: [&str; 8] = ["resolve", "roll back", "restore", "keep", "forget", "look", "messages", "xa"];

/// The index of a task's label in `KINDS`.
fn kind(task: TaskKind) -> usize {
    match task {
        TaskKind::Resolve => 0,
        TaskKind::RollBack => 1,
        TaskKind::Restore => 2,
        TaskKind::Keep => 3,
        TaskKind::Forget => 4,
        TaskKind::Inspect { .. } | TaskKind::Operate => 5,
        TaskKind::Release | TaskKind::Discard => 6,
        TaskKind::ResolveXa | TaskKind::CommitXa | TaskKind::RollBackXa => 7,
    }
}

/// Statistics of the undo table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UndoTableStats {
    /// Rows, up to [`UndoTableStats::MAX_COUNTED`].
    pub rows: u64,
    /// The age of the oldest row.
    pub age: Duration,
}

impl UndoTableStats {
    /// Counting stops here, so that it stays cheap when the table grows.
    pub const MAX_COUNTED: u64 = 10_000;
}

/// The metrics of one database.
#[derive(Debug, Default)]
pub struct DatabaseMetrics {
    /// Time until the branch is registered, including the lock wait.
    pub register: Latency,
    /// Time to insert the undo record and commit.
    pub commit: Latency,
    /// Time for the whole local commit.
    pub whole: Latency,
    /// Writes that ran outside a global transaction, because theirs had already committed. Their xid came only with the
    /// application's distributed-tracing context, which background work may inherit from a finished request.
    pub late_writes: Counter,
    /// Writes outside global transactions to *enlisted* tables, which a global transaction has used lately.
    pub untagged_writes: Counter,
    /// Statements that the proxy has refused because they cannot be undone, or lack a required xid.
    pub refused_statements: Counter,
    /// Reads at `read_committed` that no undecided change has concerned.
    pub relayed_reads: Counter,
    /// Reads at `read_committed` that have waited for a writer, and kept their result because it committed.
    pub waited_reads: Counter,
    /// Reads at `read_committed` that have run again with the undecided rows replaced by their before images.
    pub reads_from_images: Counter,
    /// Waits for a decision by reads that before images cannot answer.
    pub reads_without_images: Counter,
    /// Errors that clients have got because a wait for a global lock was part of a cycle.
    pub deadlocks: Counter,
    /// Errors that clients have got because a wait for a global lock lasted too long.
    pub lock_timeouts: Counter,
    /// The plan cache updates these.
    pub plans: Arc<PlanMetrics>,
    /// The local commits, by `BranchOutcome`.
    ended: [Counter; OUTCOMES.len()],
    /// The durations of completed phase-two tasks, in the order of `KINDS`.
    tasks: [Latency; KINDS.len()],
    /// The phase-two tasks that must be retried, by `RetryReason`.
    again: [Counter; RETRY_REASONS.len()],
    /// `None` before the first query of the undo table, and after one that has failed.
    undo: Mutex<Option<UndoTableStats>>,
    /// The undelivered messages in the *outbox*, the table that `atone_publish` writes. They are grouped by their state and their
    /// *target*, which is the service or broker that gets them.
    backlog: Mutex<Vec<Backlog>>,
    /// The service account's last attempt to log in and identify the server has failed.
    unreachable: AtomicBool,
}

impl DatabaseMetrics {
    pub fn set_backlog(&self, backlog: Vec<Backlog>) {
        *self.backlog.lock().unwrap_or_else(PoisonError::into_inner) = backlog;
    }

    /// Records whether the service account has reached the database.
    pub fn reached(&self, reached: bool) {
        self.unreachable.store(!reached, Relaxed);
    }

    /// Counts the end of a local commit. Only a successful one adds its duration to `whole`.
    pub fn ended(&self, how: BranchOutcome, begun: Instant) {
        self.ended[how as usize].inc();
        if how == BranchOutcome::Committed {
            self.whole.observe(begun.elapsed());
        }
    }

    /// Records a completed phase-two task, or why it must be retried.
    pub fn task(&self, task: TaskKind, begun: Instant, result: Result<(), RetryReason>) {
        match result {
            Ok(()) => self.tasks[kind(task)].observe(begun.elapsed()),
            Err(why) => drop(self.again[why as usize].inc()),
        }
    }

    /// Stores the undo table's statistics; `None` if the query failed.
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
    scrape.counters(
        "atone_proxy_late_writes_total",
        "Writes that ran as local writes because their trace named a committed transaction",
        per_database(|metrics| Some(metrics.late_writes.get())),
    );
    scrape.counters(
        "atone_proxy_reads_without_images_total",
        "Waits for a decision by reads that before images cannot answer",
        per_database(|metrics| Some(metrics.reads_without_images.get())),
    );
    scrape.counters(
        "atone_proxy_committed_reads_total",
        "Reads at read_committed, by the way in which they were answered",
        all.iter().flat_map(|(database, metrics)| {
            [
                ("relayed", &metrics.relayed_reads),
                ("waited", &metrics.waited_reads),
                ("images", &metrics.reads_from_images),
            ]
            .map(|(way, counter)| (of(database, "way", way), counter.get()))
        }),
    );
    scrape.counters(
        "atone_proxy_untagged_writes_total",
        "Writes outside global transactions to tables that global transactions use",
        per_database(|metrics| Some(metrics.untagged_writes.get())),
    );
    scrape.counters(
        "atone_proxy_deadlocks_total",
        "Statements and commits that failed as the victim of a deadlock that Atone has found",
        per_database(|metrics| Some(metrics.deadlocks.get())),
    );
    scrape.counters(
        "atone_proxy_lock_timeouts_total",
        "Statements and commits that failed because their wait for a global lock timed out",
        per_database(|metrics| Some(metrics.lock_timeouts.get())),
    );
    scrape.counters(
        "atone_proxy_refused_statements_total",
        "Statements refused because they cannot be undone, or lack a required xid",
        per_database(|metrics| Some(metrics.refused_statements.get())),
    );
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
    render_plans(scrape, all);
    render_backlog(scrape, all);
}

fn render_plans(scrape: &mut Scrape, all: &[(&str, &DatabaseMetrics)]) {
    scrape.counters(
        "atone_proxy_plan_lookups_total",
        "Lookups of a statement's plan, by result: hit, miss, or uncached",
        all.iter().flat_map(|(database, metrics)| {
            let plans = &metrics.plans;
            [("hit", &plans.hits), ("miss", &plans.misses), ("uncached", &plans.uncached)]
                .map(|(result, count)| (labels(&[("database", database), ("result", result)]), count.get()))
        }),
    );
    scrape.counters(
        "atone_proxy_table_plans_total",
        "Parts of plans that were built from table definitions",
        all.iter()
            .map(|(database, metrics)| (labels(&[("database", database)]), metrics.plans.table_plans.get())),
    );
    scrape.counters(
        "atone_proxy_unknown_statements_total",
        "Analysed queries and writes with a part that the proxy cannot read; a cached plan counts once",
        all.iter()
            .map(|(database, metrics)| (labels(&[("database", database)]), metrics.plans.unknown.get())),
    );
    scrape.gauges(
        "atone_proxy_plan_cache_bytes",
        "Estimated size of the cached plans",
        all.iter().map(|(database, metrics)| {
            (labels(&[("database", database)]), metrics.plans.bytes.load(Relaxed))
        }),
    );
    scrape.counter(
        "atone_proxy_lexer_passes_total",
        "Passes of a lexer over any SQL text; a statement whose plan is cached adds one",
        atone_sql::token::lexer_passes(),
    );
}

fn render_backlog(scrape: &mut Scrape, all: &[(&str, &DatabaseMetrics)]) {
    let series = |value: fn(&Backlog) -> u64| {
        all.iter().flat_map(move |(database, metrics)| {
            let backlog = metrics.backlog.lock().unwrap_or_else(PoisonError::into_inner).clone();

            // Applications can write the target and the state into the outbox, so only plain words become labels.
            let plain = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            backlog.into_iter().filter(move |one| plain(&one.target) && plain(&one.state)).map(move |one| {
                (
                    labels(&[("database", database), ("target", &one.target), ("state", &one.state)]),
                    value(&one),
                )
            })
        })
    };
    scrape.gauges("atone_proxy_outbox_messages", "Undelivered messages", series(|one| one.messages));
    scrape.gauges(
        "atone_proxy_outbox_age_seconds",
        "Age of the oldest undelivered message",
        series(|one| one.age_ms / 1000),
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

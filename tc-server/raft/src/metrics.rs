//! Latencies and retry counts observed by this node. Totals kept in the replicated state are exported by `admin::metrics`.

use crate::state::{Decision, Effects, EventKind, State, Transaction};
use atone_protocol::metrics::{Counter, Latency, Scrape, labels};
use std::collections::BTreeSet;
use std::time::Duration;

/// Why a phase-two task is assigned again.
#[derive(Debug, Clone, Copy)]
pub enum RetryReason {
    /// The proxy reported a temporary failure.
    Postponed,
    /// The proxy did not report in time.
    NoReport,
    /// The proxy disconnected.
    ProxyGone,
    /// The proxy became unhealthy.
    ProxyUnhealthy,
}

/// Values of the `reason` label, in the order of [`RetryReason`].
const RETRY_REASONS: [&str; 4] = ["put off", "no report", "proxy gone", "proxy unhealthy"];

/// How a call to a *target* has ended. That is an HTTP service or a broker. The coordinator calls it to deliver a message, to
/// confirm or cancel what the service has reserved (a *TCC branch*), or for a step of a *saga*, a sequence of calls with
/// compensations.
#[derive(Debug, Clone, Copy)]
pub enum CallOutcome {
    /// The target accepted it.
    Ok,
    /// The target did not accept it.
    Failed,
    /// A broker stored the message, but its disk or its replica did not confirm it.
    Unconfirmed,
    /// The message was held back for a broker's quota.
    Throttled,
}

/// Values of the `outcome` label, in the order of [`CallOutcome`].
const CALL_OUTCOMES: [&str; 4] = ["ok", "failed", "unconfirmed", "throttled"];

/// How a commit's wait for its dependencies has ended. Those are the transactions whose undecided rows it has read.
#[derive(Debug, Clone, Copy)]
pub enum CommitWaitOutcome {
    /// They have all committed.
    Committed,
    /// One has rolled back, so the commit fails.
    Undone,
    /// One waits for the committing transaction, which therefore goes on without its decision.
    Cycle,
    /// The commit goes on without a decision, because the wait has lasted too long.
    Timeout,
    /// The commit fails, because it has met a cycle or the timeout in the wait for a *firm* dependency. That is one without whose
    /// decision it must not go on.
    Refused,
}

/// Values of the `outcome` label, in the order of [`CommitWaitOutcome`].
const COMMIT_WAIT_OUTCOMES: [&str; 5] = ["committed", "undone", "cycle", "timeout", "refused"];

/// This node's metrics. They are kept across changes of leader.
#[derive(Debug, Default)]
pub struct NodeMetrics {
    /// From a proposal until it is stored by a majority and applied.
    pub applied: Latency,
    /// Waits for global locks, whatever their outcome.
    pub lock_waits: Latency,
    /// Finished transactions whose OpenTelemetry trace did not reach the collector.
    pub traces_dropped: Counter,
    /// Branches that were undone although a *direct* write, one that bypassed the proxy, had changed other columns of their rows.
    pub kept_direct_writes: Counter,
    calls: [Counter; CALL_OUTCOMES.len()],
    commit_waits: [Counter; COMMIT_WAIT_OUTCOMES.len()],
    /// The duration of phase two of committed transactions. The next field is the same for those that rolled back.
    committed: Latency,
    rolled_back: Latency,
    retries: [Counter; RETRY_REASONS.len()],
}

impl NodeMetrics {
    /// Records the duration of phase two for each transaction that an applied log entry has finished. Its `effects` list the
    /// candidates: the transactions that it has `decided`, and those in which a branch has `moved` to another status. The leader
    /// calls it once per [`Effects`].
    pub fn observe_finished(&self, state: &State, effects: &Effects) {
        let changed: BTreeSet<_> = effects.decided.iter().chain(&effects.moved).collect();
        for tx in changed.into_iter().filter_map(|xid| state.transaction(*xid)) {
            let latency = match tx.decision {
                Some(Decision::Commit) => &self.committed,
                Some(Decision::Rollback(_)) => &self.rolled_back,
                None => continue,
            };
            if let Some(duration) = phase_two_duration(tx) {
                latency.observe(duration);
            }
        }
    }

    /// Counts tasks that will be assigned again.
    pub fn count_retries(&self, reason: RetryReason, tasks: usize) {
        self.retries[reason as usize].inc_by(tasks as u64);
    }

    /// Counts a call to a target.
    pub fn count_call(&self, outcome: CallOutcome) {
        self.calls[outcome as usize].inc();
    }

    /// Counts a commit that had dependencies.
    pub fn count_commit_wait(&self, outcome: CommitWaitOutcome) {
        self.commit_waits[outcome as usize].inc();
    }

    /// Adds these metrics to a scrape.
    pub fn collect(&self, scrape: &mut Scrape) {
        scrape.histogram(
            "atone_proposal_seconds",
            "Time from a Raft proposal until it is stored by a majority and applied",
            &self.applied,
        );
        scrape.histogram(
            "atone_lock_wait_seconds",
            "Time spent waiting for global locks, whatever the outcome",
            &self.lock_waits,
        );
        scrape.histograms(
            "atone_phase_two_seconds",
            "Time from the decision of a global transaction until its last branch is finished",
            [("committed", &self.committed), ("rolled_back", &self.rolled_back)]
                .map(|(outcome, latency)| (labels(&[("outcome", outcome)]), latency)),
        );
        scrape.counter(
            "atone_traces_dropped_total",
            "Transactions whose trace did not reach the collector",
            self.traces_dropped.get(),
        );
        scrape.counter(
            "atone_direct_writes_kept_total",
            "Branches that were undone although a direct write had changed other columns of their rows",
            self.kept_direct_writes.get(),
        );
        scrape.counters(
            "atone_target_calls_total",
            "Calls to targets for TCC branches, saga steps and messages, by outcome",
            CALL_OUTCOMES
                .iter()
                .zip(&self.calls)
                .map(|(outcome, count)| (labels(&[("outcome", outcome)]), count.get())),
        );
        let commit_waits = COMMIT_WAIT_OUTCOMES.iter().zip(&self.commit_waits);
        scrape.counters(
            "atone_dependent_commits_total",
            "Commits that had read undecided rows, by the outcome of their wait for the decisions",
            commit_waits.map(|(outcome, count)| (labels(&[("outcome", outcome)]), count.get())),
        );
        let retries = RETRY_REASONS.iter().zip(&self.retries);
        scrape.counters(
            "atone_task_retries_total",
            "Phase-two tasks that this node assigned again, by reason",
            retries.map(|(reason, count)| (labels(&[("reason", reason)]), count.get())),
        );
    }
}

/// The time from a transaction's decision to its end. `None` if it is not finished, or if its `timeline`, a limited list of its
/// events, was full before the decision.
fn phase_two_duration(tx: &Transaction) -> Option<Duration> {
    let decided = tx.timeline.iter().find(|e| matches!(e.kind, EventKind::Commit | EventKind::Rollback))?;
    Some(Duration::from_millis(tx.finished_at?.saturating_sub(decided.at)))
}

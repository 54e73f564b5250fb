//! Makes commits and sessions wait for the decisions of other transactions. See [`atone_protocol::dependencies`].
//!
//! A session asks for such a wait with `await_decisions`. For example, it has got an advisory lock that an undecided transaction
//! held before, and must not read the rows which that lock guards until the decision.
//!
//! The other requests concern commit dependencies, which only proxies of release 0.7.0 send. A transaction that has read
//! another's undecided row *depends* on that *writer*: its commit waits for the writer's decision, and fails after a rollback. If
//! the writer stays undecided, or the two wait for each other, a *yielding* dependency lets the commit go on. A *firm* one makes
//! it fail.

use crate::leader::Leader;
use crate::leader::locks::wait::{Connection, LockRequest, Party, WaitKind, Wakeup};
use crate::leader::memory::open_branches::LATE_BEGIN;
use atone_protocol::dependencies::{
    AwaitDecisions, COMMIT_WAIT, Decisions, Dependencies, MAX_FIRM_COMMIT_WAIT, NextStep,
};
use atone_protocol::messages::Answer;
use atone_protocol::reservations::MAX_WAIT;
use atone_protocol::{Refusal, TxStatus, Xid};
use atone_tc_server_raft::{
    metrics::CommitWaitOutcome,
    state::{Entry, Lock, State, WriterState},
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a session that holds row locks waits for an undo, which may need one of those rows.
const UNDO_WAIT: Duration = Duration::from_secs(2);
/// A commit stops waiting this long before its transaction would time out.
const DEADLINE_MARGIN_MS: u64 = 500;

/// A wait for other transactions.
struct Wait {
    /// The waiter: a global transaction, or a session outside one.
    who: Party,
    /// The session's connection. A global commit has none.
    connection: Option<Connection>,
    writers: BTreeSet<Xid>,
    deadline: Instant,
    /// What the waiter does afterwards, which decides when the wait ends. A `Commit` fails after a writer's rollback, so that
    /// ends its wait. A `FirmCommit` also needs every decision, so a cycle through one writer ends it too. A `Read` needs the
    /// restored rows, so it waits for the undo as well. A `ReadWithRowLocks` may block that undo, and waits for it only briefly.
    before: NextStep,
}

/// A wait's entries in the leader's memory. Dropping it removes them.
struct Entered<'a> {
    leader: &'a Leader,
    wait: &'a Wait,
    id: u64,
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        let mut memory = self.leader.memory();
        memory.readers.leave(&self.wait.writers, self.id);
        memory.waiters.graph.yielding.end(&self.wait.who, self.id);
    }
}

impl Wait {
    /// Whether this writer is still worth waiting for. An undecided one is. One that is rolling back is awaited only by a read,
    /// and not if its rollback is blocked, because that needs an operator.
    fn awaits(&self, state: &State, writer: Xid) -> bool {
        match state.writer_state(Some(writer)) {
            WriterState::Undecided => true,
            WriterState::RollingBack => {
                !self.before.is_commit() && state.transaction(writer).is_some_and(|tx| !tx.is_blocked())
            }
            WriterState::Committed | WriterState::Undone => false,
        }
    }

    /// The writers that have not committed, by their state. It is empty if all have.
    fn decisions(&self, state: &State) -> Decisions {
        let mut decisions = Decisions::default();
        for writer in &self.writers {
            match state.writer_state(Some(*writer)) {
                WriterState::Undecided => decisions.undecided.push(*writer),
                WriterState::RollingBack => decisions.rolling_back.push(*writer),
                WriterState::Undone => decisions.undone.push(*writer),
                WriterState::Committed => {}
            }
        }
        decisions
    }

    /// A key that the writer holds, by which operators see the wait. If the waiter is a session, only keys in its own database
    /// count.
    fn key_of(&self, state: &State, writer: Xid) -> Option<LockRequest> {
        let is_near = |resource: &str| self.connection.as_ref().is_none_or(|own| *own.resource == *resource);
        let mut branches =
            state.transaction(writer)?.branches.values().filter(|branch| is_near(&branch.resource));
        branches.find_map(|branch| {
            let key = branch.every_key().next()?.to_lock_key();
            Some(LockRequest { lock: Lock { resource: branch.resource.as_str().into(), key }, shared: false })
        })
    }
}

fn has_rollback(decisions: &Decisions) -> bool {
    !decisions.undone.is_empty() || !decisions.rolling_back.is_empty()
}

impl Leader {
    /// Logs dependencies, so that they precede any later branch or commit of their transaction. `firm_wait_ms` is set for firm
    /// ones, and says how long the commit may wait for them.
    pub(super) async fn depend(&self, mut dependencies: Dependencies, firm_wait_ms: Option<u64>) -> Answer {
        let xid = dependencies.xid;

        // A writer that has committed meanwhile is no dependency. `accepted` has the begins that this leader has answered, but
        // that the state does not know yet.
        let (status, is_accepted) = self.node.read(|state| {
            dependencies.reads.retain(|read| state.writer_state(read.writer) != WriterState::Committed);
            (state.status(xid), self.accepted.tenant_of(xid).is_some())
        });
        match status {
            _ if dependencies.reads.is_empty() => return Answer::Done,
            Some((TxStatus::Active, _)) => {}
            // The reader is decided already, so its dependencies no longer matter.
            Some(_) => return Answer::Done,
            // Its begin has been answered, and is ahead of this entry in the log.
            None if is_accepted => {}
            // An earlier leader may have answered its begin without logging it, and the proxy then sends that begin again. The
            // transaction would commit without waiting, so the proxy must repeat this request.
            None if u128::from(xid.begun_ms().abs_diff(self.now())) < LATE_BEGIN.as_millis() => {
                return Answer::Unavailable(Refusal::Unknown.to_string());
            }
            // It is too old for that, so it will never commit.
            None => return Answer::Done,
        }
        match firm_wait_ms {
            Some(wait_ms) => self.propose(Entry::DependFirmly(dependencies, wait_ms)).await,
            None => self.propose(Entry::Depend(dependencies)).await,
        }
    }

    /// Answers a session that waits for other transactions before a read, or before its local commit.
    pub(super) async fn await_decisions(&self, request: AwaitDecisions) -> Answer {
        let AwaitDecisions { xid, resource, session, writers, wait, before } = request;
        let Some(connection) = Connection::new(resource, session) else {
            return Answer::Refused(Refusal::Invalid("the wait names no connection".to_owned()));
        };
        // A deposed leader would not know of the latest decisions.
        if let Err(why) = self.node.linearize().await {
            return Answer::Unavailable(why);
        }
        let limit = if before == NextStep::Commit { COMMIT_WAIT } else { MAX_WAIT };
        let wait = Wait {
            who: xid.map_or_else(|| Party::Local(connection.clone()), Party::Global),
            connection: Some(connection),
            writers: writers.into_iter().collect(),
            deadline: Instant::now() + wait.min(limit),
            before,
        };
        Answer::Decisions(self.wait_for_writers(&wait).await)
    }

    /// Makes a global commit wait for the transactions whose rows it has read. The state then refuses it if one has rolled back, or
    /// if the writer of a firm dependency is still undecided.
    pub(super) async fn await_dependencies(&self, xid: Xid) {
        let waits = self.node.read(|state| {
            let tx = state.transaction(xid).filter(|tx| tx.decision.is_none())?;
            let time_left =
                Duration::from_millis(tx.deadline_at.saturating_sub(self.now() + DEADLINE_MARGIN_MS));
            let wait = |writers, limit, before| Wait {
                who: Party::Global(xid),
                connection: None,
                writers,
                deadline: Instant::now() + time_left.min(limit),
                before,
            };
            let all = BTreeSet::from_iter(state.dependencies(xid).iter().filter_map(|read| read.writer));

            // A writer has rolled back, so the commit will fail. The wait of zero length only counts that in the metrics.
            if state.dependencies(xid).iter().any(|read| state.writer_state(read.writer).fails_readers()) {
                return Some(vec![wait(all, Duration::ZERO, NextStep::Commit)]);
            }

            // A firm dependency is awaited for as long as the proxy has asked. The commit goes on without the decision of a
            // yielding one after `COMMIT_WAIT`, or if they form a cycle.
            let firm =
                BTreeSet::from_iter(state.undecided_firm_dependencies(xid).filter_map(|read| read.writer));
            let yielding = &all - &firm;
            let firm_wait_ms = state.firm_dependencies().get(&xid).map_or(0, |firm| firm.wait_ms);
            let firm_limit = Duration::from_millis(firm_wait_ms).min(MAX_FIRM_COMMIT_WAIT);
            Some(vec![
                wait(firm, firm_limit, NextStep::FirmCommit),
                wait(yielding, COMMIT_WAIT, NextStep::Commit),
            ])
        });

        // Wait for the firm dependencies first. The result is empty (`default`) only if all their writers have committed.
        // Otherwise the commit fails, and the others do not matter.
        for wait in waits.unwrap_or_default() {
            if !wait.writers.is_empty()
                && Box::pin(self.wait_for_writers(&wait)).await != Decisions::default()
            {
                return;
            }
        }
    }

    /// After a transaction has rolled back because of a read, waits until the rows that it has read are restored. Its next attempt
    /// would otherwise read the same rows, and fail again.
    pub(super) async fn await_undo_of_dependency(&self, xid: Xid, deadline: Instant) {
        let writers: BTreeSet<Xid> = self.node.read(|state| {
            let writers = state.dependencies(xid).iter().filter_map(|read| read.writer);
            writers.filter(|writer| state.writer_state(Some(*writer)) == WriterState::RollingBack).collect()
        });
        if !writers.is_empty() {
            let deadline = deadline.min(Instant::now() + UNDO_WAIT);
            let wait =
                Wait { who: Party::Global(xid), connection: None, writers, deadline, before: NextStep::Read };
            Box::pin(self.wait_for_writers(&wait)).await;
        }
    }

    /// Waits until each writer has finished, or is in a cycle with the waiter, or until the deadline. Returns the writers that
    /// have not committed by then. The wait of a commit is also counted in the metrics.
    async fn wait_for_writers(&self, wait: &Wait) -> Decisions {
        // Enter the wait-for graph, in which deadlocks are found. Every wait of this file is in the graph's list `yielding`, even
        // a firm one. The deadlock detection breaks a cycle through such a wait by dropping a writer from it. `memory.readers`
        // wakes the wait when a writer changes.
        let wakeup = Arc::new(Wakeup::default());
        let (id, shown_key) = self.with(|state, memory| {
            let behind: BTreeSet<Xid> =
                wait.writers.iter().copied().filter(|writer| wait.awaits(state, *writer)).collect();
            let shown_key = behind.iter().find_map(|writer| wait.key_of(state, *writer));
            let id = memory.readers.join(&wait.writers, &wakeup);
            memory.waiters.graph.yielding.begin(wait.who.clone(), id, behind, Arc::clone(&wakeup));
            memory.waiters.break_cycles_of(&wait.who, state);
            (id, shown_key)
        });
        let _entered = Entered { leader: self, wait, id };
        let kind = if wait.before.is_commit() { WaitKind::Commit } else { WaitKind::Read };
        let xid = if let Party::Global(xid) = wait.who { Some(xid) } else { None };

        // Operators see the wait until this guard is dropped. It has no place in a lock queue (`None`).
        let _shown = shown_key.map(|key| self.show_wait(kind, xid, wait.connection.as_ref(), key, None));

        // Look again whenever a writer has changed, or the deadlock detection has dropped one from the wait.
        let mut undo_deadline = None;
        let mut has_timed_out = false;
        let decisions = loop {
            let (remaining, decisions) = self.with(|state, memory| {
                let decisions = wait.decisions(state);
                let is_awaited = |writer| wait.awaits(state, writer);
                (memory.waiters.graph.yielding.remaining(&wait.who, id, is_awaited), decisions)
            });

            // `remaining` are the writers that are still awaited. An undecided one is missing from it only if the wait has
            // dropped it to break a cycle. One such writer is enough to fail a firm commit, and one rollback to fail any commit.
            // A wait whose last writer has finished just at the deadline does not count as timed out.
            has_timed_out &= !remaining.is_empty();
            let is_in_cycle = decisions.undecided.iter().any(|writer| !remaining.contains(writer));
            let commit_fails = (wait.before == NextStep::FirmCommit && is_in_cycle)
                || (wait.before.is_commit() && has_rollback(&decisions));
            if has_timed_out || remaining.is_empty() || commit_fails {
                break decisions;
            }

            // An undo may need the waiter's row locks, so it is awaited only for `UNDO_WAIT`.
            let may_block_undo = wait.before == NextStep::ReadWithRowLocks
                && decisions.rolling_back.iter().any(|writer| remaining.contains(writer));
            let deadline = if may_block_undo {
                wait.deadline.min(*undo_deadline.get_or_insert_with(|| Instant::now() + UNDO_WAIT))
            } else {
                undo_deadline = None;
                wait.deadline
            };
            has_timed_out = timeout_at(deadline, wakeup.woken()).await.is_err();
        };

        if wait.before.is_commit() {
            self.node.metrics.count_commit_wait(if has_rollback(&decisions) {
                CommitWaitOutcome::Undone
            } else if wait.before == NextStep::FirmCommit && !decisions.undecided.is_empty() {
                CommitWaitOutcome::Refused
            } else if has_timed_out {
                CommitWaitOutcome::Timeout
            } else if decisions.undecided.is_empty() {
                CommitWaitOutcome::Committed
            } else {
                CommitWaitOutcome::Cycle
            });
        }
        decisions
    }
}

//! The commit dependencies of global transactions. See [`atone_protocol::dependencies`].
//!
//! A *dependency* says that a transaction, the *reader*, has read rows of an undecided one, the *writer*. If the writer rolls
//! back, the reader cannot commit a write. With a *firm* dependency, the reader cannot commit a write while the writer is
//! undecided either.
//!
//! Only proxies of release 0.7.0 make dependencies, because later ones return committed data instead. The coordinator honours
//! them during a rolling upgrade, and when it replays a stored log.
//!
//! Nothing is updated when a writer is decided. The status of a reader's writers is looked up instead when it registers a branch
//! or commits.

use super::{Decision, Effects, Reply, State};
use atone_protocol::dependencies::{Dependencies, Dependency, MAX_DEPENDENCIES};
use atone_protocol::{Refusal, Xid};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Which dependencies of an undecided transaction are firm. Snapshots store it, so the order of the fields must not change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirmDependencies {
    /// The writers on which it depends firmly.
    writers: BTreeSet<Xid>,
    /// How long the commit waits for them: the longest lock wait among the sessions that have read.
    pub wait_ms: u64,
}

/// The dependencies of each reader. No list is empty, and none has a writer twice.
pub type AllDependencies = BTreeMap<Xid, Vec<Dependency>>;

/// What has become of a transaction whose rows were read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriterState {
    /// It is not decided.
    Undecided,
    /// Its changes stay.
    Committed,
    /// Its rollback is decided, and its undo is under way or blocked.
    RollingBack,
    /// Its rows are restored, or nothing is known of it.
    Undone,
}

impl WriterState {
    /// Whether its readers must fail.
    pub fn fails_readers(self) -> bool {
        matches!(self, Self::RollingBack | Self::Undone)
    }
}

impl State {
    /// What has become of a writer. `None` stands for the unknown writer of a read that could not be checked.
    pub fn writer_state(&self, writer: Option<Xid>) -> WriterState {
        let Some(writer) = writer else { return WriterState::Undone };

        // The pair is the writer's decision, and the time at which it finished. `None`: it is no longer retained in full.
        match self.transaction(writer).map(|tx| (&tx.decision, tx.finished_at)) {
            Some((None, _)) => WriterState::Undecided,
            Some((Some(Decision::Commit), _)) => WriterState::Committed,
            Some((Some(Decision::Rollback(_)), None)) => WriterState::RollingBack,
            // `past_outcome` looks among the older finished transactions, and `true` means committed.
            None if self.past_outcome(writer) == Some(true) => WriterState::Committed,
            Some((Some(Decision::Rollback(_)), Some(_))) | None => WriterState::Undone,
        }
    }

    /// The dependencies of an undecided transaction. After its rollback, at most one is retained: one that forbids its commit.
    pub fn dependencies(&self, xid: Xid) -> &[Dependency] {
        self.dependencies.get(&xid).map_or(&[], Vec::as_slice)
    }

    /// The refusal for a transaction that has read a change which was rolled back.
    pub(super) fn read_undone(&self, xid: Xid) -> Option<Refusal> {
        let failed =
            self.dependencies(xid).iter().find(|read| self.writer_state(read.writer).fails_readers())?;
        let is_blocked =
            failed.writer.and_then(|writer| self.transaction(writer)).is_some_and(|tx| tx.is_blocked());

        // The reason becomes part of the replicated state, so a replay of an old log must give the same text as the release that
        // wrote it. Before log format 9, the text did not mention a blocked writer.
        let names_blocked = is_blocked && self.names_blocked_writers();
        Some(Refusal::ReadUndone {
            reason: if names_blocked { failed.blocked_failure() } else { failed.failure() },
        })
    }

    /// The firm dependencies, by reader.
    pub fn firm_dependencies(&self) -> &BTreeMap<Xid, FirmDependencies> {
        &self.firm_dependencies
    }

    /// The dependencies that keep a transaction from committing a write now.
    pub fn undecided_firm_dependencies(&self, xid: Xid) -> impl Iterator<Item = &Dependency> {
        let firm = self.firm_dependencies.get(&xid);
        self.dependencies(xid).iter().filter(move |read| {
            let is_firm = firm.zip(read.writer).is_some_and(|(firm, writer)| firm.writers.contains(&writer));
            is_firm && self.writer_state(read.writer) == WriterState::Undecided
        })
    }

    /// Rolls back a transaction whose commit has stopped waiting for a firm dependency.
    pub(super) fn refuse_undecided_read(
        &mut self,
        xid: Xid,
        read: Dependency,
        effects: &mut Effects,
    ) -> Reply {
        let reason = read.describe("which is still undecided after a lock wait timeout or a deadlock");

        // The empty name says that no account or operator has decided this.
        self.decide_rollback(xid, reason.clone(), "", effects);

        // A dependency that is retained after the rollback marks the transaction as *retryable*: a new attempt may succeed.
        self.dependencies.insert(xid, vec![read]);
        Reply::Refused(Refusal::ReadUndone { reason })
    }

    /// Adds dependencies as `depend` does, and marks the accepted ones as firm.
    pub(super) fn depend_firmly(&mut self, new: Dependencies, wait_ms: u64) -> Reply {
        let xid = new.xid;
        let mut firm = self.firm_dependencies.remove(&xid).unwrap_or_default();
        firm.writers.extend(new.reads.iter().filter_map(|read| read.writer));
        firm.wait_ms = firm.wait_ms.max(wait_ms);
        let reply = self.depend(new);

        // `depend` drops some reads, for example those of committed writers. Only the writers that it has kept stay firm.
        let accepted = BTreeSet::from_iter(self.dependencies(xid).iter().filter_map(|read| read.writer));
        firm.writers.retain(|writer| accepted.contains(writer));
        if !firm.writers.is_empty() && self.transaction(xid).is_some_and(|tx| tx.decision.is_none()) {
            self.firm_dependencies.insert(xid, firm);
        }
        reply
    }

    /// Adds dependencies, except those on committed writers. Beyond `MAX_DEPENDENCIES`, a read gets an unknown writer, which
    /// counts as rolled back. If the reader is not retained in full, the reply is its outcome, if that is known.
    pub(super) fn depend(&mut self, Dependencies { xid, reads }: Dependencies) -> Reply {
        let Some(tx) = self.transaction(xid) else { return self.ended(xid) };

        // A decided transaction needs no dependencies. A saga gets none: it commits by itself, and its steps are repeated under
        // the same xid.
        if tx.decision.is_some() || tx.saga_steps().next().is_some() {
            return Reply::Done;
        }
        let mut all = self.dependencies.remove(&xid).unwrap_or_default();
        all.retain(|read| self.writer_state(read.writer) != WriterState::Committed);
        for mut read in reads {
            if all.len() >= MAX_DEPENDENCIES {
                read.writer = None;
            }
            let is_new = all.iter().all(|known| known.writer != read.writer);

            // Keep one read for each writer. A transaction does not depend on itself, and a committed writer cannot fail it.
            if is_new && read.writer != Some(xid) && self.writer_state(read.writer) != WriterState::Committed
            {
                all.push(read);
            }
        }
        if !all.is_empty() {
            self.dependencies.insert(xid, all);
        }
        Reply::Done
    }

    /// Drops the dependencies of a transaction that is rolling back, except the first whose writer was rolled back. That one
    /// marks the transaction as retryable, because a new attempt may succeed.
    pub(super) fn keep_failed_dependency(&mut self, xid: Xid) {
        self.firm_dependencies.remove(&xid);
        let Some(all) = self.dependencies.remove(&xid) else { return };
        if let Some(failed) = all.into_iter().find(|read| self.writer_state(read.writer).fails_readers()) {
            self.dependencies.insert(xid, vec![failed]);
        }
    }
}

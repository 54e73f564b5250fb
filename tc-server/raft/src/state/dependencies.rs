//! The commit dependencies of global transactions. See [`atone_protocol::dependencies`].
//!
//! Nothing is updated when a writer is decided. A reader's Register and commit look up the status of its writers instead.

use super::{Decision, Reply, State};
use atone_protocol::dependencies::{Dependencies, Dependency, MAX_DEPENDENCIES};
use atone_protocol::{Refusal, Xid};
use std::collections::BTreeMap;

/// The first format with dependencies.
pub const DEPENDENCIES_FORMAT: u8 = 8;

/// By reader. No list is empty, and none has a writer twice.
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
    /// All dependencies, for a snapshot.
    pub fn all_dependencies(&self) -> &AllDependencies {
        &self.dependencies
    }

    /// Completes a state that was read from a snapshot.
    pub fn add_dependencies(&mut self, all: AllDependencies) {
        self.dependencies = all;
    }

    /// What has become of a writer. `None` stands for the unknown writer of a read that could not be checked.
    pub fn writer_state(&self, writer: Option<Xid>) -> WriterState {
        let Some(writer) = writer else { return WriterState::Undone };
        match self.transaction(writer).map(|tx| (&tx.decision, tx.finished_at)) {
            Some((None, _)) => WriterState::Undecided,
            Some((Some(Decision::Commit), _)) => WriterState::Committed,
            Some((Some(Decision::Rollback(_)), None)) => WriterState::RollingBack,
            None if self.past_outcome(writer) == Some(true) => WriterState::Committed,
            Some((Some(Decision::Rollback(_)), Some(_))) | None => WriterState::Undone,
        }
    }

    /// The dependencies of an undecided transaction. After its rollback, only those that had failed it are retained.
    pub fn dependencies(&self, xid: Xid) -> &[Dependency] {
        self.dependencies.get(&xid).map_or(&[], Vec::as_slice)
    }

    /// The refusal for a transaction that has read a change which was rolled back.
    pub(super) fn read_undone(&self, xid: Xid) -> Option<Refusal> {
        let failed =
            self.dependencies(xid).iter().find(|read| self.writer_state(read.writer).fails_readers())?;
        Some(Refusal::ReadUndone { reason: failed.failure() })
    }

    pub(super) fn depend(&mut self, Dependencies { xid, reads }: Dependencies) -> Reply {
        let Some(tx) = self.transaction(xid) else { return self.ended(xid) };
        // A saga commits by itself, and its steps are repeated under the same xid.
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

    /// Keeps the first dependency that has failed a transaction which is rolling back, because a new attempt may then succeed.
    pub(super) fn keep_failed_dependency(&mut self, xid: Xid) {
        let Some(all) = self.dependencies.remove(&xid) else { return };
        if let Some(failed) = all.into_iter().find(|read| self.writer_state(read.writer).fails_readers()) {
            self.dependencies.insert(xid, vec![failed]);
        }
    }
}

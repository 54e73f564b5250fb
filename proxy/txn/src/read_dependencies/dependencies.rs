//! The dependencies of a local transaction, and their report to the coordinator.

use super::writers::Writer;
use crate::isolation::undecided::UndecidedRows;
use atone_protocol::{
    CallError, Xid,
    dependencies::{Dependencies, Dependency, Strength},
    view::{Database, Moment},
};
use std::{collections::BTreeMap, time::Duration};

/// The writers that a transaction depends on, and that had not committed at the last look.
#[derive(Default)]
pub(super) struct DependencySet(BTreeMap<Writer, Cause>);

/// The read that has made a dependency.
struct Cause {
    statement: String,
    strength: Strength,
    /// A moment at which the writer had not been undone.
    since: Moment,
}

impl DependencySet {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a dependency, unless there is one as strong on the same writer.
    pub(crate) fn add(
        &mut self,
        writer: Writer,
        strength: Strength,
        since: Moment,
        statement: impl FnOnce() -> String,
    ) {
        if self.0.get(&writer).is_none_or(|known| known.strength < strength) {
            self.0.insert(writer, Cause { statement: statement(), strength, since });
        }
    }

    pub(crate) fn append(&mut self, others: Self) {
        for (writer, Cause { statement, strength, since }) in others.0 {
            self.add(writer, strength, since, || statement);
        }
    }

    pub(crate) fn remove(&mut self, writers: &[Xid]) {
        for writer in writers {
            self.0.remove(&Writer::Known(*writer));
        }
    }

    /// Forgets the transaction `own`, and the writers that the view shows as committed.
    pub(crate) fn forget_committed(&mut self, view: &Database, own: Option<Xid>) {
        self.0.retain(|writer, cause| {
            writer.xid().is_none_or(|xid| {
                Some(xid) != own && (view.may_roll_back(xid) || !view.has_all_undos_after(cause.since))
            })
        });
    }

    /// The known writers of the dependencies with this strength.
    pub(crate) fn writers(&self, strength: Strength) -> Vec<Xid> {
        self.0
            .iter()
            .filter(|(_, cause)| cause.strength == strength)
            .filter_map(|(writer, _)| writer.xid())
            .collect()
    }

    pub(crate) fn on(&self, writer: Writer, undecided: &UndecidedRows) -> Option<Dependency> {
        let statement = self.0.get(&writer)?.statement.clone();
        Some(Dependency { writer: writer.xid(), resource: undecided.resource().to_owned(), statement })
    }

    /// The report of the dependencies with this strength, if there are any.
    pub(crate) fn report(
        &self,
        xid: Xid,
        strength: Strength,
        undecided: &UndecidedRows,
    ) -> Option<Dependencies> {
        let all = self.0.iter().filter(|(_, cause)| cause.strength == strength);
        let reads = Vec::from_iter(all.filter_map(|(writer, _)| self.on(*writer, undecided)));
        (!reads.is_empty()).then_some(Dependencies { xid, reads })
    }

    /// Has the coordinator log all of them for the global transaction `xid`.
    pub(crate) async fn send(
        &self,
        xid: Xid,
        undecided: &UndecidedRows,
        lock_wait: Duration,
    ) -> Result<(), CallError> {
        if let Some(reads) = self.report(xid, Strength::Firm, undecided) {
            undecided.coordinator().depend_firmly(reads, lock_wait).await?;
        }
        if let Some(reads) = self.report(xid, Strength::Yielding, undecided) {
            undecided.coordinator().depend(reads).await?;
        }
        Ok(())
    }
}

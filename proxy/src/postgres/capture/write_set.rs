//! What the open local transaction has written, as far as the proxy knows.

use super::{counters::Counters, write::Running};
use crate::{
    ids,
    isolation::unreserved::Unreserved,
    postgres::missed_rows::{Pending, prepared_rows::Marks},
    txn::Branch,
};
use atone_protocol::BranchId;
use atone_undo_log::postgres::Class;

/// The three sources of that knowledge.
#[derive(Default)]
pub struct WriteSet {
    /// Writes in the pipeline, whose rows have not arrived yet.
    pub running: Vec<Running>,
    /// Writes in the pipeline that may miss rows.
    pub to_check: Vec<Pending>,
    /// The hidden rows of the next statement, if it has no reservations.
    pub unreserved: Option<Box<Unreserved>>,
    /// What the branch marks if it is prepared.
    pub marks: Marks,
    /// The captured rows. Outside a global transaction only their keys are kept.
    pub branch: Option<Branch>,
    /// The branch whose keys are reserved, and the number of its changes that they cover.
    pub reserved: Option<(BranchId, usize)>,
    /// The server's row counters, which reveal uncaptured changes.
    pub counters: Counters,
    /// The isolation level of the transaction that phase one has just prepared, for COMMIT AND CHAIN.
    pub prepared_level: Option<String>,
}

impl WriteSet {
    /// The branch, created on first use.
    pub fn open_branch(&mut self) -> &mut Branch {
        self.branch.get_or_insert_with(|| Branch::new(ids::branch()))
    }

    /// Whether changes have been captured.
    pub fn has_changes(&self) -> bool {
        self.branch.as_ref().is_some_and(|branch| !branch.is_empty())
    }

    /// Like [`Self::may_have_written`], but locking reads do not count.
    pub fn may_have_changed_rows(&self) -> bool {
        self.counters.relied_on()
            || self.running.iter().any(|running| matches!(running.statement.class(), Class::Write(_)))
            || self.branch.as_ref().is_some_and(Branch::has_writes)
    }

    /// Whether any statement so far has written or may have.
    pub fn may_have_written(&self) -> bool {
        self.branch.is_some() || self.counters.relied_on() || !self.running.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counted_statement_may_have_written_without_captured_changes() {
        let mut writes = WriteSet::default();
        assert!(!writes.may_have_written());
        writes.counters.rely();
        assert!(writes.may_have_written() && !writes.has_changes());
        writes.open_branch().postgres.uncaptured.insert("s.t".into());
        assert!(writes.has_changes());
    }
}

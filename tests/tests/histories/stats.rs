//! Statistics of a history.

use crate::lists::Shape;
use atone_tests::history::{History, Key, Op, Outcome, Reading, Transaction};
use std::collections::BTreeSet;
use std::fmt;

/// A history with too few of any of these checks too little.
pub(crate) struct Stats {
    committed: usize,
    /// Of these, those that wrote or read in both databases.
    spanning: usize,
    /// Rolled back after an append.
    rolled_back: usize,
    local: usize,
    unknown: usize,
    appends: usize,
    locking_reads: usize,
}

impl Stats {
    pub(crate) fn of(history: &History) -> Self {
        let ended = |global: bool, outcome| {
            let all = history.transactions.iter().filter(move |t| t.outcome == outcome && !t.ops.is_empty());
            all.filter(move |t| t.name.starts_with("global-") == global)
        };
        let committed = history.transactions.iter().filter(|t| t.outcome == Outcome::Committed);
        let ops: Vec<&Op> = committed.flat_map(|t| &t.ops).collect();
        let reads = |op: &&&Op| matches!(op, Op::Read(Reading::Locking, _, list) if !list.is_empty());
        Self {
            committed: ended(true, Outcome::Committed).count(),
            spanning: ended(true, Outcome::Committed).filter(|t| spans(t)).count(),
            rolled_back: ended(true, Outcome::RolledBack).filter(|t| t.ops.iter().any(appends)).count(),
            local: ended(false, Outcome::Committed).count(),
            unknown: ended(false, Outcome::Unknown).count(),
            appends: ops.iter().filter(|op| appends(op)).count(),
            locking_reads: ops.iter().filter(reads).count(),
        }
    }

    /// Requires minimum shares of all transactions.
    pub(crate) fn assert_coverage(&self, shape: Shape) {
        let all = shape.clients as usize * shape.each as usize;
        for (what, count, least) in [
            // The minimums are low: on a hot row, a tenth of the usual count occurs once in thousands of runs.
            ("global transactions committed", self.committed, all / 40),
            ("of them in both databases", self.spanning, all / 160),
            ("global transactions were rolled back", self.rolled_back, all / 40),
            ("local transactions committed", self.local, all / 40),
            ("values were appended", self.appends, all / 16),
            ("locking reads saw values", self.locking_reads, all / 40),
        ] {
            assert!(
                count >= least,
                "only {count} {what}, of {all} transactions: too few for a meaningful check"
            );
        }
    }
}

fn appends(op: &Op) -> bool {
    matches!(op, Op::Append(..))
}

/// Names of lists start with their database's.
fn spans(transaction: &Transaction) -> bool {
    let database = |op: &Op| {
        let (Op::Append(Key(name), _) | Op::Read(_, Key(name), _)) = op;
        name.split_once('.').map(|(database, _)| database.to_owned())
    };
    transaction.ops.iter().map(database).collect::<BTreeSet<_>>().len() > 1
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { committed, spanning, rolled_back, local, unknown, appends, locking_reads } = self;
        write!(
            f,
            "{committed} global ones committed, {spanning} in both databases, {rolled_back} were rolled back; "
        )?;
        write!(
            f,
            "{local} local ones committed, {unknown} may have; {appends} appends, {locking_reads} locking reads"
        )
    }
}

//! How often one statement may run again after a check has rejected its result.

use atone_protocol::LockKey;
use atone_proxy_isolation::{repeats::Repeats, skip_locked::SkipAttempts};

/// What the check of one run has decided. A check that fails the statement returns an error instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunVerdict {
    /// The client may have the result.
    Passed,
    /// The run has been taken back, and the budget allows another.
    RunAgain,
}

/// The runs of one statement so far. `attempts` limits the runs for all reasons together, and how often one row may be in the
/// way. `undone_reads` has a further limit for its own reason.
#[derive(Default)]
pub(crate) struct Budget {
    /// All runs, and how often each row has been in the way.
    attempts: SkipAttempts,
    /// The runs that have read rows which were then undone.
    undone_reads: Repeats,
}

impl Budget {
    /// A run has taken these rows, which other global transactions hold. `Err` says why there must be no further run.
    pub(crate) fn spend_on_held_rows(
        &mut self,
        keys: impl IntoIterator<Item = LockKey>,
    ) -> Result<(), String> {
        self.attempts.with(keys)
    }

    /// A run has read rows that were undone meanwhile. Returns whether there may be another.
    pub(crate) fn spend_on_undone_read(&mut self) -> bool {
        // The run also counts towards the total, with no row in its way.
        self.undone_reads.spend() && self.attempts.with([]).is_ok()
    }
}

//! Deliberate bugs, with which the tests show that the history checker and the chaos test detect such bugs.
//!
//! They are compiled only with the feature `planted-bugs`, which a release build rejects. Even then, only the
//! bug named by `ATONE_PLANTED_BUG` is active. A bug that needs a race widens its window, so that a short
//! test hits it.

use std::time::Duration;

#[cfg(all(feature = "planted-bugs", not(debug_assertions)))]
compile_error!("the feature planted-bugs is only for the debug builds that tests run");

/// The width of a planted bug's race window.
pub const WINDOW: Duration = Duration::from_millis(150);

/// The bugs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A local writer checks global locks before its statement takes row locks, instead of before its commit.
    CheckBeforeRowLock,
    /// Global locks are released when a rollback is decided, instead of when it is finished.
    ReleaseAtRollbackDecision,
    /// Lock checks are answered from a stale copy of the lock table.
    StaleLockRead,
    /// A confirm or cancel that fails counts as done.
    TccWithoutRetry,
    /// The saga step that failed is not compensated, although its action may have run.
    FailedStepStays,
    /// A message does not wait for the decision of its global transaction.
    DeliverBeforeDecision,
    /// A rollback commits a prepared XA branch.
    XaRollbackCommits,
    /// The undo of a counter update writes its before image back.
    CounterRestoresImage,
    /// A write or locking read does not wait for the rows that an undecided change hides.
    IgnoreHiddenRows,
    /// A read passes if the changes that it may have seen have been undone by the time of its check.
    ForgetUndoneReads,
    /// A read uses the before images that it has found, although its rows may have changed again until its snapshot.
    UnconfirmedImages,
    /// A snapshot shows a transaction once that has committed, although an earlier read in it has hidden that transaction.
    ForgetHiddenTransactions,
    /// A write may save the values that its session has read from before images.
    AllowStaleSaves,
    /// Without a coordinator, reads ignore undecided changes.
    UncheckedOutage,
}

/// Whether this bug is active.
#[cfg(not(feature = "planted-bugs"))]
pub const fn planted(_bug: Bug) -> bool {
    false
}

/// Whether this bug is active.
#[cfg(feature = "planted-bugs")]
pub fn planted(bug: Bug) -> bool {
    static CHOSEN: std::sync::OnceLock<Option<Bug>> = std::sync::OnceLock::new();
    *CHOSEN.get_or_init(|| match std::env::var("ATONE_PLANTED_BUG").unwrap_or_default().as_str() {
        "" => None,
        "check_before_row_lock" => Some(Bug::CheckBeforeRowLock),
        "release_at_rollback_decision" => Some(Bug::ReleaseAtRollbackDecision),
        "stale_lock_read" => Some(Bug::StaleLockRead),
        "tcc_without_retry" => Some(Bug::TccWithoutRetry),
        "failed_step_stays" => Some(Bug::FailedStepStays),
        "deliver_before_decision" => Some(Bug::DeliverBeforeDecision),
        "xa_rollback_commits" => Some(Bug::XaRollbackCommits),
        "counter_restores_image" => Some(Bug::CounterRestoresImage),
        "ignore_hidden_rows" => Some(Bug::IgnoreHiddenRows),
        "forget_undone_reads" => Some(Bug::ForgetUndoneReads),
        "unconfirmed_images" => Some(Bug::UnconfirmedImages),
        "forget_hidden_transactions" => Some(Bug::ForgetHiddenTransactions),
        "allow_stale_saves" => Some(Bug::AllowStaleSaves),
        "unchecked_outage" => Some(Bug::UncheckedOutage),
        other => panic!("ATONE_PLANTED_BUG: there is no bug '{other}'"),
    }) == Some(bug)
}

//! Planted bugs: each breaks one rule of the protocol. The simulation must find all of them.

/// The rule that is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A branch without an undo record is reported as undone, and no guard keeps it from committing later.
    NoGuard,
    /// A COMMIT whose reply was lost is reported as failed.
    DoubtIsFailure,
    /// COMMIT is sent before the branch is registered.
    CommitBeforeRegister,
    /// A local writer checks global locks before it has locked the row.
    CheckBeforeRowLock,
    /// A local writer's lock check reads the state of any node, not the leader's.
    CheckAnyNode,
    /// Guards are removed although an older local transaction is still open.
    SweepEarly,
    /// The undo record is committed separately, before the branch.
    RecordApart,
    /// COMMIT is sent although the undo record was refused.
    CommitWithoutRecord,
    /// A branch is reported as committed when its COMMIT is sent.
    ReportBeforeCommit,
    /// After a failover, the proxy keeps reporting the former primary.
    OldPrimary,
    /// A reader checks for undecided transactions before it reads.
    CheckBeforeRead,
    /// A branch is reported as undone before the undo is committed.
    DoneBeforeUndone,
    /// A retried local transaction reuses its branch id.
    SameBranchAgain,
    /// The branches of one database are undone in any order.
    AnyOrder,
    /// A client calls try before its TCC branch is registered.
    TryBeforeRegister,
    /// A cancel that finds no try does not keep a late one from running.
    TryAfterCancel,
    /// A saga step whose action is not known to have run is not compensated.
    FailedStepStays,
    /// A message does not wait for the decision of its global transaction.
    DeliverBeforeDecision,
    /// A message is deleted although the coordinator has not reported its delivery.
    UnansweredIsDelivered,
    /// The messages of one key are delivered in any order.
    AnyMessageOrder,
}

/// All bugs, with their command-line names.
pub const BUGS: &[(&str, Bug)] = &[
    ("no_guard", Bug::NoGuard),
    ("doubt_is_failure", Bug::DoubtIsFailure),
    ("commit_before_register", Bug::CommitBeforeRegister),
    ("check_before_row_lock", Bug::CheckBeforeRowLock),
    ("check_any_node", Bug::CheckAnyNode),
    ("sweep_early", Bug::SweepEarly),
    ("record_apart", Bug::RecordApart),
    ("commit_without_record", Bug::CommitWithoutRecord),
    ("report_before_commit", Bug::ReportBeforeCommit),
    ("old_primary", Bug::OldPrimary),
    ("check_before_read", Bug::CheckBeforeRead),
    ("done_before_undone", Bug::DoneBeforeUndone),
    ("same_branch_again", Bug::SameBranchAgain),
    ("any_order", Bug::AnyOrder),
    ("try_before_register", Bug::TryBeforeRegister),
    ("try_after_cancel", Bug::TryAfterCancel),
    ("failed_step_stays", Bug::FailedStepStays),
    ("deliver_before_decision", Bug::DeliverBeforeDecision),
    ("unanswered_is_delivered", Bug::UnansweredIsDelivered),
    ("any_message_order", Bug::AnyMessageOrder),
];

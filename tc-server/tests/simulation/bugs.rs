//! Planted bugs: each breaks one rule of the protocol. The simulation must find all of them.

use crate::database::Writer;

/// The rule that is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A branch without an undo record is reported as undone, and no guard keeps it from committing later.
    NoGuard,
    /// A COMMIT whose reply was lost is reported as failed.
    DoubtIsFailure,
    /// COMMIT is sent before the branch is registered.
    CommitBeforeRegister,
    /// A local writer checks global locks before it has locked the row.
    CheckBeforeRowLock,
    /// A local writer that has requested a reservation skips the lock check.
    ReservationTrusted,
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
    /// An XA branch is prepared without a check of global locks.
    XaWithoutCheck,
    /// The sweep rolls back a prepared branch whose transaction is undecided.
    SweepUndecided,
    /// An application gets its xid before the leader has accepted the begin.
    XidBeforeAccepted,
    /// A proxy acknowledges an enlisted table while an unchecked statement still runs on it.
    AcknowledgeWhileBusy,
    /// A proxy skips lock checks after its lease has run out.
    ExpiredLease,
    /// Without a coordinator, a local writer reads the database's enlisted tables before it has locked the row.
    EnlistedReadEarly,
    /// A branch is registered although its table is not recorded in the database.
    EnlistedNotRecorded,
    /// A client gets the reply to its write before the leader knows of the open branch.
    ReplyBeforeOpen,
    /// A proxy does not give a new leader its open branches.
    OpenBranchForgotten,
    /// A client gets the error of a failed write before the coordinator has logged it.
    ErrorBeforeLogged,
    /// The cluster's clock follows each step of a wall clock.
    ClockFollowsStep,
    /// The proxy of a copy claims that its address led to the primary before.
    CopyClaimsSuccession,
    /// The undo of a counter update writes its before image back.
    CounterRestoresImage,
    /// A counter update takes only shared locks, so a reader does not know it as a writer.
    CounterUnmarked,
    /// A proxy trusts its view of the global locks without a lease or a question.
    ViewWithoutLease,
    /// A proxy keeps its view and its lease long after their end.
    ViewOutlivesItsLease,
    /// A proxy acknowledges events that it has not applied yet.
    AcknowledgeBeforeApplied,
    /// A proxy gives its lease back, so that no Register waits for it, and goes on using it.
    LeaseUsedAfterReturn,
    /// A read asks the view only about the undos after it has ended.
    ViewMarkAfterRead,
    /// A local writer that has sent a hold skips the lock check.
    HoldTrusted,
    /// A proxy that has ended an owner's session itself reports that the client has.
    LostSessionEndsOwner,
    /// A load depends only on the writers that are still undecided when it is examined.
    UndoneLoadForgotten,
    /// A load makes a dependency that gives way after a time, or in a cycle.
    LoadYields,
}

/// What a run does besides AT branches. Each part slows the others down, so most seeds leave some out.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Mix {
    pub xa: bool,
    /// TCC branches, sagas and messages.
    pub targets: bool,
    /// Leases on the enlisted tables, and tables that are enlisted late.
    pub leases: bool,
    /// Proxies take leases on their views, and check locks there. Otherwise each check asks the leader.
    pub views: bool,
    counters: bool,
}

impl Mix {
    /// Every fourth row has a counter, and two of three writers only add to it.
    pub(crate) fn is_counter_update(self, writer: Writer, row: usize) -> bool {
        let number = match writer {
            Writer::Branch(_, branch) => branch.as_u64(),
            Writer::Local(number) => number,
        };
        self.counters && row.is_multiple_of(4) && !number.is_multiple_of(3)
    }

    /// Any sixteen seeds in a row have all mixes. A run with a planted bug has the part that the bug is in.
    pub(crate) fn of(seed: u64, bug: Option<Bug>) -> Self {
        use Bug::*;
        let Some(bug) = bug else {
            return Self {
                xa: seed & 1 == 0,
                targets: seed & 2 == 0,
                leases: seed & 4 == 0,
                views: seed & 8 == 0,
                counters: true,
            };
        };
        Self {
            counters: matches!(bug, CounterRestoresImage | CounterUnmarked),
            views: matches!(
                bug,
                ViewWithoutLease
                    | ViewOutlivesItsLease
                    | AcknowledgeBeforeApplied
                    | LeaseUsedAfterReturn
                    | ViewMarkAfterRead
                    | HoldTrusted
                    | UndoneLoadForgotten
                    | LoadYields
            ),
            xa: matches!(bug, XaWithoutCheck | SweepUndecided),
            targets: matches!(
                bug,
                TryBeforeRegister
                    | TryAfterCancel
                    | FailedStepStays
                    | DeliverBeforeDecision
                    | UnansweredIsDelivered
                    | AnyMessageOrder
            ),
            leases: matches!(
                bug,
                AcknowledgeWhileBusy | ExpiredLease | EnlistedReadEarly | EnlistedNotRecorded
            ),
        }
    }
}

/// All bugs, with their command-line names.
pub(crate) const BUGS: &[(&str, Bug)] = &[
    ("no_guard", Bug::NoGuard),
    ("doubt_is_failure", Bug::DoubtIsFailure),
    ("commit_before_register", Bug::CommitBeforeRegister),
    ("check_before_row_lock", Bug::CheckBeforeRowLock),
    ("reservation_trusted", Bug::ReservationTrusted),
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
    ("xa_without_check", Bug::XaWithoutCheck),
    ("sweep_undecided", Bug::SweepUndecided),
    ("xid_before_accepted", Bug::XidBeforeAccepted),
    ("acknowledge_while_busy", Bug::AcknowledgeWhileBusy),
    ("expired_lease", Bug::ExpiredLease),
    ("enlisted_read_early", Bug::EnlistedReadEarly),
    ("enlisted_not_recorded", Bug::EnlistedNotRecorded),
    ("reply_before_open", Bug::ReplyBeforeOpen),
    ("open_branch_forgotten", Bug::OpenBranchForgotten),
    ("error_before_logged", Bug::ErrorBeforeLogged),
    ("clock_follows_step", Bug::ClockFollowsStep),
    ("copy_claims_succession", Bug::CopyClaimsSuccession),
    ("counter_restores_image", Bug::CounterRestoresImage),
    ("counter_unmarked", Bug::CounterUnmarked),
    ("view_without_lease", Bug::ViewWithoutLease),
    ("view_outlives_its_lease", Bug::ViewOutlivesItsLease),
    ("acknowledge_before_applied", Bug::AcknowledgeBeforeApplied),
    ("lease_used_after_return", Bug::LeaseUsedAfterReturn),
    ("view_mark_after_read", Bug::ViewMarkAfterRead),
    ("hold_trusted", Bug::HoldTrusted),
    ("lost_session_ends_owner", Bug::LostSessionEndsOwner),
    ("undone_load_forgotten", Bug::UndoneLoadForgotten),
    ("load_yields", Bug::LoadYields),
];

//! The pivot of a saga: the first step from which on no step has a compensation.
//!
//! A saga is a list of steps, each with an *action* and usually a *compensation* that reverses it. Take the steps "reserve",
//! "charge" and "ship", of which only "reserve" has a compensation. The pivot is "charge".
//!
//! Once the pivot is due, its action may have run and cannot be reversed. From then on the saga is *forward-only*. It rolls back
//! only if the pivot's service refuses the action. In every other case it goes on, or a step blocks until an operator resolves
//! it.

use super::{Effects, Reply, State, Transaction};
use atone_protocol::{BranchId, Xid};
use std::sync::Arc;

impl Transaction {
    /// The pivot. `None` if the last step has a compensation, or if this is no saga. Step ids ascend in the order of the steps.
    /// `backward` is the path of a step's compensation.
    fn pivot(&self) -> Option<BranchId> {
        let last = self
            .saga_steps()
            .rev()
            .take_while(|(_, step)| step.kind.callback().is_some_and(|calls| calls.backward.is_empty()));
        last.last().map(|(id, _)| id)
    }

    /// The first step whose action has not succeeded.
    fn next_action(&self) -> Option<BranchId> {
        self.saga_steps().find(|(_, step)| step.kind.needs_action()).map(|(id, _)| id)
    }
}

impl State {
    /// Whether the transaction is an undecided saga that has reached its pivot. In a log of an old format, no saga is.
    pub fn is_forward_only(&self, xid: Xid) -> bool {
        let may_commit = |tx: &&Transaction| tx.decision.is_none() && tx.rollback_only.is_none();
        let Some(tx) = self.transaction(xid).filter(may_commit) else { return false };
        self.sagas_have_pivots()
            && tx.pivot().is_some_and(|pivot| tx.next_action().is_none_or(|next| next >= pivot))
    }

    /// Whether a forward-only saga waits for the action of this step.
    pub(super) fn must_act(&self, xid: Xid, step: BranchId) -> bool {
        self.is_forward_only(xid) && self.transaction(xid).and_then(Transaction::next_action) == Some(step)
    }

    /// Handles an action that its service has refused. The pivot's refusal rolls the saga back, and that of a later step blocks
    /// it.
    pub(super) fn declined(
        &mut self,
        xid: Xid,
        step: BranchId,
        reason: String,
        effects: &mut Effects,
    ) -> Reply {
        // Ignore a refusal that comes too late, when the saga is decided or has moved past this step.
        if !self.must_act(xid, step) {
            return Reply::Done;
        }
        if self.transaction(xid).and_then(Transaction::pivot) != Some(step) {
            return self.blocked(xid, step, reason, effects);
        }

        // No operator or client has asked for this rollback, so the name of who decided is empty.
        self.decide_rollback(xid, reason, "", effects);
        Reply::Done
    }

    /// Sets the deadline to `timeout_ms` from now. Every undecided transaction has a deadline, so one that must not time out gets
    /// a new one.
    pub(super) fn extend_deadline(&mut self, xid: Xid, timeout_ms: u64) {
        let Some(tx) = self.transactions.get_mut(&xid).map(Arc::make_mut) else { return };
        self.deadlines.remove(&(tx.deadline_at, xid));
        tx.deadline_at = self.clock.saturating_add(timeout_ms);
        self.deadlines.insert((tx.deadline_at, xid));
    }
}

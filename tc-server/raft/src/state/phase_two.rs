//! Phase two: the decision, which never changes, and the completion of branches.
//!
//! Each function applies one kind of log entry. It adds a transaction to `effects.decided` or `effects.moved`, so that the leader
//! starts or continues its phase two. A branch is *open* until it has failed or its phase two is done.
//!
//! A finished transaction is later archived, or reduced to its outcome. `past_outcome` finds such a transaction, and returns
//! whether it has committed. Several refusals concern *dependencies*: a transaction depends on another if it has read that one's
//! undecided change. A *rollback-only* transaction is undecided, but can no longer commit, for example because a branch has
//! failed.
//!
//! Besides local transactions, a branch can be a call that the coordinator makes to a service: a *TCC* branch (try, confirm,
//! cancel) or a step of a *saga*. Each step has an action, and usually a *compensation* that reverses it. A saga can *only go
//! forward* once none of its remaining steps has a compensation. A *Seata* branch belongs to an application with Seata's client
//! library, which finishes the branch itself.

use super::apply::{finished, invalid};
use super::phase_one::release;
use super::{BranchStatus, Decision, Effects, EventKind, Reply, State, Transaction};
use atone_protocol::feed::Outcome;
use atone_protocol::planted::{Bug, planted};
use atone_protocol::{BranchId, Refusal, TxStatus, Xid};
use std::sync::Arc;

impl State {
    /// Decides to commit, and releases all locks. `branches` are those that the leader knows to be locally committed, and `by` is
    /// who decides. A transaction that must not commit is rolled back instead.
    pub(super) fn commit(
        &mut self,
        xid: Xid,
        branches: &[BranchId],
        by: &str,
        effects: &mut Effects,
    ) -> Reply {
        // The request repeats the commit of a transaction that is archived, or of which only the outcome is left.
        if self.past_outcome(xid) == Some(true) {
            return self.status_reply(xid);
        }

        // Besides `rollback_only`, three things can forbid the commit. `unrepeated` is a write that Atone has failed, and that
        // the application has not repeated. `read_undone` is a read of a change that was then rolled back. `read_undecided` is a
        // read of a change that is still undecided, where the dependency is *firm*: the reader may commit a write only after
        // that decision.
        let unrepeated = self.unrepeated(xid);
        let read_undone = self.read_undone(xid);
        let read_undecided = self.undecided_firm_dependencies(xid).next().cloned();
        let Some(tx) = self.transactions.get_mut(&xid) else { return self.ended(xid) };
        match &tx.decision {
            None => {}
            Some(Decision::Commit) => return Reply::Status(TxStatus::Committed, String::new()),
            Some(Decision::Rollback(_)) => return finished(tx),
        }

        // A transaction that has read an undone change must not commit a write. One without branches has written nothing, so it
        // still commits. The exception is one with a failed write, because that read may be why the write was refused.
        let has_branches = !tx.branches.is_empty();
        if let Some(refusal) = read_undone
            && (has_branches || unrepeated.is_some())
        {
            self.decide_rollback(xid, refusal.to_string(), "", effects);
            return Reply::Refused(refusal);
        }
        if let Some(reason) = tx.rollback_only.clone().or(unrepeated) {
            self.decide_rollback(xid, reason.clone(), "", effects);
            return Reply::Refused(Refusal::RollbackOnly { reason });
        }

        // A saga cannot commit before the actions of all its steps have succeeded.
        if tx.branches.values().any(|b| b.kind.needs_action()) {
            return invalid("the saga has steps left; it commits by itself after the last one");
        }

        // A branch may have registered or failed since the leader has checked them.
        if !tx.registered().map(|(id, _)| id).eq(branches.iter().copied()) {
            return Reply::BranchesChanged;
        }

        // The change that was read is still undecided, although the leader has waited as long as it may. So a transaction with
        // branches is refused.
        if has_branches && let Some(read) = read_undecided {
            return self.refuse_undecided_read(xid, read, effects);
        }
        let tx = Arc::make_mut(tx);
        tx.decision = Some(Decision::Commit);

        // `close_steps` finishes the steps of a saga that need no further call.
        tx.close_steps();
        tx.record_event(self.clock, EventKind::Commit, None, &decided_by("", by));

        // Drop what only an undecided transaction needs: its timeout, its dependencies, and its *creator*, the only account that
        // may commit it.
        self.deadlines.remove(&(tx.deadline_at, xid));
        self.totals.committed += 1;
        self.dependencies.remove(&xid);
        self.firm_dependencies.remove(&xid);
        self.creators.remove(&xid);

        // Keep the first keys of each branch, which tell an operator what was written if a failover of the database loses this
        // commit.
        self.retention.keep_rows(xid, tx);
        // Locks are released in the same entry as the decision.
        for branch in tx.branches.values_mut() {
            self.locks.count_release(branch, Outcome::Committed);

            // `keys` are the branch's exclusive keys. `effects.free` tells the leader of the freed ones, for those who wait for
            // them.
            let keys = std::mem::take(&mut branch.keys).into_iter();
            let keys = keys.chain(std::mem::take(&mut branch.shared));
            let freed = keys.filter(|key| self.locks.free(&branch.resource, key, xid)).collect();
            effects.free(&branch.resource, freed);
        }
        effects.decided.push(xid);
        self.finish_if_done(xid);
        Reply::Status(TxStatus::Committed, String::new())
    }

    /// Decides to roll back. `by` is who decides, and may be empty. A repeated request gets the current status.
    pub(super) fn rollback(&mut self, xid: Xid, reason: String, by: &str, effects: &mut Effects) -> Reply {
        if self.past_outcome(xid) == Some(false) {
            return self.status_reply(xid);
        }
        let Some(tx) = self.transactions.get(&xid) else { return self.ended(xid) };
        match tx.decision {
            None if self.is_forward_only(xid) => {
                return invalid(
                    "the saga has reached a step without a compensation, so it can only go forward",
                );
            }
            None => self.decide_rollback(xid, reason, by, effects),
            Some(Decision::Commit) => return finished(tx),
            Some(Decision::Rollback(_)) => {}
        }
        self.status_reply(xid)
    }

    /// Records that phase two of these branches is done, and releases their locks.
    pub(super) fn done(&mut self, xid: Xid, branches: &[BranchId], effects: &mut Effects) -> Reply {
        let Some(tx) = self.transactions.get_mut(&xid) else { return Reply::Done };
        let open = |tx: &Transaction, id: &BranchId| tx.branches.get(id).is_some_and(|b| b.status.is_open());
        if tx.decision.is_none() || !branches.iter().any(|id| open(tx, id)) {
            return Reply::Done;
        }
        let tx = Arc::make_mut(tx);
        for id in branches {
            if open(tx, id) {
                if let Some(branch) = tx.branches.get_mut(id) {
                    branch.status = BranchStatus::Done;
                    branch.reason.clear();
                }
                tx.record_event(self.clock, EventKind::BranchDone, Some(*id), "");

                // `release` drops the key that signs the undo record. After a rollback it is put back, because the record may
                // return with a failover, and must then be undone again.
                let keeps_key = tx.decision != Some(Decision::Commit);
                let key = tx.branch(*id).and_then(|branch| branch.undo_key).filter(|_| keeps_key);
                release(&mut self.locks, xid, tx, *id, effects);
                tx.branches.entry(*id).and_modify(|branch| branch.undo_key = key);
            }
        }

        // A large rollback gets an index, so that its further steps need not search all branches.
        if tx.undo_order().is_none() {
            tx.undo_order.0 = super::UndoOrder::of(tx).map(Box::new);
        }
        effects.moved.push(xid);
        self.finish_if_done(xid);
        Reply::Done
    }

    /// Marks a branch as waiting for an operator. Only work that cannot be abandoned can block:
    ///
    /// * any branch of a transaction that is rolling back;
    /// * after a commit, the confirm of a TCC branch, or the commit of a branch by Seata's client;
    /// * before the decision, the due action of a saga that can only go forward.
    pub(super) fn blocked(
        &mut self,
        xid: Xid,
        branch: BranchId,
        reason: String,
        effects: &mut Effects,
    ) -> Reply {
        // `must_act`: the branch is the step whose action is due, in a saga that can only go forward.
        let must_act = self.must_act(xid, branch);
        let Some(tx) = self.transactions.get_mut(&xid) else { return self.ended(xid) };
        let Some(known) = tx.branch(branch) else { return Reply::Done };
        let may_block = match tx.decision {
            Some(Decision::Rollback(_)) => true,
            Some(Decision::Commit) => must_act || known.kind.callback().is_some() || known.seata().is_some(),
            None => must_act,
        };
        if may_block && known.status.is_open() && known.status != BranchStatus::Blocked {
            let tx = Arc::make_mut(tx);
            tx.record_event(self.clock, EventKind::Blocked, Some(branch), &reason);
            if let Some(branch) = tx.branches.get_mut(&branch) {
                branch.status = BranchStatus::Blocked;
                branch.reason = reason;
            }
            effects.moved.push(xid);
        }
        Reply::Done
    }

    /// Unblocks all branches of a blocked rollback, so that their undo is tried again.
    pub(super) fn retry(&mut self, xid: Xid, effects: &mut Effects) -> Reply {
        let Some(tx) = self.transactions.get_mut(&xid) else { return self.ended(xid) };
        if tx.status() == TxStatus::Blocked {
            let tx = Arc::make_mut(tx);
            for branch in tx.branches.values_mut().filter(|b| b.status == BranchStatus::Blocked) {
                branch.status = BranchStatus::Registered;
                branch.reason.clear();
            }
            tx.record_event(self.clock, EventKind::Retry, None, "");
            effects.moved.push(xid);
        }
        self.status_reply(xid)
    }

    /// Records the decision to roll back. Each branch keeps its locks until it is undone.
    pub(super) fn decide_rollback(&mut self, xid: Xid, reason: String, by: &str, effects: &mut Effects) {
        let Some(tx) = self.transactions.get_mut(&xid) else { return };
        let tx = Arc::make_mut(tx);
        tx.record_event(self.clock, EventKind::Rollback, None, &decided_by(&reason, by));
        tx.decision = Some(Decision::Rollback(reason));
        tx.close_steps();

        // A deliberate bug for tests. `planted` is false in a release build.
        if planted(Bug::ReleaseAtRollbackDecision) {
            let branches: Vec<BranchId> = tx.branches.keys().copied().collect();
            branches.into_iter().for_each(|id| release(&mut self.locks, xid, tx, id, effects));
        }
        self.deadlines.remove(&(tx.deadline_at, xid));
        self.creators.remove(&xid);

        // The application may still ask whether a new attempt of the transaction could succeed. Of the failed writes and the
        // dependencies, keep only what answers that.
        self.shrink_failed_writes(xid);
        self.keep_failed_dependency(xid);
        self.totals.rolled_back += 1;
        effects.decided.push(xid);
        self.finish_if_done(xid);
    }

    /// The reply with the transaction's status and its reason, or a refusal if the xid is unknown.
    pub(super) fn status_reply(&self, xid: Xid) -> Reply {
        match self.status(xid) {
            Some((status, reason)) => Reply::Status(status, reason),
            None => Reply::Refused(Refusal::Unknown),
        }
    }

    /// The reply for a transaction that is not retained in full: its outcome, if that is known.
    pub(super) fn ended(&self, xid: Xid) -> Reply {
        match self.status(xid) {
            Some((status, reason)) => Reply::Refused(Refusal::Finished { status, reason }),
            None => Reply::Refused(Refusal::Unknown),
        }
    }
}

/// The text of a decision in the transaction's timeline, the list of events that operators see.
fn decided_by(reason: &str, by: &str) -> String {
    match (reason, by) {
        (_, "") => reason.to_owned(),
        ("", _) => format!("by {by}"),
        _ => format!("by {by}: {reason}"),
    }
}

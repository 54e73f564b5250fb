//! An operator's resolution of a blocked branch. It stays in force until the branch is done or blocked again.
//!
//! A branch is *blocked* if phase two cannot finish it, usually because a write has bypassed the proxy and changed its rows. The
//! operator can retry the undo, restore the before images over that write, keep the current rows, or give the branch up as gone.
//! Only the last choice is open for a branch that is not blocked.

use super::apply::invalid;
use super::phase_one::release;
use super::{Branch, BranchStatus, Effects, EventKind, Reply, Resolution, State, Transaction};
use atone_protocol::{BranchId, Refusal, Xid};
use std::sync::Arc;

impl State {
    /// Applies an operator's choice for a branch. The new status tells phase two what to do. A repeated request succeeds. `by`
    /// names the operator.
    pub(super) fn resolve(
        &mut self,
        xid: Xid,
        branch: BranchId,
        how: Resolution,
        by: &str,
        reason: &str,
        effects: &mut Effects,
    ) -> Reply {
        let Some(tx) = self.transactions.get_mut(&xid) else { return self.ended(xid) };
        let Some(now) = tx.branches.get(&branch) else {
            return invalid(&format!("global transaction {xid} has no branch {branch}"));
        };
        if how == Resolution::Gone {
            return self.gone(xid, branch, by, reason, effects);
        }

        // Only an AT branch, a local transaction with an undo record, has row images.
        if how != Resolution::Retry && now.kind != super::Kind::At {
            return invalid(&format!(
                "branch {branch} has no rows to restore or keep: use --retry or --give-up"
            ));
        }
        if now.status != BranchStatus::Blocked {
            return match is_repeated(tx, branch, how) {
                true => self.status_reply(xid),
                false => invalid(&not_blocked(xid, branch, now)),
            };
        }
        let tx = Arc::make_mut(tx);
        if let Some(branch) = tx.branches.get_mut(&branch) {
            // `Registered` is the status of a branch that awaits its ordinary phase two.
            branch.status = match how {
                Resolution::Retry => BranchStatus::Registered,
                Resolution::Restore => BranchStatus::Restoring,
                Resolution::KeepCurrent => BranchStatus::Keeping,
                Resolution::Gone => BranchStatus::Done,
            };
            branch.reason.clear();
        }
        tx.record_event(self.clock, EventKind::Resolve, Some(branch), &timeline_text(how, by, reason));

        // `moved` tells the leader that a branch of this transaction has changed.
        effects.moved.push(xid);
        self.status_reply(xid)
    }

    /// Finishes a branch without a task or a call, because its database is lost, or the service that the coordinator calls for it
    /// keeps failing.
    fn gone(&mut self, xid: Xid, branch: BranchId, by: &str, reason: &str, effects: &mut Effects) -> Reply {
        let how = Resolution::Gone;
        let must_act = self.must_act(xid, branch);
        let Some(tx) = self.transactions.get_mut(&xid) else { return self.ended(xid) };

        // A *saga* is a series of calls to services, with a branch for each step. Once it has reached a step that cannot be
        // compensated, it can only go forward. `must_act` says that such a saga waits for this branch. It then continues as if
        // the step's call had succeeded.
        if must_act {
            Arc::make_mut(tx).record_event(
                self.clock,
                EventKind::Resolve,
                Some(branch),
                &timeline_text(how, by, reason),
            );
            self.acted(xid, branch, effects);
            return self.status_reply(xid);
        }
        if tx.decision.is_none() {
            let what =
                format!("global transaction {xid} is not decided yet: roll it back, or wait for its timeout");
            return invalid(&what);
        }
        match tx.branches.get(&branch) {
            Some(now) if now.status.is_open() => {}
            Some(_) if is_repeated(tx, branch, how) => return self.status_reply(xid),
            Some(now) => return invalid(&not_blocked(xid, branch, now)),
            None => return Reply::Refused(Refusal::Unknown),
        }
        let tx = Arc::make_mut(tx);
        if let Some(branch) = tx.branches.get_mut(&branch) {
            branch.status = BranchStatus::Done;
            branch.reason.clear();
        }
        tx.record_event(self.clock, EventKind::Resolve, Some(branch), &timeline_text(how, by, reason));
        release(&mut self.locks, xid, tx, branch, effects);
        effects.moved.push(xid);
        self.finish_if_done(xid);
        self.status_reply(xid)
    }
}

/// The timeline text. It is replicated, and `is_repeated` parses its first word, so the format must not
/// change.
fn timeline_text(how: Resolution, by: &str, reason: &str) -> String {
    let because = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    format!("{} by {by}{because}", how.as_str())
}

/// Whether this repeats the last resolution of the branch.
fn is_repeated(tx: &Transaction, branch: BranchId, how: Resolution) -> bool {
    let about = |kind| kind == EventKind::Resolve || kind == EventKind::Blocked;
    let last = tx.timeline.iter().rev().find(|e| e.branch == Some(branch) && about(e.kind));
    last.is_some_and(|e| e.kind == EventKind::Resolve && e.detail.split(' ').next() == Some(how.as_str()))
}

/// Why the branch cannot be resolved.
fn not_blocked(xid: Xid, branch: BranchId, now: &Branch) -> String {
    let what = match now.status {
        BranchStatus::Registered => "is not blocked",
        BranchStatus::Failed => "never committed locally: there is nothing to undo",
        BranchStatus::Done => "is already done",
        BranchStatus::Blocked => "is blocked",
        BranchStatus::Restoring => "is already being resolved with --restore",
        BranchStatus::Keeping => "is already being resolved with --keep-current",
    };
    format!("branch {branch} of global transaction {xid} {what}")
}

//! Transactions that are undecided in the log of a rebuilt cluster. The lost nodes may have decided them, so they keep
//! their locks, have no deadline, and wait for an operator.
//!
//! Such a transaction is *in doubt*. A cluster is *rebuilt* from one surviving node after the majority is lost for good (see
//! `raft::rebuild`).

use super::apply::invalid;
use super::{Effects, Key, MAX_TIMEOUT_MS, Millis, Reply, State, Transaction};
use atone_protocol::Xid;

/// What clients and operators are told.
pub const IN_DOUBT: &str = "in doubt since the cluster was rebuilt: an operator must run atone tx decide";

impl Transaction {
    /// Whether only an operator can decide it. A deadline of `Millis::MAX` marks that.
    pub fn is_in_doubt(&self) -> bool {
        self.decision.is_none() && self.deadline_at == Millis::MAX
    }
}

impl State {
    /// See [`Transaction::is_in_doubt`].
    pub fn is_in_doubt(&self, xid: Xid) -> bool {
        self.transaction(xid).is_some_and(Transaction::is_in_doubt)
    }

    /// Puts the undecided transactions in doubt, with two exceptions that cannot have committed and so still time out. One is a
    /// rollback-only transaction. The other holds a *fence*, the lock that keeps others out of a table during DDL. A proxy
    /// creates that transaction only for the fence, and always ends it by a rollback.
    pub(super) fn doubt_undecided(&mut self) -> Reply {
        let is_fence =
            |tx: &Transaction| tx.branches.values().any(|branch| branch.shared.iter().any(Key::is_fence));
        let doubtful = self
            .transactions()
            .filter(|(_, tx)| tx.decision.is_none() && tx.rollback_only.is_none() && !is_fence(tx));
        for xid in Vec::from_iter(doubtful.map(|(xid, _)| xid)) {
            self.extend_deadline(xid, Millis::MAX);
        }
        Reply::Done
    }

    /// Applies an operator's decision on a transaction that is in doubt. `by` is the operator's name, and `reason` is recorded
    /// for a rollback. `effects` collects what the leader must act on.
    pub(super) fn decide(
        &mut self,
        xid: Xid,
        commit: bool,
        by: &str,
        reason: String,
        effects: &mut Effects,
    ) -> Reply {
        let Some(tx) = self.transaction(xid).filter(|tx| tx.decision.is_none()) else {
            return self.ended(xid);
        };
        if !tx.is_in_doubt() {
            return invalid("the transaction is not in doubt: use atone tx commit or atone tx rollback");
        }
        if !commit {
            return self.rollback(xid, reason, by, effects);
        }

        // A saga with steps left cannot commit yet. It gets a deadline again, and continues. `moved` tells the leader to look at
        // it.
        if tx.branches.values().any(|branch| branch.kind.needs_action()) {
            self.extend_deadline(xid, MAX_TIMEOUT_MS);
            effects.moved.push(xid);
            return self.status_reply(xid);
        }
        let branches = Vec::from_iter(tx.registered().map(|(id, _)| id));
        self.commit(xid, &branches, by, effects)
    }
}

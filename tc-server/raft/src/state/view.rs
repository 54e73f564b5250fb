//! Read-only queries of the state, and the check of its invariants. This module has nothing to do with a proxy's lock view.
//!
//! `Needs` merges the sorted keys of all branches of a transaction. It yields each key once, with the first branch that *needs*
//! it, which means that the branch has it among its locks.
//!
//! A transaction is *retained* while the state has it in full, which includes some time after its end. Later only its outcome is
//! kept. `deadlines` has exactly the undecided transactions, ordered by their timeout. A `hold` is the set of transactions that
//! have one lock.

use super::needs::{Need, Needs};
use super::{Decision, Key, Lock, Millis, State};
use atone_protocol::{BranchId, TxStatus, Xid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Counts since the first start of the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Transactions begun.
    pub begun: u64,
    /// Transactions committed.
    pub committed: u64,
    /// Transactions rolled back.
    pub rolled_back: u64,
    /// Rollbacks caused by a timeout.
    pub timed_out: u64,
    /// Branches registered.
    pub branches: u64,
}

/// One holder of one lock.
#[derive(Debug, Clone, Copy)]
pub struct LockRow<'a> {
    /// The resource.
    pub resource: &'a str,
    /// The key.
    pub key: &'a Key,
    /// The holder.
    pub xid: Xid,
    /// The holder's first branch that still needs the lock.
    pub branch: BranchId,
    /// When that branch was registered.
    pub since: Millis,
    /// Whether the lock is shared.
    pub shared: bool,
}

impl LockRow<'_> {
    /// The resource and key.
    pub fn lock(&self) -> Lock {
        Lock { resource: self.resource.into(), key: self.key.to_lock_key() }
    }
}

impl State {
    /// The numbers of retained and of undecided transactions.
    pub fn counts(&self) -> (usize, usize) {
        (self.transactions.len() + self.retention.archive.count(), self.deadlines.len())
    }

    /// Undecided transactions, in no particular order.
    pub fn active(&self) -> impl Iterator<Item = (Xid, &super::Transaction)> {
        self.deadlines.iter().filter_map(|(_, xid)| Some((*xid, self.transaction(*xid)?)))
    }

    /// A transaction's status and reason, even if only its outcome is retained.
    pub fn status(&self, xid: Xid) -> Option<(TxStatus, String)> {
        if let Some(tx) = self.retained(xid) {
            return Some((tx.status(), tx.reason().to_owned()));
        }
        let committed = self.outcomes.committed(xid)?;
        Some((if committed { TxStatus::Committed } else { TxStatus::RolledBack }, String::new()))
    }

    /// Whether a `Tick`, the log entry that only advances the time, would have work at `now`. That is a timeout, or old
    /// transactions or ids of sagas to drop. A *saga* is a transaction whose steps are calls to services.
    pub fn due(&self, now: Millis) -> bool {
        self.deadlines.first().is_some_and(|(at, _)| *at <= now)
            || self.is_retention_due(now)
            || self.callback_data.ended_sagas.has_expired(now)
    }

    /// Decided transactions whose phase two is not finished, oldest first.
    pub fn unfinished(&self) -> impl DoubleEndedIterator<Item = (Xid, &super::Transaction)> {
        self.unfinished.iter().filter_map(|xid| Some((*xid, self.transaction(*xid)?)))
    }

    /// All transactions that wait for an operator, and not only rollbacks. First come the decided ones, oldest first: blocked
    /// rollbacks, and commits in which the confirming call to a service is blocked. Then come the sagas whose next call is
    /// blocked.
    pub fn blocked_rollbacks(&self) -> impl Iterator<Item = (Xid, &super::Transaction)> {
        self.unfinished().chain(self.active()).filter(|(_, tx)| tx.is_blocked())
    }

    /// The locks of one transaction, in order.
    pub fn locks_of(&self, xid: Xid) -> impl Iterator<Item = LockRow<'_>> {
        self.transaction(xid).into_iter().flat_map(move |tx| {
            Needs::of(tx).filter_map(move |Need { resource, key, branch, .. }| {
                let hold = self.locks.hold_of(resource, key).filter(|hold| hold.is_by(xid))?;
                let since = tx.branches[&branch].registered_at;
                Some(LockRow { resource, key, xid, branch, since, shared: hold.is_shared() })
            })
        })
    }

    /// The locks that match `wanted`, in order, with one row per holder.
    pub fn lock_rows(&self, wanted: impl Fn(&str, &Key) -> bool) -> impl Iterator<Item = LockRow<'_>> {
        let locks = self.locks.iter().filter(move |(resource, key, _)| wanted(resource, key));
        let holders =
            locks.flat_map(|(resource, key, hold)| hold.holders().map(move |xid| (resource, key, hold, xid)));

        // A lock names only its transaction. To find the branch, each holder gets a `Needs` as a cursor over its keys. The locks
        // come in the same order, so `seek` only moves forward.
        let mut needs = BTreeMap::new();
        holders.filter_map(move |(resource, key, hold, xid)| {
            let tx = self.transaction(xid)?;
            let branch = needs.entry(xid).or_insert_with(|| Needs::of(tx)).seek(resource, key)?;
            let since = tx.branches[&branch].registered_at;
            Some(LockRow { resource, key, xid, branch, since, shared: hold.is_shared() })
        })
    }

    /// Checks the invariants and names the first violation. For tests and restored snapshots.
    pub fn check(&self) -> Result<(), String> {
        // Each lock belongs to a transaction that has not committed, and one of its branches needs it.
        let mut counts = BTreeMap::new();
        for (resource, key, hold) in self.locks.iter() {
            for xid in hold.holders() {
                *counts.entry(xid).or_default() += 1;
                let tx = self
                    .transaction(xid)
                    .ok_or(format!("a lock is held by the unknown transaction {xid}"))?;
                if tx.decision == Some(Decision::Commit) {
                    return Err(format!("{xid} is committed and holds a lock"));
                }
                let mut branches = tx.branches.values().filter(|b| b.resource == resource);
                let needed =
                    branches.any(|b| if hold.is_shared() { b.shared.has(key) } else { b.keys.has(key) });
                if !needed {
                    return Err(format!("{xid} holds a lock that no branch needs"));
                }
            }
        }
        if counts != self.locks.counts {
            return Err("the counts of the transactions' locks are wrong".to_owned());
        }

        // Each branch holds its locks, and the indexes agree with each transaction.
        for (xid, tx) in self.transactions() {
            for (id, branch) in &tx.branches {
                let hold = |key: &Key| self.locks.hold_of(&branch.resource, key);
                let holds = |key: &Key| hold(key).is_some_and(|hold| hold.is_by(xid));
                let exclusive = |key: &Key| holds(key) && hold(key).is_some_and(|hold| !hold.is_shared());
                if !branch.keys.iter().all(exclusive) || !branch.shared.iter().all(holds) {
                    return Err(format!("branch {id} of {xid} lost a lock"));
                }
            }
            if tx.decision.is_none() != self.deadlines.contains(&(tx.deadline_at, xid)) {
                return Err(format!("the deadline index is wrong for {xid}"));
            }
            let unfinished = tx.decision.is_some() && tx.finished_at.is_none();
            if unfinished != self.unfinished.contains(&xid) {
                return Err(format!("the index of unfinished transactions is wrong for {xid}"));
            }
            if tx.finished_at.is_some() && tx.branches.values().any(|b| b.status.is_open()) {
                return Err(format!("{xid} is finished and has open branches"));
            }
        }
        Ok(())
    }
}

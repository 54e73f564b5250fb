//! Phase one: registering a branch with its locks, and recording a failed branch.
//!
//! A branch *fails* if it will never commit locally. Its transaction then usually becomes *rollback-only*: it stays undecided,
//! but takes no more branches, and a commit rolls it back. A branch is *open* until it has failed or its phase two is done.
//!
//! A *saga* is a transaction whose steps are calls that the coordinator makes to services. It can *only go forward* once none of
//! its remaining steps can be reversed. `Kind::At` is the ordinary branch, a local transaction with an undo record. `effects`
//! collects what the leader must react to: the freed keys, and in `moved` the transactions whose branches have changed.

use super::apply::{finished, invalid};
use super::{
    Branch, BranchStatus, Decision, Effects, EventKind, Key, Keys, MAX_BRANCHES, Reply, State, Transaction,
};
use atone_protocol::feed::Outcome;
use atone_protocol::{BranchId, Lineage, LockKey, Refusal, TxStatus, UndoKey, Xid};
use std::sync::Arc;

impl State {
    /// Registers a branch and takes all its locks, `keys` exclusively and `shared` in shared mode, or does neither. A repeated
    /// request gets the same reply. The reply's `sequence` is the branch's order in its transaction.
    ///
    /// `lineage` tells databases with one resource name apart, and `undo_key` is the secret that signs the branch's undo record.
    pub(super) fn register(
        &mut self,
        xid: Xid,
        branch: BranchId,
        (resource, lineage, undo_key): (String, Option<Lineage>, Option<UndoKey>),
        keys: Vec<LockKey>,
        shared: Vec<LockKey>,
    ) -> Reply {
        // Check that the transaction can take this branch.
        let read_undone = self.read_undone(xid);
        let Some(tx) = self.transactions.get_mut(&xid) else { return self.ended(xid) };
        if tx.decision.is_some() {
            return finished(tx);
        }
        match tx.branches.get(&branch) {
            Some(known)
                if known.status == BranchStatus::Registered
                    && (&known.resource, known.lineage) == (&resource, lineage) =>
            {
                return Reply::Registered(known.sequence);
            }
            Some(known) if known.status == BranchStatus::Registered => {
                return invalid("the branch is registered on another resource");
            }
            Some(_) | None => {}
        }
        if let Some(reason) = &tx.rollback_only {
            return Reply::Refused(Refusal::RollbackOnly { reason: reason.clone() });
        }

        // The transaction has read a change that was rolled back, so it can commit no write. Others could read its new branch,
        // and would then fail too.
        if let Some(refusal) = read_undone {
            return Reply::Refused(refusal);
        }

        // The transaction was undecided when the cluster was rebuilt from one surviving node. The lost nodes may have decided it.
        if tx.is_in_doubt() {
            return invalid(super::IN_DOUBT);
        }

        // Only a saga can have so late a deadline. A branch is refused then, because it could keep its locks until that deadline.
        if tx.deadline_at > self.clock.saturating_add(super::MAX_TIMEOUT_MS) {
            return invalid("a saga with a timeout over 10 minutes takes no further branches");
        }
        if resource.is_empty() {
            return invalid("the branch names no resource");
        }
        if tx.branches.len() >= MAX_BRANCHES {
            return invalid("the global transaction has reached the limit of 10000 branches");
        }

        // Check the keys against the locks and fences of other transactions. A *fence* is a key that keeps others out of a whole
        // table or database, as DDL needs. A key that is wanted in both modes is locked exclusively. The `bool` of `conflict` and
        // `take` says that the keys are wanted in shared mode.
        let mut keys = Keys::new(Key::all(keys).collect());
        let shared = Key::all(shared).filter(|key| !keys.has(key));
        let mut shared = Keys::new(shared.collect());
        let conflict = self.locks.conflict(&resource, &keys, false, xid);
        let conflict = conflict.or_else(|| self.locks.conflict(&resource, &shared, true, xid));
        let conflict = conflict.or_else(|| self.locks.fence_against(tx, &resource, &keys, &shared));
        if let Some((key, holder)) = conflict {
            let holder_status = self.transactions.get(&holder).map_or(TxStatus::Active, |tx| tx.status());
            let key = key.to_lock_key();
            return Reply::Refused(Refusal::Conflict {
                key,
                holder,
                holder_status,
                deadlock: Vec::new(),
                blocked: Box::default(),
            });
        }

        // Proxies skip the lock check for local writes to a table that is not enlisted. So the table cannot be locked before they
        // have acknowledged its enlistment. `require` enlists the branch's tables, and returns those that are not acknowledged
        // yet.
        let pending =
            self.enlistments.get_mut(&resource).map(|set| set.require([&keys, &shared], self.clock));
        if let Some(tables) = pending.filter(|tables| !tables.is_empty()) {
            return Reply::Unenlisted(resource, tables);
        }

        // Nothing can fail from here on.
        self.locks.take(&resource, &mut keys, false, xid);
        self.locks.take(&resource, &mut shared, true, xid);
        let tx = Arc::make_mut(tx);
        let sequence = tx.next_sequence;
        tx.next_sequence += 1;
        tx.record_event(self.clock, EventKind::Register, Some(branch), &resource);
        let registered_keys = (keys.len() + shared.len()) as u64;
        let reason = String::new();
        let (status, registered_at) = (BranchStatus::Registered, self.clock);
        let new = Branch {
            resource,
            lineage,
            undo_key,
            origin: None,
            kind: super::Kind::At,
            sequence,
            status,
            reason,
            keys,
            registered_keys,
            shared,
            registered_at,
        };
        tx.branches.insert(branch, Box::new(new));
        self.totals.branches += 1;
        Reply::Registered(sequence)
    }

    /// Forbids the commit of an undecided transaction. A saga is left alone, because it is decided by its steps alone.
    pub(super) fn set_rollback_only(&mut self, xid: Xid, reason: String) -> Reply {
        let Some(tx) = self.transactions.get_mut(&xid) else { return self.ended(xid) };
        let is_saga = tx.branches.values().any(|branch| matches!(branch.kind, super::Kind::Saga { .. }));
        if tx.decision.is_none() && tx.rollback_only.is_none() && !is_saga {
            let tx = Arc::make_mut(tx);
            tx.record_event(self.clock, EventKind::Failed, None, &reason);
            tx.rollback_only = Some(reason);
        }
        Reply::Done
    }

    /// Records that a branch will never commit locally, and releases its locks.
    ///
    /// The transaction becomes rollback-only, with two exceptions. With `tracked`, the caller itself records the branch's
    /// statements as failed writes. Those forbid the commit only until the application has repeated them. And a saga that can
    /// only go forward never rolls back.
    pub(super) fn failed(
        &mut self,
        xid: Xid,
        branch: BranchId,
        tracked: bool,
        effects: &mut Effects,
    ) -> Reply {
        let forward_only = self.is_forward_only(xid);
        let Some(tx) = self.transactions.get_mut(&xid) else { return self.ended(xid) };
        match tx.decision {
            None => {}
            Some(Decision::Commit) => return finished(tx),
            // The rollback will find no undo record, and so learn that the branch never committed.
            Some(Decision::Rollback(_)) => return Reply::Done,
        }
        let tx = Arc::make_mut(tx);
        let known = tx.branches.contains_key(&branch);
        if !known && tx.branches.len() >= MAX_BRANCHES {
            return invalid("the global transaction has reached the limit of 10000 branches");
        }

        // An unknown branch is recorded too. A late Register is then refused, if the transaction becomes rollback-only below.
        let failed = tx.branches.entry(branch).or_insert_with(|| {
            Box::new(Branch {
                resource: String::new(),
                lineage: None,
                undo_key: None,
                origin: None,
                kind: super::Kind::At,
                sequence: 0,
                status: BranchStatus::Registered,
                reason: String::new(),
                keys: Keys::default(),
                registered_keys: 0,
                shared: Keys::default(),
                registered_at: self.clock,
            })
        });
        if failed.status == BranchStatus::Failed {
            return Reply::Done;
        }
        failed.status = BranchStatus::Failed;
        let reason = match failed.resource.as_str() {
            "" => format!("branch {branch} failed before it was registered"),
            resource => format!("branch {branch} on {resource} failed"),
        };
        tx.record_event(self.clock, EventKind::Failed, Some(branch), "");

        // In a saga that can only go forward, the service has seen the failure, and its action is called again.
        if !forward_only && !tracked {
            tx.rollback_only.get_or_insert(reason);
        }
        release(&mut self.locks, xid, tx, branch, effects);
        effects.moved.push(xid);
        Reply::Done
    }
}

/// Releases the keys of `branch` that no other open branch of its transaction needs, and forgets its undo key and its *payload*,
/// the data that its phase two would send to a service or client.
pub(super) fn release(
    locks: &mut super::Locks,
    xid: Xid,
    tx: &mut Transaction,
    branch: BranchId,
    effects: &mut Effects,
) {
    let Some(gone) = tx.branches.get_mut(&branch) else { return };
    let is_undone = matches!(tx.decision, Some(Decision::Rollback(_)));

    // Proxies compare these counts to find out whether they have missed the end of a branch.
    locks.count_release(gone, if is_undone { Outcome::Undone } else { Outcome::Failed });
    gone.undo_key = None;
    gone.kind.drop_payload();
    let resource = gone.resource.clone();
    if let Some(order) = &mut tx.undo_order.0 {
        order.remove(branch, gone);
    }
    let (keys, shared) = (std::mem::take(&mut gone.keys), std::mem::take(&mut gone.shared));

    // `is_needed` returns whether another branch needs a key exclusively, and whether one needs it shared. This branch's own
    // keys were taken out above. A large rollback has the index `undo_order`, which counts the branches that have each key.
    let others = || tx.branches.values().filter(|other| other.resource == resource);
    let is_needed = |key: &Key| match tx.undo_order().map(|order| order.holders(&resource, key)) {
        Some(holders) => (holders.exclusive > 0, holders.shared > 0),
        None => (others().any(|other| other.keys.has(key)), others().any(|other| other.shared.has(key))),
    };

    // An exclusive lock stays, becomes shared or is freed, as the other branches need it. The leader learns of both changes.
    let mut freed = Vec::new();
    for key in keys {
        let moved = match is_needed(&key) {
            (true, _) => false,
            (false, true) => locks.share(&resource, &key, xid),
            (false, false) => locks.free(&resource, &key, xid),
        };
        freed.extend(moved.then_some(key));
    }
    for key in shared {
        if is_needed(&key) == (false, false) && locks.free(&resource, &key, xid) {
            freed.push(key);
        }
    }
    effects.free(&resource, freed);
}

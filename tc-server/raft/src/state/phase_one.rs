//! Phase one: registering a branch with its locks, and recording a failed branch.
//!
//! A branch *fails* if it will never commit locally. Its transaction then usually becomes *rollback-only*: it stays undecided,
//! but takes no more branches, and a commit rolls it back. A branch is *open* until it has failed or its phase two is done.
//!
//! A *saga* is a transaction whose steps are calls that the coordinator makes to services. It can *only go forward* once none of
//! its remaining steps can be reversed. `Kind::At` is the ordinary branch, a local transaction with an undo record. `effects`
//! collects what the leader must react to: the freed keys, and in `moved` the transactions whose branches have changed.

use super::apply::{finished, invalid};
use super::locks::Mode;
use super::undo_order::Holders;
use super::{
    Branch, BranchStatus, Decision, Effects, EventKind, Key, Keys, MAX_BRANCHES, Reply, State, Transaction,
};
use atone_protocol::feed::Outcome;
use atone_protocol::{BranchId, Lineage, LockKey, Refusal, TxStatus, UndoKey, Xid};
use std::sync::Arc;

/// The database on which a branch runs.
pub(super) struct Database {
    /// Its configured name.
    pub resource: String,
    /// Its identity, which tells databases with one name apart.
    pub lineage: Option<Lineage>,
    /// The secret that signs the branch's undo record there.
    pub undo_key: Option<UndoKey>,
}

impl Database {
    /// A database of which only the name is known.
    pub(super) fn named(resource: String) -> Self {
        Self { resource, lineage: None, undo_key: None }
    }
}

impl State {
    /// Registers a branch and takes all its locks, `keys` exclusively and `shared` in shared mode, or does neither. A repeated
    /// request gets the same reply. The reply's `sequence` is the branch's order in its transaction.
    pub(super) fn register(
        &mut self,
        xid: Xid,
        branch: BranchId,
        database: Database,
        keys: Vec<LockKey>,
        shared: Vec<LockKey>,
    ) -> Reply {
        let Database { resource, lineage, undo_key } = database;

        // Check that the transaction can take this branch.
        let read_undone = self.read_undone(xid);
        let Some(tx) = self.transactions.get_mut(&xid) else { return self.ended(xid) };
        if tx.decision.is_some() {
            return finished(tx);
        }
        if let Some(known) = tx.branches.get(&branch).filter(|known| known.status == BranchStatus::Registered)
        {
            if known.resource != resource || known.lineage != lineage {
                return invalid("the branch is registered on another resource");
            }
            return Reply::Registered(known.sequence);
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
        // table or database, as DDL needs. A key that is wanted in both modes is locked exclusively.
        let mut keys = Keys::new(Key::all(keys).collect());
        let shared = Key::all(shared).filter(|key| !keys.has(key));
        let mut shared = Keys::new(shared.collect());
        let conflict = self.locks.conflict(&resource, &keys, Mode::Exclusive, xid);
        let conflict = conflict.or_else(|| self.locks.conflict(&resource, &shared, Mode::Shared, xid));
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
        self.locks.take(&resource, &mut keys, Mode::Exclusive, xid);
        self.locks.take(&resource, &mut shared, Mode::Shared, xid);
        let tx = Arc::make_mut(tx);
        let sequence = tx.next_sequence;
        tx.next_sequence += 1;
        tx.record_event(self.clock, EventKind::Register, Some(branch), &resource);
        let registered_keys = (keys.len() + shared.len()) as u64;
        let new = Branch {
            resource,
            lineage,
            undo_key,
            origin: None,
            kind: super::Kind::At,
            sequence,
            status: BranchStatus::Registered,
            reason: String::new(),
            keys,
            registered_keys,
            shared,
            registered_at: self.clock,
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
        // Otherwise `register` treats it as a new branch, which replaces this entry.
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
    let keys = std::mem::take(&mut gone.keys);
    let shared = std::mem::take(&mut gone.shared);

    // An exclusive lock stays, becomes shared or is freed, as the other branches need it. The leader learns of both changes. This
    // branch's own keys were taken out above.
    let mut freed = Vec::new();
    for key in keys {
        let has_changed = match strongest_need(tx, &resource, &key) {
            Some(Mode::Exclusive) => false,
            Some(Mode::Shared) => locks.share(&resource, &key, xid),
            None => locks.free(&resource, &key, xid),
        };
        if has_changed {
            freed.push(key);
        }
    }
    for key in shared {
        if strongest_need(tx, &resource, &key).is_none() && locks.free(&resource, &key, xid) {
            freed.push(key);
        }
    }
    effects.free(&resource, freed);
}

/// The strongest mode in which any branch of the transaction still has this key.
fn strongest_need(tx: &Transaction, resource: &str, key: &Key) -> Option<Mode> {
    // A large rollback has an index, which counts the branches that have each key.
    if let Some(order) = tx.undo_order() {
        return match order.holders(resource, key) {
            Holders { exclusive: 0, shared: 0 } => None,
            Holders { exclusive: 0, .. } => Some(Mode::Shared),
            Holders { .. } => Some(Mode::Exclusive),
        };
    }
    let branches = || tx.branches.values().filter(|branch| branch.resource == resource);
    if branches().any(|branch| branch.keys.has(key)) {
        Some(Mode::Exclusive)
    } else if branches().any(|branch| branch.shared.has(key)) {
        Some(Mode::Shared)
    } else {
        None
    }
}

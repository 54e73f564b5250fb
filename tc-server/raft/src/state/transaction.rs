//! A global transaction and its branches. Only `State::apply` changes them.
//!
//! A transaction is *undecided* until it has a `Decision`, and *finished* once phase two of all its branches is done. A branch is
//! *open* while that phase two is outstanding. The *timeline* is the transaction's history, for operators.
//!
//! A field with `#[serde(skip)]` is not serialized with its struct. Where snapshots need it, they keep it in a separate list, in
//! `Sections` or `StoredKinds`.
//!
//! Besides local transactions, a branch can be a call to a service. The leader confirms or cancels a *TCC* (try, confirm, cancel)
//! branch after the decision. A *saga* is a transaction whose branches are steps, each with an *action* and a compensation that
//! reverses it. Branches also come from the clients of *Seata*, another transaction system.

use super::undo_order::{CachedUndoOrder, UndoOrder};
use super::{Key, Keys, Kind, MAX_EVENTS, Millis, SagaId};
use atone_protocol::activity::Origin;
use atone_protocol::{BranchId, Lineage, TxStatus, UndoKey};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A global transaction.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Transaction {
    /// A label for operators.
    pub name: String,
    /// When its begin was proposed.
    pub begun_at: Millis,
    /// It is rolled back if it is still undecided at this time.
    pub deadline_at: Millis,
    /// The decision. It never changes once set.
    pub decision: Option<Decision>,
    /// Set, with the reason, when a branch fails. The transaction can then only roll back.
    pub rollback_only: Option<String>,
    /// When the last branch was done after the decision.
    pub finished_at: Option<Millis>,
    /// The branches by id. Boxed, because a tree node has room for eleven and most transactions have one or two.
    pub branches: BTreeMap<BranchId, Box<Branch>>,
    /// The next branch's sequence number, starting at 1.
    pub next_sequence: u64,
    /// Its events, oldest first.
    pub timeline: Vec<Event>,
    /// The *tenant*, a group of proxies or databases, that owns it, or empty. Other tenants cannot see the transaction.
    pub tenant: String,
    /// The id of its saga. Snapshots store it in `StoredKinds`.
    #[serde(skip)]
    pub saga: Option<Arc<SagaId>>,
    /// For a large rollback, an index that finds the next branch to undo without a look at all of them. It is derived from the
    /// branches, and not stored.
    #[serde(skip)]
    pub(super) undo_order: CachedUndoOrder,
}

/// The outcome decided for a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// Every branch stays.
    Commit,
    /// Every branch is undone, for this reason.
    Rollback(String),
}

/// One attempt at a local transaction, or a branch of another [`Kind`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Branch {
    /// The resource name; empty for a branch that failed before it was registered.
    pub resource: String,
    /// The random id that tells its database from others with the same name; `None` for a branch from an older log version.
    pub lineage: Option<Lineage>,
    /// The secret that signs its undo record. It is dropped when the branch ends, except after an undo, which a failover may make
    /// necessary again. Snapshots store it in `Sections`.
    #[serde(skip)]
    pub undo_key: Option<UndoKey>,
    /// The session that ran it, for operators. The leader logs that only if the transaction is slow or blocked. Snapshots store
    /// it in `Sections`.
    #[serde(skip)]
    pub origin: Option<Arc<Origin>>,
    /// How it is finished. Snapshots store it in [`super::StoredKinds`].
    #[serde(skip)]
    pub kind: Kind,
    /// Its order in the transaction. Branches are undone newest first.
    pub sequence: u64,
    /// Its status.
    pub status: BranchStatus,
    /// Why it is blocked.
    pub reason: String,
    /// The keys it holds exclusively now.
    pub keys: Keys,
    /// How many keys it registered.
    pub registered_keys: u64,
    /// The keys it holds in shared mode now, such as those of the parent rows that its rows reference.
    pub shared: Keys,
    /// When it was registered.
    pub registered_at: Millis,
}

/// The status of a branch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BranchStatus {
    /// Locally committed, or about to be; to be finished in phase two.
    Registered,
    /// Never committed locally and never will be.
    Failed,
    /// Phase two is done.
    Done,
    /// Its rollback waits for an operator.
    Blocked,
    /// An operator chose to write the before images over the current rows.
    Restoring,
    /// An operator chose to keep the current rows.
    Keeping,
}

impl Branch {
    /// Its exclusive and shared keys.
    pub fn every_key(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter().chain(self.shared.iter())
    }

    /// Whether it holds this key in either mode.
    pub fn needs(&self, key: &Key) -> bool {
        self.keys.has(key) || self.shared.has(key)
    }
}

impl BranchStatus {
    /// The name used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Registered => "registered",
            Self::Failed => "failed",
            Self::Done => "done",
            Self::Blocked => "blocked",
            Self::Restoring => "restoring",
            Self::Keeping => "keeping",
        }
    }

    /// Whether phase two is still outstanding.
    pub fn is_open(self) -> bool {
        match self {
            Self::Registered | Self::Blocked | Self::Restoring | Self::Keeping => true,
            Self::Failed | Self::Done => false,
        }
    }
}

/// An event in a transaction's timeline.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// The time.
    pub at: Millis,
    /// What happened.
    pub kind: EventKind,
    /// The branch concerned, if any.
    pub branch: Option<BranchId>,
    /// For the begin, the id of the owner. Otherwise text for display. It is often empty.
    pub detail: String,
}

/// What can happen to a transaction. `Retry` means that an undo is tried again, `Resolve` that an operator has chosen how a
/// branch ends, and `Acted` that the action of a saga step has succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)] // The names are self-explanatory.
pub enum EventKind {
    Begin,
    Register,
    Failed,
    Commit,
    Rollback,
    BranchDone,
    Blocked,
    Retry,
    Finished,
    Resolve,
    Acted,
}

impl EventKind {
    /// The name used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Begin => "begin",
            Self::Register => "register",
            Self::Failed => "failed",
            Self::Commit => "commit",
            Self::Rollback => "rollback",
            Self::BranchDone => "branch_done",
            Self::Blocked => "blocked",
            Self::Retry => "retry",
            Self::Finished => "finished",
            Self::Resolve => "resolve",
            Self::Acted => "acted",
        }
    }
}

impl Transaction {
    /// One of its branches.
    pub fn branch(&self, id: BranchId) -> Option<&Branch> {
        self.branches.get(&id).map(Box::as_ref)
    }

    /// The id of its [owner](atone_protocol::owners), the process that will decide it. It is stored with the begin, so the
    /// archive of finished transactions keeps it too.
    pub fn owner(&self) -> Option<&str> {
        let begin = self.timeline.first().filter(|event| event.kind == EventKind::Begin)?;
        Some(begin.detail.as_str()).filter(|id| !id.is_empty())
    }

    pub(super) fn set_owner(&mut self, id: String) {
        if let Some(begin) = self.timeline.first_mut() {
            begin.detail = id;
        }
    }

    /// The externally visible status.
    pub fn status(&self) -> TxStatus {
        match (&self.decision, self.finished_at) {
            (None, _) => TxStatus::Active,
            (Some(Decision::Commit), _) => TxStatus::Committed,
            (Some(Decision::Rollback(_)), Some(_)) => TxStatus::RolledBack,
            (Some(Decision::Rollback(_)), None) if self.is_blocked() => TxStatus::Blocked,
            (Some(Decision::Rollback(_)), None) => TxStatus::RollingBack,
        }
    }

    /// The time of the decision, if that was to commit.
    pub fn committed_at(&self) -> Option<Millis> {
        if self.decision != Some(Decision::Commit) {
            return None;
        }
        let event = self.timeline.iter().find(|event| event.kind == EventKind::Commit);
        // A full timeline has no room for the event. A later time then stands in for it: the finish, or else the deadline.
        Some(event.map(|event| event.at).or(self.finished_at).unwrap_or(self.deadline_at))
    }

    /// Whether a branch waits for an operator. Usually that is an undo. Outside a rollback, it is the confirm of a TCC branch, a
    /// commit by Seata's client, or a saga's action. `undo_order` exists only while no branch is blocked, so the branches are
    /// searched only without it.
    pub fn is_blocked(&self) -> bool {
        self.undo_order().is_none() && self.branches.values().any(|b| b.status == BranchStatus::Blocked)
    }

    /// The index that finds the next branch to undo. It exists only for a large rollback in which only ordinary undos are left.
    pub fn undo_order(&self) -> Option<&UndoOrder> {
        self.undo_order.0.as_deref()
    }

    /// Why it was or must be rolled back; empty otherwise.
    pub fn reason(&self) -> &str {
        match &self.decision {
            // It was undecided when the cluster was rebuilt, so its decision may have been lost.
            None if self.is_in_doubt() => super::IN_DOUBT,
            None => self.rollback_only.as_deref().unwrap_or_default(),
            Some(Decision::Commit) => "",
            Some(Decision::Rollback(reason)) => reason,
        }
    }

    /// What an operator must know first: why it is blocked, or else [`Self::reason`].
    pub fn explanation(&self) -> &str {
        let blocked = self.branches.values().find(|b| b.status == BranchStatus::Blocked);
        blocked.map_or_else(|| self.reason(), |branch| &branch.reason)
    }

    /// The branches in status `Registered`, by id.
    pub fn registered(&self) -> impl Iterator<Item = (BranchId, &Branch)> {
        self.branches
            .iter()
            .filter(|(_, b)| b.status == BranchStatus::Registered)
            .map(|(id, b)| (*id, b.as_ref()))
    }

    /// Adds an event to the timeline, unless that is full.
    pub(super) fn record_event(
        &mut self,
        at: Millis,
        kind: EventKind,
        branch: Option<BranchId>,
        detail: &str,
    ) {
        if self.timeline.len() < MAX_EVENTS {
            self.timeline.push(Event { at, kind, branch, detail: detail.to_owned() });
        }
    }
}

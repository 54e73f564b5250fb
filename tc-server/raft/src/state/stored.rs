//! The snapshot formats of the state, current and old. The lock table is rebuilt from the branches.

use super::losses::Restores;
use super::retention::Retention;
use super::{Branch, BranchStatus, Decision, Event, Key, Keys, Locks, Millis, State, Totals, Transaction};
use atone_protocol::activity::Origin;
use atone_protocol::{BranchId, LockKey, UndoKey, Xid};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What version 5 stores after the fields of version 4.
#[derive(Serialize, Deserialize)]
pub struct Additions {
    format: u8,
    undo_keys: Vec<(Xid, BranchId, UndoKey)>,
}

/// What version 5 stores after the [`Additions`], unless it is empty.
pub type LoggedOrigins = Vec<(Xid, BranchId, Arc<Origin>)>;

/// What version 8 stores last, unless it is empty.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub struct AdditionsV8 {
    retention: Retention,
    restores: Restores,
    creators: BTreeMap<Xid, String>,
}

impl State {
    /// The last section of version 8. `None` if it is empty.
    pub fn additions_v8(&self) -> Option<AdditionsV8> {
        let additions = AdditionsV8 {
            retention: self.retention.clone(),
            restores: self.restores.clone(),
            creators: self.creators.clone(),
        };
        (additions != AdditionsV8::default()).then_some(additions)
    }

    /// Completes a state that was read from a snapshot.
    pub fn add_v8(&mut self, additions: AdditionsV8) {
        self.retention = additions.retention;
        self.restores = additions.restores;
        self.creators = additions.creators;
    }

    /// The origins of branches.
    pub fn origins(&self) -> LoggedOrigins {
        let origins = self.transactions.iter().flat_map(|(xid, tx)| {
            tx.branches.iter().filter_map(|(id, branch)| Some((*xid, *id, branch.origin.clone()?)))
        });
        origins.collect()
    }

    /// The additions of version 5. None until the cluster has been upgraded to it.
    pub fn additions(&self) -> Option<Additions> {
        let keys = self.transactions.iter().flat_map(|(xid, tx)| {
            tx.branches.iter().filter_map(|(id, branch)| Some((*xid, *id, branch.undo_key?)))
        });
        self.is_upgraded().then(|| Additions { format: self.format, undo_keys: keys.collect() })
    }

    /// Completes a state that was read from the fields of version 4.
    pub fn add(&mut self, additions: Additions, origins: LoggedOrigins) {
        self.format = additions.format;
        for (xid, id, key) in additions.undo_keys {
            if let Some(branch) = self.branch_mut(xid, id) {
                branch.undo_key = Some(key);
            }
        }
        for (xid, id, origin) in origins {
            if let Some(branch) = self.branch_mut(xid, id) {
                branch.origin = Some(origin);
            }
        }
    }

    pub(super) fn branch_mut(&mut self, xid: Xid, id: BranchId) -> Option<&mut Branch> {
        self.transactions.get_mut(&xid).map(Arc::make_mut)?.branches.get_mut(&id).map(Box::as_mut)
    }
}

/// Version 4: the serialized fields of [`State`].
#[derive(Deserialize)]
pub(super) struct StateV4 {
    clock: Millis,
    transactions: BTreeMap<Xid, Arc<Transaction>>,
    totals: Totals,
    deadlines: BTreeSet<(Millis, Xid)>,
    expiries: BTreeSet<(Millis, Xid)>,
    /// postcard encodes a map as its pairs.
    outcomes: Vec<(Xid, bool)>,
    unfinished: BTreeSet<Xid>,
    forgotten: Millis,
    nodes: u64,
}

impl From<StateV4> for State {
    fn from(stored: StateV4) -> Self {
        let StateV4 {
            clock,
            mut transactions,
            totals,
            deadlines,
            expiries,
            outcomes,
            unfinished,
            forgotten,
            nodes,
        } = stored;
        let mut locks = Locks::default();
        for (xid, tx) in &mut transactions {
            if tx.branches.values().all(|branch| branch.every_key().next().is_none()) {
                continue;
            }
            for branch in Arc::make_mut(tx).branches.values_mut() {
                locks.take(&branch.resource, &mut branch.keys, false, *xid);
                locks.take(&branch.resource, &mut branch.shared, true, *xid);
            }
        }
        Self {
            format: 0,
            clock,
            transactions,
            locks,
            totals,
            deadlines,
            expiries,
            outcomes: outcomes.into(),
            unfinished,
            forgotten,
            nodes,
            sagas: BTreeMap::new(),
            enlistments: BTreeMap::new(),
            topology: super::Topology::default(),
            callback_data: super::CallbackData::default(),
            failed_writes: BTreeMap::new(),
            losses: super::Losses::default(),
            view_leases: super::ViewLeases::default(),
            dependencies: BTreeMap::new(),
            firm_dependencies: BTreeMap::new(),
            retention: Retention::default(),
            restores: Restores::default(),
            creators: BTreeMap::new(),
        }
    }
}

/// Version 3, without tenants.
#[derive(Deserialize)]
pub struct StateV3 {
    clock: Millis,
    transactions: BTreeMap<Xid, TransactionOf<Branch>>,
    totals: Totals,
    deadlines: BTreeSet<(Millis, Xid)>,
    expiries: BTreeSet<(Millis, Xid)>,
    unfinished: BTreeSet<Xid>,
    forgotten: Millis,
}

impl From<StateV3> for State {
    fn from(stored: StateV3) -> Self {
        let transaction = |(xid, old): (Xid, TransactionOf<Branch>)| (xid, old.with(|_, branch| branch));
        StateV4 {
            clock: stored.clock,
            transactions: stored.transactions.into_iter().map(transaction).collect(),
            totals: stored.totals,
            deadlines: stored.deadlines,
            expiries: stored.expiries,
            outcomes: Vec::new(),
            unfinished: stored.unfinished,
            forgotten: stored.forgotten,
            nodes: 0,
        }
        .into()
    }
}

/// Version 2, without the lineage of branches.
#[derive(Deserialize)]
pub struct StateV2 {
    clock: Millis,
    transactions: BTreeMap<Xid, TransactionOf<BranchV2>>,
    totals: Totals,
    deadlines: BTreeSet<(Millis, Xid)>,
    expiries: BTreeSet<(Millis, Xid)>,
    unfinished: BTreeSet<Xid>,
    forgotten: Millis,
}

/// The fields of a transaction that versions 1 to 3 share.
#[derive(Deserialize)]
struct TransactionOf<B> {
    name: String,
    begun_at: Millis,
    deadline_at: Millis,
    decision: Option<Decision>,
    rollback_only: Option<String>,
    finished_at: Option<Millis>,
    branches: BTreeMap<BranchId, B>,
    next_sequence: u64,
    timeline: Vec<Event>,
}

impl<B> TransactionOf<B> {
    fn with(self, branch: impl Fn(BranchId, B) -> Branch) -> Arc<Transaction> {
        Arc::new(Transaction {
            name: self.name,
            begun_at: self.begun_at,
            deadline_at: self.deadline_at,
            decision: self.decision,
            rollback_only: self.rollback_only,
            finished_at: self.finished_at,
            branches: self.branches.into_iter().map(|(id, old)| (id, Box::new(branch(id, old)))).collect(),
            next_sequence: self.next_sequence,
            timeline: self.timeline,
            tenant: String::new(),
            saga: None,
        })
    }
}

#[derive(Deserialize)]
struct BranchV2 {
    resource: String,
    sequence: u64,
    status: BranchStatus,
    reason: String,
    keys: Keys,
    registered_keys: u64,
    shared: Keys,
    registered_at: Millis,
}

impl From<BranchV2> for Branch {
    fn from(old: BranchV2) -> Self {
        Self {
            resource: old.resource,
            lineage: None,
            undo_key: None,
            origin: None,
            kind: super::Kind::At,
            sequence: old.sequence,
            status: old.status,
            reason: old.reason,
            keys: old.keys,
            registered_keys: old.registered_keys,
            shared: old.shared,
            registered_at: old.registered_at,
        }
    }
}

impl From<StateV2> for State {
    fn from(stored: StateV2) -> Self {
        let transaction = |(xid, old): (Xid, TransactionOf<BranchV2>)| (xid, old.with(|_, b| b.into()));
        StateV4 {
            clock: stored.clock,
            transactions: stored.transactions.into_iter().map(transaction).collect(),
            totals: stored.totals,
            deadlines: stored.deadlines,
            expiries: stored.expiries,
            outcomes: Vec::new(),
            unfinished: stored.unfinished,
            forgotten: stored.forgotten,
            nodes: 0,
        }
        .into()
    }
}

/// Version 1.
#[derive(Deserialize)]
pub struct StateV1 {
    clock: Millis,
    transactions: BTreeMap<Xid, TransactionOf<BranchV1>>,
    /// The lock table: `resource → key → (xid, branch, since)`.
    locks: LocksV1,
    totals: Totals,
    deadlines: BTreeSet<(Millis, Xid)>,
    expiries: BTreeSet<(Millis, Xid)>,
    unfinished: BTreeSet<Xid>,
    forgotten: Millis,
}

#[derive(Deserialize)]
struct LocksV1 {
    resources: BTreeMap<String, BTreeMap<LockKey, (Xid, BranchId, Millis)>>,
}

#[derive(Deserialize)]
struct BranchV1 {
    resource: String,
    sequence: u64,
    status: BranchStatus,
    reason: String,
    keys: Vec<LockKey>,
    registered_keys: u64,
}

impl From<StateV1> for State {
    fn from(stored: StateV1) -> Self {
        let held = stored.locks.resources.into_values().flat_map(BTreeMap::into_values);
        let mut since: BTreeMap<(Xid, BranchId), Millis> = BTreeMap::new();
        for (xid, branch, at) in held {
            let first = since.entry((xid, branch)).or_insert(at);
            *first = at.min(*first);
        }
        let branch = |xid: Xid, id: BranchId, begun_at: Millis, old: BranchV1| Branch {
            resource: old.resource,
            lineage: None,
            undo_key: None,
            origin: None,
            kind: super::Kind::At,
            sequence: old.sequence,
            status: old.status,
            reason: old.reason,
            keys: Keys::new(old.keys.into_iter().map(Key::from).collect()),
            registered_keys: old.registered_keys,
            shared: Keys::default(),
            registered_at: since.get(&(xid, id)).copied().unwrap_or(begun_at),
        };
        let transaction = |(xid, old): (Xid, TransactionOf<BranchV1>)| {
            let begun_at = old.begun_at;
            (xid, old.with(|id, old| branch(xid, id, begun_at, old)))
        };
        StateV4 {
            clock: stored.clock,
            transactions: stored.transactions.into_iter().map(transaction).collect(),
            totals: stored.totals,
            deadlines: stored.deadlines,
            expiries: stored.expiries,
            outcomes: Vec::new(),
            unfinished: stored.unfinished,
            forgotten: stored.forgotten,
            nodes: 0,
        }
        .into()
    }
}

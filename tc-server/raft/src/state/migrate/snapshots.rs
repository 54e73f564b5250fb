//! Decodes the state in a snapshot of any version.
//!
//! | version | layout |
//! |---|---|
//! | 1 to 3 | [`StateV1`] to [`StateV3`] |
//! | 4 | [`Core`] alone |
//! | 5 to 9 | [`Core`], and then the [`Sections`] that its version has. A writer may leave out the empty ones at the end. |
//!
//! The *core* has the transactions, deadlines and totals. Each *section* holds data that a later version has added. Sections are
//! only ever appended, so an older snapshot simply ends earlier. The old types below have the field names of `Core`,
//! `Transaction` and `Branch`, which document them. A conversion leaves each field empty that its version lacks.

use crate::state::stored::{Core, Sections};
use crate::state::{
    Branch, BranchStatus, Decision, Event, Key, Keys, Kind, Millis, State, Totals, Transaction,
};
use atone_protocol::{BranchId, LockKey, Xid};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Whether the checksum of a snapshot includes its version byte.
pub(crate) fn checksum_covers_version(version: u8) -> bool {
    version >= 3
}

impl State {
    /// Decodes the state of a snapshot with this version.
    pub(crate) fn decode(version: u8, mut bytes: &[u8]) -> Result<Self, postcard::Error> {
        let rest = &mut bytes;
        let core: Core = match version {
            1 => take::<StateV1>(rest)?.into(),
            2 => take::<StateV2>(rest)?.into(),
            3 => take::<StateV3>(rest)?.into(),
            _ => take(rest)?,
        };
        let sections = Sections {
            format: take_or_default(rest)?,
            undo_keys: take_or_default(rest)?,
            origins: take_or_default(rest)?,
            kinds: take_or_default(rest)?,
            enlistments: take_or_default(rest)?,
            topology: take_or_default(rest)?,
            callback_data: take_or_default(rest)?,
            failed_writes: take_or_default(rest)?,
            losses: take_or_default(rest)?,
            view_leases: take_or_default(rest)?,
            releases: take_or_default(rest)?,
            dependencies: take_or_default(rest)?,
            retention: take_or_default(rest)?,
            restores: take_or_default(rest)?,
            creators: take_or_default(rest)?,
            firm_dependencies: take_or_default(rest)?,
        };
        Ok(Self::from_stored(core, sections))
    }
}

/// Decodes one value from the start of `rest`, and advances `rest` past it.
fn take<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<T, postcard::Error> {
    let (value, after) = postcard::take_from_bytes(rest)?;
    *rest = after;
    Ok(value)
}

/// Decodes the next section. One that the snapshot lacks is empty.
fn take_or_default<T: Default + DeserializeOwned>(rest: &mut &[u8]) -> Result<T, postcard::Error> {
    if rest.is_empty() { Ok(T::default()) } else { take(rest) }
}

/// Version 3. Its transactions have no *tenant*, the group of proxies or databases that alone can see a transaction.
#[derive(Deserialize)]
struct StateV3 {
    clock: Millis,
    transactions: BTreeMap<Xid, TransactionOf<Branch>>,
    totals: Totals,
    deadlines: BTreeSet<(Millis, Xid)>,
    expiries: BTreeSet<(Millis, Xid)>,
    unfinished: BTreeSet<Xid>,
    forgotten: Millis,
}

impl From<StateV3> for Core {
    fn from(stored: StateV3) -> Self {
        let transaction = |(xid, old): (Xid, TransactionOf<Branch>)| (xid, old.with(|_, branch| branch));
        Self {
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
    }
}

/// Version 2. Its branches have no *lineage*, the random id that tells databases with one name apart.
#[derive(Deserialize)]
struct StateV2 {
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
    /// Converts the transaction to today's form, and each branch with this function.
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
            undo_order: Default::default(),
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
            kind: Kind::At,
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

impl From<StateV2> for Core {
    fn from(stored: StateV2) -> Self {
        let transaction = |(xid, old): (Xid, TransactionOf<BranchV2>)| (xid, old.with(|_, b| b.into()));
        Self {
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
    }
}

/// Version 1. It stores the lock table too, and its branches have no shared keys and no registration time.
#[derive(Deserialize)]
struct StateV1 {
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

impl From<StateV1> for Core {
    fn from(stored: StateV1) -> Self {
        // Version 1 stored a time with each lock, not with the branch. A branch gets that of its oldest lock.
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
            kind: Kind::At,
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
        Self {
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
    }
}

//! Converts between the coordinator's replicated `State` and the form in which a Raft snapshot stores it: its [`Core`], and then
//! its [`Sections`]. The lock table is rebuilt from the branches.
//!
//! Both are stored with postcard, which writes no field names, so the order of their fields must not change. [`super::migrate`]
//! decodes them.
//!
//! A *format* is a numbered version of what the nodes store. The core is the state as format 4 has stored it. Each later feature
//! has appended a section, which is why some fields of a branch are stored apart from it.
//!
//! This file only moves the fields, and does not depend on their meaning. A field without a comment is documented on the field of
//! the same name in `State`.

use super::callbacks::{CallbackData, StoredKinds};
use super::locks::Mode;
use super::losses::Restores;
use super::retention::Retention;
use super::{
    AllDependencies, Branch, Enlistments, FailedWrites, FirmDependencies, Locks, Losses, Millis,
    ReleaseCounts, State, Topology, Totals, Transaction, ViewLeases,
};
use atone_protocol::activity::Origin;
use atone_protocol::{BranchId, UndoKey, Xid};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The fields that [`State`] serializes itself.
#[derive(Deserialize)]
pub(super) struct Core {
    pub clock: Millis,
    pub transactions: BTreeMap<Xid, Arc<Transaction>>,
    pub totals: Totals,
    pub deadlines: BTreeSet<(Millis, Xid)>,
    pub expiries: BTreeSet<(Millis, Xid)>,
    /// postcard encodes a map as its pairs.
    pub outcomes: Vec<(Xid, bool)>,
    pub unfinished: BTreeSet<Xid>,
    pub forgotten: Millis,
    pub nodes: u64,
}

/// The other fields of the state, and those that a [`Branch`] or a [`Transaction`] does not serialize. A new format appends its own.
#[derive(Serialize)]
pub(super) struct Sections<'s> {
    pub format: u8,
    /// The secrets that sign the branches' undo records.
    pub undo_keys: Vec<(Xid, BranchId, UndoKey)>,
    /// The sessions that ran the branches of slow or blocked transactions.
    pub origins: Vec<(Xid, BranchId, Arc<Origin>)>,
    /// The kinds of the branches that are not a proxy's ordinary ones with an undo record, such as XA branches. It also has the
    /// ids of sagas, which are series of calls to services.
    pub kinds: StoredKinds,
    pub enlistments: Cow<'s, Enlistments>,
    pub topology: Cow<'s, Topology>,
    pub callback_data: Cow<'s, CallbackData>,
    pub failed_writes: Cow<'s, FailedWrites>,
    pub losses: Cow<'s, Losses>,
    pub view_leases: Cow<'s, ViewLeases>,
    /// How many branches have released their locks, by resource. This part of the lock table cannot be rebuilt.
    pub releases: Cow<'s, ReleaseCounts>,
    pub dependencies: Cow<'s, AllDependencies>,
    pub retention: Cow<'s, Retention>,
    pub restores: Cow<'s, Restores>,
    pub creators: Cow<'s, BTreeMap<Xid, String>>,
    pub firm_dependencies: Cow<'s, BTreeMap<Xid, FirmDependencies>>,
}

impl State {
    /// All that a snapshot stores of the state.
    pub(crate) fn stored(&self) -> impl Serialize {
        let mut undo_keys = Vec::new();
        let mut origins = Vec::new();
        for (xid, tx) in &self.transactions {
            for (id, branch) in &tx.branches {
                undo_keys.extend(branch.undo_key.map(|key| (*xid, *id, key)));
                origins.extend(branch.origin.clone().map(|origin| (*xid, *id, origin)));
            }
        }
        let sections = Sections {
            format: self.format,
            undo_keys,
            origins,
            kinds: self.kinds(),
            enlistments: Cow::Borrowed(&self.enlistments),
            topology: Cow::Borrowed(&self.topology),
            callback_data: Cow::Borrowed(&self.callback_data),
            failed_writes: Cow::Borrowed(&self.failed_writes),
            losses: Cow::Borrowed(&self.losses),
            view_leases: Cow::Borrowed(&self.view_leases),
            releases: Cow::Borrowed(&self.locks.releases),
            dependencies: Cow::Borrowed(&self.dependencies),
            retention: Cow::Borrowed(&self.retention),
            restores: Cow::Borrowed(&self.restores),
            creators: Cow::Borrowed(&self.creators),
            firm_dependencies: Cow::Borrowed(&self.firm_dependencies),
        };
        (self, sections)
    }

    /// The state that a snapshot has stored.
    pub(super) fn from_stored(mut core: Core, sections: Sections<'_>) -> Self {
        let mut locks = rebuild_locks(&mut core.transactions);
        locks.releases = sections.releases.into_owned();
        let mut state = Self {
            format: sections.format,
            clock: core.clock,
            transactions: core.transactions,
            locks,
            totals: core.totals,
            deadlines: core.deadlines,
            expiries: core.expiries,
            outcomes: core.outcomes.into(),
            unfinished: core.unfinished,
            forgotten: core.forgotten,
            nodes: core.nodes,
            sagas: BTreeMap::new(),
            enlistments: sections.enlistments.into_owned(),
            topology: sections.topology.into_owned(),
            callback_data: sections.callback_data.into_owned(),
            failed_writes: sections.failed_writes.into_owned(),
            losses: sections.losses.into_owned(),
            view_leases: sections.view_leases.into_owned(),
            dependencies: sections.dependencies.into_owned(),
            retention: sections.retention.into_owned(),
            restores: sections.restores.into_owned(),
            creators: sections.creators.into_owned(),
            firm_dependencies: sections.firm_dependencies.into_owned(),
        };

        // Put back the fields that are stored apart from their branches. `add_kinds` also fills `sagas`.
        for (xid, id, key) in sections.undo_keys {
            if let Some(branch) = state.branch_mut(xid, id) {
                branch.undo_key = Some(key);
            }
        }
        for (xid, id, origin) in sections.origins {
            if let Some(branch) = state.branch_mut(xid, id) {
                branch.origin = Some(origin);
            }
        }
        state.add_kinds(sections.kinds);
        state
    }

    /// A branch, to change it. Its transaction is copied first if a snapshot shares it.
    pub(super) fn branch_mut(&mut self, xid: Xid, id: BranchId) -> Option<&mut Branch> {
        self.transactions.get_mut(&xid).map(Arc::make_mut)?.branches.get_mut(&id).map(Box::as_mut)
    }
}

/// Builds the lock table from the keys of all branches.
fn rebuild_locks(transactions: &mut BTreeMap<Xid, Arc<Transaction>>) -> Locks {
    let mut locks = Locks::default();
    for (xid, tx) in transactions {
        if tx.branches.values().all(|branch| branch.every_key().next().is_none()) {
            continue;
        }
        for branch in Arc::make_mut(tx).branches.values_mut() {
            locks.take(&branch.resource, &mut branch.keys, Mode::Exclusive, *xid);
            locks.take(&branch.resource, &mut branch.shared, Mode::Shared, *xid);
        }
    }
    locks
}

//! Branches without an undo record of Atone: TCC branches, saga steps, messages, XA branches and Seata branches.
//!
//! A *TCC* branch (try, confirm, cancel) is finished by a call to a service. A *saga* is a list of steps, each with an *action*
//! and usually a *compensation* that reverses it. A *target* is such a service, named in the coordinator's configuration. An *AT*
//! branch is the ordinary kind: a local transaction with an undo record.
//!
//! *Messages* are those that an application publishes within the transaction. They wait in the *outbox*, a table in its database,
//! and are delivered only after a commit. *Seata* is another coordinator, whose client library can use Atone instead. Such a
//! client runs and finishes its own branches. Their `SeataMode` says how: by the client's own undo log (AT), by TCC or by XA.
//!
//! A *callback* is the pair of calls of a TCC branch or a saga step. The state makes no call itself. `Transaction::steps` lists
//! the calls that are due, and the leader makes them and logs their results. So a new leader goes on where the last stopped.
//!
//! Here a branch is *open* until it has failed or its phase two is done. The leader's `open_branches.rs` uses the word for
//! another thing, a local transaction that is still running. An open branch has the status `Registered` while it waits for the
//! leader, and `Blocked` while it waits for an operator. A *rollback-only* transaction is undecided, but can no longer commit.

use super::apply::invalid;
use super::phase_one::Database;
use super::saga_ids::EndedSagas;
use super::{
    Branch, BranchStatus, Decision, Effects, EventKind, MAX_SAGA_TIMEOUT_MS, Reply, SeataBranch, SeataMode,
    State, Transaction,
};
use atone_protocol::planted::{Bug, planted};
use atone_protocol::targets::{Headers, MAX_PAYLOAD, Operation};
use atone_protocol::{BranchId, Lineage, TxStatus, Xid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most bytes of payload in one transaction. They are in memory on every node until their branch is done.
const MAX_PAYLOADS: usize = 16 * MAX_PAYLOAD;
pub(super) const PAYLOADS_EXCEEDED: &str =
    "the payloads of the global transaction exceed the limit of 16 MiB";

/// How a branch is finished. Stored with postcard, so the order of the variants must not change.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub enum Kind {
    /// A local transaction with an undo record.
    #[default]
    At,
    /// The leader calls confirm or cancel.
    Tcc(Box<Callback>),
    /// The leader calls the action, and on rollback the compensation.
    Saga {
        /// The calls.
        callback: Box<Callback>,
        /// The action has succeeded.
        acted: bool,
    },
    /// A proxy releases or discards the transaction's rows in the database's outbox.
    Messages,
    /// A prepared local transaction, which a proxy commits or rolls back.
    Xa,
    /// A client of Seata commits it or rolls it back.
    Seata(Box<SeataBranch>),
}

/// The two calls of a branch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Callback {
    /// The target's name.
    pub target: String,
    /// The path of the confirm or the action.
    pub forward: String,
    /// The path of the cancel or the compensation. Empty if a step has nothing to compensate.
    pub backward: String,
    /// The body of both. It is dropped when the branch is done.
    pub payload: Arc<str>,
}

/// The id that a client gave its saga.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SagaId {
    /// Unique within a tenant, which is a group of clients that sees only its own transactions.
    pub id: String,
    /// A hash of the steps, which tells a repeated request from a reused id.
    pub digest: [u8; 16],
}

/// A saga to begin.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewSaga {
    /// The transaction.
    pub xid: Xid,
    /// A label for operators.
    pub name: String,
    /// How long its actions may take.
    pub timeout_ms: u64,
    /// The tenant that owns it.
    pub tenant: String,
    /// The client's id for it.
    pub id: Option<SagaId>,
    /// The steps, in order.
    pub steps: Vec<Callback>,
}

/// What sagas and TCC branches need besides their transactions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct CallbackData {
    /// The HTTP headers that clients have given for the calls of unfinished transactions: by TCC branch, and under `None` for all
    /// steps of a saga.
    pub(super) headers: BTreeMap<Xid, BTreeMap<Option<BranchId>, Arc<Headers>>>,
    /// The ids and outcomes of sagas that are no longer retained in full, so that a repeated request still finds them.
    pub(super) ended_sagas: EndedSagas,
}

/// What the leader does next for a transaction's callbacks. This is one task of the leader, and not a step of a saga.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Calls the target of a branch.
    Call(BranchId, Operation),
    /// Commits a saga whose actions have all succeeded.
    Commit,
    /// Has a client of Seata finish its branch.
    Seata(BranchId),
}

impl Kind {
    /// The name used in JSON.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::At => "at",
            Self::Tcc(_) => "tcc",
            Self::Saga { .. } => "saga",
            Self::Messages => "messages",
            Self::Xa => "xa",
            Self::Seata(branch) => match branch.mode {
                SeataMode::At => "seata_at",
                SeataMode::Tcc => "seata_tcc",
                SeataMode::Xa => "seata_xa",
            },
        }
    }

    /// The calls, if the leader finishes the branch itself.
    pub fn callback(&self) -> Option<&Callback> {
        match self {
            Self::Tcc(callback) | Self::Saga { callback, .. } => Some(callback),
            Self::At | Self::Messages | Self::Xa | Self::Seata(_) => None,
        }
    }

    /// The size of its payload.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Tcc(callback) | Self::Saga { callback, .. } => callback.payload.len(),
            Self::Seata(branch) => branch.data.len(),
            Self::At | Self::Messages | Self::Xa => 0,
        }
    }

    /// Frees the payload of a branch that needs no further call.
    pub(super) fn drop_payload(&mut self) {
        match self {
            Self::Tcc(callback) | Self::Saga { callback, .. } => callback.payload = Arc::default(),
            Self::Seata(branch) => branch.data = Arc::default(),
            Self::At | Self::Messages | Self::Xa => {}
        }
    }

    /// Whether this is a saga step whose action has not succeeded yet.
    pub(super) fn needs_action(&self) -> bool {
        matches!(self, Self::Saga { acted: false, .. })
    }
}

impl Transaction {
    /// Whether a payload of this many bytes stays within the transaction's limit.
    pub(super) fn has_room_for(&self, payload: usize) -> bool {
        self.branches.values().map(|b| b.kind.bytes()).sum::<usize>() + payload <= MAX_PAYLOADS
    }

    /// The steps of its saga, in order. Their ids count up from 1.
    pub(super) fn saga_steps(&self) -> impl DoubleEndedIterator<Item = (BranchId, &Branch)> {
        self.branches
            .iter()
            .filter(|(_, b)| matches!(b.kind, Kind::Saga { .. }))
            .map(|(id, b)| (*id, b.as_ref()))
    }

    /// What the leader must do now. TCC branches are independent of each other, and saga steps run one at a time. `seata_steps`
    /// gives a `Step::Seata` for each Seata branch whose turn it is, in the order that Seata itself would use.
    pub fn steps(&self) -> Vec<Step> {
        let tcc = |operation| {
            let branches = self.registered().filter(|(_, b)| matches!(b.kind, Kind::Tcc(_)));
            branches.map(move |(id, _)| Step::Call(id, operation))
        };
        match self.decision {
            // Its decision may have been lost when the cluster was rebuilt, so nothing happens until an operator decides.
            None if self.is_in_doubt() => Vec::new(),
            // `undo_order` is an index that finds the next undo in a rollback of many branches. It exists only while all open
            // branches are AT branches, which proxies undo. So there is nothing to call, and the branches need not be searched.
            Some(_) if self.undo_order().is_some() => Vec::new(),
            // Before the decision, only a saga has work: the action of its first step that has not succeeded.
            None => match self.saga_steps().find(|(_, b)| b.kind.needs_action()) {
                Some((_, step)) if step.status == BranchStatus::Blocked => Vec::new(),
                Some((id, _)) if self.rollback_only.is_none() => vec![Step::Call(id, Operation::Action)],
                // All actions have succeeded, or the saga is rollback-only. Both get a `Commit`, which rolls a rollback-only saga
                // back. A transaction without saga steps gets no `Commit`.
                _ if self.saga_steps().next().is_some() => vec![Step::Commit],
                _ => Vec::new(),
            },
            Some(Decision::Commit) => tcc(Operation::Confirm).chain(self.seata_steps()).collect(),
            Some(Decision::Rollback(_)) => {
                // Compensations run newest first. A blocked one holds up those of the earlier steps.
                let newest = self.saga_steps().rfind(|(_, b)| b.status.is_open());
                let newest = newest.filter(|(_, b)| b.status == BranchStatus::Registered);
                tcc(Operation::Cancel)
                    .chain(self.seata_steps())
                    .chain(newest.map(|(id, _)| Step::Call(id, Operation::Compensate)))
                    .collect()
            }
        }
    }

    /// Finishes the saga steps that need no call after the decision. On rollback, the first step without a successful action is
    /// still compensated, because its action may have run. Of three steps of which only the first has succeeded, the third is
    /// finished here, and the other two stay open for their compensations.
    pub(super) fn close_steps(&mut self) {
        // `started` says whether the step's action may have been called, which is so once the step before it has succeeded.
        let mut started = true;
        let committed = self.decision == Some(Decision::Commit);
        for branch in self.branches.values_mut() {
            let Kind::Saga { acted, callback } = &branch.kind else { continue };
            let acted = *acted;
            let reversible = !callback.backward.is_empty();

            // No call is due after a commit, for a step that never started, or for one without a compensation. `planted` is a
            // deliberate bug for tests, and false in a release build.
            if committed || !started || !reversible || planted(Bug::FailedStepStays) && !acted {
                branch.status = if acted { BranchStatus::Done } else { BranchStatus::Failed };
                branch.kind.drop_payload();
            }
            started = acted;
        }
    }
}

impl State {
    /// The saga with this id, and the hash of its steps.
    pub fn saga(&self, tenant: &str, id: &str) -> Option<(Xid, [u8; 16])> {
        match self.sagas.get(&(tenant.to_owned(), id.to_owned())) {
            Some(xid) => Some((*xid, self.transaction(*xid)?.saga.as_deref()?.digest)),
            None => self.callback_data.ended_sagas.find(tenant, id).map(|ended| (ended.xid, ended.digest)),
        }
    }

    /// The outcome of a saga of which only the id is retained.
    pub fn saga_outcome(&self, tenant: &str, id: &str) -> Option<TxStatus> {
        let ended = self.callback_data.ended_sagas.find(tenant, id)?;
        Some(if ended.committed { TxStatus::Committed } else { TxStatus::RolledBack })
    }

    /// Moves the id of a finished saga from `sagas`, the index of those that are retained in full, to the compact list of ended
    /// ones.
    pub(super) fn forget_saga(&mut self, xid: Xid, tx: &Transaction) {
        let Some(saga) = &tx.saga else { return };
        self.sagas.remove(&(tx.tenant.clone(), saga.id.clone()));
        self.callback_data.ended_sagas.insert(xid, tx);
    }

    /// The HTTP headers that a client gave for the calls of a branch.
    pub fn headers(&self, xid: Xid, branch: BranchId) -> Option<&Headers> {
        let is_tcc = matches!(self.transaction(xid)?.branch(branch)?.kind, Kind::Tcc(_));
        Some(self.callback_data.headers.get(&xid)?.get(&is_tcc.then_some(branch))?)
    }

    /// Registers a TCC branch, and keeps the headers for its calls.
    pub(super) fn add_tcc(&mut self, xid: Xid, id: BranchId, callback: Callback, headers: Headers) -> Reply {
        let reply = self.add_branch(xid, id, callback.resource(), None, Kind::Tcc(Box::new(callback)));
        if let Reply::Registered(_) = reply {
            self.callback_data.headers.entry(xid).or_default().entry(Some(id)).or_insert(Arc::new(headers));
        }
        reply
    }

    /// Registers a branch of this kind, without locks. A `Lineage` is the random id that tells databases with one name apart.
    pub(super) fn add_branch(
        &mut self,
        xid: Xid,
        id: BranchId,
        resource: String,
        lineage: Option<Lineage>,
        kind: Kind,
    ) -> Reply {
        let Some(tx) = self.transactions.get(&xid) else { return self.ended(xid) };
        match tx.branches.get(&id) {
            // A repeated request must describe the same branch. After the decision its payload may be dropped, so it is not
            // compared.
            Some(known) if known.kind != kind && tx.decision.is_none() => {
                return invalid("another branch has this id");
            }
            None if !tx.has_room_for(kind.bytes()) => return invalid(PAYLOADS_EXCEEDED),
            Some(_) | None => {}
        }

        // `register` makes an AT branch, so the kind is set afterwards. The branch has no exclusive or shared locks.
        let database = Database { resource, lineage, undo_key: None };
        let reply = self.register(xid, id, database, Vec::new(), Vec::new());
        if let (Reply::Registered(_), Some(branch)) = (&reply, self.branch_mut(xid, id)) {
            branch.kind = kind;
        }
        reply
    }

    /// Begins a saga with all its steps. Nothing is done if its xid or its id is taken, as by a repeated request.
    pub(super) fn begin_saga(
        &mut self,
        NewSaga { xid, name, timeout_ms, tenant, id, steps }: NewSaga,
        headers: Option<Headers>,
        effects: &mut Effects,
    ) -> Reply {
        let key = id.as_ref().map(|saga| (tenant.clone(), saga.id.clone()));
        if self.transactions.contains_key(&xid)
            || key.as_ref().is_some_and(|(tenant, id)| self.saga(tenant, id).is_some())
        {
            return Reply::Done;
        }
        let reply = self.begin(xid, name, timeout_ms, tenant);
        let Some(tx) = self.transactions.get_mut(&xid) else { return reply };
        Arc::make_mut(tx).saga = id.map(Arc::new);
        if let Some(key) = key {
            self.sagas.insert(key, xid);
        }
        for (number, callback) in (1..).zip(steps) {
            let resource = callback.resource();
            let kind = Kind::Saga { callback: Box::new(callback), acted: false };

            // The reply is not needed. Before it proposed the saga, the leader checked the number of steps and their payloads
            // against limits below those of `add_branch`.
            self.add_branch(xid, BranchId::new(number), resource, None, kind);
        }

        // `begin` has capped the timeout at that of an ordinary transaction, but a saga may take longer.
        self.extend_deadline(xid, timeout_ms.clamp(1, MAX_SAGA_TIMEOUT_MS));
        if let Some(headers) = headers {
            self.callback_data.headers.insert(xid, BTreeMap::from([(None, Arc::new(headers))]));
        }

        // Tell the leader, so that it calls the first action.
        effects.moved.push(xid);
        reply
    }

    /// Records that the action of a saga step has succeeded, which also unblocks the step.
    pub(super) fn acted(&mut self, xid: Xid, id: BranchId, effects: &mut Effects) -> Reply {
        let undecided = self.transactions.get_mut(&xid).filter(|tx| tx.decision.is_none());
        let Some(tx) = undecided.map(Arc::make_mut) else { return Reply::Done };
        if let Some(Branch { kind: Kind::Saga { acted: acted @ false, .. }, status, reason, .. }) =
            tx.branches.get_mut(&id).map(Box::as_mut)
        {
            *acted = true;
            if *status == BranchStatus::Blocked {
                *status = BranchStatus::Registered;
                *reason = String::new();
            }
            tx.record_event(self.clock, EventKind::Acted, Some(id), "");
            effects.moved.push(xid);
        }
        Reply::Done
    }

    /// The branch kinds and saga ids for a snapshot, because the serialized form of a transaction leaves them out.
    pub(super) fn kinds(&self) -> StoredKinds {
        let mut stored = StoredKinds::default();
        for (xid, tx) in &self.transactions {
            let others = tx.branches.iter().filter(|(_, branch)| branch.kind != Kind::At);
            stored.branches.extend(others.map(|(id, branch)| (*xid, *id, branch.kind.clone())));
            stored.sagas.extend(tx.saga.clone().map(|saga| (*xid, saga)));
        }
        stored
    }

    /// Completes a state that was read from a snapshot.
    pub(super) fn add_kinds(&mut self, stored: StoredKinds) {
        for (xid, id, kind) in stored.branches {
            if let Some(branch) = self.branch_mut(xid, id) {
                branch.kind = kind;
            }
        }
        for (xid, saga) in stored.sagas {
            if let Some(tx) = self.transactions.get_mut(&xid) {
                self.sagas.insert((tx.tenant.clone(), saga.id.clone()), xid);
                Arc::make_mut(tx).saga = Some(saga);
            }
        }
    }
}

impl Callback {
    /// What its branch shows in place of a database.
    pub fn resource(&self) -> String {
        format!("target:{}", self.target)
    }
}

/// The kinds of the branches that are not AT, and the ids of sagas.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct StoredKinds {
    branches: Vec<(Xid, BranchId, Kind)>,
    sagas: Vec<(Xid, Arc<SagaId>)>,
}

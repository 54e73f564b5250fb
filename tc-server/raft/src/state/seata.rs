//! Branches that Seata's clients run and finish. These types are stored with postcard, so the order of their fields and
//! variants must not change.
//!
//! Seata is another coordinator of distributed transactions. An application with its client library can use Atone instead,
//! without a proxy. The state keeps its branches and locks, and the leader sends each branch's phase two back to such a client.
//!
//! An *AT* branch is a local transaction with an undo record. A *TCC* (try, confirm, cancel) branch is work that the application
//! has prepared, and that its own methods confirm or cancel. A branch is *open* until it has failed or its phase two is done. Its
//! `sequence` is its place in the order of the transaction's branches.
//!
//! The state *retains* a finished transaction in full for a while, and then only its outcome. `State::ended` replies for a
//! transaction that is not retained in full.

use super::apply::invalid;
use super::callbacks::PAYLOADS_EXCEEDED;
use super::phase_one::Database;
use super::{Branch, BranchStatus, Decision, Kind, Millis, Reply, State, Step, Transaction};
use atone_protocol::{BranchId, LockKey, Xid};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// With this many finished transactions, further commits of Seata's clients are retained only briefly.
const MANY_FINISHED: usize = 5_000;
/// How long such a commit is retained in full.
pub(super) const BRIEF_RETENTION_MS: u64 = 5_000;

/// The branch types that Atone serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeataMode {
    /// The client keeps its own undo log.
    At,
    /// The client calls a confirm or cancel method.
    Tcc,
    /// The client holds a prepared local transaction.
    Xa,
}

/// The connection that registered a branch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SeataClient {
    /// Its application id.
    pub application: String,
    /// Its IP address.
    pub host: String,
    /// The node that it is connected to.
    pub node: u64,
    /// A random id.
    pub connection: u64,
}

/// What phase two needs of a branch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SeataBranch {
    /// Its type.
    pub mode: SeataMode,
    /// Who registered it.
    pub client: Arc<SeataClient>,
    /// Seata's application data, which phase two sends back. It is dropped when the branch is done.
    pub data: Arc<str>,
    /// An XA branch that has failed or was read-only, and so has nothing to commit.
    pub abandoned: bool,
}

/// A branch to register.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SeataRegister {
    /// The resource name.
    pub resource: String,
    /// Keys to lock exclusively.
    pub keys: Vec<LockKey>,
    /// The branch.
    pub branch: SeataBranch,
}

/// A client's change to its branch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SeataReport {
    /// New application data.
    Data(Arc<str>),
    /// Phase one has failed. Only an XA branch is marked as `abandoned`. An AT branch may have committed all the same, so it
    /// keeps its locks and its rollback.
    Abandoned,
}

impl Branch {
    /// What a client of Seata has registered, if this is its branch.
    pub fn seata(&self) -> Option<&SeataBranch> {
        if let Kind::Seata(branch) = &self.kind { Some(branch) } else { None }
    }

    /// Who has run this branch. `None` unless it is an AT branch.
    fn at_origin(&self) -> Option<AtOrigin> {
        match &self.kind {
            Kind::At => Some(AtOrigin::Proxy),
            Kind::Seata(branch) if branch.mode == SeataMode::At => Some(AtOrigin::SeataClient),
            Kind::Seata(_) | Kind::Tcc(_) | Kind::Saga { .. } | Kind::Messages | Kind::Xa => None,
        }
    }
}

/// Who has run an AT branch, and written its undo record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AtOrigin {
    Proxy,
    SeataClient,
}

impl Transaction {
    /// The branches of Seata's clients to finish now.
    ///
    /// As in Seata, some branches are *ordered*, and only one of those runs at a time. After a commit these are the TCC branches,
    /// oldest first. In a rollback they are the TCC and AT branches, newest first. An XA branch waits for no other, because it
    /// may hold row locks that they need.
    pub(super) fn seata_steps(&self) -> impl Iterator<Item = Step> {
        let commits = self.decision == Some(Decision::Commit);
        let is_ordered = move |mode| mode == SeataMode::Tcc || mode == SeataMode::At && !commits;
        let open = self.branches.iter().filter(|(_, branch)| branch.status.is_open());
        let open = open.filter_map(move |(id, branch)| Some((*id, branch, is_ordered(branch.seata()?.mode))));

        // `next` is the ordered branch whose turn it is. A blocked branch is open, but not `Registered`. So it gets no step, and
        // holds up the other ordered ones.
        let sequences = open.clone().filter(|(.., ordered)| *ordered).map(|(_, branch, _)| branch.sequence);
        let next = if commits { sequences.min() } else { sequences.max() };
        open.filter(move |(_, branch, ordered)| !ordered || Some(branch.sequence) == next)
            .filter(|(_, branch, _)| branch.status == BranchStatus::Registered)
            .filter(move |(_, branch, _)| commits || self.is_next_to_undo(branch))
            .map(|(id, ..)| Step::Seata(id))
    }

    /// Whether the undo of this branch need not wait for a branch of the other origin.
    ///
    /// An AT branch comes from Seata's client or from a proxy. The two name their resources differently, so their branches may
    /// share a database unnoticed, and the newer branch may refer to rows of the older. So an AT branch waits until all newer AT
    /// branches of the other origin are undone.
    pub fn is_next_to_undo(&self, branch: &Branch) -> bool {
        let Some(own) = branch.at_origin() else { return true };
        let mut newer = self.branches.values().filter(|other| other.sequence > branch.sequence);
        !newer.any(|other| other.status.is_open() && other.at_origin().is_some_and(|origin| origin != own))
    }

    /// The time at which this finished transaction is reduced to its outcome, if that is earlier than usual. Usually it first
    /// moves to the *archive*, which keeps older transactions in a compact encoding. `finished` is the number of finished
    /// transactions that have not moved there yet.
    ///
    /// A commit of only Seata's branches can go early, because it has no statements or sessions to show to operators. A
    /// transaction of a *tenant*, a group of proxies that see only their own transactions, stays, because an outcome does not
    /// record to which tenant it belongs.
    pub(super) fn early_expiry(&self, finished: usize, now: Millis) -> Option<Millis> {
        let only_seata =
            !self.branches.is_empty() && self.branches.values().all(|branch| branch.seata().is_some());
        let is_plain = self.decision == Some(Decision::Commit) && self.tenant.is_empty();
        if !only_seata || !is_plain || finished < MANY_FINISHED {
            return None;
        }

        // Round it down to a whole second, so that one log write expires many.
        Some(now.saturating_add(BRIEF_RETENTION_MS) / 1000 * 1000)
    }
}

impl State {
    /// Registers a branch of Seata's client with its locks. A repeated request leaves the branch's data as it is.
    pub(super) fn register_seata(&mut self, xid: Xid, id: BranchId, new: SeataRegister) -> Reply {
        let Some(tx) = self.transaction(xid) else { return self.ended(xid) };
        let is_new = tx.branch(id).is_none();

        // The application data of all branches counts toward one limit for the transaction.
        if is_new && !tx.has_room_for(new.branch.data.len()) {
            return invalid(PAYLOADS_EXCEEDED);
        }

        // Such a branch has no lineage of its database, no key that signs an undo record, and no shared locks.
        let reply = self.register(xid, id, Database::named(new.resource), new.keys, Vec::new());
        if is_new && let Some(branch) = self.branch_mut(xid, id) {
            branch.kind = Kind::Seata(Box::new(new.branch));
        }
        reply
    }

    /// Applies what a client reports of its branch.
    pub(super) fn report_seata(&mut self, xid: Xid, id: BranchId, report: SeataReport) -> Reply {
        let Some(tx) = self.transaction(xid) else { return self.ended(xid) };
        if let (SeataReport::Data(data), Some(branch)) = (&report, tx.branch(id))
            && !tx.has_room_for(data.len().saturating_sub(branch.kind.bytes()))
        {
            return invalid(PAYLOADS_EXCEEDED);
        }
        let Some(Branch { kind: Kind::Seata(branch), status, .. }) = self.branch_mut(xid, id) else {
            return invalid("no Seata client has registered this branch");
        };
        match report {
            SeataReport::Data(_) if !status.is_open() => return invalid("the branch is already finished"),
            SeataReport::Data(data) => branch.data = data,
            SeataReport::Abandoned => branch.abandoned = branch.mode == SeataMode::Xa,
        }
        Reply::Done
    }
}

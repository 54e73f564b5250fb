//! The replicated state: transactions, branches and global locks as a pure function of the Raft log.
//!
//! [`State::apply`] is the only way to change it. It is total (every entry gets a reply) and deterministic: it uses only ordered
//! maps and takes the time from the entry, never from a clock. The queues for locks, the proxies' reports of local commits, and
//! the tasks of phase two are in the leader's memory, not here. Rows never reach the coordinator.
//!
//! A transaction is *undecided* until its commit or rollback is logged. It is *finished* once phase two of all its branches is
//! done. A finished one is then *retained* for a while, so that its status can be queried, in ever smaller forms:
//!
//! 1. in full, in `transactions`;
//! 2. encoded, in the *archive* of `retention`;
//! 3. as a mere commit or rollback, in `outcomes`.
//!
//! After that it is *forgotten*.
//!
//! The *format* is a version number. It says which entries and stored fields all nodes understand, and it only rises.
//!
//! Not every branch is a local transaction. The coordinator finishes a *TCC* branch (try, confirm, cancel) by an HTTP call to a
//! service. A *saga* is a transaction that consists of a list of such calls, which are compensated if one fails. A *tenant* is a
//! group of databases whose transactions are kept apart from those of other groups.

mod apply;
mod archive;
mod callbacks;
mod dependencies;
mod enlistment;
mod entry;
mod failed_writes;
mod fences;
mod in_doubt;
mod key;
mod locks;
mod losses;
mod migrate;
mod needs;
mod outcomes;
mod phase_one;
mod phase_two;
mod pivot;
mod resolve;
mod retention;
mod saga_ids;
mod seata;
mod stored;
mod topology;
mod transaction;
mod undo_order;
mod view;
mod view_leases;

pub use callbacks::{Callback, Kind, NewSaga, SagaId, Step};
pub use dependencies::{AllDependencies, FirmDependencies, WriterState};
pub use enlistment::{EnlistedTable, Enlistment, EnlistmentChange, Enlistments};
pub use entry::{Command, Effects, Entry, Reply, Resolution};
pub use failed_writes::FailedWrites;
pub use in_doubt::IN_DOUBT;
pub use key::{Key, Keys};
pub use locks::{Hold, Lock, Locks};
pub use losses::{BranchCopy, Loss, Losses, LostTransaction};
pub(crate) use migrate::checksum_covers_version;
pub use seata::{SeataBranch, SeataClient, SeataMode, SeataRegister, SeataReport};
pub use topology::{Primary, Reporter, Topology, TopologyChange};
pub use transaction::{Branch, BranchStatus, Decision, Event, EventKind, Transaction};
pub use undo_order::{UndoOrder, UndoPosition};
pub use view::{LockRow, Totals};
pub use view_leases::{ReleaseCounts, ViewLeases};

use atone_protocol::{BranchId, UndoKey, Xid, XidPrefix};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Unix time in milliseconds.
pub type Millis = u64;

/// The newest format of log and snapshot.
pub const FORMAT: u8 = 9;

/// The maximum timeout of a transaction.
pub const MAX_TIMEOUT_MS: u64 = 600_000;
/// The maximum timeout of a saga.
pub const MAX_SAGA_TIMEOUT_MS: u64 = 30 * 86_400_000;
/// The default timeout of a transaction.
pub const DEFAULT_TIMEOUT_MS: u64 = 60_000;
/// The *horizon*: the age at which an xid can have no live branch any more, and so may be forgotten. An xid contains its begin
/// time.
pub const HORIZON_MS: u64 = 15 * 60_000;
/// How long a finished transaction is retained.
pub const KEEP_MS: u64 = 60 * 60_000;
/// The most finished transactions that are retained in full. It matters only in a cluster whose format is too old to have the
/// archive. Otherwise all but a few thousand move there.
pub const MAX_FINISHED: usize = 200_000;
/// How far a caller's clock may be ahead. An xid from far in the future would reach the horizon too late.
pub const AHEAD_MS: u64 = 5 * 60_000;
/// Maximum branches in one transaction.
pub const MAX_BRANCHES: usize = 10_000;
/// Maximum events in a transaction's timeline, its history for operators. Later events are dropped.
pub const MAX_EVENTS: usize = 1_000;

/// The replicated state. A field with `#[serde(skip)]` is either derived from the others, or stored separately in the
/// [`stored::Sections`], to which each new format appends.
#[derive(Debug, Clone, Default, Serialize)]
pub struct State {
    /// The format of the last [`Entry::Upgrade`], or 0.
    #[serde(skip)]
    format: u8,
    /// The latest time of any applied entry. The state knows no other time.
    clock: Millis,
    /// Behind `Arc`, so that copying for a snapshot is cheap. A transaction is copied on write.
    transactions: BTreeMap<Xid, Arc<Transaction>>,
    /// The global locks. They are derived from the branches, so a snapshot stores only their counts of releases.
    #[serde(skip)]
    locks: Locks,
    /// Counts of transactions and branches, for metrics.
    totals: Totals,
    /// Undecided transactions by deadline.
    deadlines: BTreeSet<(Millis, Xid)>,
    /// Finished transactions by the time they may be forgotten.
    expiries: BTreeSet<(Millis, Xid)>,
    /// Whether each transaction has committed, for those of which nothing else remains.
    outcomes: outcomes::Outcomes,
    /// Decided transactions that still have branches to finish.
    unfinished: BTreeSet<Xid>,
    /// The latest begin time of any forgotten transaction. No xid up to this time may begin, because it could be one that has
    /// already ended, and whose late branches would join the new transaction.
    forgotten: Millis,
    /// The highest node id ever assigned.
    nodes: u64,
    /// Sagas by tenant and id. Derived from the transactions.
    #[serde(skip)]
    sagas: BTreeMap<(String, String), Xid>,
    /// The enlisted tables of each database, which are those that can have global locks.
    #[serde(skip)]
    enlistments: Enlistments,
    /// Each database's primary, and the proxies that may have open branches.
    #[serde(skip)]
    topology: Topology,
    /// The HTTP headers of TCC and saga calls. It also has the ids of ended sagas, so that a repeated request still finds them.
    #[serde(skip)]
    callback_data: callbacks::CallbackData,
    /// The statements that got one of Atone's own errors, such as a timeout for a global lock. An application may swallow that
    /// error, so its transaction cannot commit until the statement has been repeated with success.
    #[serde(skip)]
    failed_writes: FailedWrites,
    /// The commits that databases have lost in a failover or restore.
    #[serde(skip)]
    losses: Losses,
    /// The proxies' streams that may hold a lease on their copy of the global locks.
    #[serde(skip)]
    view_leases: ViewLeases,
    /// The undecided transactions whose rows each transaction has read. Only proxies of release 0.7.0 report those, since later
    /// ones return committed data instead.
    #[serde(skip)]
    dependencies: AllDependencies,
    /// For each reading transaction, those of its `dependencies` that must be decided before it may commit.
    #[serde(skip)]
    firm_dependencies: BTreeMap<Xid, FirmDependencies>,
    /// The archive of older finished transactions, and its memory budget.
    #[serde(skip)]
    retention: retention::Retention,
    /// The newest timestamp that each database is known to have in its table `atone.progress`. If a proxy finds an older one
    /// there, the database was restored from a dump. This field also names the rows that the transactions in `losses` had
    /// written.
    #[serde(skip)]
    restores: losses::Restores,
    /// The undecided transactions that only one account may commit, each with that account.
    #[serde(skip)]
    creators: BTreeMap<Xid, String>,
}

impl State {
    /// The latest timestamp of any applied entry.
    pub fn clock(&self) -> Millis {
        self.clock
    }

    /// The newest format that every node can read, or 0 before the first upgrade.
    pub fn format(&self) -> u8 {
        self.format
    }

    /// The retained transactions whose xid starts with this prefix.
    pub fn starting_with(&self, prefix: XidPrefix) -> impl Iterator<Item = Xid> {
        let outcomes = self.outcomes.within(prefix.range());
        let archived = self.retention.archive.within(prefix.range()).map(|(xid, _)| xid);
        self.transactions.range(prefix.range()).map(|(xid, _)| *xid).chain(archived).chain(outcomes)
    }

    /// A transaction that is unfinished or has finished recently. [`Self::retained`] finds older ones too.
    pub fn transaction(&self, xid: Xid) -> Option<&Transaction> {
        self.transactions.get(&xid).map(Arc::as_ref)
    }

    /// All transactions that are not archived, ordered by begin time.
    pub fn transactions(&self) -> impl DoubleEndedIterator<Item = (Xid, &Transaction)> {
        self.transactions.iter().map(|(xid, tx)| (*xid, tx.as_ref()))
    }

    /// The only account that may commit an undecided transaction, if it has one.
    pub fn creator(&self, xid: Xid) -> Option<&str> {
        self.creators.get(&xid).map(String::as_str)
    }

    /// The secret with which an unfinished branch's undo record is signed.
    pub fn undo_key(&self, (xid, branch): (Xid, BranchId)) -> Option<UndoKey> {
        self.transaction(xid)?.branches.get(&branch)?.undo_key
    }

    /// The lock table.
    pub fn locks(&self) -> &Locks {
        &self.locks
    }

    /// Counts since the first start of the cluster.
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// A copy for a snapshot, without what is derived.
    pub fn image(&self) -> Self {
        Self {
            format: self.format,
            clock: self.clock,
            transactions: self.transactions.clone(),
            locks: self.locks.image(),
            totals: self.totals,
            deadlines: self.deadlines.clone(),
            expiries: self.expiries.clone(),
            outcomes: self.outcomes.clone(),
            unfinished: self.unfinished.clone(),
            forgotten: self.forgotten,
            nodes: self.nodes,
            sagas: BTreeMap::new(),
            enlistments: self.enlistments.clone(),
            topology: self.topology.clone(),
            callback_data: self.callback_data.clone(),
            failed_writes: self.failed_writes.clone(),
            losses: self.losses.clone(),
            view_leases: self.view_leases.clone(),
            dependencies: self.dependencies.clone(),
            firm_dependencies: self.firm_dependencies.clone(),
            retention: self.retention.clone(),
            restores: self.restores.clone(),
            creators: self.creators.clone(),
        }
    }

    /// A checksum that is equal on all nodes that have applied the same entries.
    pub fn hash(&self) -> u32 {
        crc32fast::hash(&postcard::to_stdvec(&self.stored()).unwrap_or_default())
    }
}

//! Log entries, their replies, and their effects on the leader.
//!
//! `Command` and `Entry` are stored with postcard, so the order of their fields and variants must not change. An entry that needs
//! more fields gets a new variant at the end. So Begin, Register, Commit and Rollback each have several forms.
//!
//! The entries use these terms:
//!
//! * A *resource* is a database's configured name. Its *lineage* is a random id that tells databases with one name apart.
//! * A *tenant* is a group of proxies or databases that sees only its own transactions.
//! * A *TCC* (try, confirm, cancel) branch is a service's reservation, which the leader confirms or cancels after the decision.
//! * A *saga* is a sequence of *steps*. Each has an *action*, which is a call to a service, and a compensation that reverses it.
//! * *Seata* is another system for distributed transactions, whose clients can use this coordinator.

use super::{
    Callback, EnlistmentChange, Key, Keys, Kind, Millis, NewSaga, SeataRegister, SeataReport, TopologyChange,
};
use atone_protocol::activity::Origin;
use atone_protocol::failed_writes::{WritesCommitted, WritesFailed};
use atone_protocol::targets::Headers;
use atone_protocol::{BranchId, Lineage, LockKey, Refusal, TxStatus, UndoKey, Xid};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The payload of one Raft log entry: one batch of changes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Command {
    /// The proposer's time.
    pub at: Millis,
    /// Applied in this order.
    pub entries: Vec<Entry>,
}

/// One change to the state. Entries are idempotent: applying one again gives the same reply and changes nothing. An exception is
/// `Number`, which allocates a new id each time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Entry {
    /// Begins a transaction.
    Begin {
        /// The transaction.
        xid: Xid,
        /// A label for operators.
        name: String,
        /// How long it may stay undecided.
        timeout_ms: u64,
    },
    /// Registers a branch and locks all its keys, or does nothing.
    Register {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
        /// The resource name.
        resource: String,
        /// Keys to lock exclusively.
        keys: Vec<LockKey>,
    },
    /// A branch that did not and never will commit locally.
    Failed {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
    },
    /// Commits. Proposed only when exactly these branches are all known to be locally committed.
    Commit {
        /// The transaction.
        xid: Xid,
        /// Every registered branch, in order of id.
        branches: Vec<BranchId>,
    },
    /// Decides to roll back.
    Rollback {
        /// The transaction.
        xid: Xid,
        /// The reason, for display.
        reason: String,
    },
    /// Phase two of these branches is done.
    Done {
        /// The transaction.
        xid: Xid,
        /// The branches.
        branches: Vec<BranchId>,
    },
    /// A branch cannot be undone until an operator resolves it.
    Blocked {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
        /// The reason, for display.
        reason: String,
    },
    /// Retries the undo of all blocked branches.
    Retry {
        /// The transaction.
        xid: Xid,
    },
    /// Advances time: transactions time out and old outcomes are forgotten.
    Tick,
    /// An operator resolves a branch.
    Resolve {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
        /// The chosen resolution.
        how: Resolution,
        /// The operator's name.
        by: String,
        /// The reason, for display.
        reason: String,
    },
    /// `Register` with additional shared locks.
    RegisterShared {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
        /// The resource name.
        resource: String,
        /// Keys to lock exclusively.
        keys: Vec<LockKey>,
        /// Keys to lock in shared mode.
        shared: Vec<LockKey>,
    },
    /// `RegisterShared` with the identity of the database.
    RegisterOn {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
        /// The resource name.
        resource: String,
        /// The identity of the database.
        lineage: Lineage,
        /// Keys to lock exclusively.
        keys: Vec<LockKey>,
        /// Keys to lock in shared mode.
        shared: Vec<LockKey>,
    },
    /// `Begin` for a tenant.
    BeginFor {
        /// The transaction.
        xid: Xid,
        /// A label for operators.
        name: String,
        /// How long it may stay undecided.
        timeout_ms: u64,
        /// The tenant that owns it.
        tenant: String,
    },
    /// The first entry of a command. The other entries rely on what the leader of this term knows only in its memory. If the
    /// command reaches the log in another term, none of it is applied.
    Led {
        /// The Raft term.
        term: u64,
    },
    /// Allocates a node id that was never used. The reply is `Registered` with that id.
    Number {
        /// The highest id in use.
        above: u64,
    },
    /// Raises the format of the log. Proposed once every node can read the new one, and before any entry that needs it.
    Upgrade {
        /// The new format version.
        format: u8,
    },
    /// `RegisterOn` with the *undo key*, the secret with which the branch's undo record is signed.
    RegisterSigned {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
        /// The resource name.
        resource: String,
        /// The identity of the database.
        lineage: Option<Lineage>,
        /// The key of the undo record.
        undo_key: UndoKey,
        /// Keys to lock exclusively.
        keys: Vec<LockKey>,
        /// Keys to lock in shared mode.
        shared: Vec<LockKey>,
    },
    /// `Commit` with the name of who decides.
    CommitBy {
        /// The transaction.
        xid: Xid,
        /// Every registered branch, in order of id.
        branches: Vec<BranchId>,
        /// The account or operator.
        by: String,
    },
    /// `Rollback` with the name of who decides.
    RollbackBy {
        /// The transaction.
        xid: Xid,
        /// The reason, for display.
        reason: String,
        /// The account or operator.
        by: String,
    },
    /// Records which session ran a branch, for operators.
    Origin {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
        /// The session.
        origin: Arc<Origin>,
    },
    /// Registers a branch that takes no locks, such as a TCC or an XA branch.
    AddBranch {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
        /// The resource name.
        resource: String,
        /// The identity of the database, if it has one.
        lineage: Option<Lineage>,
        /// How it is finished.
        kind: Kind,
    },
    /// Begins a transaction whose branches are the steps of a saga.
    Saga(NewSaga),
    /// The action of a saga step has succeeded.
    Acted {
        /// The transaction.
        xid: Xid,
        /// The step.
        branch: BranchId,
    },
    /// Changes the *enlisted* tables of a resource, which are those that can have global locks. It also begins or ends a proxy's
    /// lease on that set, with which the proxy skips the lock check for writes to other tables.
    Enlistment {
        /// The resource name.
        resource: String,
        /// The change.
        change: EnlistmentChange,
    },
    /// A service has refused, with HTTP status 409, the action of a saga's pivot or of a later step. The *pivot* is the step from
    /// which the saga can only go forward.
    Declined {
        /// The transaction.
        xid: Xid,
        /// The step.
        branch: BranchId,
        /// The reason, for display.
        reason: String,
    },
    /// Changes which server is a database's primary, or the list of *reporters*. Those are the proxies that may have *open
    /// branches*, which are local transactions that have written and have not ended.
    Topology(TopologyChange),
    /// The writes of an open branch are lost, so the transaction cannot commit.
    RollbackOnly {
        /// The transaction.
        xid: Xid,
        /// The reason, for display.
        reason: String,
    },
    /// `Saga` with headers for all its calls.
    SagaWithHeaders(NewSaga, Headers),
    /// Registers a TCC branch with headers for its calls.
    TccWithHeaders(Xid, BranchId, Callback, Headers),
    /// The cluster was rebuilt from one node. Its undecided transactions are then *in doubt*: their decisions may have been lost
    /// with the other nodes.
    Rebuilt,
    /// An operator decides a transaction that is in doubt.
    Decide {
        /// The transaction.
        xid: Xid,
        /// True to commit, and false to roll back.
        commit: bool,
        /// The operator's name.
        by: String,
        /// The reason, for display.
        reason: String,
    },
    /// Registers a branch of a Seata client and locks all its keys, or does nothing.
    SeataRegister(Xid, BranchId, SeataRegister),
    /// Changes a branch of a Seata client.
    SeataReport(Xid, BranchId, SeataReport),
    /// Records *failed writes*: statements that Atone has failed, for example by a timeout on a global lock. They prevent the
    /// commit. Unlike `Failed`, they stop doing so once the application has repeated them with success.
    WritesFailed(WritesFailed),
    /// These writes have committed. Removes the failed writes of the same statements.
    WritesRepeated(WritesCommitted),
    /// The database with this lineage is about to get another primary, and `Contents` says which branches that server has. This
    /// compares them with the decided transactions, to find lost commits. It precedes the `Topology` entry that changes the
    /// primary.
    Succession(Option<Lineage>, atone_protocol::primaries::Contents),
    /// The operator with this name acknowledges the *loss* with this number. A loss lists the commits that a database lacks after
    /// a failover or restore.
    AcknowledgeLoss(u64, String),
    /// A proxy gets a lease on its copy of the global locks, or that lease has ended.
    ViewLease {
        /// The stream from the leader that keeps the proxy's copy current. The lease belongs to that stream.
        holder: atone_protocol::feed::Subscription,
        /// True if the stream gets a lease, and false if its lease has ended.
        is_held: bool,
    },
    /// A transaction has read undecided rows of others, so its writes commit only if those do.
    Depend(atone_protocol::dependencies::Dependencies),
    /// `BeginFor` for a transaction that only its creator or an operator may commit.
    BeginBy {
        /// The transaction.
        xid: Xid,
        /// A label for operators.
        name: String,
        /// How long it may stay undecided.
        timeout_ms: u64,
        /// The tenant that owns it.
        tenant: String,
        /// The account that begins it.
        creator: String,
    },
    /// Sets the memory budget of the archive, which keeps older finished transactions.
    RetentionBudget {
        /// The budget in MiB.
        mib: u32,
    },
    /// A proxy has written this time into a database's `atone.progress`. A server that shows a time there has every branch whose
    /// transaction had committed by then.
    Progress {
        /// The resource name.
        resource: String,
        /// The identity of the database.
        lineage: Option<Lineage>,
        /// The time.
        time: Millis,
    },
    /// `Succession` for a database that has gone back in time while its server kept running.
    Restore(Option<Lineage>, atone_protocol::primaries::Contents),
    /// `Depend` for *firm* dependencies, which forbid the commit while the writer is undecided. The number is the milliseconds
    /// that the commit waits for them.
    DependFirmly(atone_protocol::dependencies::Dependencies, u64),
    /// `BeginBy` for a transaction that is rolled back if its *owner*, the process that will decide it, is gone.
    BeginOwned {
        /// The transaction.
        xid: Xid,
        /// A label for operators.
        name: String,
        /// How long it may stay undecided.
        timeout_ms: u64,
        /// Its tenant.
        tenant: String,
        /// The only account that may commit it, or empty.
        creator: String,
        /// The id of the process that will decide it.
        owner: String,
    },
}

impl Entry {
    /// The entries for a branch that a proxy has already finished despite this `cause`. They must be proposed together. The branch is
    /// blocked, resolved and done at once, and its timeline shows all three.
    pub fn resolved(
        (xid, branch): (Xid, BranchId),
        cause: String,
        how: Resolution,
        by: String,
        reason: String,
    ) -> [Self; 3] {
        [
            Self::Blocked { xid, branch, reason: cause },
            Self::Resolve { xid, branch, how, by, reason },
            Self::Done { xid, branches: vec![branch] },
        ]
    }
}

/// How an operator ends a branch that cannot finish by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Resolution {
    /// Tries the normal undo again.
    Retry,
    /// Writes the before images, overwriting dirty rows.
    Restore,
    /// Leaves all rows as they are.
    KeepCurrent,
    /// Gives up on the branch, because its database is permanently lost.
    Gone,
}

impl Resolution {
    /// The name used in JSON, the timeline and the CLI.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Retry => "retry",
            Self::Restore => "restore",
            Self::KeepCurrent => "keep-current",
            Self::Gone => "gone",
        }
    }
}

/// The reply to an entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// Applied, now or earlier.
    Done,
    /// The branch's sequence number, or the new node id.
    Registered(u64),
    /// The transaction's status and its reason.
    Status(TxStatus, String),
    /// The commit named other branches than those registered. The leader must check again.
    BranchesChanged,
    /// Refused, so the entry has not had its intended effect. A refused commit may have rolled its transaction back.
    Refused(Refusal),
    /// Nothing was changed, because the proposer is no longer the leader.
    Deposed,
    /// Nothing was registered, because these tables of this resource are *pending*: they are being enlisted, but a proxy may not
    /// know that yet, and may still skip its lock checks on them.
    Unenlisted(String, Vec<String>),
}

/// What the leader must react to after an entry is applied.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Effects {
    /// Transactions decided by this entry.
    pub decided: Vec<Xid>,
    /// Transactions in which a branch has failed, and decided transactions and sagas in which a branch has changed.
    pub moved: Vec<Xid>,
    /// Keys that were released or downgraded to shared, by resource.
    pub freed: Vec<(String, Keys)>,
    /// Finished transactions that have been archived, or of which at most the outcome is kept.
    pub forgotten: Vec<Xid>,
}

impl Effects {
    /// Appends the effects of a later entry.
    pub fn merge(&mut self, mut later: Self) {
        self.decided.append(&mut later.decided);
        self.moved.append(&mut later.moved);
        self.freed.append(&mut later.freed);
        self.forgotten.append(&mut later.forgotten);
    }

    /// Notes that these keys of a resource were released or downgraded.
    pub(super) fn free(&mut self, resource: &str, keys: Vec<Key>) {
        if !keys.is_empty() {
            self.freed.push((resource.to_owned(), Keys::new(keys)));
        }
    }

    /// Whether there are no effects.
    pub fn is_empty(&self) -> bool {
        self.decided.is_empty() && self.moved.is_empty() && self.freed.is_empty() && self.forgotten.is_empty()
    }
}

//! The messages between proxy and coordinator as domain types. `convert` encodes them.
//!
//! * A *resource* is one database, under the name that it has in the proxies' configuration. Its *primary* is the server that
//!   takes its writes. A field `primary` has that server's identity, a text that changes with each restart or failover.
//! * A *branch* is one local transaction that belongs to a global one.
//! * The *hello* is the first message on a proxy's stream.
//! * A *tenant* is a group of proxies or databases that sees only its own global transactions.
//! * A transaction's *messages* are those that an application has published in it. They wait in the database's *outbox* table
//!   until they are delivered to their *target*, an HTTP service or a broker.
//! * A transaction's *timeline* is its history for operators.

use crate::activity::{Details, SessionInfo, SessionRequest};
use crate::coverage::CoverageList;
use crate::dependencies::{AwaitDecisions, Decisions, Dependencies};
use crate::enlistment::{EnlistmentRequest, Lease};
use crate::failed_writes::{WritesCommitted, WritesFailed};
use crate::feed::{FeedRequest, Position, Subscription};
use crate::open_branches::{OpenBranch, OpenBranches, OpenKey};
use crate::owners::Presence;
use crate::primaries::{Evidence, Verdict};
use crate::reservations::{Reserve, Ticket};
use crate::targets::{Failure, OutboxList, OutboxRequest, Policy, TargetRequest};
use crate::undecided::BranchChanges;
use crate::{BranchId, Inspection, Lineage, LockKey, Refusal, TxStatus, UndoKey, Xid};
use std::{collections::BTreeMap, time::Duration};

pub use crate::wire::Pong;

/// A database as a proxy currently sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resource {
    /// The name in the proxy's configuration.
    pub name: String,
    /// Identity of the database's primary; empty if unknown. Reports from any other primary are ignored.
    pub primary: String,
    /// Distinguishes databases with the same name. Sent only in a hello.
    pub lineage: Option<Lineage>,
    /// The database's address, for messages. Sent only in a hello.
    pub address: String,
    /// What the proxy has seen at the database's address. With it, the leader tells a successor of the primary from a mere copy.
    pub evidence: Evidence,
    /// The settings in which all proxies of the database should agree, as text by key. Sent only in a hello.
    pub settings: BTreeMap<String, String>,
}

/// Registers a branch and takes its locks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Register {
    /// The transaction.
    pub xid: Xid,
    /// The branch.
    pub branch: BranchId,
    /// The resource name.
    pub resource: String,
    /// The identity of the database.
    pub lineage: Option<Lineage>,
    /// The key of its undo record. None if it has no record.
    pub undo_key: Option<UndoKey>,
    /// Keys to lock exclusively: all that the branch wrote.
    pub keys: Vec<LockKey>,
    /// Keys to lock in shared mode.
    pub shared: Vec<LockKey>,
    /// The lock wait timeout. The coordinator caps it.
    pub wait: Duration,
    /// The database's id of the waiting connection; 0 if unknown.
    pub session: u64,
}

/// Checks that keys are free, without locking them. The caller holds the row locks in the database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// The caller's own transaction, whose locks are ignored.
    pub xid: Option<Xid>,
    /// The resource name.
    pub resource: String,
    /// Keys that no other transaction may hold.
    pub keys: Vec<LockKey>,
    /// Keys that no other transaction may hold exclusively.
    pub shared: Vec<LockKey>,
    /// Tables, named as in lock keys, in which no key may be held.
    pub tables: Vec<String>,
    /// Tables that the caller's rows may reference through foreign keys. No other transaction may hold an exclusive *existence
    /// lock* in them, which is the lock on the fact that a parent row exists. Its rollback could remove that row.
    pub referred: Vec<String>,
    /// No key of the resource may be held at all.
    pub everything: bool,
    /// The lock wait timeout. The coordinator caps it.
    pub wait: Duration,
    /// The database's id of the waiting connection; 0 if unknown.
    pub session: u64,
}

/// Waits for the writers whose undecided rows a read has seen. The wait ends when all have committed, or when one has voided the
/// read, for example by its undo. The read must then run again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckRead {
    /// The reader's own transaction, whose locks are ignored.
    pub xid: Option<Xid>,
    /// The resource name.
    pub resource: String,
    /// The tables that were read, named as in lock keys.
    pub tables: Vec<String>,
    /// Any table of the resource may have been read.
    pub everything: bool,
    /// How long to wait for undecided transactions. The coordinator caps it.
    pub wait: Duration,
    /// The database's id of the waiting connection; 0 if unknown.
    pub session: u64,
    /// The reader holds row locks that an undo may need, so it must not wait for an undo.
    pub holds_rows: bool,
    /// The transactions whose changes can have affected the result.
    pub writers: Vec<Xid>,
}

/// A statement waits in its database for row locks of other connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowLockWait {
    /// The resource name.
    pub resource: String,
    /// The database's id of the waiting connection.
    pub session: u64,
    /// Its global transaction, if any.
    pub xid: Option<Xid>,
    /// The connections it waits for. Empty: the wait has ended.
    pub by: Vec<u64>,
}

impl RowLockWait {
    /// The bit that marks a number in `by` as prepared XA branches, and not as a connection.
    const PREPARED: u64 = 1 << 63;

    /// The number that stands for a transaction's prepared branches in `by`, because they have no connection.
    pub fn prepared_branches_of(xid: Xid) -> u64 {
        xid.as_u128() as u64 | Self::PREPARED
    }

    /// Whether a number in `by` is a real connection.
    pub fn is_connection(number: u64) -> bool {
        number != 0 && number & Self::PREPARED == 0
    }
}

/// The *binding* of a connection whose row locks others wait for, which is the global transaction in which it works.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bound {
    /// The resource name.
    pub resource: String,
    /// The database's id of the connection.
    pub session: u64,
    /// Its global transaction; `None` once it has left.
    pub xid: Option<Xid>,
}

/// A request to a proxy about deadlocks that involve row locks in a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeadlockRequest {
    /// Asks for the bindings of connections. The proxy replies with [`Bound`] for each bound one.
    QueryBindings {
        /// The resource name.
        resource: String,
        /// The database's ids of the connections.
        sessions: Vec<u64>,
    },
    /// Asks for all row-lock waits in a database during the next moments, and not only those of global transactions.
    WatchRowWaits {
        /// The resource name.
        resource: String,
    },
    /// Interrupts a statement if it still waits.
    Interrupt(Interrupt),
    /// Ends a session's wait for global locks.
    Cancel(CancelledSession),
}

/// A session whose statement a client has cancelled. The database knows nothing of a statement that still waits in a proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CancelledSession {
    /// The resource name.
    pub resource: String,
    /// The database's id of the session's connection.
    pub session: u64,
}

/// Names a deadlock victim: a statement that waits in its database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interrupt {
    /// The resource name.
    pub resource: String,
    /// The victim's global transaction.
    pub xid: Xid,
    /// Connection ids: the victim, the connection it waits for, and so on.
    pub chain: Vec<u64>,
    /// The wait-for cycle for display, starting with the victim.
    pub cycle: Vec<String>,
}

/// A message that the coordinator initiates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToProxy {
    /// A phase-two task.
    Task(Task),
    /// A request for deadlock detection.
    DeadlockRequest(DeadlockRequest),
    /// An operator's request for client sessions.
    Sessions(SessionRequest),
    /// An operator's request for *coverage*, with the id to reply under. Coverage counts how often each write has run with and
    /// without an xid.
    Coverage(u64),
    /// An operator's request for the undelivered messages in the outbox.
    Outbox(OutboxRequest),
    /// Whether the proxy's server is the primary.
    Verdict(Verdict),
    /// A resource, and all its tables that DDL has closed. A global transaction that has no lock or reservation in a closed table
    /// must wait before it writes there.
    DdlNotice(String, Vec<String>),
    /// Asks for a [`Pong`] with this number, by which the leader judges the proxy's health.
    Ping(u64),
    /// A resource, and which proxy does its background work. That holds until the next such message, or the end of the stream.
    Maintainer(String, crate::primaries::Maintainer),
}

impl From<Task> for ToProxy {
    fn from(task: Task) -> Self {
        Self::Task(task)
    }
}

/// A request. It is answered once, unless the first answer is [`Answer::Accepted`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Begins a global transaction.
    Begin {
        /// The xid, generated by the caller.
        xid: Xid,
        /// A label for operators.
        name: String,
        /// How long it may stay undecided.
        timeout: Duration,
    },
    /// Like `Begin`, but the leader may answer `Accepted` before the begin is in the Raft log, so that the proxy can go on.
    PipelinedBegin {
        /// The xid, generated by the caller.
        xid: Xid,
        /// A label for operators.
        name: String,
        /// How long it may stay undecided.
        timeout: Duration,
        /// The only account that may commit it, or empty. An operator always may.
        creator: String,
        /// The id of its [owner](crate::owners), or empty. That is the process that will decide it. When the owner is gone, its
        /// transactions are rolled back.
        owner: String,
    },
    /// Enlists tables, or takes a lease on the set of enlisted tables, which is another lease than that of `Feed`. A table is
    /// *enlisted* if it can hold global locks.
    Enlistment(EnlistmentRequest),
    /// Announces an *open branch*, so that a commit waits for it. That is a local transaction that has written under an xid and
    /// has not ended.
    Open(OpenBranch),
    /// An open branch has ended without its writes.
    Close {
        /// The branch.
        key: OpenKey,
        /// True if its session has ended, and false if it has rolled back.
        lost: bool,
    },
    /// Waits for keys before their row locks are taken. The statement's place in the queue for their global locks is a
    /// *reservation*.
    Reserve(Reserve),
    /// Registers a branch before its local commit.
    Register(Register),
    /// Checks that keys are free.
    Check(Check),
    /// Waits for the writers of a read.
    CheckRead(CheckRead),
    /// Asks for the feed's newest event, or takes or returns a *lease*, during which the proxy may trust its view without asking.
    /// The *feed* is the leader's stream of lock events, from which a proxy keeps its *view*, a copy of the global locks.
    Feed(FeedRequest),
    /// A registered branch did not commit locally, and never will.
    Failed {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
    },
    /// Records *failed writes*, which are statements that Atone has failed. Each keeps its transaction from committing until it
    /// is repeated.
    WritesFailed(WritesFailed),
    /// Records the undecided transactions whose rows a global transaction has read, so that its commit waits for their decisions.
    /// Only the proxies of release 0.7.0 send it. Later ones return committed data instead.
    Depend(Dependencies),
    /// Like `Depend`, for firm dependencies: the transaction cannot commit while such a writer is undecided. The commit waits
    /// this many milliseconds for them.
    DependFirmly(Dependencies, u64),
    /// Waits for the decisions of other transactions.
    AwaitDecisions(AwaitDecisions),
    /// Queries whether the transaction's work may succeed in a new one.
    IsRetryable {
        /// The transaction.
        xid: Xid,
    },
    /// Queries whether the transaction has written, or is writing.
    HasBranches {
        /// The transaction.
        xid: Xid,
    },
    /// Commits the transaction.
    Commit {
        /// The transaction.
        xid: Xid,
        /// Who decides, for the timeline. May be empty.
        by: String,
        /// The commit is refused unless `by` is the transaction's creator. So it is always refused if the transaction has no
        /// creator.
        only_own: bool,
    },
    /// Rolls the transaction back.
    Rollback {
        /// The transaction.
        xid: Xid,
        /// The reason, for display.
        reason: String,
        /// Who decides, for the timeline. May be empty.
        by: String,
        /// How long to wait for its branches before answering "rolling back".
        wait: Duration,
    },
    /// Registers a TCC branch, an XA branch or a branch of messages, or concerns the delivery of a message. In a *TCC branch*
    /// (try, confirm, cancel), a target reserves something, which the coordinator confirms or cancels after the decision.
    Target(TargetRequest),
    /// Asks for the active transaction whose xid has this prefix.
    FindActive {
        /// The start of the xid.
        prefix: crate::XidPrefix,
    },
    /// Like [`Self::StatusOf`], but "active" comes from the leader's memory, and is only advice. That suffices to bind a session,
    /// because its branch's `Register` fails if the transaction is not active.
    StatusForJoin {
        /// The transaction.
        xid: Xid,
    },
    /// Queries the status.
    StatusOf {
        /// The transaction.
        xid: Xid,
    },
}

impl Request {
    /// Whether it may wait in a lock queue. It leaves the queue when its caller gives up. Any other request runs to its end.
    pub fn waits_for_locks(&self) -> bool {
        matches!(
            self,
            Self::Register(_)
                | Self::Check(_)
                | Self::CheckRead(_)
                | Self::Reserve(_)
                | Self::AwaitDecisions(_)
        )
    }
}

/// A message from a proxy.
#[derive(Debug, Clone, PartialEq)]
pub enum FromProxy {
    /// The first message of a stream.
    Hello {
        /// The protocol version.
        version: u32,
        /// A name for logs.
        proxy: String,
        /// The databases it serves.
        resources: Vec<Resource>,
        /// The tenant of every message on this stream.
        tenant: String,
    },
    /// A request and its id.
    Request(u64, Request),
    /// Branch report: the branch is locally committed. The leader keeps it in memory only.
    BranchReport {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
        /// The resource name.
        resource: String,
        /// The primary it was committed on.
        primary: String,
    },
    /// What a locally committed branch has changed.
    Changes(BranchChanges),
    /// The statements that a local transaction has committed. They may be the repetitions of failed writes
    /// (`Request::WritesFailed`).
    WritesCommitted(WritesCommitted),
    /// Phase one of a registered branch has ended without a branch report.
    Unconfirmed((Xid, BranchId)),
    /// An open branch has committed, or has written nothing.
    Completed(OpenKey),
    /// Reserves keys at once, without a wait in the queue, because the session has their row locks, or the proxy has already let
    /// its statement run.
    Hold(Reserve),
    /// Ends reservations.
    Release(Vec<Ticket>),
    /// All open branches of the proxy. It follows the hello.
    OpenBranches(OpenBranches),
    /// The primary that a *probe* has just found. That is the proxy's check of which server answers at a database's address.
    Primary(Resource),
    /// A statement starts or stops waiting for row locks.
    RowLockWait(RowLockWait),
    /// The binding of a connection that the coordinator asked about.
    Bound(Bound),
    /// Describes a branch or a begin, for operators.
    Details(Details),
    /// The reply to the [`SessionRequest`] with this id.
    Sessions(u64, Vec<SessionInfo>),
    /// The reply to [`ToProxy::Coverage`].
    Coverage(CoverageList),
    /// The branches that a server has kept, if it may become the primary. They show what a failover has lost.
    Contents(crate::primaries::Contents),
    /// A time that the proxy has written to `atone.progress`, or no longer finds there. Those times reveal a restored database.
    Progress(crate::primaries::Progress),
    /// The reply to an [`OutboxRequest`].
    Outbox(OutboxList),
    /// Starts the stream's feed. It follows the hello.
    Subscribe(Subscription),
    /// The proxy's view has this event.
    Acknowledged(Position),
    /// A client has cancelled the statement of another session, which may wait at any proxy.
    Cancel(CancelledSession),
    /// What the proxy now knows of the owner with this id.
    Owner(String, Presence),
    /// The reply to [`ToProxy::Ping`].
    Pong(Pong),
    /// Cancels the request with this id.
    GiveUp(u64),
    /// The outcome of a task.
    Report {
        /// The task.
        task: TaskId,
        /// Its outcome.
        outcome: TaskOutcome,
        /// The primary it ran on; empty for `Retry`.
        primary: String,
    },
}

/// The coordinator's answer to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// A branch is registered under this sequence number.
    Registered(u64),
    /// The transaction's status and its reason.
    Status(TxStatus, String),
    /// The request was refused.
    Refused(Refusal),
    /// The request succeeded.
    Done,
    /// The wait of a [`CheckRead`] has ended.
    ReadChecked,
    /// This leader knows the transaction, and will answer again when its begin is logged. Without that answer, send the
    /// request to the next leader.
    Accepted,
    /// The keys are reserved.
    Reserved {
        /// Other sessions had the keys first, and may have changed their rows.
        waited: bool,
    },
    /// The answer to [`Request::IsRetryable`].
    Retryable(bool),
    /// The answer to [`Request::HasBranches`].
    HasBranches(bool),
    /// The answer to [`Request::FindActive`].
    Active(Option<Xid>),
    /// The answer to [`Request::AwaitDecisions`].
    Decisions(Decisions),
    /// A lease on the enlisted tables.
    Lease(Lease),
    /// The newest event of the stream's feed.
    Newest(Position),
    /// How a target is called, such as the limits for its calls.
    Policy(Policy),
    /// Why a message was not delivered.
    Undelivered(Failure),
    /// The outcome is unknown. Send the request again with the same ids.
    Unavailable(String),
    /// The leader's address; empty if there is no leader.
    NotLeader(String),
}

/// Identifies an outstanding task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskId(pub u64);

/// What phase two asks of a proxy.
///
/// The *guard insert* puts a row under the key of a branch's undo record. If that succeeds, the branch has not committed, and
/// never can. A *dirty* row matches neither image of its branch, because a write has bypassed the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TaskKind {
    /// Runs the guard insert and reports whether the branch is locally committed.
    Resolve,
    /// Runs the guard insert, then the undo.
    RollBack,
    /// Deletes the undo record of a committed transaction.
    Forget,
    /// Like `RollBack`, but overwrites dirty rows. Chosen by an operator.
    Restore,
    /// Runs the guard insert and marks the record undone without changing rows. Chosen by an operator.
    Keep,
    /// Lets the published messages of a committed transaction be delivered.
    Release,
    /// Deletes the messages of a transaction that is rolled back.
    Discard,
    /// Reports whether an XA branch is prepared. If it is not, runs the guard insert.
    ResolveXa,
    /// Commits a prepared XA branch.
    CommitXa,
    /// Rolls an XA branch back if it is prepared, and runs the guard insert.
    RollBackXa,
    /// Reads the branch's rows for an operator. Sent once, and changes nothing.
    Inspect {
        /// The maximum number of rows to return.
        rows: u32,
        /// Includes rows that are not dirty.
        all: bool,
    },
    /// Answers the task's `request`, which previews, applies or lists an operator's *resolutions*, the remedies for blocked
    /// rollbacks. Sent once.
    Operate,
}

/// A phase-two task. It is sent again until its outcome is reported, so it must be idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    /// The id to report the outcome under.
    pub id: TaskId,
    /// The transaction.
    pub xid: Xid,
    /// The branch.
    pub branch: BranchId,
    /// The resource name.
    pub resource: String,
    /// What to do.
    pub kind: TaskKind,
    /// The key that the branch was registered with. Its undo record must be signed with it.
    pub undo_key: Option<UndoKey>,
    /// The operator's request, if `kind` is `Operate`.
    pub request: Option<Box<crate::resolutions::Request>>,
}

/// The outcome of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskOutcome {
    /// A task that finishes a branch is done.
    Done,
    /// `RollBack` is done. Writes that bypassed the proxy had changed other columns of its rows, and those changes were kept. The
    /// text describes them.
    DoneBesideWrites(String),
    /// `Resolve`: the undo record exists, so the branch is locally committed. `ResolveXa`: it is prepared.
    Committed,
    /// `Resolve`: the guard was inserted, so the branch can never commit.
    Guarded,
    /// `RollBack` or `Restore`: blocked for this reason. An operator must resolve it.
    Blocked(String),
    /// A temporary failure and its reason.
    Retry(String),
    /// The inspected rows.
    Inspection(Box<Inspection>),
    /// The answer to `Operate`.
    Operated(Box<crate::resolutions::Reply>),
}

//! Types shared by all kinds of waiters: what is waited for, who waits, and how a waiter is woken or failed.
//!
//! A *waiter* is a request that the leader holds back, usually until a global lock is free. A *resource* is one database. A
//! *fence key* is a lock key that stands for a whole table or resource. DDL, for example, takes one to keep global transactions
//! out.
//!
//! The *wait-for graph* says who waits for whom. A cycle in it is a deadlock. `Wait`, `WaitKind` and `Actor` describe waits for
//! operators.

use atone_protocol::{Refusal, TxStatus, Xid};
use atone_tc_server_raft::state::Lock;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// A requested lock and its mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::leader) struct LockRequest {
    pub lock: Lock,
    pub shared: bool,
}

/// The view of the lock table that waiters need.
pub(in crate::leader) trait LockTable {
    /// The holders that conflict with this request by `xid` (`None`: a local transaction), with their status.
    fn others(&self, want: &LockRequest, xid: Option<Xid>) -> Vec<(Xid, TxStatus)>;

    /// Whether `xid` already holds the lock in either mode.
    fn holds(&self, lock: &Lock, xid: Xid) -> bool;

    /// The holders of keys in the table or resource that this fence key stands for, each with its status and one of its keys
    /// there.
    fn holders_in(&self, fence: &Lock) -> Vec<(Xid, TxStatus, Lock)>;

    /// The transactions with an unfinished XA branch in this resource. Such a branch takes no global locks, so its tables are not
    /// known, and DDL must take all of them into account.
    fn prepared_in(&self, resource: &str) -> Vec<(Xid, TxStatus)>;
}

/// A borrowed lock table.
pub(in crate::leader) type Held<'a> = &'a dyn LockTable;

/// A connection to a database, identified by the database's connection id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::leader) struct Connection {
    pub resource: Arc<str>,
    pub number: u64,
}

impl Connection {
    /// `None` if the id is unknown (0).
    pub(crate) fn new(resource: impl Into<Arc<str>>, number: u64) -> Option<Self> {
        (number != 0).then(|| Self { resource: resource.into(), number })
    }
}

/// A node of the wait-for graph.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::leader) enum Party {
    /// A global transaction, with all its sessions.
    Global(Xid),
    /// A session outside any global transaction.
    Local(Connection),
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Global(xid) => write!(f, "{}", xid.prefix()),
            Self::Local(Connection { resource, number }) => write!(f, "connection {number} of {resource}"),
        }
    }
}

/// Wakes or fails one waiter.
#[derive(Debug, Default)]
pub(in crate::leader) struct Wakeup {
    woken: Notify,
    /// The refusal with which the wait has failed, if it has.
    verdict: Mutex<Option<Refusal>>,
}

impl Wakeup {
    /// Waits to be woken. Returns the refusal if the wait has failed, and `None` if the waiter should try again.
    pub(crate) async fn woken(&self) -> Option<Refusal> {
        self.woken.notified().await;
        self.verdict.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Wakes the waiter to try again.
    pub(crate) fn wake(&self) {
        self.woken.notify_one();
    }

    /// Ends the wait with this refusal. Of several refusals, the first counts.
    pub(crate) fn fail(&self, refusal: Refusal) {
        self.verdict.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(refusal);
        self.woken.notify_one();
    }
}

/// The refusal for a lock that `holder` has. It names no deadlock cycle, and has no remark on the holder (`blocked`).
pub(in crate::leader) fn conflict(lock: &Lock, holder: Xid, holder_status: TxStatus) -> Refusal {
    Refusal::Conflict {
        key: lock.key.clone(),
        holder,
        holder_status,
        deadlock: Vec::new(),
        blocked: Box::default(),
    }
}

/// Adds the wait-for cycle to a conflict.
pub(in crate::leader) fn with_cycle(refusal: Refusal, cycle: &[Party]) -> Refusal {
    match refusal {
        Refusal::Conflict { key, holder, holder_status, blocked, .. } => {
            let deadlock = cycle.iter().map(Party::to_string).collect();
            Refusal::Conflict { key, holder, holder_status, deadlock, blocked }
        }
        other => other,
    }
}

/// Why a session waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitKind {
    /// A branch needs a global lock.
    Lock,
    /// A local write or a locking read needs the key to be free.
    Check,
    /// A read needs the holder's decision. That is so at `read_committed`, and for a read that guards a later write, such as one
    /// under an advisory lock.
    Read,
    /// A commit needs the decision of a transaction whose row it has read.
    Commit,
    /// A statement waits in its database for a row lock.
    RowLock,
}

/// A session that waits, or the one that it waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Actor {
    /// The session's global transaction, if it has one and that is known.
    pub xid: Option<Xid>,
    /// The database's id of its connection, if known.
    pub connection: Option<u64>,
}

/// A current wait.
#[derive(Debug, Clone)]
pub struct Wait {
    pub kind: WaitKind,
    pub resource: String,
    pub waiter: Actor,
    /// The global lock that is waited for. `None` for a row lock.
    pub lock: Option<Lock>,
    /// How long it has waited so far.
    pub waited: Duration,
    /// Those that it waits for.
    pub blockers: Vec<Actor>,
}

//! Failed writes: statements that got an error which only Atone gives, and that the application may swallow.
//!
//! For example, an `UPDATE` times out on a global lock. The application logs the error and goes on to commit, so the global
//! transaction would commit without that change.
//!
//! So a failed write stays on its transaction until it is *repeated*: the same statement, by its text without literals, has
//! committed on the same database. While one stays, a commit rolls back. A *strict* transaction records all failed writes. Any
//! other records only the writes of a registered branch whose commit has failed.

use crate::{BranchId, LockKey, Xid};
use serde::{Deserialize, Serialize};

/// The most distinct writes that are tracked of a local transaction, and the most failed ones of a global one.
pub const MAX_WRITES: usize = 256;

/// The hash of a statement without literals, or with them if the statement was refused. The same statement would be refused
/// again, so one with other values that succeeds is another write, and no repetition.
pub type WriteId = u32;

/// Why writes have failed. The Raft log stores it, so the order of the variants must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The transaction was a deadlock victim.
    Deadlock,
    /// A global lock was not released in time.
    LockTimeout,
    /// Another transaction's rollback or DDL got in the way.
    Conflict,
    /// The proxy cannot protect the statement.
    Refused,
    /// A registered branch did not commit.
    CommitFailed,
    /// The coordinator or the database was unreachable, or the proxy itself failed.
    Error,
}

impl Cause {
    /// All of them, in the order of their numbers on the wire.
    pub const ALL: [Self; 6] =
        [Self::Deadlock, Self::LockTimeout, Self::Conflict, Self::Refused, Self::CommitFailed, Self::Error];

    /// The name used in reasons and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Deadlock => "deadlock",
            Self::LockTimeout => "lock wait timeout",
            Self::Conflict => "conflict",
            Self::Refused => "refused",
            Self::CommitFailed => "its local commit failed",
            Self::Error => "error",
        }
    }

    /// Whether the cause is another transaction, so that a new attempt may succeed.
    pub fn is_contention(self) -> bool {
        matches!(self, Self::Deadlock | Self::LockTimeout | Self::Conflict)
    }
}

/// One failed write. The Raft log stores it, so the order of the fields must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedWrite {
    /// The resource name.
    pub resource: String,
    /// The statement's hash. A later write with the same hash can count as its repetition.
    pub id: WriteId,
    /// Its text without literals.
    pub statement: String,
    /// The row that it waited for. Its repetition must lock that row, since a loop sends one text for many rows.
    pub key: Option<LockKey>,
    /// Why it failed.
    pub cause: Cause,
}

/// The writes that one error has failed. The client gets that error only after this is logged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritesFailed {
    /// The transaction.
    pub xid: Xid,
    /// The branch that has registered them, and will never commit.
    pub branch: Option<BranchId>,
    /// The writes that are lost. The statement that got the error comes first.
    pub writes: Vec<FailedWrite>,
}

/// The writes of a local transaction that has committed. If this report is lost, they do not count as repetitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritesCommitted {
    /// The transaction.
    pub xid: Xid,
    /// The branch, unless it has changed and locked no row.
    pub branch: Option<BranchId>,
    /// The resource name.
    pub resource: String,
    /// The writes and locking reads.
    pub writes: Vec<WriteId>,
}

//! An operator's resolution of blocked branches with a preview, and the lasting record of all resolutions.
//!
//! A rollback is *blocked* when a branch's rows were changed *directly*, by a write that bypassed the proxy. The operator chooses
//! a *remedy*, and gets a preview of its result as a list of steps. Those steps are then applied, unless the rows have changed
//! again. The database keeps a record of each resolution.
//!
//! A request goes to one proxy, and is sent only once. Requests and replies travel as JSON, and the record stores that JSON. So a
//! field may be added, but not renamed. The `UndoKey` beside a branch is the secret with which its undo record is signed.

use crate::{BranchId, Inspection, UndoKey, Xid};
use serde::{Deserialize, Serialize};

/// The first protocol version whose proxies take these requests.
pub const SINCE_VERSION: u32 = 16;

/// For how many days a database keeps the record of a resolution.
pub const RETENTION_DAYS: u64 = 90;

/// How a branch is finished although its rows were changed directly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Remedy {
    /// The normal undo. It keeps the direct changes of columns that the branch has not changed, and fails for any other.
    Undo,
    /// Overwrites the direct changes of the branch's columns.
    Restore,
    /// Subtracts from each numeric column what the branch has added to it.
    Difference,
    /// Undoes nothing.
    KeepCurrent,
}

impl Remedy {
    /// The name in JSON and on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Undo => "undo",
            Self::Restore => "restore",
            Self::Difference => "difference",
            Self::KeepCurrent => "keep-current",
        }
    }
}

/// What the leader asks of a proxy. `Preview` and `Apply` have no xid, because the task that carries the request names the
/// transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Finds what would become of the rows of these branches, newest first. The first is blocked, and gets the remedy. The others
    /// get it only if their normal undo would fail.
    Preview(Remedy, Vec<(BranchId, Option<UndoKey>)>),
    /// Finishes these branches in order, and stops at the first that fails.
    Apply(Vec<(Step, Option<UndoKey>)>, Operator),
    /// Reads the newest records, at most this many. With an xid, it reads only that transaction's records, and includes their
    /// rows.
    List(Option<Xid>, usize),
}

/// A proxy's answer to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The branches, up to the first that has an obstacle.
    Preview(Vec<Previewed>),
    /// How many of the steps are done, and why the next one is not.
    Applied(usize, String),
    /// The records, newest first.
    List(Vec<Record>),
}

/// What is done with one branch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The branch.
    pub branch: BranchId,
    /// How it is finished.
    pub remedy: Remedy,
    /// A hash of its rows as the preview has found them. The step fails if they have changed.
    pub digest: String,
}

/// A step, and its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Previewed {
    /// The step.
    pub step: Step,
    /// Why it would fail, or empty.
    pub obstacle: String,
    /// The branch's rows, each also as it would become.
    pub rows: Inspection,
}

/// Who has ordered a resolution. Both fields are empty if the proxy was not told.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operator {
    /// The name in the audit log.
    pub by: String,
    /// The reason that the operator gave.
    pub reason: String,
}

/// What the lasting record says of a resolution, apart from its rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// How the branch was finished.
    pub remedy: Remedy,
    /// Who has ordered that.
    pub operator: Operator,
    /// The first rows that were changed directly, in words.
    pub direct_writes: String,
}

/// One resolution in the lasting record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The transaction.
    pub xid: Xid,
    /// The branch.
    pub branch: BranchId,
    /// By the database's clock, in Unix milliseconds.
    pub recorded_at: u64,
    /// What was done.
    pub summary: Summary,
    /// The rows, if they were asked for.
    pub rows: Option<Inspection>,
}

//! Commit dependencies: a transaction that has read an undecided row must not commit a write before that row's decision.
//!
//! For example, transaction X sets an order to `paid`, and commits locally. Transaction T reads the order, and saves a copy of it.
//! If X then rolls back, T's copy would keep a payment that never happened. So T *depends* on X. T's commit waits for X's decision,
//! and fails if X rolls back. Hekaton, the in-memory engine of SQL Server, treats speculative reads in the same way.
//!
//! Only the proxies of 0.7.0 make dependencies. The coordinator honours theirs during a rolling upgrade, and replays those in stored logs.
//! Today's proxies return committed data instead, and use only [`AwaitDecisions`].
//!
//! Below, T is the *reader* and X is the *writer*.

use crate::Xid;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The longest that a commit waits for a [yielding](Strength::Yielding) dependency. After that it commits, and a metric counts it.
pub const COMMIT_WAIT: Duration = Duration::from_secs(3);
/// The most transactions in one request.
pub const MAX_DEPENDENCIES: usize = 10_000;
/// The longest that a global commit waits for a [firm](Strength::Firm) dependency. Its caller must still get the answer in time.
pub const MAX_FIRM_COMMIT_WAIT: Duration = Duration::from_secs(10);

/// What a commit does about a writer that stays undecided, or that itself waits for the reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Strength {
    /// The reader commits without the decision.
    Yielding,
    /// The reader fails.
    Firm,
}

/// A read that has met another transaction's undecided row. The Raft log stores it, so the order of the fields must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    /// The transaction that has changed the row. `None`: the read could not be checked, so it counts as having met an undone row.
    pub writer: Option<Xid>,
    /// The name of the resource that was read.
    pub resource: String,
    /// The text of the read, without literals.
    pub statement: String,
}

impl Dependency {
    /// Says why the reader must fail, if the writer's rollback is blocked.
    pub fn blocked_failure(&self) -> String {
        self.describe("whose rollback is blocked; no retry helps until an operator resolves it (see `atone tx list --status blocked`)")
    }

    /// Names the read and its writer. `state` is a relative clause about the writer. The text omits the end of the writer's xid,
    /// because anybody who sees the whole xid can join that transaction.
    pub fn describe(&self, state: &str) -> String {
        let Self { writer, resource, statement } = self;
        match writer {
            Some(writer) => format!(
                "a read on {resource} saw a change of global transaction {}, {state}. The read was: {statement}",
                writer.prefix()
            ),
            None => format!(
                "a read on {resource} may have seen a change that was rolled back, and could not be checked. The read was: {statement}"
            ),
        }
    }

    /// Says why the reader must fail, once the writer has rolled back.
    pub fn failure(&self) -> String {
        self.describe("which has rolled back")
    }
}

/// New dependencies of a global transaction. The Raft log stores it, so the order of the fields must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependencies {
    /// The transaction that has read.
    pub xid: Xid,
    /// One for each writer.
    pub reads: Vec<Dependency>,
}

/// A request to wait for the decisions of other transactions. It never fails: the answer lists the writers that are still
/// undecided. If a writer in turn waits for this session, the session stops waiting for that writer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwaitDecisions {
    /// The global transaction of the waiting session, if it has one.
    pub xid: Option<Xid>,
    /// The resource name.
    pub resource: String,
    /// The database's id of the waiting connection.
    pub session: u64,
    /// The transactions to wait for.
    pub writers: Vec<Xid>,
    /// The longest wait. The coordinator caps it.
    pub wait: Duration,
    /// What follows the wait.
    pub before: NextStep,
}

/// What a session does after [`AwaitDecisions`]. Today's proxies send only `Read` and `ReadWithRowLocks`. The other two are for
/// the commit dependencies of 0.7.0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    /// It commits. The first rollback ends the wait, since the commit must then fail.
    Commit,
    /// Like `Commit`, but it needs every decision. So a cycle through one writer ends the whole wait.
    FirmCommit,
    /// It reads the writers' rows, so it also waits until a rollback has been undone.
    Read,
    /// Like `Read`, but the undo may need a row that the session has locked. So it waits only briefly for an undo.
    ReadWithRowLocks,
}

impl NextStep {
    /// Whether the session commits next.
    pub fn is_commit(self) -> bool {
        matches!(self, Self::Commit | Self::FirmCommit)
    }
}

/// The answer to [`AwaitDecisions`]. A writer that is in no list has committed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decisions {
    /// The writers that have rolled back, and whose rows are restored.
    pub undone: Vec<Xid>,
    /// The writers that roll back, and whose rows are not all restored yet.
    pub rolling_back: Vec<Xid>,
    /// The writers that are still undecided, because of a cycle or the end of the wait.
    pub undecided: Vec<Xid>,
}

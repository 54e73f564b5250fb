//! The types with which the leader has a Seata client commit or roll back a branch, which is the branch's *phase two*.
//!
//! The coordinator also serves applications that use the client library of Apache Seata, without a proxy. The leader sends such a
//! branch's task to a client that serves the branch's `resource`.

use atone_protocol::{BranchId, Xid};
use atone_tc_server_raft::state::SeataBranch;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

/// Phase two of one branch.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SeataTask {
    pub xid: Xid,
    pub id: BranchId,
    pub tenant: String,
    pub resource: String,
    /// The branch's type (AT, TCC or XA), the client that has registered it, and its application data.
    pub branch: SeataBranch,
    /// Whether the client commits the branch. Otherwise it rolls it back.
    pub commit: bool,
}

/// The outcome of one attempt at a task.
#[derive(Debug, Serialize, Deserialize)]
pub enum SeataOutcome {
    Done,
    /// The attempt has failed for this reason, and the leader tries again.
    Retry(String),
    /// The client cannot finish the branch, for this reason. An operator must resolve it.
    Blocked(String),
    /// The database does not know the XA branch: it is finished, or not prepared yet. The leader tries again for a while, and
    /// then counts it as finished.
    UnknownXa,
}

/// A function that sends a task to a client, and returns the outcome of that one attempt.
pub type SeataTransport = Box<dyn Fn(SeataTask) -> BoxFuture<'static, SeataOutcome> + Send + Sync>;

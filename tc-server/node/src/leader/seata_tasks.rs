//! Phase two of a Seata branch, which a client of the branch's resource carries out.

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
    pub branch: SeataBranch,
    /// Whether the client commits the branch. Otherwise it rolls it back.
    pub commit: bool,
}

/// The outcome of one attempt at a task.
#[derive(Debug, Serialize, Deserialize)]
pub enum SeataOutcome {
    Done,
    Retry(String),
    Blocked(String),
    /// The database does not know the XA branch: it is finished, or not prepared yet.
    UnknownXa,
}

/// Has a client attempt a task.
pub type SeataTransport = Box<dyn Fn(SeataTask) -> BoxFuture<'static, SeataOutcome> + Send + Sync>;

//! Open branches: local transactions that have written under an xid and have not ended. A commit waits for them.
//!
//! A branch registers only at its local commit, so until then the coordinator would know nothing of it. If a service answered
//! before its local commit, the global transaction could commit without that write. So a proxy announces a branch at its first
//! write, and reports its end.

use crate::{BranchId, Xid};

/// Identifies an open branch. The id is random, and is not the one under which the branch registers.
pub type OpenKey = (Xid, BranchId);

/// An open branch. The leader must know of it before its client gets the reply to a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenBranch {
    /// Its transaction and id.
    pub key: OpenKey,
    /// The resource name.
    pub resource: String,
    /// The database's id of its connection.
    pub session: u64,
}

/// How an open branch ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BranchEnd {
    /// It has committed, or has written nothing. This also covers a registered branch whose COMMIT got no reply, because the
    /// coordinator can learn that outcome from the database.
    Completed,
    /// It has rolled back, and its client knows. A global commit that was already waiting for it fails, because its caller may
    /// count on the writes. A commit that is requested later can succeed.
    RolledBack,
    /// Its session has ended. The transaction can no longer commit.
    Lost,
}

/// All open branches of a proxy. Each stream starts with this list, which replaces what the leader knew.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenBranches {
    /// A random id that lasts as long as the proxy's process.
    pub reporter: u64,
    /// Counts its streams, so that the late list of an abandoned one is ignored.
    pub stream: u64,
    /// Includes rolled-back and lost ones until a leader has confirmed their end.
    pub branches: Vec<OpenBranch>,
    /// The transactions whose begin may be missing from the log. A leader may answer a Begin before its log entry is committed,
    /// so after a failover the new leader may know of them only from this list.
    pub begins: Vec<Xid>,
}

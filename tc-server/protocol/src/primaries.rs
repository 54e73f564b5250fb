//! What proxies and the leader exchange to tell a database's primary from its replicas and copies.
//!
//! Phase two on a replica or an old copy would undo or commit the wrong data. So each proxy regularly *probes* the server at a
//! database's address, and reports that server's *identity*, a text that changes with a restart or a failover. The leader answers
//! with a *verdict*, which says whether the server counts as the primary. A server's *contents* are the branches that it has
//! kept, from which the leader learns what a failover has lost.
//!
//! When the primary is in question, the leader starts a numbered *round*, and the proxies probe again. Their reports repeat the
//! round's number, which tells them from old reports.
//!
//! Each database has a row in `atone.progress`, in which proxies write the cluster's time. A server that shows a time there has
//! every branch that had committed by then.

use crate::{BranchId, Xid};
use serde::{Deserialize, Serialize};

/// What a proxy knows about the server at its address, besides the identity.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Evidence {
    /// The identities of the servers found at the address so far, oldest first. Sent only in the hello with which a proxy opens
    /// its stream.
    pub history: Vec<String>,
    /// The last server in that history is read-only, or fails the proxy's checks.
    pub unusable: bool,
    /// The round of the last [`Standing::Undecided`] that the proxy received before the probe began.
    pub round: u64,
}

/// What a server has kept, read before any phase-two task has run on it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// The resource name.
    pub resource: String,
    /// The server's identity.
    pub server: String,
    /// The start of that identity, which a restart does not change.
    pub machine: String,
    /// The time in its `atone.progress`. The server has every branch whose transaction had committed by then. `None` if it has no
    /// such record.
    pub progress: Option<u64>,
    /// The branches that have an undo record or are prepared.
    pub branches: Vec<(Xid, BranchId)>,
    /// The round of the last [`Standing::Undecided`] that the proxy received before the reading began. It is not logged.
    #[serde(skip)]
    pub round: u64,
}

/// A time that a server's `atone.progress` has held.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// The resource name.
    pub resource: String,
    /// The server's identity.
    pub server: String,
    /// The time.
    pub time: u64,
    /// The server now holds an older time, so it has been restored.
    pub is_lost: bool,
}

/// The leader's verdict on the server that a proxy has reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// The resource name.
    pub resource: String,
    /// The server's identity.
    pub server: String,
    /// Whether it is the primary.
    pub standing: Standing,
    /// The database has lost commits, and no operator has acknowledged that.
    pub lost_commits: bool,
    /// The newest time that the database is known to have in `atone.progress`, or 0.
    pub progress: u64,
}

/// Whether a server is the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// The server is the primary.
    Primary,
    /// The leader has not decided yet. It needs a new probe, reported with the number of this round.
    Undecided(u64),
    /// The server is not the primary, for this reason.
    Refused(String),
}

/// Which proxy does the work that concerns a whole database. It probes the primary, deletes leftover undo records and counts the
/// others. It also stores the position of the coordinators' Raft log in the database, which exposes a coordinator that is later
/// restored from an old backup. All of that may safely be done twice, so the choice only saves work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Maintainer {
    /// The leader has named none, so each proxy does what its own use of the database needs.
    #[default]
    Unassigned,
    /// The proxy that receives this value.
    This,
    /// Another proxy. The number changes when a third one takes over.
    Other(u64),
}

impl Maintainer {
    /// Whether a proxy must probe at once after the maintainer has changed from `before` to this. It must if it has become the
    /// maintainer, or if one other proxy has replaced another. The last maintainer may have been replaced because it could not
    /// log in, and every proxy must then find out whether it can.
    pub fn calls_for_probe(self, before: Self) -> bool {
        self != before && matches!((before, self), (_, Self::This) | (Self::Other(_), Self::Other(_)))
    }
}

//! What the XA branches of active transactions have written, and which sessions have asked for that lately.

use atone_protocol::{BranchId, Xid, targets::XA_WRITES_LEASE};
use std::collections::{BTreeMap, VecDeque};
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(in crate::leader) struct XaWrites {
    described: BTreeMap<Xid, BTreeMap<BranchId, Vec<u8>>>,
    /// In the order of their ends.
    leases: VecDeque<Lease>,
}

/// A session may rely on its answer until `end`.
#[derive(Debug)]
struct Lease {
    xid: Xid,
    resource: String,
    session: u64,
    end: Instant,
}

impl XaWrites {
    pub(crate) fn insert(&mut self, xid: Xid, branch: BranchId, writes: Vec<u8>) {
        self.described.entry(xid).or_default().insert(branch, writes);
    }

    /// The description of a branch. It is empty if an earlier leader has registered the branch.
    pub(crate) fn of(&self, xid: Xid, branch: BranchId) -> &[u8] {
        self.described.get(&xid).and_then(|branches| branches.get(&branch)).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn decide(&mut self, xid: Xid) {
        self.described.remove(&xid);
    }

    /// A session gets an answer now.
    pub(crate) fn lease(&mut self, xid: Xid, resource: String, session: u64) {
        let now = Instant::now();
        self.leases.drain(..self.leases.partition_point(|lease| lease.end <= now));
        self.leases.push_back(Lease { xid, resource, session, end: now + XA_WRITES_LEASE });
    }

    /// Until when a session other than this one may rely on an earlier answer. `None` if none may.
    pub(crate) fn last_lease_end(&self, xid: Xid, resource: &str, session: u64) -> Option<Instant> {
        let is_other =
            |lease: &&Lease| lease.xid == xid && lease.resource == resource && lease.session != session;
        self.leases.iter().rfind(is_other).map(|lease| lease.end).filter(|end| *end > Instant::now())
    }
}

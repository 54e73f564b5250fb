//! What the XA branches of active transactions have written.
//!
//! An XA branch has no global locks. Its proxy describes its writes instead, in bytes that the leader does not read. The *feed*,
//! the leader's stream of lock events, passes them on to the other proxies. The database hides a prepared branch's writes until
//! the decision, so a proxy uses the description to fail a statement of the same global transaction that may miss them.

use atone_protocol::{BranchId, Xid};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(in crate::leader) struct XaWrites {
    described: BTreeMap<Xid, BTreeMap<BranchId, Vec<u8>>>,
}

impl XaWrites {
    pub(crate) fn insert(&mut self, xid: Xid, branch: BranchId, writes: Vec<u8>) {
        self.described.entry(xid).or_default().insert(branch, writes);
    }

    /// The description of a branch. It is empty if an earlier leader has registered the branch, which tells the proxies that its
    /// writes are not known.
    pub(crate) fn of(&self, xid: Xid, branch: BranchId) -> &[u8] {
        self.described.get(&xid).and_then(|branches| branches.get(&branch)).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn decide(&mut self, xid: Xid) {
        self.described.remove(&xid);
    }
}

//! Which failures of open branches a commit must notice.

use crate::database::Branch;
use atone_protocol::Xid;
use atone_tc_server::parts::LeaderRef;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// For each open branch: the run of the leader that confirmed it, and whether a commit has reached that leader since.
#[derive(Default)]
pub(crate) struct Awaited(Mutex<BTreeMap<Branch, (String, bool)>>);

impl Awaited {
    fn all(&self) -> MutexGuard<'_, BTreeMap<Branch, (String, bool)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn opened(&self, branch: Branch, leader: &LeaderRef) {
        self.all().insert(branch, (leader.reached().run, false));
    }

    pub(crate) fn commit_arrives(&self, xid: Xid, leader: &LeaderRef) {
        if leader.node().read(|state| state.transaction(xid).is_some()) {
            for (_, (run, awaited)) in self.all().iter_mut().filter(|(branch, _)| branch.0 == xid) {
                *awaited |= *run == leader.reached().run;
            }
        }
    }

    /// Returns whether a commit was waiting for it.
    pub(crate) fn ended(&self, branch: Branch) -> bool {
        self.all().remove(&branch).is_some_and(|(_, awaited)| awaited)
    }
}

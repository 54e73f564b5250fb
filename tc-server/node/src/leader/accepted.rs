//! The begins that the leader has accepted, and that are not in the state yet. The *state* is the replicated state machine, to
//! which log entries are applied.
//!
//! The leader may answer a Begin before its log entry is committed, which saves the client a log write's time. Until that entry
//! is applied, other requests find the transaction's tenant and creator here.

use atone_protocol::Xid;
use atone_tc_server_raft::state::State;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// An xid contains the time of its begin. The state may refuse one whose time is further than this from the leader's clock, so
/// such a begin is not answered before it is logged.
pub(super) const MAX_SKEW_MS: u64 = 60_000;

/// Who begins a transaction.
#[derive(Clone, Default)]
pub(super) struct Initiator {
    pub tenant: String,
    /// The only account that may commit it, or empty.
    pub creator: String,
    /// The id of its owner, or empty. The owner is the process that will decide it.
    pub owner: String,
}

/// The initiators of the accepted begins. Logged ones are removed as others are accepted. To avoid a deadlock, code that needs
/// both locks takes the state's first.
#[derive(Default)]
pub(super) struct Accepted(Mutex<BTreeMap<Xid, Initiator>>);

impl Accepted {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Xid, Initiator>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The tenant of a begin that the state does not know yet.
    pub(crate) fn tenant_of(&self, xid: Xid) -> Option<String> {
        Some(self.lock().get(&xid)?.tenant.clone())
    }

    /// The creator of a begin that the state does not know yet.
    pub(crate) fn creator_of(&self, xid: Xid) -> Option<String> {
        Some(self.lock().get(&xid)?.creator.clone())
    }

    /// Locks the map, after it has dropped the oldest begins that the state has by now, or that it should have had long ago.
    /// An accepted xid's time was within `MAX_SKEW_MS` of the leader's clock. So if it is twice that old, its entry has been
    /// outstanding for over `MAX_SKEW_MS`.
    pub(crate) fn unlogged(&self, state: &State) -> MutexGuard<'_, BTreeMap<Xid, Initiator>> {
        let mut accepted = self.lock();
        let is_over =
            |xid: Xid| state.status(xid).is_some() || xid.begun_ms() + 2 * MAX_SKEW_MS < state.clock();
        while let Some(first) = accepted.first_entry().filter(|first| is_over(*first.key())) {
            first.remove();
        }
        accepted
    }
}

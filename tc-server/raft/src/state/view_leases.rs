//! The replicated state that a new leader needs about the proxies' views of the global locks.
//!
//! A *view* is a proxy's copy of the global locks, which a *stream* of events from the leader keeps current. A `Subscription`
//! names one such stream. While a proxy has a *lease* on its view, no branch is registered before that proxy has seen its locks.
//! The proxy can then check locks without asking the leader.
//!
//! A new leader must honour the leases of earlier ones, so the state lists the streams that may hold one. The state also counts
//! the branches that have released their locks. From those counts a proxy learns whether it has missed a release between two
//! streams.

use super::{Reply, State};
use atone_protocol::feed::{Releases, Subscription};
use std::collections::{BTreeMap, BTreeSet};

/// The streams that hold a lease. How long each lease lasts is known only to the leader that has granted it.
pub type ViewLeases = BTreeSet<Subscription>;

/// How many branches have released their locks, by *resource*, which is a database's name.
pub type ReleaseCounts = BTreeMap<String, Releases>;

impl State {
    /// How many branches of each resource have released their locks.
    pub fn releases(&self) -> &ReleaseCounts {
        &self.locks.releases
    }

    /// The streams that may hold a lease.
    pub fn view_leases(&self) -> &ViewLeases {
        &self.view_leases
    }

    /// Applies the log entry that adds a stream to the list, or removes it.
    pub(super) fn change_view_lease(&mut self, holder: Subscription, is_held: bool) -> Reply {
        if is_held {
            self.view_leases.insert(holder);
        } else {
            self.view_leases.remove(&holder);
        }
        Reply::Done
    }
}

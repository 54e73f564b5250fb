//! What a new leader must know of the proxies' views of the global locks: the streams that may hold a lease, which it must honour
//! too, and the counts by which a view continues from one leader to the next.
//!
//! A *view* is a proxy's copy of the global locks. While a proxy has a *lease* on its view, no branch is registered before that
//! proxy has seen its locks. The proxy can then check locks without asking the leader.

use super::{Reply, State};
use atone_protocol::feed::{Releases, Subscription};
use std::collections::{BTreeMap, BTreeSet};

/// The streams that hold a lease. How long each lease lasts is known only to the leader that has granted it.
pub type ViewLeases = BTreeSet<Subscription>;

/// How many branches have released their locks, by resource.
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

    pub(super) fn change_view_lease(&mut self, holder: Subscription, is_held: bool) -> Reply {
        if is_held {
            self.view_leases.insert(holder);
        } else {
            self.view_leases.remove(&holder);
        }
        Reply::Done
    }
}

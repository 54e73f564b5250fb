//! What a new leader must know of the proxies' views of the global locks: the streams that may hold a lease, which it must honour
//! too, and the counts by which a view continues from one leader to the next.

use super::{Reply, State};
use atone_protocol::feed::{Releases, Subscription};
use std::collections::{BTreeMap, BTreeSet};

/// The first format with [`super::Entry::ViewLease`].
pub const VIEW_LEASES_FORMAT: u8 = 8;

/// The holders. How long each lease lasts is known only to the leader that has granted it.
pub type ViewLeases = BTreeSet<Subscription>;

/// By resource.
pub type ReleaseCounts = BTreeMap<String, Releases>;

impl State {
    /// How many branches of each resource have released their locks. `None` before [`VIEW_LEASES_FORMAT`], since the nodes then
    /// count from different entries on.
    pub fn releases(&self) -> Option<&ReleaseCounts> {
        (self.format >= VIEW_LEASES_FORMAT).then_some(&self.locks.releases)
    }

    /// Completes a state that was read from a snapshot.
    pub fn add_releases(&mut self, stored: ReleaseCounts) {
        self.locks.releases = stored;
    }

    pub(super) fn upgrade(&mut self, format: u8) -> Reply {
        if self.format < VIEW_LEASES_FORMAT {
            self.locks.releases.clear();
        }
        self.format = self.format.max(format);
        Reply::Done
    }

    /// The streams that may hold a lease.
    pub fn view_leases(&self) -> &ViewLeases {
        &self.view_leases
    }

    /// Completes a state that was read from a snapshot.
    pub fn add_view_leases(&mut self, stored: ViewLeases) {
        self.view_leases = stored;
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

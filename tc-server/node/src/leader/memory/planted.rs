//! Helps a planted bug (`atone_protocol::planted`): the leader's stale lock checks matter only to proxies that ask.

use atone_protocol::planted::{Bug, planted};

/// Whether no proxy gets a lease on its view.
pub(in crate::leader) fn denies_leases() -> bool {
    planted(Bug::StaleLockRead)
}

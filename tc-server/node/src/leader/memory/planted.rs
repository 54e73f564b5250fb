//! Supports a *planted bug*, which only test builds have, to show that the tests find it (`atone_protocol::planted`).
//!
//! That bug makes the leader answer lock checks from stale data. A proxy with a lease checks its own copy of the locks and would
//! never notice, so no lease is granted.

use atone_protocol::planted::{Bug, planted};

/// Whether no proxy gets a lease on its view.
pub(in crate::leader) fn denies_leases() -> bool {
    planted(Bug::StaleLockRead)
}

//! The messages about *enlisted tables*, which are the tables that can hold global locks.
//!
//! A local write, which is one outside any global transaction, must check that no global lock covers its rows. The coordinator
//! keeps the *set* of each database's enlisted tables, so that most such checks can be skipped. A proxy takes a *lease* on that
//! set. While the lease lasts, its local writes to other tables run *unchecked*.
//!
//! A table gets its first lock only after every lease holder has seen it in the set and has finished its unchecked statements on
//! it, or has lost its lease. The local transactions of those statements may stay open. Their row locks keep any global
//! transaction from the rows that they have written.

use std::time::Duration;

/// How long a lease lasts after its request was sent.
pub const LEASE: Duration = Duration::from_millis(1_500);

/// A table leaves the set after this long without a global lock.
pub const RETIRE_AFTER: Duration = Duration::from_secs(3_600);

/// The name under which a table is enlisted: lowercase and without its schema, so that a proxy can match it without
/// resolving names as a session would.
pub fn enlisted_name(table: &str) -> String {
    table.rsplit('.').next().unwrap_or(table).to_lowercase()
}

/// A request about one resource's set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnlistmentRequest {
    /// Enlists tables and waits until they can be locked. A proxy sends this before a write. The registration of a branch enlists
    /// its tables too, but that could deadlock: the branch holds row locks by then, and the unchecked statement that it waits for
    /// may be waiting for those.
    Enlist {
        /// The resource name.
        resource: String,
        /// The tables, by [`enlisted_name`].
        tables: Vec<String>,
    },
    /// Takes or renews a lease. If the holder knows the current set, the answer waits briefly for a change.
    Lease(LeaseRequest),
}

/// Takes or renews a lease, and acknowledges the set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseRequest {
    /// The resource name.
    pub resource: String,
    /// A random id of the lease holder. The leader refuses an id while the end of its lease is being logged.
    pub holder: u64,
    /// The version of the set that the holder applies to new statements; 0 if none.
    pub seen: u64,
    /// The tables of that set on which unchecked statements still run.
    pub busy: Vec<String>,
}

/// A granted lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The current version of the set.
    pub version: u64,
    /// The set. Empty if the holder has seen this version.
    pub tables: Vec<String>,
}

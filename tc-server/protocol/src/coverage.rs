//! Coverage: how often each write has run with and without an xid, for operators. No decision depends on it.

pub use crate::wire::{CoverageEntry, CoverageList};

/// The most entries that a proxy keeps for one database.
pub const MAX_ENTRIES: usize = 2_000;

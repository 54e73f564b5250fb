//! Tells whether a statement's names may mean a partition, whose rows are locked under the name of its root. A table from
//! which others inherit counts as one too, since it shows rows that are locked under their names.
//!
//! The list of partitions is read in the background, so it lacks the newest. A table exists by the time a statement has used it.
//! So the list holds for a name once it has been checked after that name's first use.

use std::{
    collections::{HashMap, HashSet},
    sync::{PoisonError, RwLock},
    time::Instant,
};

/// With more names than this, all count as new again.
const MAX_USED: usize = 50_000;
/// The server cuts longer names.
const MAX_NAME_BYTES: usize = 63;

/// All names are in lower case and have no schema.
#[derive(Default)]
pub struct PartitionNames(RwLock<Names>);

#[derive(Default)]
struct Names {
    partitions: HashSet<String>,
    /// When the last successful check of the catalog began.
    checked: Option<Instant>,
    first_used: HashMap<String, Instant>,
}

impl PartitionNames {
    /// Whether the list has one of these names.
    pub fn has_any(&self, names: &[String]) -> bool {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        names.iter().any(|name| known.partitions.contains(name))
    }

    /// Whether a statement that has run has named a partition. `None` if the next check of the catalog must tell.
    pub fn were_used(&self, names: &[String]) -> Option<bool> {
        let names = names.iter().filter(|name| name.len() <= MAX_NAME_BYTES);
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        if names.clone().any(|name| known.partitions.contains(name)) {
            return Some(true);
        }
        if names.clone().all(|name| known.first_used.get(name).is_some_and(|at| Some(*at) < known.checked)) {
            return Some(false);
        }
        drop(known);

        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if known.first_used.len() > MAX_USED {
            known.first_used.clear();
        }
        for name in names {
            known.first_used.entry(name.clone()).or_insert_with(Instant::now);
        }
        None
    }

    pub(super) fn replace(&self, partitions: HashSet<String>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).partitions = partitions;
    }

    /// The list has all partitions that existed at this time.
    pub(super) fn checked(&self, at: Instant) {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        known.checked = known.checked.max(Some(at));
    }
}

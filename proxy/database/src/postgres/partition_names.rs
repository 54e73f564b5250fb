//! Tells whether a statement's names may mean a partition, whose rows are locked under the name of its root. A table from which
//! others inherit counts as one too, since it shows rows that are locked under their names.
//!
//! The list of partitions is read in the background, so it may lack the newest ones. It is loaded together with the views and
//! routines (`super::side_effects`). So before a caller relies on it for a new statement, it must have those refreshed once. The
//! list then has every partition that existed when the statement was first sent.

use std::{
    collections::HashSet,
    sync::{PoisonError, RwLock},
};

/// All names are in lower case and have no schema.
#[derive(Default)]
pub struct PartitionNames(RwLock<HashSet<String>>);

impl PartitionNames {
    /// Whether the list has one of these names.
    pub fn has_any(&self, names: &[String]) -> bool {
        let partitions = self.0.read().unwrap_or_else(PoisonError::into_inner);
        names.iter().any(|name| partitions.contains(name))
    }

    pub(super) fn replace(&self, partitions: HashSet<String>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = partitions;
    }
}

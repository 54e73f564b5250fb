//! Cache of case-folded citext values, shared by the connection pools of one server.
//!
//! The *folded* form of a value is the one that all its spellings in upper and lower case share. Only the server can compute it
//! (`super::folding`).

use atone_undo_log::images::postgres::Folds;
use quick_cache::sync::Cache;
use std::{collections::BTreeSet, sync::Arc};

/// Maximum number of cached values, and their maximum length.
const CAPACITY: usize = 10_000;
const LONGEST: usize = 256;

/// Maps a value to its folded form.
#[derive(Clone)]
pub(super) struct FoldCache(Arc<Cache<Vec<u8>, Vec<u8>>>);

impl Default for FoldCache {
    fn default() -> Self {
        Self(Arc::new(Cache::new(CAPACITY)))
    }
}

impl FoldCache {
    /// Moves the cached values into `folds`, and leaves the rest in `values`.
    pub(crate) fn take(&self, values: &mut BTreeSet<&[u8]>, folds: &mut Folds) {
        values.retain(|value| match self.0.get(*value) {
            Some(folded) => {
                folds.insert(value.to_vec(), folded);
                false
            }
            None => true,
        });
    }

    pub(crate) fn remember(&self, value: &[u8], folded: &[u8]) {
        if value.len().max(folded.len()) <= LONGEST {
            self.0.insert(value.to_vec(), folded.to_vec());
        }
    }
}

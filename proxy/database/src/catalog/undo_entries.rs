//! The cache of the catalog entries that undos read.
//!
//! An entry is the description of a table. A *version* is a cheap value that changes with the table's definition: see
//! `super::schema_version`. An undo reads it under the table's lock, and uses a cached entry only if its version is the same.

use super::schema_version::Version;
use crate::Entry;
use quick_cache::sync::Cache;
use std::{
    hash::Hash,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

const UNDO_ENTRIES: usize = 1_000;

/// A version does not cover privileges and types, so an entry is read again after this long.
pub(super) const UNDO_TTL: Duration = Duration::from_secs(1);

/// From this age on, one undo reads the entry again while the others use it. Otherwise all would read it when it expires.
pub(super) const UNDO_REFRESH: Duration = Duration::from_millis(800);

/// The entries that undos have read, each with the version that was read just before it.
pub(crate) struct UndoEntries<K>(Cache<K, (Arc<Validity>, Arc<Entry>)>);

/// When and at which version an entry was read.
pub(super) struct Validity {
    asked: Instant,
    version: Version,
    /// One caller has been sent to reload the entry.
    refreshing: AtomicBool,
}

impl Validity {
    /// Whether the caller may use the cached entry. The first caller after [`UNDO_REFRESH`] may not, and so reloads it.
    fn admits(&self, version: Option<Version>, now: Instant) -> bool {
        let age = now - self.asked;
        if Some(self.version) != version || age >= UNDO_TTL {
            return false;
        }
        if age < UNDO_REFRESH {
            return true;
        }

        // Only the first caller finds the flag unset.
        self.refreshing.swap(true, Ordering::Relaxed)
    }
}

impl<K: Eq + Hash + Clone> Default for UndoEntries<K> {
    fn default() -> Self {
        Self(Cache::new(UNDO_ENTRIES))
    }
}

impl<K: Eq + Hash + Clone> UndoEntries<K> {
    /// The table's entry at this version, which the caller has read under the table's lock. It runs `read` unless the cache has a
    /// recent entry of that version. `None` if `read` finds no table.
    pub(crate) async fn get<E>(
        &self,
        (table, version): (K, Option<Version>),
        read: impl Future<Output = Result<Option<Entry>, E>>,
    ) -> Result<Option<Arc<Entry>>, E> {
        let known = self.0.get(&table).filter(|(validity, _)| validity.admits(version, Instant::now()));
        if let Some((_, entry)) = known {
            return Ok(Some(entry));
        }
        let asked = Instant::now();
        let entry = read.await?.map(Arc::new);

        // An entry that blocks the undo is not cached. A grant may be the fix, and would not change the version. Nor is an entry
        // cached without a version, since nothing could confirm it.
        if let (Some(entry), Some(version)) = (&entry, version)
            && entry.table.is_ok()
            && !entry.has_blocking_triggers()
        {
            let validity = Validity { asked, version, refreshing: AtomicBool::new(false) };
            self.0.insert(table, (Arc::new(validity), entry.clone()));
        }
        Ok(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_undo_refreshes_an_entry_before_it_expires() {
        let (asked, version) = (Instant::now(), Version::of(1));
        let validity = Validity { asked, version, refreshing: AtomicBool::new(false) };
        let ages = [Duration::ZERO, UNDO_REFRESH, UNDO_REFRESH, UNDO_TTL];
        assert_eq!(ages.map(|age| validity.admits(Some(version), asked + age)), [true, false, true, false]);
        assert!(!validity.admits(Some(Version::of(2)), asked) && !validity.admits(None, asked));
    }
}

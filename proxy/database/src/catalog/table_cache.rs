//! The cache of table descriptions.
//!
//! A description is trusted for a second. After that, an unchanged schema version renews it, which costs far less than reading it
//! again. So a write may be captured by a description that is just out of date. Once a local transaction has used a table, the
//! server's locks prevent changes to it, and phase one checks the definition again before it commits.
//!
//! A *description* is what the proxy has read of a table's definition. The *schema version* is a cheap value that changes with
//! that definition (`super::schema_version`). Renewals end `MAX_AGE` after the definition was read, and it must then be read
//! again.

use super::schema_version::MAX_AGE;
use quick_cache::{Equivalent, sync::Cache};
use std::{
    hash::Hash,
    time::{Duration, Instant},
};

/// A schema change made elsewhere is seen after at most this long.
pub(crate) const TTL: Duration = Duration::from_secs(1);
/// Maximum number of cached tables.
pub(crate) const CAPACITY: usize = 10_000;

#[derive(Clone)]
struct Cached<V> {
    value: V,
    /// When the definition was read.
    loaded: Instant,
    /// When the definition was last read, or confirmed by its schema version.
    renewed: Instant,
}

pub(crate) struct TableCache<K, V>(Cache<K, Cached<V>>);

impl<K: Eq + Hash, V: Clone> TableCache<K, V> {
    pub(crate) fn new() -> Self {
        Self(Cache::new(CAPACITY))
    }

    /// Stores what a query that began at `asked` has found.
    pub(crate) fn insert(&self, table: K, value: V, asked: Instant) {
        self.0.insert(table, Cached { value, loaded: asked, renewed: asked });
    }

    /// The description, if it was read or renewed within `TTL`.
    pub(crate) fn recent(&self, table: &(impl Hash + Equivalent<K>)) -> Option<V> {
        self.0.get(table).filter(|known| known.renewed.elapsed() < TTL).map(|known| known.value)
    }

    /// The description, if its definition was read less than `MAX_AGE` ago, so that it may be renewed. The second value is the
    /// time since it was last read or renewed.
    pub(crate) fn renewable(&self, table: &K) -> Option<(V, Duration)> {
        let known = self.0.get(table).filter(|known| known.loaded.elapsed() < MAX_AGE)?;
        Some((known.value, known.renewed.elapsed()))
    }

    /// Renews the description if `is_current` accepts it, and returns it. The caller's test compares schema versions that were
    /// read at `asked`.
    pub(crate) fn renew(&self, table: K, asked: Instant, is_current: impl FnOnce(&V) -> bool) -> Option<V> {
        let known = self.0.get(&table).filter(|known| is_current(&known.value))?;
        self.0.insert(table, Cached { renewed: asked, ..known.clone() });
        Some(known.value)
    }

    pub(crate) fn clear(&self) {
        self.0.clear();
    }
}

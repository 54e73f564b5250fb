//! Notices a schema change without reading a table's definition again.
//!
//! Each server has a cheap value that changes with the definition: the schema version. An entry remembers the version
//! that was read just before its definition was last read or confirmed. While the version is the same, so is the table.

use crate::Entry;
use foldhash::quality::FixedState;
use quick_cache::sync::Cache;
use std::{
    hash::{BuildHasher, DefaultHasher, Hash, Hasher},
    num::NonZeroU64,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::Mutex;

/// While its version stays the same, a cached entry is renewed for this long without reading the definition.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(60);
const UNDO_ENTRIES: usize = 1_000;
/// A version does not cover privileges and types, so an entry is read again after this long.
const UNDO_TTL: Duration = Duration::from_secs(1);
/// From this age on, one undo reads the entry again while the others use it. Otherwise all would read it when it expires.
const UNDO_REFRESH: Duration = Duration::from_millis(800);

/// A digest of the server's answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version(u64);

impl Version {
    /// For a list of words whose order depends on the query plan.
    pub(crate) fn of_words(answer: &str) -> Self {
        let words = answer.as_bytes().split(|byte| byte.is_ascii() && !byte.is_ascii_alphanumeric());
        // A sum does not depend on the order.
        Self::of(words.map(|word| FixedState::default().hash_one(word)).fold(0, u64::wrapping_add))
    }

    pub fn of(answer: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        answer.hash(&mut hasher);
        // 0 stands for none.
        Self(hasher.finish().max(1))
    }
}

/// The version at which an entry was last known to be accurate.
#[derive(Debug, Default)]
pub struct Confirmed {
    version: AtomicU64,
    /// MySQL: the server's count of opened tables, which changes at least as often.
    opened: AtomicU64,
    /// PostgreSQL: the query for its table's version.
    pub(crate) query: SharedVersion,
}

impl Confirmed {
    pub fn version(&self) -> Version {
        Version(self.version.load(Ordering::Relaxed))
    }

    pub(crate) fn is_at_count(&self, opened: Option<NonZeroU64>) -> bool {
        opened.is_some_and(|opened| self.opened.load(Ordering::Relaxed) == opened.get())
    }

    pub(crate) fn set_count(&self, opened: Option<NonZeroU64>) {
        self.opened.store(opened.map_or(0, NonZeroU64::get), Ordering::Relaxed);
    }

    pub(crate) fn is_at(&self, version: Option<Version>) -> bool {
        version.is_some_and(|version| self.version.load(Ordering::Relaxed) == version.0)
    }

    pub(crate) fn set(&self, version: Option<Version>) {
        self.version.store(version.map_or(0, |version| version.0), Ordering::Relaxed);
    }
}

/// The entries that undos have read, each with the version that was read just before it.
pub(crate) struct UndoEntries<K>(Cache<K, (Arc<Validity>, Arc<Entry>)>);

/// When and at which version an entry was read.
struct Validity {
    asked: Instant,
    version: Version,
    refreshing: AtomicBool,
}

impl Validity {
    /// Whether the caller may use the cached entry. The first caller after [`UNDO_REFRESH`] may not, and so reloads it.
    fn admits(&self, version: Option<Version>, now: Instant) -> bool {
        let age = now - self.asked;
        Some(self.version) == version
            && age < UNDO_TTL
            && (age < UNDO_REFRESH || self.refreshing.swap(true, Ordering::Relaxed))
    }
}

impl<K: Eq + Hash + Clone> Default for UndoEntries<K> {
    fn default() -> Self {
        Self(Cache::new(UNDO_ENTRIES))
    }
}

impl<K: Eq + Hash + Clone> UndoEntries<K> {
    /// The table's entry at this version, which the caller has read under the table's lock.
    pub(crate) async fn get<E>(
        &self,
        (table, version): (K, Option<Version>),
        read: impl Future<Output = Result<Option<Entry>, E>>,
    ) -> Result<Option<Arc<Entry>>, E> {
        let known = self.0.get(&table).filter(|(validity, _)| validity.admits(version, Instant::now()));
        if let Some((_, entry)) = known {
            return Ok(Some(entry));
        }
        let (asked, entry) = (Instant::now(), read.await?.map(Arc::new));
        // An entry that blocks the undo is read again, because a grant may be the fix.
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

/// Lets concurrent branches share one query for a version.
#[derive(Debug, Default)]
pub(crate) struct SharedVersion(Mutex<Option<(Instant, Version)>>);

impl SharedVersion {
    /// Whether a query has begun after this time, or is running.
    pub(crate) fn has_run_since(&self, time: Instant) -> bool {
        self.0.try_lock().map_or(true, |last| last.is_some_and(|(begun, _)| begun > time))
    }

    /// The result of a query that began after `since`. None if it failed.
    pub(crate) async fn get(
        &self,
        since: Instant,
        read: impl Future<Output = Option<Version>>,
    ) -> Option<Version> {
        let mut last = self.0.lock().await;
        if last.is_none_or(|(asked, _)| asked <= since) {
            let asked = Instant::now();
            *last = read.await.map(|version| (asked, version));
        }
        last.map(|(_, version)| version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_later_query_is_shared() {
        let (shared, [one, two]) = (SharedVersion::default(), [1, 2].map(|n| Some(Version::of(n))));
        let early = Instant::now() - Duration::from_millis(1);
        assert_eq!(shared.get(early, async { one }).await, one);
        assert_eq!(shared.get(early, async { two }).await, one);
        assert_eq!(shared.get(Instant::now(), async { two }).await, two);
        assert_eq!(shared.get(Instant::now(), async { None }).await, None);
    }

    #[test]
    fn one_undo_refreshes_an_entry_before_it_expires() {
        let (asked, version) = (Instant::now(), Version::of(1));
        let validity = Validity { asked, version, refreshing: AtomicBool::new(false) };
        let ages = [Duration::ZERO, UNDO_REFRESH, UNDO_REFRESH, UNDO_TTL];
        assert_eq!(ages.map(|age| validity.admits(Some(version), asked + age)), [true, false, true, false]);
        assert!(!validity.admits(Some(Version::of(2)), asked) && !validity.admits(None, asked));
    }

    #[test]
    fn an_unknown_version_confirms_nothing() {
        let confirmed = Confirmed::default();
        confirmed.set(None);
        assert!(!confirmed.is_at(None) && !confirmed.is_at(Some(Version::of(0))));
        confirmed.set(Some(Version::of(0)));
        assert!(confirmed.is_at(Some(Version::of(0))) && !confirmed.is_at(Some(Version::of(1))));
    }
}

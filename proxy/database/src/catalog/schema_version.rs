//! Notices a schema change without reading a table's definition again.
//!
//! Each server has a cheap value that changes with the definition: the *schema version*. On MySQL it is the number of table
//! definitions that the server has loaded. On PostgreSQL it is made of the `xmin` of the table's catalog rows.
//!
//! An *entry* is the proxy's cached definition of a table. It remembers the version that was read just before its definition was
//! last read or confirmed. While the version is the same, so is the table.

use foldhash::quality::FixedState;
use std::{
    hash::{BuildHasher, DefaultHasher, Hash, Hasher},
    num::NonZeroU64,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};
use tokio::sync::Mutex;

/// While its version stays the same, a cached entry is renewed for this long without reading the definition.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(60);

/// A schema version, as a digest of the server's answer to the query for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version(u64);

impl Version {
    /// A digest that ignores the order of the answer's words. It is for a list whose order depends on the query plan.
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

/// The version at which an entry was last known to be accurate. In both numbers, 0 means that none is known.
#[derive(Debug, Default)]
pub struct Confirmed {
    version: AtomicU64,
    /// MySQL: the server's `Opened_tables` at that time, which is cheaper to read than the version. It changes whenever the
    /// version does, and also at other times.
    opened: AtomicU64,
    /// PostgreSQL: lets concurrent branches share one query for this table's version.
    pub(crate) query: SharedVersion,
}

impl Confirmed {
    pub fn version(&self) -> Version {
        Version(self.version.load(Ordering::Relaxed))
    }

    /// MySQL: whether the count of opened tables is still the same, which proves the entry accurate without reading the version.
    pub(crate) fn is_at_count(&self, opened: Option<NonZeroU64>) -> bool {
        opened.is_some_and(|opened| self.opened.load(Ordering::Relaxed) == opened.get())
    }

    pub(crate) fn set_count(&self, opened: Option<NonZeroU64>) {
        self.opened.store(opened.map_or(0, NonZeroU64::get), Ordering::Relaxed);
    }

    /// Whether the entry was confirmed at this version. `None` means that the version could not be read, and matches nothing.
    pub(crate) fn is_at(&self, version: Option<Version>) -> bool {
        version.is_some_and(|version| self.version.load(Ordering::Relaxed) == version.0)
    }

    pub(crate) fn set(&self, version: Option<Version>) {
        self.version.store(version.map_or(0, |version| version.0), Ordering::Relaxed);
    }
}

/// Lets concurrent branches share one query for a version. It holds the start of the last query, and its result.
#[derive(Debug, Default)]
pub(crate) struct SharedVersion(Mutex<Option<(Instant, Version)>>);

impl SharedVersion {
    /// The result of a query that began after `since`. It runs `read` only if the last query is older. `None` if that failed.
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
    fn an_unknown_version_confirms_nothing() {
        let confirmed = Confirmed::default();
        confirmed.set(None);
        assert!(!confirmed.is_at(None) && !confirmed.is_at(Some(Version::of(0))));
        confirmed.set(Some(Version::of(0)));
        assert!(confirmed.is_at(Some(Version::of(0))) && !confirmed.is_at(Some(Version::of(1))));
    }
}

//! Notices a schema change without reading a table's definition again.
//!
//! Each server has a cheap value that changes with the definition: the schema version. An entry remembers the version
//! that was read just before its definition was last read or confirmed. While the version is the same, so is the table.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::atomic::{AtomicU64, Ordering},
    time::Instant,
};
use tokio::sync::Mutex;

/// A digest of the server's answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Version(u64);

impl Version {
    pub fn of(answer: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        answer.hash(&mut hasher);
        // 0 stands for none.
        Self(hasher.finish().max(1))
    }
}

/// The version at which an entry was last known to be accurate.
#[derive(Debug, Default)]
pub struct Confirmed(AtomicU64);

impl Confirmed {
    pub(super) fn is_at(&self, version: Option<Version>) -> bool {
        version.is_some_and(|version| self.0.load(Ordering::Relaxed) == version.0)
    }

    pub(super) fn set(&self, version: Option<Version>) {
        self.0.store(version.map_or(0, |version| version.0), Ordering::Relaxed);
    }
}

/// Lets concurrent branches share one query for a server-wide version.
#[derive(Default)]
pub(super) struct SharedVersion(Mutex<Option<(Instant, Version)>>);

impl SharedVersion {
    /// The result of a query that began after `since`. None if it failed.
    pub async fn get(&self, since: Instant, read: impl Future<Output = Option<Version>>) -> Option<Version> {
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
    use std::time::Duration;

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

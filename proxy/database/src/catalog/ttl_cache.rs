//! A TTL cache for one value derived from the whole catalog.
//!
//! It reloads when it expires, or when a statement uses a name that it does not know. Most such names are
//! columns and keywords, so each causes only one reload.

use dashmap::DashSet;
use std::{
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::Mutex;

/// Maximum number of cached unknown names. Beyond it, unknown names no longer force a reload.
const MAX_UNKNOWN_NAMES: usize = 50_000;

/// The result of a load.
struct Loaded<T> {
    /// When the load began.
    began: Instant,
    /// The time to live, counted from `began`.
    ttl: Duration,
    value: Arc<T>,
}

pub(crate) struct TtlCache<T> {
    min_ttl: Duration,
    loaded: RwLock<Option<Loaded<T>>>,
    /// Incremented on invalidation, so that a load in progress is not stored.
    generation: AtomicU64,
    /// One load at a time. Callers that arrived before it started share its result.
    reading: Mutex<()>,
    /// Names that were looked up and do not exist.
    unknown_names: DashSet<String>,
}

impl<T> TtlCache<T> {
    pub(crate) fn new(min_ttl: Duration) -> Self {
        Self {
            min_ttl,
            loaded: RwLock::new(None),
            generation: AtomicU64::new(0),
            reading: Mutex::new(()),
            unknown_names: DashSet::new(),
        }
    }

    /// The last value, however old.
    pub(crate) fn last(&self) -> Option<Arc<T>> {
        self.last_load().map(|loaded| loaded.value)
    }

    /// Compares the cached value with a `newer` one that the caller has begun to read at `began`. If they differ, the cached
    /// value expires. If they are equal, it lasts for twice the minimum time to live, counted from `began`. With a minimum of 1
    /// s, the caller renews it every second, and the further second gives the next read time to finish.
    pub(crate) fn renew(&self, began: Instant, newer: &T)
    where
        T: PartialEq,
    {
        if let Some(loaded) = &mut *self.loaded.write().unwrap_or_else(PoisonError::into_inner) {
            loaded.ttl = if *loaded.value == *newer {
                loaded.ttl.max(began - loaded.began + 2 * self.min_ttl)
            } else {
                Duration::ZERO
            };
        }
    }

    /// Drops the value, and any load that is in progress.
    pub(crate) fn forget(&self) {
        let mut loaded = self.loaded.write().unwrap_or_else(PoisonError::into_inner);
        self.generation.fetch_add(1, Ordering::Relaxed);
        *loaded = None;
    }

    /// The cached value. It is loaded again by `read` if it has expired, if `force_reload` is set, or if `missing` returns a name
    /// that was not seen before. `missing` gives the names in the caller's statement that a value does not have.
    pub(crate) async fn get<E>(
        &self,
        force_reload: bool,
        missing: impl Fn(&T) -> Vec<String>,
        read: impl AsyncFnOnce() -> Result<T, E>,
    ) -> Result<Arc<T>, E> {
        let called_at = Instant::now();
        if !force_reload
            && let Some(loaded) = self.last_load()
            && loaded.began.elapsed() < loaded.ttl
        {
            let has_new_name = missing(&loaded.value).iter().any(|name| !self.unknown_names.contains(name));
            if !has_new_name || self.is_full() {
                return Ok(loaded.value);
            }
        }

        // Load the value, unless another caller has begun a load since this call.
        let _reading = self.reading.lock().await;
        let value = match self.last_load() {
            Some(loaded) if loaded.began >= called_at => loaded.value,
            Some(_) | None => {
                let began = Instant::now();
                let generation_before = self.generation.load(Ordering::Relaxed);
                let value = Arc::new(read().await?);
                // A slow load is repeated less often.
                let ttl = self.min_ttl.max(began.elapsed() * 3);
                let mut loaded = self.loaded.write().unwrap_or_else(PoisonError::into_inner);
                if self.generation.load(Ordering::Relaxed) == generation_before {
                    *loaded = Some(Loaded { began, ttl, value: value.clone() });
                }
                value
            }
        };
        // Remember the names that are still missing, so that they cause no further reload. A caller that forces a reload does
        // not need that. Its name may be a procedure's, and would then hide a new function of that name from the other callers.
        if !force_reload && !self.is_full() {
            for name in missing(&value) {
                self.unknown_names.insert(name);
            }
        }
        Ok(value)
    }

    /// A copy of the last load, so that the caller holds no lock.
    fn last_load(&self) -> Option<Loaded<T>> {
        let loaded = self.loaded.read().unwrap_or_else(PoisonError::into_inner);
        loaded.as_ref().map(|loaded| Loaded { value: loaded.value.clone(), ..*loaded })
    }

    fn is_full(&self) -> bool {
        self.unknown_names.len() >= MAX_UNKNOWN_NAMES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        convert::Infallible,
        sync::atomic::{AtomicUsize, Ordering},
    };

    #[tokio::test]
    async fn an_unknown_name_causes_one_reload() {
        let all = TtlCache::new(Duration::from_secs(3600));
        let there = RwLock::new(vec!["a"]);
        let reads = AtomicUsize::new(0);
        let get = async |name: &'static str| {
            let missing = |all: &Vec<&str>| match all.contains(&name) {
                true => Vec::new(),
                false => vec![name.to_owned()],
            };
            let read = async || {
                reads.fetch_add(1, Ordering::Relaxed);
                Ok::<_, Infallible>(there.read().unwrap().clone())
            };
            let found = all.get(false, missing, read).await.unwrap().contains(&name);
            (found, reads.load(Ordering::Relaxed))
        };
        assert_eq!(get("a").await, (true, 1));
        there.write().unwrap().push("made a moment ago");
        assert_eq!(get("a").await, (true, 1));
        assert_eq!(get("made a moment ago").await, (true, 2));
        assert_eq!(get("column").await, (false, 3));
        assert_eq!(get("column").await, (false, 3));
        all.forget();
        assert_eq!(get("column").await, (false, 4));
        assert!(all.last().is_some());
        let forgets = async || {
            all.forget();
            Ok::<_, Infallible>(Vec::new())
        };
        all.get(true, |_| Vec::new(), forgets).await.unwrap();
        assert!(all.last().is_none());
    }
}

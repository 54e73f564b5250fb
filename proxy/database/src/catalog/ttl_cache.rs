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

struct Known<T> {
    /// When the load began.
    asked: Instant,
    /// The time to live, counted from `asked`.
    fresh: Duration,
    all: Arc<T>,
}

pub(crate) struct TtlCache<T> {
    /// The minimum time to live.
    fresh: Duration,
    known: RwLock<Option<Known<T>>>,
    /// Incremented on invalidation, so that a load in progress is not stored.
    generation: AtomicU64,
    /// One load at a time. Callers that arrived before it started share its result.
    reading: Mutex<()>,
    /// Names that were looked up and do not exist.
    unknown_names: DashSet<String>,
}

impl<T> TtlCache<T> {
    pub(crate) fn new(fresh: Duration) -> Self {
        let (known, generation) = (RwLock::new(None), AtomicU64::new(0));
        Self { fresh, known, generation, reading: Mutex::new(()), unknown_names: DashSet::new() }
    }

    /// The last value, however old.
    pub(crate) fn last(&self) -> Option<Arc<T>> {
        self.known().map(|(_, _, all)| all)
    }

    /// Compares the cached value with `now`, a newer one that the caller has begun to read at `asked`. If they differ, the cached
    /// value expires. If they are equal, it lasts for twice the minimum time to live, counted from `asked`. With a minimum of 1
    /// s, the caller renews it every second, and the further second gives the next read time to finish.
    pub(crate) fn renew(&self, asked: Instant, now: &T)
    where
        T: PartialEq,
    {
        if let Some(known) = &mut *self.known.write().unwrap_or_else(PoisonError::into_inner) {
            known.fresh = if *known.all == *now {
                known.fresh.max(asked - known.asked + 2 * self.fresh)
            } else {
                Duration::ZERO
            };
        }
    }

    /// Drops the value, and any load that is in progress.
    pub(crate) fn forget(&self) {
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        self.generation.fetch_add(1, Ordering::Relaxed);
        *known = None;
    }

    /// The cached value. It is loaded again by `read` if it has expired, if `now` is set, or if `missing` returns a name that was
    /// not seen before. `missing` gives the names in the caller's statement that a value does not have.
    pub(crate) async fn get<E>(
        &self,
        now: bool,
        missing: impl Fn(&T) -> Vec<String>,
        read: impl AsyncFnOnce() -> Result<T, E>,
    ) -> Result<Arc<T>, E> {
        let begun = Instant::now();
        if let (Some((asked, fresh, all)), false) = (self.known(), now)
            && asked.elapsed() < fresh
            && (missing(&all).iter().all(|name| self.unknown_names.contains(name)) || self.is_full())
        {
            return Ok(all);
        }

        // Load the value, unless another caller has begun a load since this call.
        let _reading = self.reading.lock().await;
        let all = match self.known() {
            Some((asked, _, all)) if asked >= begun => all,
            Some(_) | None => {
                let asked = Instant::now();
                let before = self.generation.load(Ordering::Relaxed);
                let all = Arc::new(read().await?);
                // A slow load is repeated less often.
                let fresh = self.fresh.max(asked.elapsed() * 3);
                let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
                if self.generation.load(Ordering::Relaxed) == before {
                    *known = Some(Known { asked, fresh, all: all.clone() });
                }
                all
            }
        };
        // Remember the names that are still missing, so that they cause no further reload. A caller that sets `now` does not,
        // because it reloads anyway. Its name may be a procedure's, and would then hide a new function of that name from the
        // other callers.
        if !now && !self.is_full() {
            for name in missing(&all) {
                self.unknown_names.insert(name);
            }
        }
        Ok(all)
    }

    /// The start of the last load, the time to live, and the cached value.
    fn known(&self) -> Option<(Instant, Duration, Arc<T>)> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known.as_ref().map(|known| (known.asked, known.fresh, known.all.clone()))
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

//! The cache of statement plans, which all sessions of one database share.
//!
//! A **plan** is everything that the proxy can work out about a statement without knowing its values. Each protocol has its
//! own type for it. The cache finds a plan by the statement's template, which is its text without values and comments, and by
//! the session settings that change how that text is read.
//!
//! The cache is bounded in bytes. It evicts by S3-FIFO: a new plan is on probation, and displaces an established one only
//! after it has been used again. So a flood of statements that are each seen once passes through a small part of the cache.

use crate::memory::{self, BUDGET};
use atone_protocol::metrics::Counter;
use atone_sql::outline::Outline;
use quick_cache::{
    DefaultHashBuilder, Equivalent, OptionsBuilder, Weighter,
    sync::{Cache, DefaultLifecycle},
};
use std::{
    hash::Hash,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// The memory for the plans of one database. It holds about 3,000 typical ones.
const CAPACITY: u64 = 32 << 20;
/// Each shard has its own lock, and an equal share of the capacity.
const SHARDS: usize = 4;
/// The size of a plan, estimated from above as a fixed part and a part for each byte of its template. A plan computes its
/// parts on first use, so it cannot be measured when it enters the cache.
const BYTES_PER_PLAN: u64 = 4 << 10;
const BYTES_PER_TEMPLATE_BYTE: u64 = 48;

/// What the plan cache of one database reports to Prometheus.
#[derive(Debug, Default)]
pub struct PlanMetrics {
    /// Statements whose plan was in the cache.
    pub hits: Counter,
    /// Statements whose plan was built and added to the cache.
    pub misses: Counter,
    /// Statements without a template, whose plan was built and dropped.
    pub(crate) uncached: Counter,
    /// Parts of plans that were built from the catalog.
    pub(crate) table_plans: Counter,
    /// Plans whose query or write has a part that the *outline*, the proxy's own parse of a statement, cannot read.
    pub(crate) unknown: Counter,
    /// The estimated size of the cached plans.
    pub bytes: AtomicU64,
}

impl PlanMetrics {
    /// Counts a plan's outline, if it has a query or write that it cannot read.
    pub fn note_outline(&self, outline: &Outline<'_>) {
        if let Some(unknown) = outline.unknown_in_query() {
            self.unknown.inc();

            // The log omits the word at which that part begins, because it may be a client's value.
            tracing::debug!(what = unknown.what, "a statement has a part that the proxy cannot read");
        }
    }
}

/// Plans of type `P`, by their template and by settings of type `S`.
pub struct PlanCache<S, P> {
    plans: Cache<Key<S>, Cached<P>, BySize>,
    metrics: Arc<PlanMetrics>,
}

impl<S: Clone + Eq + Hash + Send + Sync, P: Send + Sync> memory::Cache for PlanCache<S, P> {
    fn bytes(&self) -> usize {
        self.plans.weight() as usize
    }

    fn shrink_to(&self, bytes: usize) {
        // Lowering the capacity evicts plans. It is restored at once, so that the cache can grow again.
        self.plans.set_capacity(bytes as u64);
        self.plans.set_capacity(CAPACITY);
        self.metrics.bytes.store(self.plans.weight(), Relaxed);
    }
}

#[derive(PartialEq, Eq, Hash)]
struct Key<S> {
    settings: S,
    template: Box<[u8]>,
}

/// A [`Key`] for a lookup, which copies nothing. Both hash alike.
#[derive(Hash)]
struct KeyRef<'a, S> {
    settings: &'a S,
    template: &'a [u8],
}

impl<S: PartialEq> Equivalent<Key<S>> for KeyRef<'_, S> {
    fn equivalent(&self, key: &Key<S>) -> bool {
        *self.settings == key.settings && *self.template == *key.template
    }
}

#[derive(Clone)]
struct BySize;

struct Cached<P> {
    plan: Arc<P>,
    /// The size of what the catalog has added to the plan.
    catalog_bytes: u64,
}

impl<P> Clone for Cached<P> {
    fn clone(&self) -> Self {
        Self { plan: self.plan.clone(), catalog_bytes: self.catalog_bytes }
    }
}

impl<S, P> Weighter<Key<S>, Cached<P>> for BySize {
    fn weight(&self, key: &Key<S>, cached: &Cached<P>) -> u64 {
        BYTES_PER_PLAN + BYTES_PER_TEMPLATE_BYTE * key.template.len() as u64 + cached.catalog_bytes
    }
}

impl<S: Clone + Eq + Hash + Send + Sync + 'static, P: Send + Sync + 'static> PlanCache<S, P> {
    /// An empty cache, which counts towards the memory budget.
    pub fn new(metrics: Arc<PlanMetrics>) -> Arc<Self> {
        let options = OptionsBuilder::new()
            .shards(SHARDS)
            .weight_capacity(CAPACITY)
            .estimated_items_capacity((CAPACITY / (2 * BYTES_PER_PLAN)) as usize)
            // Established plans get 85 % of the capacity. The rest is for new plans, and must hold one with the longest template.
            .hot_allocation(0.85)
            .build()
            .expect("the options are constants");
        let plans =
            Cache::with_options(options, BySize, DefaultHashBuilder::default(), DefaultLifecycle::default());
        let cache = Arc::new(Self { plans, metrics });
        BUDGET.add_cache(Arc::<Self>::downgrade(&cache));
        cache
    }

    /// The plan for a template under these settings. `build` makes it if the cache has none, or the statement has no template.
    ///
    /// Two sessions may build the same plan at once. That is harmless, since a plan follows from its key alone.
    pub fn get_or_build(&self, settings: &S, template: Option<&[u8]>, build: impl FnOnce() -> P) -> Arc<P> {
        let Some(template) = template else {
            self.metrics.uncached.inc();
            return Arc::new(build());
        };
        if let Some(cached) = self.plans.get(&KeyRef { settings, template }) {
            self.metrics.hits.inc();
            return cached.plan;
        }
        self.metrics.misses.inc();
        let plan = Arc::new(build());
        let key = Key { settings: settings.clone(), template: template.into() };
        self.plans.insert(key, Cached { plan: plan.clone(), catalog_bytes: 0 });
        self.metrics.bytes.store(self.plans.weight(), Relaxed);
        plan
    }

    /// Updates a plan's size in the cache. Call it when a part of the plan that depends on the catalog has been built, or built
    /// again after a change of its tables.
    ///
    /// `catalog_bytes` is the size of all such parts together. It depends on the tables' width, so the template does not show it.
    pub fn tables_planned(&self, settings: &S, template: Option<&[u8]>, catalog_bytes: u64) {
        self.metrics.table_plans.inc();
        let Some(template) = template else { return };
        let Some(cached) = self.plans.peek(&KeyRef { settings, template }) else { return };
        let key = Key { settings: settings.clone(), template: template.into() };
        // With `true`, the replacement does not count as a use of the plan. It fails only if the plan has been evicted meanwhile.
        let _ = self.plans.replace(key, Cached { catalog_bytes, ..cached }, true);
        self.metrics.bytes.store(self.plans.weight(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn look_up(cache: &PlanCache<u8, String>, template: &str) -> Arc<String> {
        cache.get_or_build(&0, Some(template.as_bytes()), || template.to_owned())
    }

    #[test]
    fn a_plan_is_shared_only_under_the_same_settings() {
        let cache = PlanCache::new(Arc::default());
        let first = look_up(&cache, "SELECT ?");
        assert!(Arc::ptr_eq(&first, &look_up(&cache, "SELECT ?")));
        assert_eq!(*cache.get_or_build(&1, Some(b"SELECT ?"), || "other".to_owned()), "other");
        assert_eq!(*cache.get_or_build(&0, None, || "dropped".to_owned()), "dropped");
        let PlanMetrics { hits, misses, uncached, .. } = &*cache.metrics;
        assert_eq!([hits.get(), misses.get(), uncached.get()], [1, 2, 1]);
    }

    #[test]
    fn a_million_templates_neither_fill_memory_nor_evict_the_hot_plans() {
        let cache = PlanCache::new(Arc::default());
        let hot = Vec::from_iter((0..300).map(|number| format!("UPDATE t{number} SET n = ? WHERE id = ?")));
        let plans = Vec::from_iter(hot.iter().map(|template| look_up(&cache, template)));
        let longest = "x".repeat(atone_sql::template::MAX_LENGTH);
        for number in 0..1_000_000 {
            let padding = if number % 1_000 == 0 { longest.as_str() } else { "" };
            look_up(&cache, &format!("SAVEPOINT s{number}{padding}"));
            // The hot statements are a small part of the traffic.
            if number % 50_000 == 0 {
                for (template, plan) in hot.iter().zip(&plans) {
                    assert!(Arc::ptr_eq(plan, &look_up(&cache, template)), "{template} after {number}");
                }
            }
        }
        assert!(cache.metrics.bytes.load(Relaxed) <= CAPACITY);
        assert_eq!(cache.metrics.misses.get(), 1_000_300);
    }
}

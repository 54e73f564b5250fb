//! Table descriptions, cached for a second.

use super::{footprint::CatalogObject, neighborhoods::Neighborhoods};
use crate::backend::{Entry, load_turns::LoadTurns, schema_version::UndoEntries, ttl_cache::TtlCache};
use atone_undo_log::postgres::IndexValues;
use quick_cache::sync::Cache;
use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// A schema change made elsewhere is seen after at most this long. A local transaction's table locks prevent
/// changes once it has used a table, and it checks again before it commits.
const TTL: Duration = Duration::from_secs(1);
/// Maximum number of cached tables.
const CAPACITY: usize = 10_000;

pub(super) struct Catalog {
    tables: Cache<u32, (Instant, Option<Arc<Entry>>)>,
    pub turns: LoadTurns,
    expressions: Cache<u32, IndexValues>,
    /// Whether any trigger is deferrable.
    deferrable: Mutex<Option<(Instant, bool)>>,
    pub neighborhoods: Neighborhoods,
    pub for_undo: Arc<UndoEntries<u32>>,
    pub procedures: TtlCache<Vec<CatalogObject>>,
}

impl Catalog {
    pub fn new() -> Self {
        let (tables, expressions, deferrable) =
            (Cache::new(CAPACITY), Cache::new(CAPACITY), Mutex::default());
        let (turns, neighborhoods, for_undo) = Default::default();
        Self {
            tables,
            turns,
            expressions,
            deferrable,
            neighborhoods,
            for_undo,
            procedures: TtlCache::new(TTL),
        }
    }

    pub fn recent(&self, oid: u32) -> Option<Option<Arc<Entry>>> {
        let known = self.tables.get(&oid)?;
        (known.0.elapsed() < TTL).then_some(known.1)
    }

    /// The last known index expressions of a table, however old.
    pub fn expressions(&self, oid: u32) -> IndexValues {
        self.expressions.get(&oid).unwrap_or_default()
    }

    pub fn remember_expressions(&self, oid: u32, fetched: &IndexValues) {
        self.expressions.insert(oid, fetched.clone());
    }

    pub fn remember(&self, oid: u32, asked: Instant, entry: Option<Arc<Entry>>) {
        self.tables.insert(oid, (asked, entry));
    }

    pub fn forget(&self) {
        self.tables.clear();
        self.procedures.forget();
        self.neighborhoods.forget();
        *self.deferrable() = None;
    }

    pub fn recently_deferrable(&self) -> Option<bool> {
        self.deferrable().filter(|(asked, _)| asked.elapsed() < TTL).map(|(_, some)| some)
    }

    pub fn remember_deferrable(&self, asked: Instant, some: bool) {
        *self.deferrable() = Some((asked, some));
    }

    fn deferrable(&self) -> MutexGuard<'_, Option<(Instant, bool)>> {
        self.deferrable.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

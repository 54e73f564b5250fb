//! Tables as the database described them, remembered for a second.

use super::footprint::Thing;
use crate::backend::{Entry, remembered::Remembered};
use atone_undo_log::postgres::IndexValues;
use quick_cache::sync::Cache;
use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// A change of schema made elsewhere is seen after this long at most; a local transaction that has touched the table
/// keeps its schema still, and looks again when it is settled.
const FRESH: Duration = Duration::from_secs(1);
/// Tables remembered at once.
const CAPACITY: usize = 10_000;

/// The cache.
pub(super) struct Catalogue {
    tables: Cache<u32, (Instant, Option<Arc<Entry>>)>,
    expressions: Cache<u32, IndexValues>,
    /// Are there triggers that may be deferred?
    deferrable: Mutex<Option<(Instant, bool)>>,
    pub procedures: Remembered<Vec<Thing>>,
}

impl Catalogue {
    pub fn new() -> Self {
        let (tables, expressions, deferrable) =
            (Cache::new(CAPACITY), Cache::new(CAPACITY), Mutex::default());
        Self { tables, expressions, deferrable, procedures: Remembered::new(FRESH) }
    }

    pub fn recent(&self, oid: u32) -> Option<Option<Arc<Entry>>> {
        let known = self.tables.get(&oid)?;
        (known.0.elapsed() < FRESH).then_some(known.1)
    }

    /// The expressions of a table's indexes as they were last told, whenever that was.
    pub fn expressions(&self, oid: u32) -> IndexValues {
        self.expressions.get(&oid).unwrap_or_default()
    }

    pub fn remember_expressions(&self, oid: u32, told: &IndexValues) {
        self.expressions.insert(oid, told.clone());
    }

    pub fn remember(&self, oid: u32, asked: Instant, entry: Option<Arc<Entry>>) {
        self.tables.insert(oid, (asked, entry));
    }

    pub fn forget(&self) {
        self.tables.clear();
        self.procedures.forget();
        *self.deferrable() = None;
    }

    pub fn recently_deferrable(&self) -> Option<bool> {
        self.deferrable().filter(|(asked, _)| asked.elapsed() < FRESH).map(|(_, some)| some)
    }

    pub fn remember_deferrable(&self, asked: Instant, some: bool) {
        *self.deferrable() = Some((asked, some));
    }

    fn deferrable(&self) -> MutexGuard<'_, Option<(Instant, bool)>> {
        self.deferrable.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

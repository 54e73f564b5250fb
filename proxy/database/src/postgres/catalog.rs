//! The caches of PostgreSQL's catalog. The main one has the table descriptions (*entries*), each for a second (`TTL`).
//!
//! After that second, one query reads the *versions* of several tables in use. Those are cheap digests of their definitions
//! (`super::version`). An entry whose versions are unchanged is *renewed* without being read again.
//!
//! This file only stores. `Postgres::entry` runs the queries. A parameter named `queried_at` is the time at which the query was sent,
//! from which the age of its result is counted.

use super::{footprint::CatalogObject, knock_on::KnockOn, neighborhoods::Neighborhoods};
use crate::{
    Entry,
    catalog::{
        load_turns::LoadTurns,
        schema_version::Version,
        table_cache::{CAPACITY, TTL, TableCache},
        ttl_cache::TtlCache,
        undo_entries::UndoEntries,
    },
};
use atone_undo_log::images::postgres::IndexValues;
use quick_cache::sync::Cache;
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// How many tables one query renews.
const IN_USE: usize = 16;

/// The version of a table, and that of its *surroundings*, which are the other objects on which its entry depends, such as its
/// types.
type Versions = [Option<Version>; 2];

/// What the cache has of one table.
#[derive(Clone)]
struct CachedTable {
    /// `None` if the table does not exist or is temporary.
    entry: Option<Arc<Entry>>,
    /// The versions that were read before the entry.
    versions: Versions,
}

/// Whether the database has any deferrable trigger or constraint.
#[derive(Clone, Copy)]
struct Deferrable {
    exists: bool,
    queried_at: Instant,
}

/// Whether equal versions prove that an entry is still right. That is assumed only for a table without code or index expressions.
/// Any other entry is read again in full, which is always correct.
fn is_covered_by_versions(entry: &Entry) -> bool {
    let postgres = entry.as_postgres();

    // Code of the table's owner must also be no danger to the service account. That holds in three cases: the owner is `trusted`,
    // so that its code may run as that account; the table has no place for code; or the account's statements on it run as the
    // owner.
    let is_safe_from_owner = postgres.trusted || postgres.is_simple || postgres.is_read_as_owner();

    // A `self_contained` table has no triggers, cascades or user functions. A `derived` key is one on an expression or a
    // generated column.
    postgres.self_contained
        && is_safe_from_owner
        && entry.restorable().is_ok_and(|table| table.derived.is_empty())
}

/// The caches of one database, shared by all sessions. `forget` clears those that expire by time. It keeps `oids`, `expressions`
/// and `for_undo`, which hold what was last known, however old.
pub(super) struct Catalog {
    /// The entries by OID.
    tables: TableCache<u32, CachedTable>,
    /// The OID that each schema and name had last.
    oids: Cache<(String, String), u32>,
    /// The tables that were last found expired, the most recent first. They are the candidates for a renewal.
    in_use: Mutex<VecDeque<u32>>,
    /// Lets one session read an expired entry, while the others wait for its result.
    pub turns: LoadTurns,
    /// The last known expressions of each table's unique indexes. They stand in if the server refuses the query that reads them.
    expressions: Cache<u32, IndexValues>,
    deferrable: Mutex<Option<Deferrable>>,
    /// For each table name: the tables that foreign keys connect with a table of that name.
    pub neighborhoods: Neighborhoods,
    /// For each table: the tables that its triggers and cascades may write.
    pub knock_on: TableCache<u32, KnockOn>,
    /// The entries that undos have read while they held the table's lock, each with its version. A later undo can reuse one only
    /// if that version is unchanged.
    pub for_undo: Arc<UndoEntries<u32>>,
    /// The procedures with the words of their bodies, which show whether a CALL may commit.
    pub procedures: TtlCache<Vec<CatalogObject>>,
}

impl Catalog {
    pub(crate) fn new() -> Self {
        Self {
            tables: TableCache::new(),
            oids: Cache::new(CAPACITY),
            in_use: Mutex::default(),
            turns: LoadTurns::default(),
            expressions: Cache::new(CAPACITY),
            deferrable: Mutex::default(),
            neighborhoods: Neighborhoods::default(),
            knock_on: TableCache::new(),
            for_undo: Arc::default(),
            procedures: TtlCache::new(TTL),
        }
    }

    /// The entry, if it was read or renewed within `TTL`. `Some(None)` means that the table does not exist or is temporary.
    pub(crate) fn recent(&self, oid: u32) -> Option<Option<Arc<Entry>>> {
        self.tables.recent(&oid).map(|cached| cached.entry)
    }

    pub(crate) fn oid_of(&self, schema: &str, table: &str) -> Option<u32> {
        self.oids.get(&(schema.to_owned(), table.to_owned()))
    }

    /// The tables whose versions to read now that the entry of `oid` has expired: `oid` itself, and the tables in use whose
    /// entries are more than half expired. It also records `oid` as in use.
    pub(crate) fn in_use_with(&self, oid: u32) -> Vec<u32> {
        let mut in_use = self.in_use.lock().unwrap_or_else(PoisonError::into_inner);
        in_use.retain(|other| *other != oid && self.renewable(*other).is_some());
        in_use.truncate(IN_USE - 1);
        let expiring = |other: &u32| self.renewable(*other).is_some_and(|age| age > TTL / 2);
        let oids = in_use.iter().copied().filter(expiring).chain([oid]).collect();
        in_use.push_front(oid);
        oids
    }

    /// The time since the entry's last renewal, if its versions may renew it. Any other entry is read again in full.
    fn renewable(&self, oid: u32) -> Option<Duration> {
        let (cached, age) = self.tables.renewable(&oid)?;
        let entry = cached.entry?;
        is_covered_by_versions(&entry).then_some(age)
    }

    /// Makes the entry valid for another `TTL`, if it is renewable and `versions` equal those that it was stored with.
    pub(crate) fn renew(&self, oid: u32, queried_at: Instant, versions: Versions) {
        if self.renewable(oid).is_some() {
            self.tables.renew(oid, queried_at, |cached| cached.versions == versions);
        }
    }

    /// The last known index expressions of a table, however old.
    pub(crate) fn expressions(&self, oid: u32) -> IndexValues {
        self.expressions.get(&oid).unwrap_or_default()
    }

    pub(crate) fn remember_expressions(&self, oid: u32, fetched: &IndexValues) {
        self.expressions.insert(oid, fetched.clone());
    }

    /// Stores an entry that has just been read, with the versions that were read before it.
    pub(crate) fn remember(
        &self,
        oid: u32,
        queried_at: Instant,
        entry: Option<Arc<Entry>>,
        versions: Versions,
    ) {
        if let Some(Ok(table)) = entry.as_ref().map(|entry| &entry.table) {
            self.oids.insert((table.schema.clone(), table.name.clone()), oid);
        }
        self.tables.insert(oid, CachedTable { entry, versions }, queried_at);
    }

    /// Clears the caches that expire by time, because the catalog is known to have changed.
    pub(crate) fn forget(&self) {
        self.tables.clear();
        self.procedures.forget();
        self.neighborhoods.forget();
        self.knock_on.clear();
        *self.deferrable() = None;
    }

    /// Whether the database has a deferrable trigger or constraint. `None` if that was not queried within `TTL`.
    pub(crate) fn recently_deferrable(&self) -> Option<bool> {
        let known = (*self.deferrable())?;
        if known.queried_at.elapsed() < TTL { Some(known.exists) } else { None }
    }

    pub(crate) fn remember_deferrable(&self, queried_at: Instant, exists: bool) {
        *self.deferrable() = Some(Deferrable { exists, queried_at });
    }

    fn deferrable(&self) -> MutexGuard<'_, Option<Deferrable>> {
        self.deferrable.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

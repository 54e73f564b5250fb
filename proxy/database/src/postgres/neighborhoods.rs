//! Caches, for each table name, the tables that a write to that name can concern, whichever schema a session finds it in.
//!
//! A table's *neighborhood* is the table itself and those that foreign keys connect it with. The proxy does not know a session's
//! `search_path`, so it combines all tables of the name. A write outside any global transaction need not be checked for global
//! locks if none of these tables is enlisted.
//!
//! The cache is loaded in the background, because a statement that is only relayed cannot wait.
//!
//! An `Entry` is the catalog's description of one table. A *version* is a cheap digest of a table's definition
//! (`super::version`). A write has *side effects* if it may change rows other than its own, through a trigger, a cascade or a
//! user's function.

use super::Postgres;
use crate::Entry;
use crate::{BackendError, Neighborhood, catalog::schema_version::Version};
use atone_protocol::dyn_future;
use atone_proxy_io::tasks;
use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use tokio_postgres::types::Type;

/// How long a result is used, from the start of its load.
const TTL: Duration = Duration::from_secs(1);
/// Unchanged versions confirm a result for at most this long, because they do not cover the names of the connected tables.
const CONFIRMED_FOR: Duration = Duration::from_secs(10);
/// If more relations share a name, a write to it counts as having side effects.
const MAX_RELATIONS: usize = 16;
/// The most names in the cache. A full cache is cleared.
const CAPACITY: usize = 10_000;

/// The relations named `$1` in all schemas, except indexes and composite types. The limit is one above `MAX_RELATIONS`, which
/// shows that there are too many.
const RELATIONS: &str = "SELECT c.oid FROM pg_class c WHERE c.relname = $1::name AND c.relkind NOT IN ('i', 'I', 'c') \
    ORDER BY c.oid LIMIT 17";

/// The cache, by table name.
#[derive(Default)]
pub(super) struct Neighborhoods(Mutex<HashMap<String, Slot>>);

/// The cache's state for one table name.
#[derive(Default)]
struct Slot {
    loaded: Option<Loaded>,
    /// The start of the running or failed load. A load that finds another value here when it ends is out of date, for example
    /// because DDL has cleared the cache.
    loading: Option<Instant>,
}

/// The result of a load.
#[derive(Clone)]
struct Loaded {
    /// When the last load began, which may only have confirmed the versions.
    began: Instant,
    /// When the load began that last examined the tables' entries.
    described: Instant,
    /// The OID and version of each relation of that name. It is `None` unless each examined entry is known to match its version.
    /// The next load can then not keep this result, and examines the entries again.
    versions: Option<Vec<(u32, Option<Version>)>>,
    /// The combined neighborhoods of those tables, with names in lower case and without schemas. `None` if a write may have side
    /// effects.
    reach: Option<Neighborhood>,
    /// The tables of that name. There are none if a write may have side effects.
    entries: Arc<[Arc<Entry>]>,
}

impl Neighborhoods {
    fn slots(&self) -> MutexGuard<'_, HashMap<String, Slot>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops all results, when the catalog cache is cleared. A running load then stores nothing.
    pub(crate) fn forget(&self) {
        self.slots().clear();
    }
}

/// Whether a write to the table has no side effects. A `self_contained` table has no triggers, cascades or user functions. The
/// proxy's own tables and the system catalogs never count as plain, which only denies writes to them the shortcuts for plain
/// tables.
fn is_plain(entry: &Entry) -> bool {
    let is_internal = ["atone.", "pg_catalog."].iter().any(|schema| entry.name.starts_with(schema));
    entry.as_postgres().self_contained && !is_internal
}

impl Postgres {
    /// The combined neighborhoods of all tables of this name, from the cache. It never waits, and starts a load if one is due.
    /// `None` if no recent result is cached, or if a write may have side effects.
    pub fn neighborhood(self: &Arc<Self>, name: &str) -> Option<Neighborhood> {
        let mut slots = self.catalog.neighborhoods.slots();
        let now = Instant::now();
        if !slots.contains_key(name) {
            if slots.len() >= CAPACITY {
                slots.clear();
            }
            slots.insert(name.to_owned(), Slot::default());
        }
        let slot = slots.get_mut(name)?;
        let fresh = slot.loaded.as_ref().filter(|loaded| now - loaded.began < TTL);

        // Start a load when the result is half expired, so that a name in steady use always has one. A running or failed load
        // holds off the next one for `TTL`.
        let is_load_due = fresh.is_none_or(|loaded| now - loaded.began > TTL / 2);
        let has_recent_attempt = slot.loading.is_some_and(|at| now - at <= TTL);
        if is_load_due && !has_recent_attempt {
            slot.loading = Some(now);
            tasks::spawn("table lookup", self.clone().reload(name.to_owned(), now, slot.loaded.clone()));
        }
        fresh?.reach.clone()
    }

    /// The tables of this name in all schemas, if all are *plain*, which here means that a write has no side effects. Otherwise
    /// the list is empty. Unlike `neighborhood`, it waits for a load if no recent result is cached.
    pub async fn plain_tables(self: &Arc<Self>, name: &str) -> Result<Arc<[Arc<Entry>]>, BackendError> {
        // The result is not needed. The call starts the background load before the cached result expires.
        self.neighborhood(name);
        let fresh = {
            let slots = self.catalog.neighborhoods.slots();
            let loaded = slots.get(name).and_then(|slot| slot.loaded.as_ref());
            loaded.filter(|loaded| loaded.began.elapsed() < TTL).map(|loaded| loaded.entries.clone())
        };
        match fresh {
            Some(entries) => Ok(entries),
            None => Ok(self.load_neighborhood(name, Instant::now(), None).await?.entries),
        }
    }

    /// Whether every relation of this name, in any schema, is a table with a unique key among `columns`, which are in lower case.
    /// A statement that equates those columns with values then names one row, so its best plan does not depend on those values.
    /// The proxy may then run a copy of it that stays prepared, which saves planning it for each tag. This answer is not cached
    /// here.
    ///
    /// The query returns one empty row for yes, and none for no. It accepts only ordinary tables without children, with a valid
    /// unique index that is not partial, and whose columns (`indkey`) are all among `$2`.
    #[dyn_future]
    pub async fn has_key_among(&self, name: &str, columns: &[String]) -> Result<bool, BackendError> {
        const QUERY: &str = "SELECT FROM pg_class c WHERE c.relname = $1::name AND c.relkind NOT IN ('i', 'I', 'c') \
            HAVING bool_and(c.relkind = 'r' AND NOT c.relhassubclass AND EXISTS ( \
                SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid AND i.indpred IS NULL \
                AND i.indkey::int2[] <@ ARRAY(SELECT attnum FROM pg_attribute WHERE attrelid = c.oid AND lower(attname) = ANY ($2))))";
        let (mut session, _) = self.query_connection().await?;
        Ok(!session.query(QUERY, &[(&name, Type::TEXT), (&columns, Type::TEXT_ARRAY)]).await?.is_empty())
    }

    /// The background load. It stores its result only if the slot still waits for this load, which began at `began`.
    async fn reload(self: Arc<Self>, name: String, began: Instant, before: Option<Loaded>) {
        match self.load_neighborhood(&name, began, before).await {
            Ok(loaded) => {
                let mut slots = self.catalog.neighborhoods.slots();
                if let Some(slot) = slots.get_mut(&name).filter(|slot| slot.loading == Some(began)) {
                    *slot = Slot { loaded: Some(loaded), loading: None };
                }
            }
            Err(error) => {
                tracing::debug!(resource = self.name, table = name, %error, "cannot look up a table")
            }
        }
    }

    /// Loads the neighborhood of a name. It keeps the result `before` if the tables' versions are unchanged.
    #[dyn_future]
    async fn load_neighborhood(
        &self,
        name: &str,
        began: Instant,
        before: Option<Loaded>,
    ) -> Result<Loaded, BackendError> {
        let mut versions = Vec::new();
        {
            let (mut session, _) = self.query_connection().await?;

            // Read the present version of each relation. `finish` converts the driver's error.
            for row in session.recurring_query(RELATIONS, &[(&name, Type::TEXT)]).await? {
                let oid = session.finish(row.try_get(0))?;
                versions.push((oid, session.schema_version(oid).await?));
            }
        }
        if let Some(before) = before
            && before.versions.as_ref() == Some(&versions)
            && before.described.elapsed() < CONFIRMED_FOR
        {
            return Ok(Loaded { began, ..before });
        }

        // Examine the tables, until one is found whose writes may have side effects.
        let mut names = BTreeSet::new();
        let mut entries = Vec::new();
        let mut are_all_plain = (1..=MAX_RELATIONS).contains(&versions.len());
        let mut entries_match_versions = true;
        for (oid, version) in &versions {
            if !are_all_plain {
                break;
            }
            let entry = self.entry(*oid).await?;
            entries_match_versions &= entry.as_ref().is_some_and(|entry| entry.confirmed.is_at(*version));

            // An entry that does not match the table's version may be out of date. Without a version, there is nothing to
            // compare.
            let is_current = entries_match_versions || version.is_none();
            match entry {
                Some(entry) if is_current && is_plain(&entry) => {
                    names.extend(entry.neighborhood());
                    entries.push(entry);
                }
                Some(_) | None => are_all_plain = false,
            }
        }
        if !are_all_plain {
            entries.clear();
        }
        Ok(Loaded {
            began,
            described: began,
            versions: entries_match_versions.then_some(versions),
            reach: are_all_plain.then(|| names.into_iter().collect()),
            entries: entries.into(),
        })
    }
}

//! Finds the keys that a statement is expected to lock: in its text and parameters, or by a read without locks.
//!
//! The service account reads. In the client's session, the read would fix the snapshot before the wait, or use an old one.

use crate::{
    backend::Entry,
    isolation::{
        locks::{Locks, lock_key},
        reservations::MAX_KEYS,
    },
    mysql::{
        Connection, End, Frontend, Settings, TextRow, capture::plan::Planner, multi_statement::syntax_error,
    },
};
use atone_protocol::LockKey;
use atone_undo_log::{
    mysql::{
        analyze::{Selection, names_in},
        capture::{self, ExpectedRows},
        sql::SqlMode,
    },
    table::{Canonical, Table},
};
use quick_cache::sync::Cache;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::Semaphore;

/// The most rows of a statement whose string keys the server is asked for.
const MAX_IMAGES: usize = 200;
/// These reads share their pool with the catalog queries.
const CONCURRENT_READS: usize = 4;
/// A statement that waits longer for its read runs without it.
const READ_QUEUE_WAIT: Duration = Duration::from_secs(1);
/// How long it is remembered that an account may run a query.
const RIGHTS_TTL: Duration = Duration::from_secs(60);
const CAPACITY: usize = 2000;

/// A table's entry, and its definition with only the key columns.
pub type Keyed = (Arc<Entry>, Table);

/// What the sessions of one database share for these reads.
pub struct KeyReads {
    running: Semaphore,
    /// By account, default schema and the names in a query.
    allowed: Cache<(String, String, Vec<String>), Instant>,
}

impl Default for KeyReads {
    fn default() -> Self {
        Self { running: Semaphore::new(CONCURRENT_READS), allowed: Cache::new(CAPACITY) }
    }
}

/// A statement that is about to run. It has at least one table.
pub struct Expected<'a> {
    pub rows: ExpectedRows<'a>,
    pub tables: &'a [Keyed],
    pub settings: &'a Settings,
    pub is_counter_update: bool,
}

impl Expected<'_> {
    fn schema(&self) -> &str {
        self.settings.schema.as_ref().unwrap_or(&self.tables[0].1.schema)
    }

    /// The keys whose values the statement gives and, `with_parents`, those of the rows that they reference.
    pub async fn given(&self, conn: &Connection, with_parents: bool) -> (Locks, Vec<LockKey>) {
        let mut parents = Vec::new();
        let (mut locks, (entry, table), rows) = (Locks::default(), &self.tables[0], &self.rows);
        let computed = rows.given.iter().filter_map(|row| Some((row, rows.image_query(table, row)?)));
        let (computed, queries): (Vec<_>, Vec<_>) = computed.take(MAX_IMAGES).unzip();
        let images = if queries.is_empty() {
            Vec::new()
        } else {
            self.query(&conn.frontend, &queries.join(" UNION ALL ")).await
        };
        let computed = computed.into_iter().zip(images.into_iter().map(Some));
        for (row, image) in rows.given.iter().map(|row| (row, None)).chain(computed) {
            let keys = rows.keys(table, row, image);
            locks.given(&entry.name, &keys, rows.intent);
            if with_parents {
                for (parent, value) in keys.parent_rows {
                    parents.extend(row_key(&conn.frontend, &parent, value).await);
                }
            }
        }
        (locks, parents)
    }

    /// The keys of the rows that match now.
    pub async fn read(&self, conn: &mut Connection) -> Result<Locks, End> {
        let mut locks = Locks::default();
        let Some(query) = self.rows.query() else { return Ok(locks) };
        if !self.is_allowed(conn, &query).await? {
            return Ok(locks);
        }
        for row in self.query(&conn.frontend, &query).await {
            let mut values = row.into_iter();
            for (entry, table) in self.tables {
                let own = values.by_ref().take(capture::widths_of_keys(table)).collect();
                if let Some(row) = capture::decode(table, own) {
                    locks.matched(&entry.name, &row, self.rows.intent);
                }
            }
        }
        Ok(locks)
    }

    /// Whether the query reads only base tables, and the client could run it. A view may depend on who reads it.
    async fn is_allowed(&self, conn: &mut Connection, query: &str) -> Result<bool, End> {
        let frontend = conn.frontend.clone();
        let names = Selection::of(query, SqlMode::default())
            .tables()
            .map(|tables| tables.cloned().collect::<Vec<_>>());
        let (Some(tables), Some(names)) = (names, names_in(query.as_bytes(), SqlMode::default())) else {
            return Ok(false);
        };
        for table in &tables {
            if !matches!(Planner::new(&frontend.mysql, self.settings).keyed(table).await, Ok((_, Ok(_)))) {
                return Ok(false);
            }
        }
        let names = tables.iter().map(ToString::to_string).chain(names.all).collect();
        let key = (self.settings.account.clone(), self.schema().to_owned(), names);
        if frontend.key_reads.allowed.get(&key).is_some_and(|checked| checked.elapsed() < RIGHTS_TTL) {
            return Ok(true);
        }
        // The settings may be predicted ones. The server checks privileges when it prepares a statement.
        let allowed = conn.settings().await?.fingerprint() == self.settings.fingerprint()
            && syntax_error(&mut conn.server, query.as_bytes()).await?.is_none();
        if allowed {
            frontend.key_reads.allowed.insert(key, Instant::now());
        }
        Ok(allowed)
    }

    /// No rows if it fails.
    async fn query(&self, frontend: &Frontend, query: &str) -> Vec<TextRow> {
        let Ok(_permit) = tokio::time::timeout(READ_QUEUE_WAIT, frontend.key_reads.running.acquire()).await
        else {
            return Vec::new();
        };
        let rows = Box::pin(frontend.mysql.read_expected(self.schema(), query, MAX_KEYS)).await;
        rows.inspect_err(|error| tracing::debug!(%error, "cannot read the keys to reserve"))
            .unwrap_or_default()
    }
}

/// The lock key of the row that has a referenced value, if that value is its key.
async fn row_key(frontend: &Frontend, table: &str, value: Canonical) -> Option<LockKey> {
    let (schema, name) = table.split_once('.')?;
    let entry = frontend.mysql.table(schema, name).await.ok()??;
    let Table { key, referenced, .. } = entry.table.as_ref().ok()?;
    let is_key = referenced.iter().any(|other| other.name == value.index && other.parts == key.parts);
    is_key.then(|| lock_key(table, &Canonical { index: key.name.clone(), ..value }))
}

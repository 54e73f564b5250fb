//! Spares the read of before images its query of the catalog.
//!
//! The service account may read a table only while no code of an untrusted owner could run. For a simple table, a query of the
//! catalog asserts that before each read. Its answer holds as long as the table's definition is the same. So a connection asks once, and
//! afterwards asserts only that the [stamp](atone_undo_log::postgres::STAMP) of a statement on that table has not changed.

use super::Entry;
use quick_cache::sync::Cache;
use std::time::Instant;
use tokio_postgres::Row;

const CAPACITY: usize = 128;

/// The tables that one connection has found to be simple, by OID.
pub(super) struct SimpleTables(Cache<u32, Finding>);

#[derive(Clone)]
struct Finding {
    /// The stamp that was read just before the catalog.
    stamp: String,
    at: Instant,
}

impl Default for SimpleTables {
    fn default() -> Self {
        Self(Cache::new(CAPACITY))
    }
}

impl SimpleTables {
    /// The stamp under which a table was found to be simple, unless it is likely to have changed.
    ///
    /// An outdated stamp is safe, but puts an error into the server's log. A client's session notices a change first, and has the
    /// table's version read.
    pub(crate) fn stamp_of(&self, oid: u32, entry: &Entry) -> Option<String> {
        let finding = self.0.get(&oid)?;
        (!entry.confirmed.query.has_run_since(finding.at)).then_some(finding.stamp)
    }

    /// The catalog has confirmed a table, after the statement that asserts its stamp had returned these rows.
    pub(crate) fn confirmed(&self, oid: u32, rows: &[Row]) {
        if let Some(stamp) = rows.first().and_then(|row| row.try_get::<_, Option<String>>(0).ok()?) {
            self.0.insert(oid, Finding { stamp, at: Instant::now() });
        }
    }

    /// The connection has dropped its prepared statements, and so their stamps.
    pub(crate) fn clear(&self) {
        self.0.clear();
    }
}

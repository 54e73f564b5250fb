//! The schema version of a PostgreSQL table: the row versions of its catalog rows, each found by an index.

use super::{Postgres, pool::Session};
use crate::backend::{BackendError, Entry, schema_version::Version};
use std::{sync::Arc, time::Instant};
use tokio_postgres::types::Type;

/// A foreign key of another table shows as triggers. A partitioned table has no version, since it depends on its
/// partitions. Nor has a partition, which depends on its ancestors.
pub(super) const QUERY: &str = "SELECT concat(c.xmin, c.relhassubclass, c.relhastriggers, c.relhasrules, \
        ARRAY(SELECT xmin FROM pg_namespace WHERE oid = c.relnamespace), \
        ARRAY(SELECT xmin FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0), \
        ARRAY(SELECT xmin FROM pg_attrdef WHERE adrelid = c.oid), \
        ARRAY(SELECT xmin FROM pg_constraint WHERE conrelid = c.oid), \
        CASE WHEN c.relhasindex THEN ARRAY(SELECT xmin FROM pg_index WHERE indrelid = c.oid) END, \
        CASE WHEN c.relhastriggers THEN ARRAY(SELECT xmin FROM pg_trigger WHERE tgrelid = c.oid) END, \
        CASE WHEN c.relhasrules THEN ARRAY(SELECT xmin FROM pg_rewrite WHERE ev_class = c.oid) END) \
    FROM pg_class c WHERE c.oid = $1 AND c.relkind = 'r' AND NOT c.relispartition";

impl Session {
    /// None if the table has no version.
    pub(super) async fn schema_version(&mut self, oid: u32) -> Result<Option<Version>, BackendError> {
        let client = self.ask();
        let read = async {
            let statement =
                client.version.get_or_try_init(|| client.prepare_typed(QUERY, &[Type::OID])).await?;
            let row = client.query_opt(statement, &[&oid]).await?;
            row.map(|row| row.try_get::<_, &str>(0).map(Version::of)).transpose()
        };
        self.finish(read.await)
    }
}

impl Postgres {
    /// The name of a table whose triggers, foreign keys, columns or keys have changed since it was first
    /// written, if any. The local transaction's table locks prevent later changes.
    pub async fn changed(&self, tables: &[Arc<Entry>]) -> Result<Option<String>, BackendError> {
        let locked = Instant::now();
        for entry in tables {
            let Some(oid) = entry.layout.as_ref().map(|l| l.oid) else { return Ok(Some(entry.name.clone())) };
            // The version does not cover types, privileges and other tables' names. Only a recent entry has those right.
            let is_recent =
                self.catalog.recent(oid).flatten().is_some_and(|recent| Arc::ptr_eq(&recent, entry));
            // After a failure the whole definition is compared, which reports the error.
            let read = async { self.query_connection().await.ok()?.0.schema_version(oid).await.ok()? };
            let version = entry.confirmed.query.get(locked, read).await;
            if is_recent && entry.confirmed.is_at(version) {
                continue;
            }
            let same = |now: Entry| {
                (&now.name, &now.layout) == (&entry.name, &entry.layout)
                    && now.acts_like(entry)
                    && now.self_contained >= entry.self_contained
            };
            if !self.query_connection().await?.0.describe(oid).await?.is_some_and(same) {
                self.catalog.forget();
                return Ok(Some(entry.name.clone()));
            }
            entry.confirmed.set(version);
        }
        Ok(None)
    }
}

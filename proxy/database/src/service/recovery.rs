//! Reads and rewrites the schema `atone` for `atone orphans` and `atone adopt`.
//!
//! An *orphan* is a branch in the database that the coordinator does not know. The *lineage* is a database's random identity. To
//! *adopt* a restored copy is to give it a name and a lineage of its own, so that it no longer counts as the original database.
//!
//! The *messages* are the rows of `atone.outbox`, which applications have published and which a proxy delivers.

use super::Backend;
use crate::{
    BackendError,
    own_tables::{EXPIRY, UNDO_LOG},
};
use atone_protocol::{BranchId, Xid, dyn_future};
use std::time::Duration;

/// The most undo records that are listed at once.
const MAX_LISTED: usize = 100_000;
/// How long `other_cluster` watches the row in `atone.coordinators`. A running proxy updates it more often than this.
const WATCH_FOR: Duration = Duration::from_secs(4);

impl Backend {
    /// The branches that have an undo record, newest first.
    pub async fn recorded_branches(&self) -> Result<Vec<(Xid, BranchId)>, BackendError> {
        // A large record has several rows, of which `part` 0 is the first. The status `NORMAL` excludes guard rows and undone
        // records.
        let query = format!(
            "SELECT xid, branch_id FROM {UNDO_LOG} WHERE part = 0 AND status = 'NORMAL' ORDER BY created_at DESC LIMIT {MAX_LISTED}"
        );
        // PostgreSQL stores the id's bits as a signed number.
        let branch = |[xid, id]: [String; 2]| {
            Some((xid.parse().ok()?, BranchId::new(id.parse::<i128>().ok()? as u64)))
        };
        Ok(self.select(&query).await?.0.into_iter().filter_map(branch).collect())
    }

    /// The resource name that the database has recorded, if any.
    #[dyn_future]
    pub async fn stored_name(&self) -> Result<Option<String>, BackendError> {
        if !self.has_table("atone.resource").await? {
            return Ok(None);
        }
        Ok(self.select("SELECT name FROM atone.resource").await?.0.pop().map(|[name]| name))
    }

    /// The coordinator cluster through which a running proxy serves the database. `None` if no proxy runs, or if its cluster is
    /// `ours`.
    #[dyn_future]
    pub async fn other_cluster(&self, ours: &str) -> Result<Option<String>, BackendError> {
        let query = format!(
            "SELECT cluster, seen FROM atone.coordinators WHERE seen > now() - INTERVAL '{}' SECOND",
            EXPIRY.as_secs()
        );
        let read =
            async || Ok(self.select::<2>(&query).await?.0.pop().filter(|[cluster, _]| cluster != ours));
        let Some(first) = read().await? else { return Ok(None) };
        // A copy that has just been restored has a recent row too. But only a running proxy keeps updating its row, so the row is
        // read twice.
        tokio::time::sleep(WATCH_FOR).await;
        Ok(read().await?.filter(|second| *second != first).map(|[cluster, _]| cluster))
    }

    /// The number of messages that a proxy would deliver.
    #[dyn_future]
    pub async fn pending_messages(&self) -> Result<u64, BackendError> {
        if !self.has_table("atone.outbox").await? {
            return Ok(0);
        }
        let count = self.select("SELECT count(*) FROM atone.outbox WHERE state <> 'gave_up'").await?.0.pop();
        Ok(count.and_then(|[count]| count.parse().ok()).unwrap_or_default())
    }

    /// Makes a copy a database of its own, with this name. Its messages are given up, since they were copied from the original.
    /// The name changes last, so that an interrupted run can be repeated.
    #[dyn_future]
    pub async fn adopt(&self, name: &str) -> Result<(), BackendError> {
        if self.pending_messages().await? > 0 {
            self.change(
                "UPDATE atone.outbox SET state = 'gave_up', last_error = 'copied from another database'",
            )
            .await?;
        }
        self.change(&format!("UPDATE atone.lineage SET lineage = '{}'", atone_proxy_io::ids::lineage()))
            .await?;
        self.change("DELETE FROM atone.coordinators").await?;
        self.change(&format!("UPDATE atone.resource SET name = {}", self.literal(name))).await.map(drop)
    }
}

//! `atone.enlisted`: the tables that may have global locks, for lock checks while no coordinator can be reached.
//!
//! A proxy *records* a table, by a row in `atone.enlisted`, before it registers a branch with keys there. A *local writer*, which
//! writes outside any global transaction, reads those rows while it holds its row locks. If its table is missing then, none of
//! its rows has a global lock, and none can get one before its commit.

use super::Backend;
use crate::{BackendError, own_tables::UNDO_LOG, shared_query::SharedQuery};
use atone_protocol::dyn_future;
use atone_protocol::enlistment::RETIRE_AFTER;
use quick_cache::sync::Cache;
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

const TABLE: &str = "atone.enlisted";
/// The most tables in `Enlisted::recorded`.
const CAPACITY: usize = 10_000;
/// How long a failed attempt to record a table counts as done, if `atone.enlisted` does not exist.
const MISSING_FOR: Duration = Duration::from_secs(10);

pub(super) struct Enlisted {
    /// The primary on which this proxy has recorded each table, and when that is due again.
    recorded: Cache<String, (Arc<str>, Instant)>,
    /// Lets concurrent callers of `enlisted_tables` share one query.
    read: SharedQuery<Arc<BTreeSet<String>>>,
}

impl Default for Enlisted {
    fn default() -> Self {
        Self { recorded: Cache::new(CAPACITY), read: SharedQuery::default() }
    }
}

impl Backend {
    /// Creates the table if it can. The proxy works without it, so an upgrade needs no new privilege.
    pub(super) async fn create_enlisted_table(&self) {
        if let Err(error) = self.create_table(TABLE, self.syntax().create_enlisted).await {
            tracing::warn!(resource = self.name, %error, "cannot create {TABLE}: without it, all writes need the coordinator");
        }
    }

    /// Records a table, as lock keys name it. The table must get no global lock before this has succeeded. `primary` is the
    /// identity of the server, because a record may be lost in a failover.
    pub async fn record_enlisted(&self, table: &str, primary: &str) -> Result<(), BackendError> {
        let now = Instant::now();
        if self.enlisted.recorded.get(table).is_some_and(|(on, due)| *on == *primary && now < due) {
            return Ok(());
        }
        let insert = format!(
            "INSERT INTO {TABLE} VALUES ({}, now()) {}",
            self.literal(table),
            self.syntax().renew_enlisted
        );

        // A record expires after `RETIRE_AFTER`, which is an hour, so it is renewed after half that time. If `atone.enlisted`
        // does not exist, no local writer relies on it, and the failure is harmless.
        let lasts = match self.change(&insert).await {
            Ok(_) => RETIRE_AFTER / 2,
            Err(error) if self.has_table(TABLE).await? => return Err(error),
            Err(_) => MISSING_FOR,
        };
        self.enlisted.recorded.insert(table.to_owned(), (primary.into(), now + lasts));
        Ok(())
    }

    /// The tables that may have global locks, by a query that began after this call.
    #[dyn_future]
    pub async fn enlisted_tables(&self) -> Result<Arc<BTreeSet<String>>, BackendError> {
        let read = async {
            // A lock lasts as long as its undo record, which a blocked rollback or an outage keeps for any time. So a table's
            // record expires only if it is `RETIRE_AFTER` older than the oldest undo record. An xid starts with its begin time.
            let oldest =
                format!("SELECT created_at FROM {UNDO_LOG} WHERE status = 'NORMAL' ORDER BY xid LIMIT 1");
            let age = RETIRE_AFTER.as_secs();
            let query = format!(
                "SELECT name FROM {TABLE} WHERE used_at > LEAST(now(), COALESCE(({oldest}), now())) - INTERVAL '{age}' SECOND"
            );
            Ok(Arc::new(self.select(&query).await?.0.into_iter().map(|[name]| name).collect()))
        };
        self.enlisted.read.run(read).await
    }
}

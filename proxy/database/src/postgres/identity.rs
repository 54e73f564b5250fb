//! The identity of a PostgreSQL server: a text that changes whenever the server may have lost commits.
//!
//! After a crash, even of one backend while the postmaster keeps running, commits made with synchronous_commit = off may be lost.
//! The only sign of a crash that every role can read is the reset time of the recovery prefetch statistics, but
//! `pg_stat_reset_shared()` changes that too. So the first identity of each run is pinned in an unlogged table, which a crash
//! empties. It remains the server's identity after such a reset, and all proxies agree on it.
//!
//! A *run* is the time from one start or crash recovery of the server to the next. To *pin* an identity is to store it in the
//! table `atone.server`.

use crate::Finding;
use std::sync::Arc;
use tokio_postgres::{Client, Error, error::SqlState, types::Type};

/// The first of three identity queries, which go from the most exact to the least. It identifies the database cluster, its
/// timeline, and the current run of its shared memory. A promotion starts a new timeline. The first 8 digits of the WAL file's
/// name are the timeline, and show that at once. The control file shows it only later.
const WITH_TIMELINE: &str = "SELECT pg_catalog.concat_ws(':', \
    (SELECT system_identifier FROM pg_catalog.pg_control_system()), \
    CASE WHEN pg_catalog.pg_is_in_recovery() THEN 'standby' ELSE \
    pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8) END, \
    (SELECT extract(epoch FROM stats_reset) FROM pg_catalog.pg_stat_recovery_prefetch), \
    pg_catalog.current_database())";
/// For managed services that refuse the WAL functions, as Aurora does. The start time tells servers apart, because no two start
/// in the same microsecond.
const WITHOUT_WAL: &str = "SELECT pg_catalog.concat_ws(':', \
    extract(epoch FROM pg_catalog.pg_postmaster_start_time()), pg_catalog.pg_is_in_recovery(), \
    (SELECT extract(epoch FROM stats_reset) FROM pg_catalog.pg_stat_recovery_prefetch), \
    pg_catalog.current_database())";
/// For those that refuse the statistics too. It misses the crash of a single backend.
const START_ONLY: &str = "SELECT pg_catalog.concat_ws(':', \
    extract(epoch FROM pg_catalog.pg_postmaster_start_time()), pg_catalog.pg_is_in_recovery(), \
    pg_catalog.current_database())";

/// The ways in which a managed service refuses a function or view.
const REFUSALS: [SqlState; 5] = [
    SqlState::FEATURE_NOT_SUPPORTED,
    SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE,
    SqlState::INSUFFICIENT_PRIVILEGE,
    SqlState::UNDEFINED_FUNCTION,
    SqlState::UNDEFINED_TABLE,
];

const CREATE: &str = "CREATE UNLOGGED TABLE IF NOT EXISTS atone.server ( \
        one int PRIMARY KEY CHECK (one = 1), \
        started timestamptz NOT NULL, \
        identity text COLLATE \"C\" NOT NULL); \
    COMMENT ON TABLE atone.server IS 'The name under which proxies know the current run of this server.'; \
    REVOKE ALL ON atone.server FROM PUBLIC";
/// A condition: `atone.server` exists and can be read. A standby cannot read an unlogged table.
const CAN_PIN: &str = "NOT pg_is_in_recovery() AND EXISTS (SELECT FROM pg_class \
    WHERE relnamespace = to_regnamespace('atone') AND relname = 'server' AND has_table_privilege(oid, 'SELECT'))";
/// The pinned identity, if it was stored since the server started.
const PINNED: &str = "SELECT identity FROM atone.server WHERE started = pg_postmaster_start_time()";
/// Pins the identity `$1`, unless another proxy has pinned one since the server started.
const PIN: &str = "INSERT INTO atone.server AS s VALUES (1, pg_postmaster_start_time(), $1::text) \
    ON CONFLICT (one) DO UPDATE SET started = excluded.started, identity = excluded.identity \
    WHERE s.started <> excluded.started";

/// A query that identifies a connection's server. Any role can run it, under any session settings.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdentityQuery(&'static str);

pub(super) struct Identity {
    /// The pinned identity, or else the current one.
    pub name: Arc<str>,
    /// What the query returns now.
    pub current: Arc<str>,
    /// The table exists, and has no row for this run.
    unpinned: bool,
}

impl IdentityQuery {
    /// The most exact query that this server answers.
    pub(super) async fn choose(client: &Client) -> Result<Self, Error> {
        for query in [WITH_TIMELINE, WITHOUT_WAL] {
            match client.query_typed_one(query, &[]).await {
                Ok(_) => return Ok(Self(query)),
                Err(error) if error.code().is_some_and(|code| REFUSALS.contains(code)) => {}
                Err(error) => return Err(error),
            }
        }
        client.query_typed_one(START_ONLY, &[]).await.map(|_| Self(START_ONLY))
    }

    pub(super) fn sql(self) -> &'static str {
        self.0
    }

    /// Reads the current identity of the connection's server, and the pinned one if there is any.
    pub(super) async fn identify(self, client: &Client) -> Result<Identity, Error> {
        let row = client.query_typed_one(&format!("SELECT ({}), {CAN_PIN}", self.0), &[]).await?;
        let current: Arc<str> = row.try_get::<_, &str>(0)?.into();
        let can_pin: bool = row.try_get(1)?;
        let mut pinned = None;
        let mut unpinned = false;
        if can_pin {
            match client.query_typed_opt(PINNED, &[]).await {
                Ok(Some(row)) => pinned = Some(Arc::from(row.try_get::<_, &str>(0)?)),
                Ok(None) => unpinned = true,
                // The table was dropped after the first query, as `pg_restore --clean` does. The server is still the same.
                Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Identity { name: pinned.unwrap_or_else(|| current.clone()), current, unpinned })
    }

    /// The line of `atone doctor` for the database `name`: whether this query can detect a crash of one backend.
    pub(super) fn finding(self, name: &str) -> Finding {
        Finding::unless(
            name,
            self.0 != START_ONLY,
            "its restarts and failovers can be detected",
            "pg_stat_recovery_prefetch cannot be read, so a crash of one backend goes unnoticed. Keep \
             synchronous_commit on in global transactions",
        )
    }
}

impl Identity {
    /// Pins the identity, unless this run has a pinned one. `name` is the database's name, for the log. The server must have been
    /// accepted as the primary.
    pub(super) async fn pin(&self, client: &Client, name: &str) {
        if self.unpinned
            && let Err(error) = client.execute_typed(PIN, &[(&&*self.name, Type::TEXT)]).await
        {
            tracing::debug!(resource = name, %error, "cannot pin the server's identity; will retry");
        }
    }
}

/// Creates the table, unless it exists. The proxy works without it, so an upgrade needs no new privilege.
pub(super) async fn create_table(client: &Client, name: &str) {
    let exists = async || {
        let row = client.query_typed_one(&format!("SELECT {CAN_PIN}"), &[]).await;
        row.and_then(|row| row.try_get(0)).unwrap_or(false)
    };
    // Another proxy may create it at the same time.
    if !exists().await
        && let Err(error) = client.batch_execute(CREATE).await
        && !exists().await
    {
        let error = super::Cause::Postgres(error);
        tracing::warn!(resource = name, %error, "cannot create atone.server: pg_stat_reset_shared() will look like a failover");
    }
}

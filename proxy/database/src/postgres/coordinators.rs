//! Reads and updates `atone.coordinators` on PostgreSQL.
//!
//! That table has one row. It names the coordinator cluster that *owns* the database, the position that its Raft log has reached,
//! and when a proxy last confirmed that. A proxy uses it to refuse a foreign cluster, or one whose log has gone back.
//!
//! A *run* is the random id of one period of leadership. In a `LogPosition`, `entry` is the last log index that the leader has
//! applied, and `since` is the index at which its run began. The columns `run` and `entry` store the newest position that is
//! known.

use super::Postgres;
use crate::{
    BackendError,
    own_tables::{EXPIRY, Known, LEADERLESS_LAG_S, UNDO_LOG, expiry},
};
use atone_protocol::log_position::LogPosition;
use tokio_postgres::{Error, Row, types::Type};

impl Postgres {
    /// Reads the row. `asker` is the cluster that wants to use the database. In the result, `alive` says that a proxy has
    /// refreshed the row within `EXPIRY`. `open` says that the owner is another cluster, and that undo records still exist.
    pub(crate) async fn coordinators(&self, asker: &str) -> Result<Option<Known>, BackendError> {
        let query = format!(
            "SELECT cluster, run, entry, seen > now() - interval '{} s' AS is_alive, CASE WHEN cluster <> $1 \
             THEN EXISTS (SELECT FROM {UNDO_LOG} WHERE status = 'NORMAL') ELSE false END AS is_open FROM atone.coordinators",
            EXPIRY.as_secs()
        );
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(&query, &[(&asker, Type::TEXT)]).await?;
        let known = |row: &Row| {
            let entry = row.try_get::<_, i64>("entry")?.try_into().unwrap_or_default();
            Ok::<_, Error>(Known {
                cluster: row.try_get("cluster")?,
                run: row.try_get("run")?,
                entry,
                alive: row.try_get("is_alive")?,
                open: row.try_get("is_open")?,
            })
        };
        session.finish(rows.first().map(known).transpose())
    }

    /// Records the cluster of `now` as the owner, and returns whether it did. `before` is the owner that the caller has read, or
    /// `None` if there was no row. Nothing changes if the row names another owner by now, or was refreshed within `expiry`. That
    /// is `EXPIRY`, or zero for a cluster that an operator has rebuilt from the owner, which may take over at once.
    pub async fn trust(&self, now: &LogPosition, before: Option<&str>) -> Result<bool, BackendError> {
        let insert = format!(
            "INSERT INTO atone.coordinators (one, cluster, run, entry, seen) VALUES (1, $1, $2, $3, now()) \
             ON CONFLICT (one) DO UPDATE SET cluster = excluded.cluster, run = excluded.run, entry = excluded.entry, \
             seen = excluded.seen WHERE coordinators.cluster = $4 AND coordinators.seen <= now() - interval '{} s'",
            expiry(now, before.unwrap_or_default()).as_secs()
        );
        let entry = entry(now);
        let before = before.unwrap_or_default();
        let (mut session, _) = self.query_connection().await?;
        let params = [
            (&now.cluster as _, Type::TEXT),
            (&now.run as _, Type::TEXT),
            (&entry as _, Type::INT8),
            (&before as _, Type::TEXT),
        ];
        Ok(session.execute(&insert, &params).await? > 0)
    }

    /// Refreshes the row with the owner's log position. Returns false if this cluster is not the owner.
    pub(crate) async fn record_position(&self, now: &LogPosition) -> Result<bool, BackendError> {
        // A proxy that reaches no leader still keeps the row from expiring, but writes a time `LEADERLESS_LAG_S` in the past,
        // unless the stored one is later. So a more recent time shows that another proxy does reach a leader.
        let seen = match self.primary.has_leader() {
            true => "now()".to_owned(),
            false => format!("greatest(seen, now() - interval '{LEADERLESS_LAG_S} s')"),
        };

        // An old leader's position never overwrites a newer leader's. A run begins at an index (`$2`) that is at least as high as
        // any that an earlier leader has reported. So a stored `entry` above it comes from this run or a later one, and only the
        // same run (`$3`) may raise it.
        let update = format!(
            "UPDATE atone.coordinators SET run = CASE WHEN entry <= $2 THEN $3 ELSE run END, \
            entry = CASE WHEN entry <= $2 OR run = $3 THEN greatest(entry, $4) ELSE entry END, seen = {seen} WHERE cluster = $1"
        );
        let entry = entry(now);
        let since = i64::try_from(now.since).unwrap_or(i64::MAX);
        let (mut session, _) = self.query_connection().await?;
        let params = [
            (&now.cluster as _, Type::TEXT),
            (&since as _, Type::INT8),
            (&now.run as _, Type::TEXT),
            (&entry as _, Type::INT8),
        ];
        Ok(session.execute(&update, &params).await? > 0)
    }
}

/// The log index, as a value for a `bigint` column.
fn entry(log: &LogPosition) -> i64 {
    i64::try_from(log.entry).unwrap_or(i64::MAX)
}

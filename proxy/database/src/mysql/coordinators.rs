//! Reads and updates `atone.coordinators` on MySQL and MariaDB.
//!
//! That table has one row. It names the coordinator cluster that *owns* the database, the position that its Raft log has reached,
//! and when a proxy last confirmed that. A proxy uses it to refuse a foreign cluster, or one whose log has gone back.
//!
//! A *run* is one period of leadership, and `entry` is the last log index that its leader has applied. `since` is the index at
//! which a run began. A `LogPosition` has all three, and the row stores `run` and `entry`.

use super::MySql;
use super::text_query::with_values;
use crate::{
    BackendError,
    own_tables::{EXPIRY, Known, LEADERLESS_LAG_S, UNDO_LOG, expiry},
};
use atone_protocol::log_position::LogPosition;
use mysql_async::prelude::Queryable;

impl MySql {
    /// Reads the row. `asker` is the cluster that wants to use the database. In the result, `alive` means that the row was
    /// refreshed recently. `open` means that the owner is another cluster, and that the database still has undo records.
    pub(crate) async fn coordinators(&self, asker: &str) -> Result<Option<Known>, BackendError> {
        let query = format!(
            "SELECT cluster, run, entry, UNIX_TIMESTAMP() - UNIX_TIMESTAMP(seen) < {}, \
             cluster <> ? AND EXISTS (SELECT 1 FROM {UNDO_LOG} WHERE status = 'NORMAL') FROM atone.coordinators WHERE one = 1",
            EXPIRY.as_secs()
        );
        let (mut conn, _) = self.query_connection().await?;
        let found: Option<(String, String, u64, bool, bool)> =
            conn.query_first(with_values(query, (asker,))).await.map_err(|e| self.wrap(e))?;
        Ok(found.map(|(cluster, run, entry, alive, open)| Known { cluster, run, entry, alive, open }))
    }

    /// Makes the cluster of `now` the owner. `before` is the owner that the caller has read, if there was one. Returns false, and
    /// changes nothing, if the row has another owner by now, or was refreshed within `EXPIRY`. A cluster that an operator has
    /// rebuilt from the owner need not wait for that time (`expiry`).
    pub async fn trust(&self, now: &LogPosition, before: Option<&str>) -> Result<bool, BackendError> {
        let LogPosition { cluster, entry, run, .. } = now;
        let (mut conn, _) = self.write_connection().await?;
        let done = match before {
            None => {
                let insert = "INSERT IGNORE INTO atone.coordinators (one, cluster, run, entry, seen) VALUES (1, ?, ?, ?, NOW(6))";
                conn.query_drop(with_values(insert, (cluster, run, entry))).await
            }
            Some(before) => {
                let update = format!(
                    "UPDATE atone.coordinators SET cluster = ?, run = ?, entry = ?, seen = NOW(6) \
                     WHERE one = 1 AND cluster = ? AND UNIX_TIMESTAMP() - UNIX_TIMESTAMP(seen) >= {}",
                    expiry(now, before).as_secs()
                );
                conn.query_drop(with_values(update, (cluster, run, entry, before))).await
            }
        };
        done.map_err(|e| self.wrap(e))?;
        Ok(conn.affected_rows() > 0)
    }

    /// Refreshes the row with the owner's log position. Returns false if this cluster is not the owner.
    pub(crate) async fn record_position(&self, now: &LogPosition) -> Result<bool, BackendError> {
        let LogPosition { cluster, entry, run, since, .. } = now;

        // A proxy that reaches no leader writes a date `LEADERLESS_LAG_S` in the past, so a newer date shows that another proxy
        // reaches one. `look_for_peers` reads that, to tell whether only this proxy has lost the leader. The row must change in
        // either case, or the server would report no match.
        let seen = match self.primary.has_leader() {
            true => "NOW(6)".to_owned(),
            false => format!(
                "GREATEST(seen + INTERVAL 1 MICROSECOND, NOW(6) - INTERVAL {LEADERLESS_LAG_S} SECOND)"
            ),
        };

        // An old leader's position must not overwrite a newer leader's. So `run` is replaced only if the new run began at or
        // after the recorded entry. Each assignment sees the earlier ones, so `entry` advances only if the row then has this run.
        let update = format!(
            "UPDATE atone.coordinators SET run = IF(entry <= ?, ?, run), entry = IF(run = ?, GREATEST(entry, ?), entry), \
            seen = {seen} WHERE one = 1 AND cluster = ?"
        );
        let (mut conn, _) = self.write_connection().await?;
        conn.query_drop(with_values(update, (since, run, run, entry, cluster)))
            .await
            .map_err(|e| self.wrap(e))?;
        Ok(conn.affected_rows() > 0)
    }
}

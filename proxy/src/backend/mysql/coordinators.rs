//! Which coordinators decide about this server, as it says itself.

use super::MySql;
use crate::backend::{
    BackendError, UNDO_LOG,
    coordinators::{GONE, Known},
};
use atone_protocol::client::LogPosition;
use mysql_async::prelude::Queryable;

impl MySql {
    pub(in crate::backend) async fn coordinators(&self, asker: &str) -> Result<Option<Known>, BackendError> {
        let query = format!(
            "SELECT cluster, run, entry, UNIX_TIMESTAMP() - UNIX_TIMESTAMP(seen) < {}, \
             cluster <> ? AND EXISTS (SELECT 1 FROM {UNDO_LOG} WHERE status = 'NORMAL') FROM atone.coordinators WHERE one = 1",
            GONE.as_secs()
        );
        let (mut conn, _) = self.question().await?;
        let found: Option<(String, String, u64, bool, bool)> =
            conn.exec_first(query, (asker,)).await.map_err(|e| self.wrap(e))?;
        Ok(found.map(|(cluster, run, entry, alive, open)| Known { cluster, run, entry, alive, open }))
    }

    /// Unless others than `before` have been noted meanwhile, or these again.
    pub async fn trust(&self, now: &LogPosition, before: Option<&str>) -> Result<bool, BackendError> {
        let LogPosition { cluster, entry, run, .. } = now;
        let (mut conn, _) = self.question().await?;
        let done = match before {
            None => {
                let insert = "INSERT IGNORE INTO atone.coordinators (one, cluster, run, entry, seen) VALUES (1, ?, ?, ?, NOW(6))";
                conn.exec_drop(insert, (cluster, run, entry)).await
            }
            Some(before) => {
                let update = format!(
                    "UPDATE atone.coordinators SET cluster = ?, run = ?, entry = ?, seen = NOW(6) \
                     WHERE one = 1 AND cluster = ? AND UNIX_TIMESTAMP() - UNIX_TIMESTAMP(seen) >= {}",
                    GONE.as_secs()
                );
                conn.exec_drop(update, (cluster, run, entry, before)).await
            }
        };
        done.map_err(|e| self.wrap(e))?;
        Ok(conn.affected_rows() > 0)
    }

    pub async fn note(&self, now: &LogPosition) -> Result<bool, BackendError> {
        let LogPosition { cluster, entry, run, since, .. } = now;
        // Each assignment sees those before it. What a leader of before had come to is not put over what a later one has.
        let update = "UPDATE atone.coordinators SET run = IF(entry <= ?, ?, run), entry = IF(run = ?, GREATEST(entry, ?), entry), \
            seen = NOW(6) WHERE one = 1 AND cluster = ?";
        let (mut conn, _) = self.question().await?;
        conn.exec_drop(update, (since, run, run, entry, cluster)).await.map_err(|e| self.wrap(e))?;
        Ok(conn.affected_rows() > 0)
    }
}

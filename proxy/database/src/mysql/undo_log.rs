//! Undo table maintenance and lock wait queries on MySQL and MariaDB.
//!
//! A row of the undo table has one of three statuses. `NORMAL` is the undo record of a branch that has committed locally.
//! `UNDONE` is such a record after its undo. `GUARD` takes the place of a missing record, so that its branch can never commit. A
//! large record has several *parts*, numbered from 0.
//!
//! A server's *identity* is a text that tells it from the other servers of the database. Each connection comes with that of its
//! server. A `primary` argument is the identity of the server on which a connection id was seen. After a
//! failover the two differ, and the id means another session.

use super::MySql;
use super::text_query::with_values;
use crate::{
    BackendError,
    own_tables::{BRANCHES_PER_DELETE, MAX_PEEKED_PARTS, RecordPart, UNDO_LOG, Writability},
};
use atone_protocol::{BranchId, Xid, dyn_future};
use atone_proxy_io::metrics::database::UndoTableStats;
use mysql_async::prelude::Queryable;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The server refreshes `innodb_trx` and MariaDB's lock wait tables only after this long without a query (CACHE_MIN_IDLE_TIME_NS).
/// Until then it returns the previous result.
const SERVER_CACHE_IDLE: Duration = Duration::from_millis(102);

/// The condition for the rows of these branches.
fn any_of(branches: &[(Xid, BranchId)]) -> String {
    let of = |(xid, branch): &(Xid, BranchId)| format!("(xid = '{xid}' AND branch_id = {})", branch.as_u64());
    Vec::from_iter(branches.iter().map(of)).join(" OR ")
}

impl MySql {
    /// Kills a session of the service account, such as that of an undo which must give way, if `primary` is still the primary. It
    /// ends the whole session, because a KILL QUERY can end a batch of statements without any reply.
    pub(crate) async fn abandon(&self, session: u64, primary: &str) -> Result<(), BackendError> {
        let (mut conn, connected_to) = self.query_connection().await?;
        if *connected_to != *primary {
            return Ok(());
        }
        conn.query_drop(format!("KILL {session}")).await.map_err(|e| self.wrap(e))
    }

    /// Kills the sessions whose row locks the connection `waiter` waits for, and returns their ids. Phase two calls it when its
    /// insert of a guard row has waited too long for a session that has not committed the branch's undo record.
    pub(crate) async fn end_blockers(&self, waiter: u64, primary: &str) -> Result<Vec<u64>, BackendError> {
        // Spare the service account's sessions, which are about to finish this branch, unless their proxy hangs or is gone. Being
        // idle for 10 s counts as that. In the queries, `r` requests the lock and `b` blocks it.
        const MYSQL: &str = "SELECT b.trx_mysql_thread_id FROM performance_schema.data_lock_waits w \
            JOIN information_schema.innodb_trx b ON b.trx_id = w.BLOCKING_ENGINE_TRANSACTION_ID \
            JOIN information_schema.innodb_trx r ON r.trx_id = w.REQUESTING_ENGINE_TRANSACTION_ID \
            JOIN performance_schema.processlist p ON p.ID = b.trx_mysql_thread_id \
            WHERE r.trx_mysql_thread_id = ? AND (p.USER <> ? OR p.COMMAND = 'Sleep' AND p.TIME >= 10)";
        const MARIADB: &str = "SELECT b.trx_mysql_thread_id FROM information_schema.innodb_lock_waits w \
            JOIN information_schema.innodb_trx b ON b.trx_id = w.blocking_trx_id \
            JOIN information_schema.innodb_trx r ON r.trx_id = w.requesting_trx_id \
            JOIN information_schema.PROCESSLIST p ON p.ID = b.trx_mysql_thread_id \
            WHERE r.trx_mysql_thread_id = ? AND (p.USER <> ? OR p.COMMAND = 'Sleep' AND p.TIME >= 10)";
        // The waiting undos may hold all connections of the pool for transactions, so this uses the pool for queries.
        let (mut conn, connected_to) = self.query_connection().await?;
        // On a different server the connection id belongs to another session.
        if *connected_to != *primary {
            return Ok(Vec::new());
        }

        // MySQL's query fails on MariaDB, which has other tables.
        let mut holders: Result<Vec<u64>, _> =
            conn.query(with_values(MYSQL, (waiter, &*self.user.get()))).await;
        if holders.is_err() {
            holders = conn.query(with_values(MARIADB, (waiter, &*self.user.get()))).await;
        }
        let holders = holders.map_err(|e| self.wrap(e))?;
        for session in &holders {
            // The session may have just ended.
            let _ = conn.query_drop(format!("KILL {session}")).await;
        }
        Ok(holders)
    }

    /// Whether a session waits for a metadata lock. It is false if that is unknown.
    #[dyn_future]
    pub async fn waits_for_metadata_lock(&self, session: u64) -> bool {
        let list =
            if self.mariadb { "information_schema.PROCESSLIST" } else { "performance_schema.processlist" };
        let query = format!("SELECT 1 FROM {list} WHERE ID = {session} AND STATE LIKE '%metadata lock'");
        let Ok((mut conn, _)) = self.query_connection().await else { return false };
        matches!(conn.query_first::<u8, _>(query).await, Ok(Some(_)))
    }

    /// The current row lock waits, as pairs of the waiting and the blocking connection.
    pub async fn row_lock_waits(&self) -> Result<Vec<(u64, u64)>, BackendError> {
        const MYSQL: &str = "SELECT DISTINCT r.PROCESSLIST_ID, b.PROCESSLIST_ID FROM performance_schema.data_lock_waits w \
            JOIN performance_schema.threads r ON r.THREAD_ID = w.REQUESTING_THREAD_ID \
            JOIN performance_schema.threads b ON b.THREAD_ID = w.BLOCKING_THREAD_ID \
            WHERE r.PROCESSLIST_ID IS NOT NULL AND b.PROCESSLIST_ID IS NOT NULL";
        const MYSQL_BY_TRANSACTION: &str = "SELECT DISTINCT r.trx_mysql_thread_id, b.trx_mysql_thread_id \
            FROM performance_schema.data_lock_waits w \
            JOIN information_schema.innodb_trx r ON r.trx_id = w.REQUESTING_ENGINE_TRANSACTION_ID \
            JOIN information_schema.innodb_trx b ON b.trx_id = w.BLOCKING_ENGINE_TRANSACTION_ID \
            WHERE b.trx_mysql_thread_id <> 0";
        const MARIADB: &str = "SELECT DISTINCT r.trx_mysql_thread_id, b.trx_mysql_thread_id \
            FROM information_schema.innodb_lock_waits w \
            JOIN information_schema.innodb_trx r ON r.trx_id = w.requesting_trx_id \
            JOIN information_schema.innodb_trx b ON b.trx_id = w.blocking_trx_id";
        if !self.mariadb {
            let (mut conn, _) = self.query_connection().await?;
            let waits: Vec<(u64, u64)> = conn.query(MYSQL).await.map_err(|e| self.wrap(e))?;
            // The lock of a new row is implicit. When a waiter makes it explicit, `data_lock_waits` names the waiter's own thread
            // as the holder, so the session seems to wait for itself. Only the transaction id then leads to the real holder,
            // through the slower, cached `innodb_trx`.
            if waits.iter().all(|(waiter, holder)| waiter != holder) {
                return Ok(waits);
            }
        }

        // Wait until the server will refresh its cached tables. The mutex keeps this proxy's other callers from reading them
        // meanwhile.
        let mut last = self.waits_read.lock().await;
        if let Some(last) = *last {
            tokio::time::sleep_until(last + SERVER_CACHE_IDLE).await;
        }
        let (mut conn, _) = self.query_connection().await?;
        let query = if self.mariadb { MARIADB } else { MYSQL_BY_TRANSACTION };
        let waits: Vec<(u64, u64)> = conn.query(query).await.map_err(|e| self.wrap(e))?;
        *last = Some(Instant::now());
        Ok(waits)
    }

    /// The connections that wait for a row lock of a prepared XA transaction. That has no connection, so the server shows 0 as
    /// its id.
    pub(crate) async fn waiting_for_prepared(&self) -> Result<Vec<u64>, BackendError> {
        const MYSQL: &str = "SELECT DISTINCT r.trx_mysql_thread_id FROM performance_schema.data_lock_waits w \
            JOIN information_schema.innodb_trx b ON b.trx_id = w.BLOCKING_ENGINE_TRANSACTION_ID \
            JOIN information_schema.innodb_trx r ON r.trx_id = w.REQUESTING_ENGINE_TRANSACTION_ID \
            WHERE b.trx_mysql_thread_id = 0";
        if self.mariadb {
            let waits = self.row_lock_waits().await?.into_iter();
            return Ok(waits.filter(|(_, holder)| *holder == 0).map(|(waiter, _)| waiter).collect());
        }
        let (mut conn, _) = self.query_connection().await?;
        conn.query(MYSQL).await.map_err(|e| self.wrap(e))
    }

    /// Runs KILL QUERY on a connection of this primary.
    #[dyn_future]
    pub async fn interrupt(&self, connection: u64, primary: &str) -> Result<(), String> {
        let (mut conn, connected_to) = self.query_connection().await.map_err(|error| error.to_string())?;
        // On a different server the connection id belongs to another session.
        if *connected_to != *primary {
            return Err("its server is no longer the primary".to_owned());
        }
        conn.query_drop(format!("KILL QUERY {connection}")).await.map_err(|error| {
            let right = if self.mariadb { "CONNECTION ADMIN" } else { "CONNECTION_ADMIN" };
            format!("{error}; the service account '{}' needs {right} for it", self.user.get())
        })
    }

    /// Reads the undo records of these branches without locking them. Each part comes as xid, branch id, status, number of parts
    /// and bytes. The bytes are empty for a record with more than `MAX_PEEKED_PARTS` parts.
    pub async fn peek_records(&self, branches: &[(Xid, BranchId)]) -> Result<Vec<RecordPart>, BackendError> {
        let query = format!(
            "SELECT xid, branch_id, status, parts, IF(parts <= {MAX_PEEKED_PARTS}, record, '') FROM {UNDO_LOG} \
             WHERE part < {MAX_PEEKED_PARTS} AND ({}) ORDER BY xid, branch_id, part",
            any_of(branches)
        );
        let (mut conn, _) = self.query_connection().await?;
        conn.query(query).await.map_err(|e| self.wrap(e))
    }

    /// The xid, branch id and status of up to `limit` undo records, including undone ones.
    pub(crate) async fn list_records(
        &self,
        limit: usize,
    ) -> Result<Vec<(String, u64, String)>, BackendError> {
        let query = format!(
            "SELECT xid, branch_id, status FROM {UNDO_LOG} WHERE part = 0 AND status <> 'GUARD' LIMIT {limit}"
        );
        let (mut conn, _) = self.query_connection().await?;
        conn.query(query).await.map_err(|e| self.wrap(e))
    }

    /// Deletes the undo records of committed branches. Returns the identity of the server. `writability` says whether the caller
    /// has just seen that the server is writable, which saves another check.
    ///
    /// Guard rows and undone records must stay for longer, and are left to `sweep`.
    pub(crate) async fn delete_records(
        &self,
        branches: &[(Xid, BranchId)],
        writability: Writability,
    ) -> Result<Arc<str>, BackendError> {
        let (mut conn, primary) = match writability {
            Writability::JustChecked => self.query_connection().await?,
            Writability::Unknown => self.write_connection().await?,
        };
        for branches in branches.chunks(BRANCHES_PER_DELETE) {
            let delete = format!("DELETE FROM {UNDO_LOG} WHERE status = 'NORMAL' AND ({})", any_of(branches));
            conn.query_drop(delete).await.map_err(|e| self.wrap(e))?;
        }
        Ok(primary)
    }

    /// The xids after `cursor` that have guard rows or undone records, in order. They are the candidates for `sweep`.
    pub(crate) async fn with_leftovers(
        &self,
        cursor: &str,
        max_rows: usize,
    ) -> Result<Vec<String>, BackendError> {
        let (mut conn, _) = self.query_connection().await?;
        let query = format!(
            "SELECT DISTINCT xid FROM {UNDO_LOG} WHERE part = 0 AND status <> 'NORMAL' AND xid > ? ORDER BY xid LIMIT {max_rows}"
        );
        conn.query(with_values(query, (cursor,))).await.map_err(|e| self.wrap(e))
    }

    /// Counts the rows of the undo table, up to a limit, and finds the age of the oldest.
    pub(crate) async fn undo_rows(&self) -> Result<UndoTableStats, BackendError> {
        // Key order is age order: an xid starts with its begin time.
        let query = format!(
            "SELECT COUNT(*), CAST(COALESCE(GREATEST(TIMESTAMPDIFF(SECOND, MIN(created_at), NOW()), 0), 0) AS UNSIGNED) \
             FROM (SELECT created_at FROM {UNDO_LOG} ORDER BY xid, branch_id, part LIMIT {}) AS oldest",
            UndoTableStats::MAX_COUNTED
        );
        let (mut conn, _) = self.query_connection().await?;
        let found: Option<(u64, u64)> = conn.query_first(query).await.map_err(|e| self.wrap(e))?;
        let (rows, age) = found.unwrap_or_default();
        Ok(UndoTableStats { rows, age: Duration::from_secs(age) })
    }

    /// Deletes the undone records and guard rows of these finished transactions. A guard row stays while a local transaction that
    /// began before it is still open, because that may be the branch which it must stop.
    pub(crate) async fn sweep(&self, finished: &[Xid]) -> Result<(), BackendError> {
        let wrap = |e| self.wrap(e);
        let (mut conn, _) = self.connection().await?;
        // `innodb_trx` reports times in the server's time zone, in whole seconds.
        conn.query_drop("SET SESSION time_zone = 'SYSTEM'").await.map_err(wrap)?;
        let oldest: Option<Option<String>> = conn
            .query_first(
                "SELECT CAST(MIN(trx_started) - INTERVAL 1 SECOND AS CHAR) FROM information_schema.innodb_trx",
            )
            .await
            .map_err(wrap)?;

        // Only guard rows from before this time are deleted. It is a second before the start of the oldest open transaction.
        let before = oldest.flatten().map_or("NOW() - INTERVAL 1 SECOND".to_owned(), |t| format!("'{t}'"));
        let xids: Vec<String> = finished.iter().map(|xid| format!("'{xid}'")).collect();
        let delete = format!(
            "DELETE FROM {UNDO_LOG} WHERE xid IN ({}) AND (status = 'UNDONE' OR (status = 'GUARD' AND created_at < {before}))",
            xids.join(", ")
        );
        super::server::writable(&mut conn, &self.name).await?;
        conn.query_drop(delete).await.map_err(wrap)?;
        conn.query_drop("SET SESSION time_zone = '+00:00'").await.map_err(wrap)
    }
}

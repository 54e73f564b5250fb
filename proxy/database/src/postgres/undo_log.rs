//! Undo table maintenance and lock wait queries on PostgreSQL.
//!
//! A large undo record is split into *parts*, numbered from 0, and has one row for each. Its status is `NORMAL` until it is
//! `UNDONE`. A row with the status `GUARD` takes the place of a missing record, so that its branch can no longer commit. A *wait
//! lock* is an advisory lock on which a session blocks while it waits for a global lock (`crate::service::wait_locks`).
//!
//! A server's *identity* is a text that changes with each restart or failover. `query_connection` returns a pooled connection
//! with its server's identity. A parameter `primary` is the identity of the server to which a pid belongs. `Session::finish`
//! marks the connection idle, and converts the driver's error.

use super::{BackendError, Postgres, tx::signed};
use crate::own_tables::{BRANCHES_PER_DELETE, MAX_PEEKED_PARTS, RecordPart, UNDO_LOG};
use atone_protocol::{BranchId, Xid};
use atone_proxy_io::metrics::database::UndoTableStats;
use std::{sync::Arc, time::Duration};
use tokio_postgres::{Error, Row, types::Type};

/// The start of the oldest transaction in this database, including prepared ones and this statement's own.
/// With track_activities = off, a session counts from its own start. One second is subtracted, because a new
/// transaction does not become visible at once.
const OLDEST: &str = "(SELECT least(now(), (SELECT min(coalesce(xact_start, \
        CASE WHEN state = 'disabled' THEN backend_start END)) FROM pg_stat_activity \
        WHERE datname = current_database()), \
    (SELECT min(prepared) FROM pg_prepared_xacts WHERE database = current_database())) - interval '1 second')";

/// The first key of all wait locks: the letters `aton`. A session that waits for one really waits for a global lock.
pub(crate) const WAIT_LOCK_CLASS: u32 = 0x6174_6f6e;

/// The values of `xid` and `branch_id` for these branches. The column is a signed integer, so an id is stored with its bits
/// unchanged.
fn columns(branches: &[(Xid, BranchId)]) -> (Vec<String>, Vec<i64>) {
    branches.iter().map(|(xid, branch)| (xid.to_string(), signed(*branch))).unzip()
}

impl Postgres {
    /// Cancels the statement of one of the service account's backends, if `primary` is still the primary. An undo needs this when
    /// it stops waiting for a row lock in order to let other tasks run, because the server would go on waiting for its lock even
    /// after the connection is closed.
    pub(crate) async fn abandon(&self, pid: u64, primary: &str) -> Result<(), BackendError> {
        let (mut session, current_primary) = self.query_connection().await?;
        // On a different server the pid belongs to another session.
        if *current_primary != *primary {
            return Ok(());
        }
        let Ok(pid) = i32::try_from(pid) else { return Ok(()) };
        session.query("SELECT pg_cancel_backend($1)", &[(&pid, Type::INT4)]).await.map(drop)
    }

    /// Terminates the backends that block the backend `waiter`, and returns their pids. Phase two calls it when the insert of a
    /// guard row has waited too long for a session that has not committed the branch's undo record.
    pub(crate) async fn end_blockers(&self, waiter: u64, primary: &str) -> Result<Vec<u64>, BackendError> {
        let (mut session, current_primary) = self.query_connection().await?;
        let Ok(waiter) = i32::try_from(waiter) else { return Ok(Vec::new()) };
        // On a different server the pid belongs to another session.
        if *current_primary != *primary {
            return Ok(Vec::new());
        }
        // Spare the service account's sessions, which are about to finish this branch.
        let end = "SELECT a.pid, pg_terminate_backend(a.pid) FROM unnest(pg_blocking_pids($1)) AS b(pid) \
            JOIN pg_stat_activity a ON a.pid = b.pid WHERE a.usename <> current_user";
        let rows = session.query(end, &[(&waiter, Type::INT4)]).await?;
        let ended = rows.iter().map(|row| row.try_get::<_, i32>(0)).collect::<Result<Vec<_>, _>>();
        let ended = session.finish(ended)?;
        Ok(ended.into_iter().filter_map(|pid| u64::try_from(pid).ok()).collect())
    }

    /// The current lock waits, as pairs of the waiting and the blocking pid. Waits for the proxy's own wait locks are left out.
    pub async fn row_lock_waits(&self) -> Result<Vec<(u64, u64)>, BackendError> {
        // `pg_locks` is visible even to roles that cannot see other sessions' activity. `objsubid = 2` marks an advisory lock
        // with two keys. The blocking pid 0 is a prepared transaction. It is left out because it has no connection, and
        // `prepared_blocker` finds it by other means.
        const WAITS: &str = "SELECT w.pid, b.pid FROM (SELECT DISTINCT pid FROM pg_locks WHERE NOT granted \
            AND (locktype, classid::int8, objsubid) IS DISTINCT FROM ('advisory', $1, 2)) w \
            CROSS JOIN LATERAL unnest(pg_blocking_pids(w.pid)) AS b(pid) WHERE w.pid IS NOT NULL AND b.pid <> 0";
        let (mut session, _) = self.query_connection().await?;
        let rows = session.recurring_query(WAITS, &[(&i64::from(WAIT_LOCK_CLASS), Type::INT8)]).await?;
        let pair = |row: &Row| Ok::<_, Error>((row.try_get(0)?, row.try_get(1)?));
        let waits: Result<Vec<(i32, i32)>, _> = rows.iter().map(pair).collect();
        let number = |pid: i32| u64::try_from(pid).ok();
        let waits = session.finish(waits)?.into_iter();
        Ok(waits.filter_map(|(waiter, holder)| Some((number(waiter)?, number(holder)?))).collect())
    }

    /// Reads the undo records of these branches without locking them. Each part comes as xid, branch id, status, number of parts
    /// and bytes. The bytes are empty for a record with more than `MAX_PEEKED_PARTS` parts.
    pub async fn peek_records(&self, branches: &[(Xid, BranchId)]) -> Result<Vec<RecordPart>, BackendError> {
        let (xids, branch_ids) = columns(branches);
        let query = format!(
            "SELECT xid, branch_id, status, parts, CASE WHEN parts <= {MAX_PEEKED_PARTS} THEN record ELSE '' END FROM {UNDO_LOG} \
             WHERE part < {MAX_PEEKED_PARTS} AND (xid, branch_id) IN (SELECT * FROM unnest($1::text[], $2::int8[])) ORDER BY part"
        );
        let (mut session, _) = self.query_connection().await?;
        let rows =
            session.query(&query, &[(&xids, Type::TEXT_ARRAY), (&branch_ids, Type::INT8_ARRAY)]).await?;
        let part = |row: &Row| {
            let branch: i64 = row.try_get(1)?;
            let parts: i16 = row.try_get(3)?;
            Ok((
                row.try_get(0)?,
                branch.cast_unsigned(),
                row.try_get(2)?,
                parts.cast_unsigned(),
                row.try_get(4)?,
            ))
        };
        session.finish(rows.iter().map(part).collect())
    }

    /// The xid, branch id and status of up to `limit` undo records. Guard rows are left out.
    pub(crate) async fn list_records(
        &self,
        limit: usize,
    ) -> Result<Vec<(String, u64, String)>, BackendError> {
        let query = format!(
            "SELECT xid, branch_id, status FROM {UNDO_LOG} WHERE part = 0 AND status <> 'GUARD' LIMIT {limit}"
        );
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(&query, &[]).await?;
        let head =
            |row: &Row| Ok((row.try_get(0)?, row.try_get::<_, i64>(1)?.cast_unsigned(), row.try_get(2)?));
        session.finish(rows.iter().map(head).collect())
    }

    /// Deletes the undo records of these committed branches, and returns the identity of the server.
    pub(crate) async fn delete_records(
        &self,
        branches: &[(Xid, BranchId)],
    ) -> Result<Arc<str>, BackendError> {
        let (mut session, primary) = self.query_connection().await?;
        let delete = format!(
            "DELETE FROM {UNDO_LOG} WHERE status = 'NORMAL' \
             AND (xid, branch_id) IN (SELECT * FROM unnest($1::text[], $2::int8[]))"
        );
        for branches in branches.chunks(BRANCHES_PER_DELETE) {
            let (xids, branch_ids) = columns(branches);
            let params = [(&xids as _, Type::TEXT_ARRAY), (&branch_ids as _, Type::INT8_ARRAY)];
            // It is planned for each batch, because the table's size changes quickly.
            session.execute(&delete, &params).await?;
        }
        Ok(primary)
    }

    /// The xids after `cursor` that have guard rows or undone records, in order.
    pub(crate) async fn with_leftovers(
        &self,
        cursor: &str,
        max_rows: usize,
    ) -> Result<Vec<String>, BackendError> {
        let (mut session, _) = self.query_connection().await?;
        let query = format!(
            "SELECT DISTINCT xid FROM {UNDO_LOG} WHERE part = 0 AND status <> 'NORMAL' AND xid > $1 ORDER BY xid LIMIT {max_rows}"
        );
        let rows = session.query(&query, &[(&cursor, Type::TEXT)]).await?;
        session.finish(rows.iter().map(|row| row.try_get(0)).collect())
    }

    /// The number of rows in the undo table, up to a limit, and the age of the oldest.
    pub(crate) async fn undo_rows(&self) -> Result<UndoTableStats, BackendError> {
        // Key order is age order: an xid starts with its begin time.
        let query = format!(
            "SELECT count(*), coalesce(greatest(extract(epoch FROM now() - min(created_at)), 0), 0)::int8 \
             FROM (SELECT created_at FROM {UNDO_LOG} ORDER BY xid, branch_id, part LIMIT {}) AS oldest",
            UndoTableStats::MAX_COUNTED
        );
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(&query, &[]).await?;
        let number =
            |row: &Row, at| Ok::<_, Error>(row.try_get::<_, i64>(at)?.try_into().unwrap_or_default());
        let found = rows.first().map_or(Ok((0, 0)), |row| Ok((number(row, 0)?, number(row, 1)?)));
        let (rows, age) = session.finish(found)?;
        Ok(UndoTableStats { rows, age: Duration::from_secs(age) })
    }

    /// Deletes the undone records and guard rows of these finished transactions. A guard row stays while a local transaction that
    /// began before it is still open, because that may be the branch which it must stop.
    pub(crate) async fn sweep(&self, finished: &[Xid]) -> Result<(), BackendError> {
        let xids: Vec<String> = finished.iter().map(ToString::to_string).collect();
        let (mut session, _) = self.query_connection().await?;
        let delete = format!(
            "DELETE FROM {UNDO_LOG} WHERE xid = ANY ($1::text[]) \
             AND (status = 'UNDONE' OR (status = 'GUARD' AND created_at < {OLDEST}))"
        );
        session.execute(&delete, &[(&xids, Type::TEXT_ARRAY)]).await.map(drop)
    }
}

//! Isolation on MySQL and MariaDB: local writes, locking reads and `read_committed`.

pub mod local_writes;
pub mod locked_rows;
pub mod locking_reads;
pub mod reach;
pub mod read_committed;
pub mod rerun;
pub mod row_locks;
mod skip_locked;
pub mod skipping;

use super::Connection;
use crate::{
    isolation::lock_check::{LockCheck, LockRequest},
    txn::ClientError,
};
use atone_protocol::Xid;
use std::time::Duration;

/// Global lock checks, for this global transaction or for a local one.
pub fn lock_check(conn: &mut Connection, xid: Option<Xid>) -> LockCheck<'_> {
    conn.resource.lock_check(xid, conn.server.id, &mut conn.client)
}

/// Waits up to `wait` until no other global transaction holds anything in `wanted`.
pub async fn await_free(
    conn: &mut Connection,
    xid: Option<Xid>,
    wanted: LockRequest,
    wait: Duration,
) -> Result<(), ClientError> {
    let checked = lock_check(conn, xid).await_free(wanted, wait).await;
    checked.map_err(|error| ClientError::lock_check(xid, &error))
}

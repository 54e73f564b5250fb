//! Reads before images while DDL waits for the table.
//!
//! At a branch's commit the client's session (the *writer*) holds its table locks, and the service account (the *reader*) reads
//! the committed versions of the written rows over another connection. An `ALTER TABLE` that arrives in between closes a cycle.
//! The DDL waits for the writer, the writer for the reader, and the reader queues behind the DDL.
//!
//! The server cannot see the second wait, which takes place in the proxy. So the writer waits for an advisory lock of the reader,
//! and the server's deadlock check resolves the cycle by moving the read ahead in the queue. Nobody gets an error.

use super::queries::query_one;
use crate::link::Link;
use atone_proxy_branch::CommitError;
use atone_proxy_database::{Entry, Postgres};
use atone_sql::table::Captured;
use std::{pin::pin, time::Duration};

/// How often a slow read is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Returns a row if another session waits for an exclusive lock on a table that this one has locked.
const BLOCKED_DDL: &str = "SELECT pid FROM pg_catalog.pg_locks WHERE NOT granted AND locktype = 'relation' \
    AND mode = 'AccessExclusiveLock' AND pg_catalog.pg_backend_pid() = ANY (pg_catalog.pg_blocking_pids(pid))";

/// Reads the committed versions of these rows through the service account, also if DDL is waiting for their table.
pub(crate) async fn before_images(
    link: &mut Link,
    backend: &Postgres,
    entry: &Entry,
    rows: &[&Captured],
) -> Result<Vec<Captured>, CommitError> {
    {
        // Usually the read ends at once. While it does not, look for DDL that waits for this session.
        let mut read = pin!(backend.before_images(entry, rows));
        loop {
            if let Ok(found) = tokio::time::timeout(CHECK_INTERVAL, &mut read).await {
                return found.map_err(CommitError::Backend);
            }
            if !query_one(link, BLOCKED_DDL, &[], &[]).await?.is_empty() {
                break;
            }
        }
    }

    // The first read has been dropped. Read again, while the session waits for the reader's advisory lock. `awaited_reader` takes
    // that lock, and the end of the read releases it.
    let reader = backend.awaited_reader().await.map_err(CommitError::Backend)?;
    let wait = format!("SELECT pg_catalog.pg_advisory_xact_lock_shared({})", reader.key);
    let (waited, found) = tokio::join!(
        Box::pin(query_one(link, &wait, &[], &[])),
        Box::pin(backend.before_images_by(reader, entry, rows))
    );
    waited.and(found.map_err(CommitError::Backend))
}

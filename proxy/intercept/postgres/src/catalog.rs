//! What the service account's cached catalog says about tables and statements.
//!
//! An `Entry` is the catalog's description of one table: its columns, keys, triggers and foreign keys. The service account reads
//! it over its own connection, and so sees neither a client's temporary tables nor its uncommitted DDL.

use atone_proxy_branch::{ClientError, resource::Resource};
use atone_proxy_database::{Entry, Postgres};
use atone_sql::alter::Extension;
use std::sync::Arc;

/// Built-in objects have smaller OIDs.
pub(crate) const FIRST_USER_OID: u32 = 16_384;

/// The service account's side of a session's database.
pub(crate) fn backend_of(resource: &Resource) -> &Arc<Postgres> {
    resource.backend.postgres().expect("a PostgreSQL listener serves a PostgreSQL database")
}

/// A table's entry. `None` if the table is temporary, or new in the client's transaction.
pub(crate) async fn entry_of(
    resource: &Resource,
    oid: Option<u32>,
) -> Result<Option<Arc<Entry>>, ClientError> {
    let Some(oid) = oid else { return Ok(None) };
    backend_of(resource).entry(oid).await.map_err(|error| ClientError::backend(&error))
}

/// Like [`entry_of`], but a table that DDL has locked has no entry. A statement on it must wait in the server rather than fail.
pub(crate) async fn entry_unless_locked(
    resource: &Resource,
    oid: Option<u32>,
) -> Result<Option<Arc<Entry>>, ClientError> {
    let Some(oid) = oid else { return Ok(None) };
    match backend_of(resource).entry(oid).await {
        Err(error) if error.is_lock_wait() => Ok(None),
        entry => entry.map_err(|error| ClientError::backend(&error)),
    }
}

/// Whether the database has deferrable triggers, which can write or fail as late as at `COMMIT`. True if the catalog cannot be
/// read.
pub(crate) async fn may_defer(resource: &Resource) -> bool {
    backend_of(resource).defers().await.unwrap_or(true)
}

/// Whether DDL is *additive*: undo records from before it still apply after it, so it need not wait for global locks.
///
/// `altered` is the table that the DDL names. `extension` is what it adds or widens, such as a column, an index or a partition.
/// DDL for which the analysis has found no such pair is not additive.
pub(crate) async fn is_additive(
    resource: &Resource,
    altered: Option<&str>,
    extension: Option<&Extension>,
) -> bool {
    let (Some(table), Some(extension)) = (altered, extension) else { return false };
    // If the catalog fails, the DDL counts as not additive, and so waits for the global locks.
    backend_of(resource).may_extend(table, extension).await.unwrap_or(false)
}

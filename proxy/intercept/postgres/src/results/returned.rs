//! Decodes the rows that a *rewritten* statement returns: a write or locking read to which the proxy has added columns with its
//! rows. Outside a global transaction they have only their key columns, if the table was known when the statement was rewritten.
//!
//! *Folds* are the normalised forms of key values that only the server can compute, such as those under a case-insensitive
//! collation. Equal values must give the same lock key.
//!
//! In the functions below, `entry` is the catalog's description of the rows' table, and `requested` is as in `Returned`.

use crate::{catalog::backend_of, link::CapturedRow};
use atone_proxy_branch::resource::Resource;
use atone_proxy_database::{BackendError, Entry};
use atone_sql::table::Captured;
use atone_undo_log::images::postgres::Folds;
use std::{collections::BTreeMap, sync::Arc};

/// What one statement has returned.
pub(crate) struct Returned {
    pub rows: Vec<CapturedRow>,
    /// The row count in its command tag.
    pub count: u64,
    /// The number of rows that were not kept, by their table's OID.
    pub overflow: BTreeMap<u32, u64>,
    /// The tables of which only the keys were requested.
    pub requested: Vec<Arc<Entry>>,
}

/// The folds that these rows' lock keys need. If the rows were `written`, the result also has their values in unique indexes on
/// expressions, which are lock keys too. A statement that only locks a row changes no such value.
pub(crate) async fn folds_of<'r>(
    resource: &Resource,
    requested: &[Arc<Entry>],
    entry: &Entry,
    rows: impl Iterator<Item = &'r CapturedRow>,
    written: bool,
) -> Result<Folds, BackendError> {
    let backend = backend_of(resource);
    let records: Vec<&[u8]> = rows.flat_map(CapturedRow::records).collect();
    match as_requested(requested, entry) {
        // The statement has returned the index values with the keys.
        Some(requested) => backend.folds(requested, &records).await,
        None if written => backend.folds_and_index_values(entry, &records).await,
        None => backend.folds(entry, &records).await,
    }
}

/// Decodes a returned row. It has only key columns if its table is in `requested`.
pub(crate) fn keys_of(
    requested: &[Arc<Entry>],
    entry: &Entry,
    bytes: &[u8],
    folds: &Folds,
) -> Option<Captured> {
    let requested = as_requested(requested, entry);
    let entry = requested.unwrap_or(entry);
    let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return None };
    if requested.is_some() {
        layout.decode_keys(table, &entry.as_postgres().index_values, bytes, folds)
    } else {
        layout.decode(table, bytes, folds)
    }
}

/// The table's entry as it was when the statement was rewritten to return only its keys. `None` if it has returned whole rows.
fn as_requested<'e>(requested: &'e [Arc<Entry>], entry: &Entry) -> Option<&'e Entry> {
    let oid = |entry: &Entry| entry.as_postgres().layout.as_ref().map(|layout| layout.oid);
    requested.iter().map(Arc::as_ref).find(|requested| oid(requested) == oid(entry))
}

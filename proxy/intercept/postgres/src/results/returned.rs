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

/// The folds that these rows' lock keys need. Expression index values are included only if the rows were `written`.
pub(crate) async fn folds_of<'r>(
    resource: &Resource,
    requested: &[Arc<Entry>],
    entry: &Entry,
    rows: impl Iterator<Item = &'r CapturedRow>,
    written: bool,
) -> Result<Folds, BackendError> {
    let backend = backend_of(resource);
    let records: Vec<&[u8]> = rows.flat_map(CapturedRow::records).collect();
    match known(requested, entry) {
        (entry, false) if written => backend.folds_and_index_values(entry, &records).await,
        // The index values came with the rows.
        (entry, _) => backend.folds(entry, &records).await,
    }
}

/// Decodes a returned row. It has only key columns if its table is in `requested`.
pub(crate) fn keys_of(
    requested: &[Arc<Entry>],
    entry: &Entry,
    bytes: &[u8],
    folds: &Folds,
) -> Option<Captured> {
    let (known, keys_only) = known(requested, entry);
    let (Ok(table), Some(layout)) = (&known.table, &known.as_postgres().layout) else { return None };
    match keys_only {
        true => layout.decode_keys(table, &known.as_postgres().index_values, bytes, folds),
        false => layout.decode(table, bytes, folds),
    }
}

/// The table's entry as it was when the statement was rewritten, and whether only keys were requested.
fn known<'e>(requested: &'e [Arc<Entry>], entry: &'e Entry) -> (&'e Entry, bool) {
    let number = |entry: &Entry| entry.as_postgres().layout.as_ref().map(|layout| layout.oid);
    let found = requested.iter().find(|requested| number(requested) == number(entry));
    found.map_or((entry, false), |found| (&**found, true))
}

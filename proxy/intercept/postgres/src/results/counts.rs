//! Compares the server's row counters with the captured rows. A table with further changes is searched at commit, or makes the
//! branch an XA branch.
//!
//! The *row counters* are the server's counts of changed rows for each table (`transaction::counters`). The *baseline* is their
//! reading before the write.
//!
//! A change is *uncaptured* if the server has counted it but no statement has returned its row, as with the write of a trigger. A
//! *search* at the commit then finds those rows in the table (`commit::search`).

use super::{errors::UNCOUNTED, keys::record_uncaptured, rejection::Rejection, temporary_tables};
use crate::{
    catalog::entry_of,
    error,
    link::Link,
    transaction::{
        BaselineRequest, Counters, Counts, Transaction, UncapturedChange, WriteSet, large_objects,
    },
};
use atone_proxy_branch::{ClientError, resource::Resource};
use atone_proxy_config::Mode;
use atone_proxy_database::Entry;
use atone_proxy_io::wire::postgres::Rows;

/// Why the service account may not see a table.
const NOT_KEPT: &str = "it was created in this transaction";
/// The start of the name of a session's schema for temporary tables. The server lets nobody else use it.
const TEMPORARY_SCHEMA: &str = "pg_temp_";

/// Records `rows`, the result of a baseline query, for the tables that `request` covers.
pub(crate) fn set_baseline(
    link: &mut Link,
    txn: &mut Transaction,
    request: &BaselineRequest,
    rows: &Rows,
) -> Result<(), ClientError> {
    // The query's last column is the session's `atone.lock_wait`. An invalid value is an error, but the counts are recorded all
    // the same.
    let lock_wait_result = link.settings.lock_wait_returned(rows);
    let counts = match Counters::read_baseline(rows) {
        Some(counts) => Ok(counts),
        None => without_counts(link, txn),
    };
    let counts_result = counts.map(|counts| txn.writes.counters.begin(request.tables.clone(), counts));
    lock_wait_result?;
    counts_result
}

/// The counts to assume if `track_counts` is off. In a global transaction that is an error, because uncaptured changes would go
/// unnoticed. Writes outside one are never refused, so only their returned rows are checked.
fn without_counts(link: &Link, txn: &Transaction) -> Result<Counts, ClientError> {
    if !txn.checks_local_writes(link) {
        return Err(error::unprotected(UNCOUNTED));
    }
    Ok(Counts::new())
}

/// Compares a reading of the counters, `rows`, with the captured rows, and handles each table with uncaptured changes. Returns
/// the changes to system catalogs that temporary tables may explain.
///
/// A `Rejection` is an error with the offset in the reply at which it belongs. `last` is the offset of the last CommandComplete,
/// which an error about that statement replaces.
pub(crate) async fn compare_counts(
    link: &mut Link,
    txn: &mut Transaction,
    rows: &Rows,
    last: usize,
) -> Result<Vec<UncapturedChange>, Rejection> {
    // This query returns `atone.lock_wait` too.
    link.settings.lock_wait_returned(rows).map_err(|error| Rejection { offset: last, error })?;

    // There are no counts if `track_counts` is off.
    let Some(counts) = Counters::read(rows) else {
        let counts = without_counts(link, txn).map_err(Rejection::after_results)?;
        txn.writes.counters.restart_at(counts);
        return Ok(Vec::new());
    };

    // `all` has each table whose count the captured rows do not explain. Large objects and, in a global transaction, the system
    // catalogs are handled apart from ordinary tables.
    let all = txn.writes.counters.check(counts, Counters::has_written(rows));
    let mut in_catalogs = Vec::new();
    for uncaptured in &all {
        // A local transaction may still join a global one, so its large objects are noted too.
        let is_large_object = large_objects::note_counted(&mut txn.writes.large_objects, uncaptured, &all);
        let noted = if is_large_object {
            check_large_objects(link, txn)
        } else if !txn.checks_local_writes(link) && temporary_tables::may_explain(uncaptured) {
            in_catalogs.push(uncaptured.clone());
            Ok(())
        } else {
            note_uncaptured(link, txn, uncaptured).await
        };
        if let Err(failure) = noted {
            // A COMMIT that is skipped because of this error must still end the transaction.
            link.recovery.commit_refused();
            return Err(Rejection { offset: last, error: failure });
        }
    }
    Ok(in_catalogs)
}

/// Fails if a global transaction has changed a large object that existed before. That cannot be undone, so it is allowed only
/// where the branch can become an XA branch.
fn check_large_objects(link: &Link, txn: &Transaction) -> Result<(), ClientError> {
    if txn.writes.large_objects.has_other_change
        && txn.binding.is_bound()
        && !link.resource.backend.mode().may_prepare()
    {
        return Err(large_objects::refusal());
    }
    Ok(())
}

/// Marks a table with uncaptured changes, which is searched at commit.
pub(crate) async fn note_uncaptured(
    link: &Link,
    txn: &mut Transaction,
    uncaptured: &UncapturedChange,
) -> Result<(), ClientError> {
    // Outside a global transaction, the table is only noted for the lock check at the commit.
    if txn.checks_local_writes(link) {
        return record_uncaptured(link, &mut txn.writes, uncaptured).await;
    }
    if uncaptured.table.starts_with(TEMPORARY_SCHEMA) {
        return Ok(());
    }

    // In a global transaction, the table must be excluded, left to XA, or restorable. An excluded table is `is_unprotected`: it
    // is never locked or undone.
    let refused = |why: &str| ClientError::uncaptured(&uncaptured.table, why);
    if uncaptured.counted < uncaptured.captured {
        let why = format!(
            "{} rows were captured but only {} were counted",
            uncaptured.captured, uncaptured.counted
        );
        return Err(refused(&why));
    }
    let resource = &link.resource;
    let entry = entry_of(resource, Some(uncaptured.oid)).await?.ok_or_else(|| refused(NOT_KEPT))?;
    let counted = usize::try_from(uncaptured.counted).unwrap_or(usize::MAX);
    if entry.is_unprotected(&resource.rules) || leaves_to_xa(resource, &mut txn.writes, &entry, counted) {
        return Ok(());
    }
    entry.restorable().map_err(|why| refused(&why))?;
    let branch = txn.writes.open_branch();

    // Record what the search at commit needs. `referred` has the parent tables that the uncaptured rows may reference, and
    // `unexplained` has the number of changes that the search must find.
    branch.specific.referred.extend(entry.parents.iter().cloned());
    branch.specific.written.insert(uncaptured.oid, entry.name.clone());
    *branch.specific.unexplained.entry(entry.name.clone()).or_default() +=
        uncaptured.counted - uncaptured.captured;
    branch.specific.counted += counted;

    // The limit includes `counted`, so there are no further rows to add.
    txn.writes.check_row_limit(resource, 0)
}

/// Makes the branch an XA branch, if the mode calls for it after `rows` rows of this table were changed. Returns whether it has
/// done so.
pub(crate) fn leaves_to_xa(resource: &Resource, writes: &mut WriteSet, entry: &Entry, rows: usize) -> bool {
    // `At` always uses undo records, and `Xa` never does. `Auto` uses XA only where an undo could not restore the table, or the
    // images would exceed `max_rows`.
    let needed = match resource.backend.mode() {
        Mode::At => false,
        Mode::Xa => true,
        Mode::Auto => entry.restorable().is_err() || writes.check_row_limit(resource, rows).is_err(),
    };

    // Not even an XA branch may write a `non_transactional` table, such as an unlogged or foreign one.
    let leaves = needed && !entry.non_transactional;
    if leaves {
        let branch = writes.open_branch();

        // Setting `xa` makes it an XA branch. Its rows are not captured, so every row of the table counts as written.
        branch.xa.get_or_insert_default().tables.whole(entry);
        branch.written_rows.add_table(&entry.name);
    }
    leaves
}

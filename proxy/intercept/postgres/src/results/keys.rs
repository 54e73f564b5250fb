//! Records the keys of a write outside a global transaction, for the lock check at its commit.
//!
//! Nothing is registered, and a write whose keys are not all known is not refused. Its whole table is *marked* as written
//! instead, and the commit checks that table.
//!
//! Some writes return no keys at all, because RETURNING would change what the client sees: with views, rules or row security, or
//! without the SELECT privilege. The *row counters*, the server's counts of changed rows for each table, then show what they have
//! written. A *baseline* is their reading before the write. `counters.captured` notes how many rows a write has returned, so that
//! only further counted rows are *uncaptured*.
//!
//! The keys are collected in a `Branch`, although there is no global transaction. `branch.specific` is its part for PostgreSQL.

use super::returned::{Returned, folds_of, keys_of};
use crate::{
    catalog::{FIRST_USER_OID, entry_of},
    error,
    link::{CapturedRow, Link},
    transaction::{RowImages, UncapturedChange, WriteSet, add_returned_rows},
};
use atone_proxy_branch::{Before, ClientError};
use atone_proxy_config::WriteRules;
use atone_proxy_database::{BackendError, Entry, UNDO_LOG};
use atone_sql::{
    postgres::{Verb, Write},
    table::{Captured, Row, Table},
};
use atone_undo_log::images::postgres::{Folds, Layout};
use std::{collections::BTreeSet, sync::Arc};

/// The OIDs of pg_attribute, pg_class, pg_constraint, pg_inherits, pg_rewrite and pg_trigger.
const DEFINITIONS: [u32; 6] = [1249, 1259, 2606, 2611, 2618, 2620];

/// Records the keys of the rows that a write returned.
///
/// Each of the `rows` has two OIDs: `target` is the table that the statement names, and `found` is the table or partition that
/// holds the row. `overflow` counts, for each table, the rows that were too many to keep. `requested` are the tables for which
/// the statement has returned only keys, and not whole rows.
pub(crate) async fn record_keys(
    link: &Link,
    writes: &mut WriteSet,
    write: &Write,
    Returned { rows, overflow, requested, .. }: &Returned,
) -> Result<(), ClientError> {
    let only_deletes = write.verb == Verb::Delete;

    // Tables with more rows than were kept are marked as a whole.
    for (oid, rows) in overflow {
        writes.counters.captured(*oid, *rows, write);
        if let Some(entry) = protected_entry(link, writes, *oid).await? {
            mark_whole_table(writes, *oid, &entry, only_deletes);
        }
    }

    // Find the definition of the written table.
    let Some(target) = rows.first().map(|r| r.target) else {
        rely_if_counted(writes);
        return Ok(());
    };
    for row in rows {
        writes.counters.captured(row.found, 1, write);
    }
    let Some(entry) = protected_entry(link, writes, target).await? else {
        rely_if_counted(writes);
        return Ok(());
    };
    let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else {
        // A table that cannot be captured has no global locks, unless it was just altered.
        mark_whole_table(writes, target, &entry, only_deletes);
        return Ok(());
    };

    // Have the server compute the parts of the keys that the proxy cannot (`folds`). A partition's rows count as the table's own.
    let own_rows = rows.iter().filter(|row| row.found == target || layout.partitioned);
    let with_index_values = true;
    let folds = match folds_of(&link.resource, requested, &entry, own_rows, with_index_values).await {
        Err(BackendError::Uncomputed(..)) => {
            mark_whole_table(writes, target, &entry, only_deletes);
            Folds::default()
        }
        folds => folds.map_err(|e| ClientError::backend(&e))?,
    };

    let Some(DecodedKeys { keys, heir_oids }) = decode_keys(rows, target, requested, &entry, layout, &folds)
    else {
        mark_whole_table(writes, target, &entry, only_deletes);
        return Ok(());
    };

    // If a row's key may have changed, only the old rows would show the old keys.
    let may_lack_old_keys =
        may_change_keys(write, &entry, table) && !rows.iter().all(|row| row.old.is_known());
    let exceeds_row_limit = writes.check_row_limit(&link.resource, keys.len()).is_err();

    // Record the keys, and mark each table of which they do not show everything.
    for oid in heir_oids {
        if let Some(child) = protected_entry(link, writes, oid).await? {
            mark_whole_table(writes, oid, &child, only_deletes);
        }
    }
    if exceeds_row_limit || may_lack_old_keys {
        mark_whole_table(writes, target, &entry, only_deletes);
    }
    if !exceeds_row_limit {
        let branch = writes.open_branch();
        branch.specific.written.insert(target, entry.name.clone());
        let at = branch.table(&entry);
        add_returned_rows(branch, at, keys, write);

        // `add_returned_rows` sets this flag if the write may have changed foreign key values, and the old ones are unknown.
        if std::mem::take(&mut branch.may_change_references) {
            mark_whole_table(writes, target, &entry, only_deletes);
        }
    }
    Ok(())
}

/// The keys of a write's returned rows.
struct DecodedKeys {
    /// The old and new keys of the table's own rows. The lock check needs no more, so their values are dropped.
    keys: Vec<RowImages>,
    /// The tables that inherit from it (*heirs*), and that hold some of the rows. They have keys of their own, which are unknown.
    heir_oids: BTreeSet<u32>,
}

/// Decodes the rows of a write to the table `target`. `None` if one does not fit the table, because that was just altered.
fn decode_keys(
    rows: &[CapturedRow],
    target: u32,
    requested: &[Arc<Entry>],
    entry: &Entry,
    layout: &Layout,
    folds: &Folds,
) -> Option<DecodedKeys> {
    let key_of = |bytes: &Vec<u8>| {
        let captured = keys_of(requested, entry, bytes, folds)?;
        Some(Captured { row: Row(Vec::new()), ..captured })
    };
    let mut decoded = DecodedKeys { keys: Vec::with_capacity(rows.len()), heir_oids: BTreeSet::new() };
    for row in rows {
        if row.found != target && !layout.partitioned {
            decoded.heir_oids.insert(row.found);
            continue;
        }
        // If the table was just altered, the old version does not fit. But neither does the new one, which gives `None` below.
        let old = row.old.convert(key_of).unwrap_or(Before::Absent);
        decoded.keys.push(RowImages { now: key_of(&row.row)?, old });
    }
    Some(decoded)
}

/// Whether a write may change the key of an existing row. It may assign a key column, or a trigger may do so. In a table without
/// a key, all values of a row are its key, so any update changes it. An assignment to an identity column counts too, even
/// outside the key. That is only cautious: at worst the commit checks the whole table.
fn may_change_keys(write: &Write, entry: &Entry, table: &Table) -> bool {
    let is_key =
        |column: &String| table.key.parts.iter().any(|part| table.columns[part.column].name == *column);
    let identity_column = table.auto_increment.map(|at| &table.columns[at].name);
    let assigns_key = write.assigned.iter().any(|column| is_key(column) || Some(column) == identity_column);

    // `assigned` has the columns of the SET list.
    let is_upsert = write.verb == Verb::Insert && !write.assigned.is_empty();
    let updates = write.verb == Verb::Update || is_upsert;
    assigns_key || (updates && (entry.as_postgres().has_triggers || table.is_keyless()))
}

/// A write has returned nothing relevant, but its triggers and functions may have written. If the counters have a baseline, the
/// commit must read them. There is none only if the proxy has found that the write can change no other rows
/// (`capture::rewritten`). A write whose keys are recorded needs no such note, because its `Branch` shows that the transaction
/// has written.
fn rely_if_counted(writes: &mut WriteSet) {
    if writes.counters.known() {
        writes.counters.rely();
    }
}

/// Marks a table in which the counters show uncaptured changes.
pub(crate) async fn record_uncaptured(
    link: &Link,
    writes: &mut WriteSet,
    uncaptured: &UncapturedChange,
) -> Result<(), ClientError> {
    if uncaptured.oid < FIRST_USER_OID {
        // DDL in a routine may have written this system catalog. `takes_tables` tells the commit that tables may have been
        // truncated, dropped or altered.
        if DEFINITIONS.contains(&uncaptured.oid) {
            writes.open_branch().specific.takes_tables = true;
        }
        return Ok(());
    }

    // Without a baseline (`cumulative`), the counts may include the undo records that the proxy itself has written for this
    // session's earlier branches. The session gets its `identity` when it first enters a global transaction.
    let may_have_had_branches = !link.server.identity.is_empty();
    if uncaptured.table == UNDO_LOG && uncaptured.cumulative && may_have_had_branches {
        return Ok(());
    }
    if let Some(entry) = protected_entry(link, writes, uncaptured.oid).await? {
        let only_deletes = false;
        mark_whole_table(writes, uncaptured.oid, &entry, only_deletes);
    }
    Ok(())
}

/// A written table's catalog entry. `None`: it is excluded, temporary or new in this transaction, so it has no
/// global locks. Fails if the session may not write it, however the statement reached it.
async fn protected_entry(
    link: &Link,
    writes: &mut WriteSet,
    oid: u32,
) -> Result<Option<Arc<Entry>>, ClientError> {
    let entry = entry_of(&link.resource, Some(oid)).await?;
    if entry.as_ref().is_some_and(|entry| entry.name == UNDO_LOG) {
        return Err(error::undo_table());
    }

    // The table may be one that this transaction has created with foreign keys. Its rows then reference other tables, which the
    // commit finds by their table locks.
    if entry.is_none()
        && let Some(branch) = &mut writes.branch
        && branch.specific.created_foreign_keys
    {
        branch.specific.takes_tables = true;
    }
    let is_listed =
        |table: &str| link.settings.required_tables.iter().any(|listed| WriteRules::names(listed, table));

    // The configuration may demand an xid for all writes of the session (`requires_xid`), or for those to listed tables.
    match entry.filter(|entry| !entry.is_unprotected(&link.resource.rules)) {
        Some(entry) if link.settings.requires_xid || is_listed(&entry.name) => {
            Err(ClientError::xid_required(Some(&entry.name)))
        }
        entry => Ok(entry),
    }
}

/// Marks a whole table as written. Its parent tables are noted as `referred`, because the unknown rows may reference them. That
/// is not needed if rows were only deleted (`only_deletes`).
fn mark_whole_table(writes: &mut WriteSet, oid: u32, entry: &Entry, only_deletes: bool) {
    let branch = writes.open_branch();
    branch.specific.written.insert(oid, entry.name.clone());
    branch.specific.uncaptured.insert(entry.name.clone());
    if !only_deletes {
        branch.specific.referred.extend(entry.parents.iter().cloned());
    }
}

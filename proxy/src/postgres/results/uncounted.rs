//! Skips the row counters for a write that can change only the rows that it returns. They cost more than most writes,
//! and grow with the number of tables.
//!
//! The statement must be self-contained, and its table must have no code. The session's last write to the same name
//! predicts the table. A query after the write confirms it, and reads its schema version for phase one.

use crate::postgres::{
    catalog::{FIRST_USER_OID, backend_of, entry_of},
    link::{Link, ReplyAction},
    statement::Statement,
    transaction::{Transaction, WriteSet},
};
use crate::{
    backend::{Entry, VERSIONED_TARGET, Version},
    resource::Resource,
    txn::{ClientError, CommitError},
    wire::postgres::{Rows, text_at},
};
use atone_undo_log::postgres::{Class, Write};
use std::{collections::BTreeMap, sync::Arc};

/// The table that a name means. [`VERSIONED_TARGET`] also returns its schema version.
const TARGET: &str = "SELECT 'target', pg_catalog.to_regclass($1::pg_catalog.text)::pg_catalog.oid::pg_catalog.text, NULL, \
    pg_catalog.current_setting('atone.lock_wait', true)";

/// Whether these rows are the result of one of those queries.
pub fn names_target(rows: &Rows) -> bool {
    rows.first().and_then(|row| text_at(row, 0)) == Some("target")
}

/// The predicted table of a write in a global transaction, if it is expected to need no counters.
pub async fn uncounted_target(
    resource: &Resource,
    txn: &Transaction,
    statement: &Statement,
) -> Option<Arc<Entry>> {
    let Class::Write(write) = statement.class() else { return None };
    let plain = write.contained.is_some() && statement.types.iter().all(|oid| *oid < FIRST_USER_OID);
    if txn.writes.counters.are_expected()
        || !plain
        || !txn.binding.is_bound()
        || backend_of(resource).side_effects().within(statement.text.as_bytes(), true).writes
    {
        return None;
    }
    let oid = txn.targets.written.get(&statement.text[write.table.clone()]).copied();
    entry_of(resource, oid).await.ok()?.filter(|entry| returns_all(resource, write, entry))
}

/// Queues the query for the table that a write has named.
pub fn queue_target(link: &mut Link, writes: &WriteSet, name: &str, predicted: &Entry) {
    let versions = writes.branch.as_ref().map(|branch| &branch.postgres.versions);
    let is_read = versions
        .zip(predicted.postgres.layout.as_ref())
        .is_some_and(|(versions, layout)| versions.contains_key(&layout.oid));
    let is_queued = writes
        .running
        .last()
        .is_some_and(|last| last.uncounted && last.execution.statement.tables() == [name]);
    let query = if is_read || is_queued { TARGET } else { VERSIONED_TARGET };
    link.queue_prepared(query, vec![Some(name.into())], ReplyAction::Keep);
}

/// Fails if the write needed the counters after all. `returned`: it has rows, so phase one will check its table.
pub async fn confirm_target(
    link: &mut Link,
    txn: &mut Transaction,
    (write, name): (&Write, &str),
    result: &Rows,
    returned: bool,
) -> Result<(), ClientError> {
    link.settings.lock_wait_returned(result)?;
    let (resource, backend) = (&link.resource, backend_of(&link.resource));
    let column = |at| text_at(result.first()?, at);
    let oid = column(1).and_then(|oid| oid.parse().ok()).unwrap_or_default();
    let mut versions = BTreeMap::from_iter(column(2).map(|version| (oid, Version::of_words(version))));
    if let Some(entry) =
        entry_of(resource, Some(oid)).await?.filter(|entry| returns_all(resource, write, entry))
        && (returned
            || backend.changed(&[entry], &versions).await.map_err(|e| ClientError::backend(&e))?.is_none())
    {
        if returned {
            txn.writes.open_branch().postgres.versions.append(&mut versions);
        }
        return Ok(());
    }
    txn.targets.written.clear();
    let changed = CommitError::Changed(name.to_owned());
    Err(ClientError::commit_failed(txn.binding.xid(), &changed))
}

/// Whether RETURNING shows every change that this write makes to this table, and it can change no other.
fn returns_all(resource: &Resource, write: &Write, entry: &Entry) -> bool {
    let (Ok(table), Some(names)) = (entry.restorable(), &write.contained) else { return false };
    let keys = table.key.parts.iter().map(|part| part.column).chain(table.auto_increment);
    let moves = keys.into_iter().any(|column| write.assigned.contains(&table.columns[column].name));
    entry.postgres.self_contained
        && !table.is_keyless()
        && !moves
        && !resource.rules.excludes(&entry.name)
        && names.iter().all(|name| table.insert_order.contains(name))
}

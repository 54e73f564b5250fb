//! Skips the row counters for a write that can change only the rows that it returns. They cost more than most writes,
//! and grow with the number of tables.
//!
//! The statement must be self-contained, and its table must have no code. The session's last write to the same name
//! predicts the table. A query after a branch's first write to the name confirms it, and reads its schema version for phase
//! one. A locking read of such tables needs no counters either.

use crate::postgres::{
    catalog::{FIRST_USER_OID, backend_of, entry_of, side_effects_of},
    link::{Link, ReplyAction},
    statement::Statement,
    transaction::{Transaction, Uncounted, WriteSet},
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

/// Whether a locking read in a global transaction is expected to write nothing, like a plain SELECT.
pub async fn only_locks(resource: &Resource, txn: &Transaction, statement: &Statement) -> bool {
    let is_harmless = matches!(statement.class(), Class::Locking(Some(_)))
        && txn.binding.is_local()
        && !statement.calls()
        && !side_effects_of(resource, statement.text.as_bytes()).writes;
    for name in statement.tables().into_iter().filter(|_| is_harmless) {
        let entry = entry_of(resource, txn.targets.written.get(name).copied()).await;
        if !entry.is_ok_and(|entry| entry.is_some_and(|entry| entry.postgres.self_contained)) {
            return false;
        }
    }
    is_harmless
}

/// Queues the query for the table that a write has named, unless the branch has confirmed that name.
pub fn queue_target(link: &mut Link, writes: &WriteSet, name: &str, predicted: &Entry) -> Uncounted {
    let confirmed = writes.branch.as_ref().and_then(|branch| branch.postgres.names.get(name).copied());
    if let Some(oid) =
        confirmed.filter(|oid| predicted.postgres.layout.as_ref().is_some_and(|one| one.oid == *oid))
    {
        return Uncounted::Confirmed(oid);
    }
    let is_queued = writes
        .running
        .last()
        .is_some_and(|last| last.uncounted.is_some() && last.execution.statement.tables() == [name]);
    let query = if is_queued { TARGET } else { VERSIONED_TARGET };
    link.queue_prepared(query, vec![Some(name.into())], ReplyAction::Keep);
    Uncounted::Queried
}

/// The error for a write that has reached another table than was predicted.
pub fn mispredicted(txn: &mut Transaction, name: &str) -> ClientError {
    txn.targets.written.clear();
    ClientError::commit_failed(txn.binding.xid(), &CommitError::Changed(name.to_owned()))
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
            let branch = &mut txn.writes.open_branch().postgres;
            branch.versions.append(&mut versions);
            branch.names.insert(name.to_owned(), oid);
        }
        return Ok(());
    }
    Err(mispredicted(txn, name))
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

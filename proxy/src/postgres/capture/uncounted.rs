//! Skips the row counters for a write that can change only the rows that it returns. They cost more than most writes,
//! and grow with the number of tables.
//!
//! The statement must be self-contained, and its table must have no code. The session's last write to the same name
//! predicts the table. A query after the write confirms it, and reads its schema version for phase one.

use super::{
    counters::InternalQuery,
    counting::{expects_counts, note_lock_wait},
    write_set::WriteSet,
};
use crate::{
    backend::{Entry, Version},
    postgres::{
        Connection, Transaction,
        isolation::local_writes::{FIRST_USER_OID, may_defer},
        missed_rows::queries::text,
        prepared::Prepared,
        reply_action::ReplyAction,
    },
    resource::Resource,
    txn::{ClientError, CommitError},
};
use atone_undo_log::postgres::{Class, Write};
use std::{collections::BTreeMap, sync::Arc};

/// The rows of an internal query.
pub type Rows = Vec<Vec<Option<Vec<u8>>>>;

/// Whether these rows are the result of [`InternalQuery::Target`].
pub fn names_target(rows: &Rows) -> bool {
    rows.first().and_then(|row| row.first()?.as_deref()) == Some(b"target")
}

/// The predicted table of a write in a global transaction, if it is expected to need no counters.
pub async fn uncounted_target(
    resource: &Resource,
    txn: &Transaction,
    prepared: &Prepared,
) -> Option<Arc<Entry>> {
    let (Class::Write(write), Some(backend)) = (prepared.class(), resource.backend.postgres()) else {
        return None;
    };
    let counts = txn.writes.counters.known() || txn.writes.counters.requested;
    let plain = write.contained.is_some() && prepared.types.iter().all(|oid| *oid < FIRST_USER_OID);
    if counts
        || !plain
        || !txn.binding.is_bound()
        || backend.side_effects().within(prepared.text.as_bytes(), true).writes
    {
        return None;
    }
    let oid = *txn.targets.written.get(&prepared.text[write.table.clone()])?;
    backend
        .entry(oid)
        .await
        .ok()?
        .filter(|entry| returns_all(write, entry) && !resource.rules.excludes(&entry.name))
}

/// Queues the query for the table that a write has named.
pub fn queue_target(conn: &mut Connection, writes: &mut WriteSet, name: &str, predicted: &Entry) {
    let is_read = writes
        .branch
        .as_ref()
        .zip(predicted.postgres.layout.as_ref())
        .is_some_and(|(branch, layout)| branch.postgres.versions.contains_key(&layout.oid));
    let is_queued = writes.running.last().is_some_and(|last| {
        last.uncounted && last.write().is_some_and(|write| last.statement.text[write.table.clone()] == *name)
    });
    let query = if is_read || is_queued { InternalQuery::Target } else { InternalQuery::VersionedTarget };
    conn.statements.names_in_use = true;
    let values = vec![Some(name.as_bytes().to_vec())];
    writes.counters.queue(&mut conn.pipeline, query, values, ReplyAction::Keep);
}

/// Fails if the write needed the counters after all. `returned`: it has rows, so phase one will check its table.
pub async fn confirm_target(
    conn: &mut Connection,
    txn: &mut Transaction,
    prepared: &Prepared,
    result: &Rows,
    returned: bool,
) -> Result<(), ClientError> {
    note_lock_wait(&mut conn.settings, result).map_err(ClientError::misuse)?;
    let resource = conn.resource.clone();
    let (Class::Write(write), Some(backend)) = (prepared.class(), resource.backend.postgres()) else {
        return Ok(());
    };
    let column = |at| text(result.first()?, at);
    let oid = column(1).and_then(|oid| oid.parse().ok()).unwrap_or_default();
    let mut versions = BTreeMap::from_iter(column(2).map(|version| (oid, Version::of_words(version))));
    let entry = backend.entry(oid).await.map_err(|e| ClientError::backend(&e))?;
    if let Some(entry) =
        entry.filter(|entry| returns_all(write, entry) && !resource.rules.excludes(&entry.name))
        && (returned
            || backend.changed(&[entry], &versions).await.map_err(|e| ClientError::backend(&e))?.is_none())
    {
        if returned {
            txn.writes.open_branch().postgres.versions.append(&mut versions);
        }
        return Ok(());
    }
    txn.targets.written.clear();
    let changed = CommitError::Changed(prepared.text[write.table.clone()].to_owned());
    Err(ClientError::commit_failed(txn.binding.xid(), &changed))
}

/// Whether deferred constraints must fire before Register although nothing is counted.
pub async fn defers_uncounted(conn: &Connection, txn: &Transaction) -> bool {
    let written = txn.binding.is_bound() && txn.writes.may_have_written() && !conn.state.failed();
    written && !expects_counts(&conn.state, &txn.writes) && may_defer(&conn.resource).await
}

/// Whether RETURNING shows every change that this write makes to this table, and it can change no other.
fn returns_all(write: &Write, entry: &Entry) -> bool {
    let (Ok(table), Some(names)) = (entry.restorable(), &write.contained) else { return false };
    let keys = table.key.parts.iter().map(|part| part.column).chain(table.auto_increment);
    let moves = keys.into_iter().any(|column| write.assigned.contains(&table.columns[column].name));
    entry.postgres.self_contained
        && !table.is_keyless()
        && !moves
        && names.iter().all(|name| table.insert_order.contains(name))
}

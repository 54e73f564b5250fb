//! Skips the row counters for a write that can change only the rows that it returns. They cost more than most writes,
//! and grow with the number of tables.
//!
//! The statement must be self-contained, and its table must have no code. The session's last write to the same name
//! predicts the table. A query after the write confirms it, and phase one confirms the table's definition.

use super::counters::InternalQuery;
use crate::{
    backend::Entry,
    postgres::{Session, isolation::local_writes::FIRST_USER_OID, pipeline::ReplyAction, prepared::Prepared},
    txn::{ClientError, CommitError},
};
use atone_undo_log::postgres::{Class, Write};

/// The rows of an internal query.
pub type Rows = Vec<Vec<Option<Vec<u8>>>>;

/// Whether these rows are the result of [`InternalQuery::Target`].
pub fn names_target(rows: &Rows) -> bool {
    rows.first().and_then(|row| row.first()?.as_deref()) == Some(b"target")
}

impl Session {
    /// Whether this write of a global transaction is expected to need no counters.
    pub async fn needs_no_counters(&mut self, prepared: &Prepared) -> bool {
        let (Class::Write(write), Some(backend)) = (prepared.class(), self.resource.backend.postgres())
        else {
            return false;
        };
        let counts = self.writes.counters.known() || self.writes.counters.requested;
        let plain = write.contained.is_some() && prepared.types.iter().all(|oid| *oid < FIRST_USER_OID);
        if counts || !plain || !self.binding.is_bound() {
            return false;
        }
        let Some(&oid) = self.targets.written.get(&prepared.text[write.table.clone()]) else { return false };
        let rules = &self.resource.rules;
        !backend.side_effects().within(prepared.text.as_bytes(), true).writes
            && matches!(backend.entry(oid).await, Ok(Some(entry)) if returns_all(write, &entry) && !rules.excludes(&entry.name))
    }

    /// Queues the query for the table that a write has named.
    pub fn queue_target(&mut self, name: &str) {
        self.statements.names_in_use = true;
        let values = vec![Some(name.as_bytes().to_vec())];
        self.writes.counters.queue(&mut self.pipeline, InternalQuery::Target, values, ReplyAction::Keep);
    }

    /// Fails if the write needed the counters after all. `returned`: it has rows, so phase one will check its table.
    pub async fn confirm_target(
        &mut self,
        prepared: &Prepared,
        result: &Rows,
        returned: bool,
    ) -> Result<(), ClientError> {
        self.note_lock_wait(result).map_err(ClientError::misuse)?;
        let resource = self.resource.clone();
        let (Class::Write(write), Some(backend)) = (prepared.class(), resource.backend.postgres()) else {
            return Ok(());
        };
        let oid =
            result.first().and_then(|row| std::str::from_utf8(row.get(1)?.as_deref()?).ok()?.parse().ok());
        let entry = backend.entry(oid.unwrap_or_default()).await.map_err(|e| ClientError::backend(&e))?;
        if let Some(entry) =
            entry.filter(|entry| returns_all(write, entry) && !resource.rules.excludes(&entry.name))
            && (returned || backend.changed(&[entry]).await.map_err(|e| ClientError::backend(&e))?.is_none())
        {
            return Ok(());
        }
        self.targets.written.clear();
        let changed = CommitError::Changed(prepared.text[write.table.clone()].to_owned());
        Err(ClientError::commit_failed(self.binding.xid(), &changed))
    }

    /// Whether deferred constraints must fire before Register although nothing is counted.
    pub async fn defers_uncounted(&mut self) -> bool {
        let written = self.binding.is_bound() && self.writes.may_have_written() && !self.state.failed();
        written && !self.expects_counts() && self.may_defer().await
    }
}

/// Whether RETURNING shows every change that this write makes to this table, and it can change no other.
fn returns_all(write: &Write, entry: &Entry) -> bool {
    let (Ok(table), Some(names)) = (entry.restorable(), &write.contained) else { return false };
    let keys = table.key.parts.iter().map(|part| part.column).chain(table.auto_increment);
    let moves = keys.into_iter().any(|column| write.assigned.contains(&table.columns[column].name));
    entry.alone && !table.is_keyless() && !moves && names.iter().all(|name| table.insert_order.contains(name))
}

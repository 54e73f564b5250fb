//! The commit of a local write: read the missing keys, run the lock check, then COMMIT.

use super::write_set::{WriteEntry, WriteSet, described};
use crate::{
    backend::{Reach, Tables},
    isolation::lock_check::{CheckError, LockCheck, LockRequest},
    mysql::{Command, End, QueryResult, Session, Settings, diagnostics::PendingDiagnostics, settings},
    txn::ClientError,
    wire::mysql::{
        capability::{DEPRECATE_EOF, IN_TRANS, IN_TRANS_READONLY},
        changes::{self, COMMIT_NAME, STATE_CHANGED},
        reply::OkPacket,
    },
};
use atone_protocol::planted::{Bug, WINDOW, planted};
use atone_undo_log::{mysql::capture, table::Captured};
use bytes::Bytes;
use std::{collections::BTreeMap, time::Duration};

/// Commits an autocommit statement's transaction, whatever `completion_type` says.
pub const COMMIT: &str = "COMMIT AND NO CHAIN NO RELEASE";

/// Errors that prevent reading the keys: the account may write but not read or lock, or INSERT IGNORE
/// accepted a value that a comparison rejects.
const UNREADABLE_KEYS: [u16; 7] = [1142, 1143, 1267, 1270, 1271, 1525, 3988];

impl Session {
    /// Waits until the written rows have no global lock. After the inner `Err`, the local transaction must be
    /// rolled back.
    pub async fn check(&mut self, local_writes: &WriteSet) -> Result<Result<(), ClientError>, End> {
        self.check_leaving(local_writes, &mut PendingDiagnostics::none()).await
    }

    /// Checks the writes so far, before a statement that may commit. After the inner `Err`, they have been
    /// rolled back.
    pub async fn check_so_far(&mut self) -> Result<Result<(), ClientError>, End> {
        let local_writes = std::mem::take(&mut self.local_writes);
        let Err(failure) = self.check(&local_writes).await? else { return Ok(Ok(())) };
        self.abandon_writes(local_writes).await?;
        Ok(Err(failure.for_whole_transaction()))
    }

    /// Rolls back. An XA transaction rejects ROLLBACK, so its writes are kept for another check at its end.
    pub async fn abandon_writes(&mut self, local_writes: WriteSet) -> Result<(), End> {
        self.roll_back_local().await?;
        if self.state.in_transaction() {
            self.local_writes = local_writes;
        }
        Ok(())
    }

    async fn check_leaving(
        &mut self,
        local_writes: &WriteSet,
        left: &mut PendingDiagnostics,
    ) -> Result<Result<(), ClientError>, End> {
        if local_writes.entries().iter().any(|write_entry| matches!(write_entry, WriteEntry::Upserted { .. }))
        {
            let tables = match self.wanted(local_writes, left, false).await? {
                Ok(wanted) => wanted,
                Err(failure) => return Ok(Err(failure)),
            };
            let checked = self.lock_check().await_free(tables, Duration::ZERO).await;
            if !checked.as_ref().is_err_and(CheckError::is_refusal) {
                return Ok(checked.map_err(|error| self.lock_error(&error)));
            }
        }
        let wanted = match self.wanted(local_writes, left, true).await? {
            Ok(wanted) => wanted,
            Err(failure) => return Ok(Err(failure)),
        };
        if planted(Bug::CheckBeforeRowLock) {
            return Ok(Ok(()));
        }
        let wait = self.lock_wait();
        Ok(self.await_free(wanted, wait).await)
    }

    /// A quick check by table before unknown keys are read. Usually no row of these tables is locked.
    async fn tables_are_free(&mut self, local_writes: &WriteSet) -> bool {
        let mut wanted = LockRequest::default();
        for write_entry in local_writes.entries() {
            match write_entry {
                WriteEntry::Rows { entry, again: true, .. } | WriteEntry::Inserted { entry, .. } => {
                    wanted.tables.whole(entry);
                }
                // If any keys are known, one exact check is cheaper.
                _ => return false,
            }
        }
        !planted(Bug::CheckBeforeRowLock)
            && self.lock_check().await_free(wanted, Duration::ZERO).await.is_ok()
    }

    /// A planted bug: checks before the statement has locked its rows.
    pub async fn check_early(&mut self, table: &str) -> Result<(), ClientError> {
        let wanted = LockRequest::tables(Tables::only([table.to_owned()].into()));
        let wait = self.lock_wait();
        self.await_free(wanted, wait).await?;
        tokio::time::sleep(WINDOW).await;
        Ok(())
    }

    /// Global lock checks for this session.
    pub fn lock_check(&mut self) -> LockCheck<'_> {
        self.resource.lock_check(self.binding.xid(), self.server.id, &mut self.client)
    }

    /// Waits up to `wait` until no other global transaction holds anything in `wanted`.
    pub async fn await_free(&mut self, wanted: LockRequest, wait: Duration) -> Result<(), ClientError> {
        let checked = self.lock_check().await_free(wanted, wait).await;
        checked.map_err(|error| self.lock_error(&error))
    }

    /// The client's error for a failed lock check.
    pub fn lock_error(&self, error: &CheckError) -> ClientError {
        ClientError::lock_check(self.binding.xid(), error)
    }

    /// Builds the lock request, reading the new keys of rows that the session has locked. Upserts are checked
    /// by table unless `upserted` is set.
    async fn wanted(
        &mut self,
        local_writes: &WriteSet,
        left: &mut PendingDiagnostics,
        upserted: bool,
    ) -> Result<Result<LockRequest, ClientError>, End> {
        let mut wanted = LockRequest::default();
        let mut queries: Vec<String> = Vec::new();
        let mut asked = Vec::new();
        for write_entry in local_writes.entries() {
            let (entry, more, expected) = match write_entry {
                WriteEntry::Reach(reach) => {
                    wanted.reach(reach);
                    continue;
                }
                WriteEntry::Keys(locks) => {
                    wanted.locks.extend(locks);
                    continue;
                }
                WriteEntry::Rows { entry, rows, linked, again, .. } => {
                    // A row that is read again shows its current references itself.
                    let gone = *linked && !*again;
                    rows.iter().for_each(|row| wanted.row(&entry.name, row, gone));
                    let (true, Some(table)) = (*again, described(entry)) else { continue };
                    let keys = capture::keys_of(table, rows);
                    let before: &[Captured] = if *linked { rows } else { &[] };
                    (entry, capture::image_of_rows(table, &keys), (0, *linked, before))
                }
                WriteEntry::Upserted { entry, queries, expected } => {
                    (entry, upserted.then(|| queries.clone()), (*expected, true, &[][..]))
                }
                WriteEntry::Inserted { entry, keys } => {
                    let Some(table) = described(entry) else { continue };
                    (entry, Some(capture::image_of_inserts(table, keys)), (keys.len(), true, &[][..]))
                }
            };
            // If the keys cannot be read, check the whole table.
            match more {
                Some(more) if !wanted.tables.written.contains(&entry.name) => {
                    asked.push((entry, more.len(), expected));
                    queries.extend(more);
                }
                _ => {
                    wanted.tables.whole(entry);
                }
            }
        }
        if queries.is_empty() {
            return Ok(Ok(wanted));
        }
        let mut results = left.query(&mut self.server, &queries).await?.into_iter();
        for (entry, count, (expected, linked, before)) in asked {
            let mut before: BTreeMap<&[u8], &Captured> =
                before.iter().map(|row| (row.key.bytes.as_slice(), row)).collect();
            let mut found = 0;
            for result in results.by_ref().take(count) {
                let rows = match result {
                    QueryResult::Rows(rows) => rows,
                    QueryResult::Error(error) if UNREADABLE_KEYS.contains(&error.code) => {
                        wanted.tables.whole(entry);
                        continue;
                    }
                    QueryResult::Error(error) => {
                        return Ok(Err(ClientError::database(error.code, &error.message())));
                    }
                    QueryResult::Ok(..) | QueryResult::TooMany => continue,
                };
                for row in rows {
                    let Some(row) = described(entry).and_then(|table| capture::decode(table, row)) else {
                        continue;
                    };
                    let was = before.remove(row.key.bytes.as_slice());
                    wanted.row(&entry.name, &row, false);
                    if linked {
                        wanted.locks.changed(&entry.name, was, Some(&row));
                    }
                    found += 1;
                }
            }
            before.values().for_each(|was| wanted.locks.references(&entry.name, was));
            // A key was stored differently than given, or its row is gone, so the rows cannot be identified.
            if found < expected {
                wanted.tables.whole(entry);
            }
        }
        Ok(Ok(wanted))
    }

    /// Reads all missing keys now. An error may have ended the transaction, so it causes a full rollback.
    pub async fn resolve_keys(&mut self) -> Result<Result<(), ClientError>, End> {
        let local_writes = std::mem::take(&mut self.local_writes);
        let wanted = match self.wanted(&local_writes, &mut PendingDiagnostics::none(), true).await? {
            Ok(wanted) => wanted,
            Err(failure) => {
                self.abandon_writes(local_writes).await?;
                return Ok(Err(failure));
            }
        };
        let reach = match wanted.everything {
            true => Reach::Everything,
            false => Reach::Tables(wanted.tables),
        };
        if !local_writes.is_clear() {
            self.local_writes.replace(vec![WriteEntry::Keys(wanted.locks), WriteEntry::Reach(reach)]);
        }
        Ok(Ok(()))
    }

    /// Runs a statement that commits or may commit. With `chain`, the old transaction is over even if a new
    /// one is open.
    pub async fn commits(&mut self, command: Command, chain: bool, xa: Option<String>) -> Result<(), End> {
        self.state.last_relayed = false;
        let local_writes = std::mem::take(&mut self.local_writes);
        if let Err(failure) = self.check(&local_writes).await? {
            match &xa {
                None => self.abandon_writes(local_writes).await?,
                Some(name) => {
                    if let QueryResult::Ok(ok, _) =
                        self.server.query_one(&format!("XA ROLLBACK {name}")).await?
                    {
                        self.state.status = ok.status;
                    }
                }
            }
            return self.fail(&failure.for_whole_transaction()).await;
        }
        let done = self.relay_local(command).await?;
        if !(chain && done) && xa.is_none() && self.state.in_transaction() {
            self.local_writes = local_writes;
        }
        Ok(())
    }

    /// Checks and commits an autocommit statement. Returns the client's OK payload or ERR payload, and saves
    /// its diagnostics.
    pub async fn check_and_commit(
        &mut self,
        local_writes: &WriteSet,
        reply: Option<(&OkPacket, &Bytes)>,
        mut left: PendingDiagnostics,
    ) -> Result<Result<Vec<u8>, Vec<u8>>, End> {
        if !self.tables_are_free(local_writes).await
            && let Err(failure) = self.check_leaving(local_writes, &mut left).await?
        {
            self.roll_back_local().await?;
            return Ok(Err(failure.payload()));
        }
        // The statement may have changed the settings that the next one is parsed with.
        let unsettled = self.server.identity.is_some() && self.settings.may_have_changed();
        let queries = [COMMIT, settings::QUERY];
        let mut results = left.query(&mut self.server, &queries[..1 + usize::from(unsettled)]).await?;
        if let Some(result) = results.pop_if(|_| unsettled) {
            // The settings query may have been killed.
            self.settings.take_effect();
            if let Ok(settings) = Settings::parse(result) {
                self.settings.confirm(settings, &self.frontend.settings_cache);
            }
        }
        self.committed(results.pop(), reply, left).await
    }

    /// The client's reply, given the result of the proxy's COMMIT.
    pub async fn committed(
        &mut self,
        result: Option<QueryResult>,
        reply: Option<(&OkPacket, &Bytes)>,
        left: PendingDiagnostics,
    ) -> Result<Result<Vec<u8>, Vec<u8>>, End> {
        Ok(match result {
            Some(QueryResult::Ok(commit, payload)) => {
                self.state.status = outside(commit.status);
                let deprecate_eof = self.server.capabilities & DEPRECATE_EOF != 0;
                self.diagnostics.saved = left.known().map(|diagnostics| diagnostics.outside(deprecate_eof));
                Ok(reply.map_or_else(Vec::new, |(ok, own)| combined(ok, own, Some(&payload))))
            }
            Some(QueryResult::Error(error)) => {
                self.roll_back_local().await?;
                Err(error.payload.to_vec())
            }
            Some(QueryResult::Rows(_) | QueryResult::TooMany) | None => return Err(End::Done),
        })
    }
}

/// A statement's status flags as they would be after it autocommitted.
pub fn outside(status: u16) -> u16 {
    status & !(IN_TRANS | IN_TRANS_READONLY | STATE_CHANGED)
}

/// A statement's OK packet as if it had autocommitted: its own session state changes plus the GTID of the
/// COMMIT.
pub fn combined(ok: &OkPacket, own: &[u8], commit: Option<&[u8]>) -> Vec<u8> {
    let reply =
        |payload: &[u8]| OkPacket::read(payload).map(|ok| changes::of(payload, &ok)).unwrap_or_default();
    let mut all = changes::of(own, ok);
    // Keep variables, schema and the state-changed flag. Drop what the proxy's BEGIN caused.
    all.retain(|(kind, _)| *kind < COMMIT_NAME);
    all.extend(commit.map(reply).unwrap_or_default().into_iter().filter(|(kind, _)| *kind == COMMIT_NAME));
    changes::replaced(own, &OkPacket { status: outside(ok.status), ..ok.clone() }, &all)
}

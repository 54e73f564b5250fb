//! The commit of a local write: read the missing keys, run the lock check, then COMMIT.

use super::{
    relay_local,
    write_set::{WriteEntry, WriteSet, described},
};
use crate::{
    backend::{Reach, Tables},
    isolation::lock_check::{CheckError, LockRequest},
    mysql::{
        Command, Connection, End, QueryResult, ServerConnection, Settings,
        autocommit::{COMMIT, combined, outside},
        diagnostics::PendingDiagnostics,
        isolation::{await_free, lock_check},
        rows_read::check_sources,
        settings,
    },
    txn::ClientError,
    wire::mysql::reply::OkPacket,
};
use atone_protocol::planted::{Bug, WINDOW, planted};
use atone_undo_log::{mysql::capture, table::Captured};
use bytes::Bytes;
use std::{collections::BTreeMap, time::Duration};

/// Errors that prevent reading the keys: the account may write but not read or lock, or INSERT IGNORE
/// accepted a value that a comparison rejects.
const UNREADABLE_KEYS: [u16; 7] = [1142, 1143, 1267, 1270, 1271, 1525, 3988];

/// Waits until the written rows have no global lock. After the inner `Err`, the local transaction must be
/// rolled back.
pub async fn check_writes(
    conn: &mut Connection,
    entries: &[WriteEntry],
) -> Result<Result<(), ClientError>, End> {
    check_keeping_diagnostics(conn, entries, &mut PendingDiagnostics::none()).await
}

/// Checks the writes so far, before a statement that may commit. After the inner `Err`, they have been
/// rolled back.
pub async fn check_so_far(
    conn: &mut Connection,
    writes: &mut WriteSet,
) -> Result<Result<(), ClientError>, End> {
    let local_writes = std::mem::take(writes);
    let Err(failure) = check_writes(conn, local_writes.entries()).await? else { return Ok(Ok(())) };
    abandon_writes(conn, writes, local_writes).await?;
    Ok(Err(failure.for_whole_transaction()))
}

/// Rolls back. An XA transaction rejects ROLLBACK, so its writes are kept for another check at its end.
pub async fn abandon_writes(
    conn: &mut Connection,
    writes: &mut WriteSet,
    local_writes: WriteSet,
) -> Result<(), End> {
    conn.roll_back().await?;
    if conn.state.in_transaction() {
        *writes = local_writes;
    }
    Ok(())
}

async fn check_keeping_diagnostics(
    conn: &mut Connection,
    entries: &[WriteEntry],
    left: &mut PendingDiagnostics,
) -> Result<Result<(), ClientError>, End> {
    if entries
        .iter()
        .any(|write_entry| matches!(write_entry, WriteEntry::Upserted { .. } | WriteEntry::Copied(_)))
    {
        let tables = match lock_request(&mut conn.server, entries, left, false).await? {
            Ok(wanted) => wanted,
            Err(failure) => return Ok(Err(failure)),
        };
        let checked = lock_check(conn, None).await_free(tables, Duration::ZERO).await;
        if !checked.as_ref().is_err_and(CheckError::is_refusal) {
            return Ok(checked.map_err(|error| ClientError::lock_check(None, &error)));
        }
    }
    let wanted = match lock_request(&mut conn.server, entries, left, true).await? {
        Ok(wanted) => wanted,
        Err(failure) => return Ok(Err(failure)),
    };
    if planted(Bug::CheckBeforeRowLock) {
        return Ok(Ok(()));
    }
    let wait = conn.lock_wait();
    Ok(await_free(conn, None, wanted, wait).await)
}

/// A quick check by table before unknown keys are read. Usually no row of these tables is locked.
async fn tables_are_free(conn: &mut Connection, entries: &[WriteEntry]) -> bool {
    let mut wanted = LockRequest::default();
    for write_entry in entries {
        match write_entry {
            WriteEntry::Rows { entry, again: true, .. } | WriteEntry::Inserted { entry, .. } => {
                wanted.tables.whole(entry);
            }
            // If any keys are known, one exact check is cheaper.
            _ => return false,
        }
    }
    !planted(Bug::CheckBeforeRowLock)
        && lock_check(conn, None).await_free(wanted, Duration::ZERO).await.is_ok()
}

/// A planted bug: checks before the statement has locked its rows.
pub async fn check_early(conn: &mut Connection, table: &str) -> Result<(), ClientError> {
    let wanted = LockRequest::tables(Tables::only([table.to_owned()].into()));
    let wait = conn.lock_wait();
    await_free(conn, None, wanted, wait).await?;
    tokio::time::sleep(WINDOW).await;
    Ok(())
}

/// Builds the lock request, reading the new keys of rows that the session has locked. Upserts and copies are
/// checked by table unless `by_row` is set.
async fn lock_request(
    server: &mut ServerConnection,
    entries: &[WriteEntry],
    left: &mut PendingDiagnostics,
    by_row: bool,
) -> Result<Result<LockRequest, ClientError>, End> {
    let mut wanted = LockRequest::default();
    let mut queries: Vec<String> = Vec::new();
    let mut lookups = Vec::new();
    for write_entry in entries {
        let (entry, more, expected) = match write_entry {
            WriteEntry::Reach(reach) => {
                wanted.reach(reach);
                continue;
            }
            WriteEntry::Copied(copied) => {
                wanted.reach(&copied.target);
                let result = if by_row {
                    left.query(server, std::slice::from_ref(&copied.query)).await?.pop()
                } else {
                    None
                };
                if let Some(QueryResult::Error(error)) = &result
                    && !UNREADABLE_KEYS.contains(&error.code)
                {
                    return Ok(Err(ClientError::database(error.code, &error.message())));
                }
                copied.add_rows(&mut wanted, result);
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
                (entry, by_row.then(|| queries.clone()), (*expected, true, &[][..]))
            }
            WriteEntry::Inserted { entry, keys } => {
                let Some(table) = described(entry) else { continue };
                (entry, Some(capture::image_of_inserts(table, keys)), (keys.len(), true, &[][..]))
            }
        };
        // If the keys cannot be read, check the whole table.
        match more {
            Some(more) if !wanted.tables.written.contains(&entry.name) => {
                lookups.push((entry, more.len(), expected));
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
    let mut results = left.query(server, &queries).await?.into_iter();
    for (entry, count, (expected, linked, before)) in lookups {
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
pub async fn resolve_keys(
    conn: &mut Connection,
    writes: &mut WriteSet,
) -> Result<Result<(), ClientError>, End> {
    let local_writes = std::mem::take(writes);
    let wanted =
        match lock_request(&mut conn.server, local_writes.entries(), &mut PendingDiagnostics::none(), true)
            .await?
        {
            Ok(wanted) => wanted,
            Err(failure) => {
                abandon_writes(conn, writes, local_writes).await?;
                return Ok(Err(failure));
            }
        };
    let reach = match wanted.everything {
        true => Reach::Everything,
        false => Reach::Tables(wanted.tables),
    };
    if !local_writes.is_clear() {
        // The savepoints are gone, so a later ROLLBACK TO keeps everything.
        writes.add(vec![WriteEntry::Keys(wanted.locks), WriteEntry::Reach(reach)]);
    }
    Ok(Ok(()))
}

/// Runs a statement that commits or may commit. With `chain`, the old transaction is over even if a new
/// one is open.
pub async fn run_committing(
    conn: &mut Connection,
    writes: &mut WriteSet,
    command: Command,
    chain: bool,
    xa: Option<String>,
) -> Result<(), End> {
    conn.state.last_relayed = false;
    let local_writes = std::mem::take(writes);
    if let Err(failure) = check_writes(conn, local_writes.entries()).await? {
        match &xa {
            None => abandon_writes(conn, writes, local_writes).await?,
            Some(name) => {
                if let QueryResult::Ok(ok, _) = conn.server.query_one(&format!("XA ROLLBACK {name}")).await? {
                    conn.state.status = ok.status;
                }
            }
        }
        return conn.fail(&failure.for_whole_transaction()).await;
    }
    let done = relay_local(conn, command).await?;
    if !(chain && done) && xa.is_none() && conn.state.in_transaction() {
        *writes = local_writes;
    }
    Ok(())
}

/// Checks and commits an autocommit statement. Returns the client's OK payload or ERR payload, and saves
/// its diagnostics.
pub async fn check_and_commit(
    conn: &mut Connection,
    entries: &[WriteEntry],
    reply: Option<(&OkPacket, &Bytes)>,
    mut left: PendingDiagnostics,
) -> Result<Result<Vec<u8>, Vec<u8>>, End> {
    if let Err(failure) = check_sources(conn, None).await? {
        return conn.roll_back().await.map(|()| Err(failure.payload()));
    }
    if !tables_are_free(conn, entries).await
        && let Err(failure) = check_keeping_diagnostics(conn, entries, &mut left).await?
    {
        conn.roll_back().await?;
        return Ok(Err(failure.payload()));
    }
    // The statement may have changed the settings that the next one is parsed with.
    let unsettled = conn.server.identity.is_some() && conn.settings.may_have_changed();
    let queries = [COMMIT, settings::QUERY];
    let mut results = left.query(&mut conn.server, &queries[..1 + usize::from(unsettled)]).await?;
    if let Some(result) = results.pop_if(|_| unsettled) {
        // The settings query may have been killed.
        conn.settings.take_effect();
        if let Ok(settings) = Settings::parse(result) {
            conn.settings.confirm(settings, &conn.frontend.settings_cache);
        }
    }
    reply_to_commit(conn, results.pop(), reply, left).await
}

/// The client's reply, given the result of the proxy's COMMIT.
pub async fn reply_to_commit(
    conn: &mut Connection,
    result: Option<QueryResult>,
    reply: Option<(&OkPacket, &Bytes)>,
    left: PendingDiagnostics,
) -> Result<Result<Vec<u8>, Vec<u8>>, End> {
    Ok(match result {
        Some(QueryResult::Ok(commit, payload)) => {
            conn.state.status = outside(commit.status);
            let deprecate_eof = conn.server.deprecates_eof();
            conn.diagnostics.saved = left.known().map(|diagnostics| diagnostics.outside(deprecate_eof));
            Ok(reply.map_or_else(Vec::new, |(ok, own)| combined(ok, own, Some(&payload))))
        }
        Some(QueryResult::Error(error)) => {
            conn.roll_back().await?;
            Err(error.payload.to_vec())
        }
        Some(QueryResult::Rows(_) | QueryResult::TooMany) | None => return Err(End::Done),
    })
}

/// Drops the writes if this error has ended their transaction.
pub async fn forget_if_ended(conn: &mut Connection, writes: &mut WriteSet, code: u16) -> Result<(), End> {
    if !conn.is_open_after(code).await? {
        writes.clear();
    }
    Ok(())
}

//! The commit of a local write: read the missing keys, run the lock check, then COMMIT.

use super::{
    relay_local,
    touched::{Touched, Trace, find_touched},
    write_set::{WriteEntry, WriteSet, described},
};
use crate::{
    backend::{Reach, Tables},
    isolation::{
        lock_check::{CheckError, LockRequest},
        locks::{CHECK_LIMIT, Locks},
        unreserved::Missed,
    },
    mysql::{
        Command, Connection, End, QueryResult, ServerConnection, Settings,
        autocommit::{COMMIT, combined, outside},
        diagnostics::PendingDiagnostics,
        isolation::{await_free, lock_check, rerun::Rerun},
        rows_read::check_sources,
        settings,
    },
    txn::ClientError,
    wire::mysql::reply::OkPacket,
};
use atone_protocol::{
    CallError, Refusal, TxStatus,
    planted::{Bug, WINDOW, planted},
};
use atone_undo_log::{mysql::capture, table::Captured};
use bytes::Bytes;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// Errors that prevent reading the keys: the account may write but not read or lock, or a comparison rejects a value.
const UNREADABLE_KEYS: [u16; 7] = [1142, 1143, 1267, 1270, 1271, 1525, 3988];

/// How long a check waits for the undo of a branch that it may not have touched. Its row locks may be in the way.
const UNDO_WAIT: Duration = Duration::from_secs(2);
const UNDO_POLL: Duration = Duration::from_millis(10);

/// Why the writes must be rolled back.
pub enum CheckFailure {
    Lock(CheckError),
    Query(ClientError),
    Missed,
}

impl From<CheckFailure> for ClientError {
    fn from(failure: CheckFailure) -> Self {
        match failure {
            CheckFailure::Lock(error) => Self::lock_check(None, &error),
            CheckFailure::Query(failure) => failure,
            CheckFailure::Missed => Self::missed_row(),
        }
    }
}

/// What follows the check of one statement.
pub enum Checked<T> {
    Passed(T),
    /// It was rolled back, and runs again.
    Repeat,
    /// The transaction was rolled back, and the client gets this ERR payload.
    Failed(Vec<u8>),
}

/// Waits until the written rows have no global lock. After the inner `Err`, the local transaction must be
/// rolled back.
pub async fn check_writes(
    conn: &mut Connection,
    entries: &[WriteEntry],
) -> Result<Result<(), ClientError>, End> {
    Ok(check(conn, entries, &mut PendingDiagnostics::none(), conn.lock_wait()).await?.map_err(Into::into))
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

/// Checks the statement that has just run. `Ok(false)`: it runs again. After `Err`, the transaction must be rolled back.
pub async fn check_statement(
    conn: &mut Connection,
    entries: &[WriteEntry],
    left: &mut PendingDiagnostics,
    rerun: &mut Rerun,
) -> Result<Result<bool, ClientError>, End> {
    let wait = rerun.lock_wait(conn);
    Ok(match check(conn, entries, left, wait).await? {
        Ok(()) => Ok(true),
        Err(CheckFailure::Lock(error)) if rerun.is_due(conn, None, &error, wait).await? => Ok(false),
        Err(CheckFailure::Missed) if rerun.after_miss(conn).await? => Ok(false),
        Err(failure) => Err(failure.into()),
    })
}

async fn check(
    conn: &mut Connection,
    entries: &[WriteEntry],
    left: &mut PendingDiagnostics,
    wait: Duration,
) -> Result<Result<(), CheckFailure>, End> {
    let Touched { locks, unclear } = match keys_to_check(conn, entries, left).await? {
        Ok(_) if planted(Bug::CheckBeforeRowLock) => return Ok(Ok(())),
        Ok(touched) => touched,
        Err(failure) => return Ok(Err(failure)),
    };
    let request = |locks| LockRequest { locks, ..LockRequest::default() };
    if let Err(error) = lock_check(conn, None).await_free(request(locks), wait).await {
        return Ok(Err(CheckFailure::Lock(error)));
    }
    if let Err(failure) = Box::pin(check_searches(conn, entries, wait)).await {
        return Ok(Err(failure));
    }
    let mut undo_ends = None;
    loop {
        // The coordinator refuses a wait for an undo. If this one finishes, it has needed nothing that the session has locked.
        match lock_check(conn, None).await_free(request(unclear.clone()), wait).await {
            Err(CheckError::Call(error))
                if matches!(
                    *error,
                    CallError::Refused(Refusal::Conflict { holder_status: TxStatus::RollingBack, .. })
                ) && Instant::now() < *undo_ends.get_or_insert(Instant::now() + wait.min(UNDO_WAIT)) =>
            {
                tokio::time::sleep(UNDO_POLL).await;
            }
            checked => return Ok(checked.map_err(CheckFailure::Lock)),
        }
    }
}

/// Waits for the branches that may have hidden rows from routines and triggers, and fails if one is undone.
async fn check_searches(
    conn: &mut Connection,
    entries: &[WriteEntry],
    wait: Duration,
) -> Result<(), CheckFailure> {
    let (resource, missed) = (conn.resource.clone(), |Missed| CheckFailure::Missed);
    for entry in entries {
        let WriteEntry::Searched(unreserved, images) = entry else { continue };
        let Ok(suspects) = unreserved.after(&resource.undecided, &mut images.clone()).await;
        let suspects = suspects.map_err(missed)?;
        let wanted = LockRequest { locks: suspects.locks.clone(), ..LockRequest::default() };
        lock_check(conn, None).await_free(wanted, wait).await.map_err(CheckFailure::Lock)?;
        unreserved.confirm(&resource.undecided, &suspects).await.map_err(missed)?;
    }
    Ok(())
}

async fn keys_to_check(
    conn: &mut Connection,
    entries: &[WriteEntry],
    left: &mut PendingDiagnostics,
) -> Result<Result<Touched, CheckFailure>, End> {
    let (mut locks, mut unknown) = match known_keys(&mut conn.server, entries, left).await? {
        Ok(keys) => keys,
        Err(failure) => return Ok(Err(CheckFailure::Query(failure))),
    };
    if locks.len() > CHECK_LIMIT {
        let tables = std::mem::take(&mut locks).tables().into_iter().map(str::to_owned).collect();
        unknown.push((Reach::only(tables), Trace::ExclusiveLocks));
    }
    match unknown.is_empty() {
        true => Ok(Ok(Touched { locks, ..Touched::default() })),
        false => Box::pin(find_touched(conn, locks, &unknown, left)).await,
    }
}

/// A planted bug: checks before the statement has locked its rows.
pub async fn check_early(conn: &mut Connection, table: &str) -> Result<(), ClientError> {
    let wanted = LockRequest::tables(Tables::only([table.to_owned()].into()));
    let wait = conn.lock_wait();
    await_free(conn, None, wanted, wait).await?;
    tokio::time::sleep(WINDOW).await;
    Ok(())
}

/// The known keys, and the writes with unknown ones.
type Keys = (Locks, Vec<(Reach, Trace)>);

/// Collects the keys of the entries, reading the new keys of rows that the session has locked.
async fn known_keys(
    server: &mut ServerConnection,
    entries: &[WriteEntry],
    left: &mut PendingDiagnostics,
) -> Result<Result<Keys, ClientError>, End> {
    let (mut wanted, mut unknown) = (LockRequest::default(), Vec::new());
    let (mut queries, mut lookups) = (Vec::new(), Vec::new());
    for write_entry in entries {
        let (entry, more, expected) = match write_entry {
            WriteEntry::Unknown(reach, trace) => {
                unknown.push((reach.clone(), *trace));
                continue;
            }
            WriteEntry::Searched(..) => continue,
            WriteEntry::Keys(locks) => {
                wanted.locks.extend(locks);
                continue;
            }
            WriteEntry::Rows { entry, rows, linked, again } => {
                // A row that is read again shows its current references itself.
                rows.iter().for_each(|row| wanted.row(&entry.name, row, *linked && !*again));
                let (true, Some(table)) = (*again, described(entry)) else { continue };
                let before: &[Captured] = if *linked { rows } else { &[] };
                (entry, capture::image_of_rows(table, &capture::keys_of(table, rows)), (0, *linked, before))
            }
            WriteEntry::Inserted { entry, keys } => {
                let Some(table) = described(entry) else { continue };
                (entry, Some(capture::image_of_inserts(table, keys)), (keys.len(), true, &[][..]))
            }
        };
        match more {
            Some(more) => {
                lookups.push((entry, more.len(), expected));
                queries.extend(more);
            }
            None => wanted.tables.whole(entry),
        }
    }
    let mut results =
        if queries.is_empty() { Vec::new() } else { left.query(server, &queries).await? }.into_iter();
    for (entry, count, (expected, linked, before)) in lookups {
        let mut before: BTreeMap<&[u8], &Captured> =
            before.iter().map(|row| (row.key.bytes.as_slice(), row)).collect();
        let mut found = 0;
        for result in results.by_ref().take(count) {
            let rows = match result {
                QueryResult::Rows(rows) => rows,
                QueryResult::Error(error) if !UNREADABLE_KEYS.contains(&error.code) => {
                    return Ok(Err(ClientError::database(error.code, &error.message())));
                }
                QueryResult::Error(_) | QueryResult::Ok(..) | QueryResult::TooMany => {
                    wanted.tables.whole(entry);
                    continue;
                }
            };
            for row in rows.into_iter().filter_map(|row| capture::decode(described(entry)?, row)) {
                let was = before.remove(row.key.bytes.as_slice());
                wanted.row(&entry.name, &row, false);
                if linked {
                    wanted.locks.changed(&entry.name, was, Some(&row));
                }
                found += 1;
            }
        }
        before.values().for_each(|was| wanted.locks.references(&entry.name, was));
        // A key was stored differently than given, or its row is gone.
        if found < expected {
            wanted.tables.whole(entry);
        }
    }
    if !wanted.tables.is_empty() {
        unknown.push((Reach::Tables(wanted.tables), Trace::Changes));
    }
    Ok(Ok((wanted.locks, unknown)))
}

/// Finds all keys now. An error may have ended the transaction, so it causes a full rollback.
pub async fn resolve_keys(
    conn: &mut Connection,
    writes: &mut WriteSet,
) -> Result<Result<(), ClientError>, End> {
    let local_writes = std::mem::take(writes);
    match keys_to_check(conn, local_writes.entries(), &mut PendingDiagnostics::none()).await? {
        Ok(_) if local_writes.is_clear() => {}
        // The savepoints are gone, so a later ROLLBACK TO keeps everything.
        Ok(Touched { locks, unclear }) => {
            let searches =
                local_writes.entries().iter().filter(|entry| matches!(entry, WriteEntry::Searched(..)));
            writes.add(searches.cloned().chain([locks, unclear].map(WriteEntry::Keys)).collect());
        }
        Err(failure) => {
            return abandon_writes(conn, writes, local_writes).await.map(|()| Err(failure.into()));
        }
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

/// Checks and commits an autocommit statement. Returns the client's OK payload, and saves its diagnostics.
pub async fn check_and_commit(
    conn: &mut Connection,
    entries: &[WriteEntry],
    reply: Option<(&OkPacket, &Bytes)>,
    mut left: PendingDiagnostics,
    rerun: &mut Rerun,
) -> Result<Checked<Vec<u8>>, End> {
    if let Err(failure) = check_sources(conn, None).await? {
        return conn.roll_back().await.map(|()| Checked::Failed(failure.payload()));
    }
    match check_statement(conn, entries, &mut left, rerun).await? {
        Ok(true) => conn.transaction_start.autocommitted(),
        Ok(false) => return Ok(Checked::Repeat),
        Err(failure) => return conn.roll_back().await.map(|()| Checked::Failed(failure.payload())),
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
    Ok(match results.pop() {
        Some(QueryResult::Ok(commit, payload)) => {
            conn.state.status = outside(commit.status);
            let deprecate_eof = conn.server.deprecates_eof();
            conn.diagnostics.saved = left.known().map(|diagnostics| diagnostics.outside(deprecate_eof));
            Checked::Passed(reply.map_or_else(Vec::new, |(ok, own)| combined(ok, own, Some(&payload))))
        }
        Some(QueryResult::Error(error)) => {
            conn.roll_back().await?;
            Checked::Failed(error.payload.to_vec())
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

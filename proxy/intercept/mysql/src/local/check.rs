//! The lock check of local writes: reads the keys that are still missing, and waits until none has a global lock.
//!
//! A local write is one outside any global transaction. The local transaction's *write set* describes each such write by one or
//! more *entries*:
//!
//! | `WriteEntry` | holds | the check |
//! |---|---|---|
//! | `Keys` | the lock keys | uses them as they are |
//! | `Rows` | the rows as they were read | reads them once more if `again` is set, for their new unique values |
//! | `Inserted` | the primary keys of new rows | reads the rows, for their other keys |
//! | `Unknown` | only the tables that it may have written | finds the undecided rows that were touched (`super::touched`) |
//! | `Searched` | the conditions of its routines and triggers | waits for the branches that may have hidden rows from them |
//!
//! A `Reach` is a set of tables, or all of them. A `Trace` says whether a statement only changes rows, or may also lock rows that
//! it leaves unchanged. In `Rows`, `linked` says that values of foreign keys may have changed, which have global locks too.
//!
//! An undecided branch *hides* a row from a condition if the row's before image meets the condition, and its current version does
//! not.
//!
//! A parameter `diagnostics` holds the warnings and the row count that the client's statement has left. They are saved before the
//! first query of the check, which would clear them. `rerun` decides whether a statement may run again after a failed check. The
//! `None` in `lock_check(None)` is the session's xid: it has none, so every global lock counts.

use super::{
    planted::skips_check,
    touched::{CheckFailure, Touched, find_touched},
};
use crate::{
    isolation::Rerun,
    link::{Check, Command, End, Link, PendingDiagnostics, QueryResult, ServerConnection},
    transaction::{Trace, Transaction, WriteEntry, described},
};
use atone_protocol::{Refusal, TxStatus};
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::CallError;
use atone_proxy_database::{Entry, Reach};
use atone_proxy_isolation::{
    lock_check::{CheckError, LockRequest},
    locks::{CHECK_LIMIT, Locks},
    writer_wait::MissError,
};
use atone_sql::table::Captured;
use atone_undo_log::images::mysql as mysql_images;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// Errors that prevent reading the keys: the account may write but not read or lock, or a comparison rejects a value.
const UNREADABLE_KEYS: [u16; 7] = [1142, 1143, 1267, 1270, 1271, 1525, 3988];

/// How long a check waits for a branch that is being undone, if it is unknown whether the session has touched that branch's rows.
/// The wait is short, because the undo may itself be waiting for the session's row locks.
const UNDO_WAIT: Duration = Duration::from_secs(2);
const UNDO_POLL: Duration = Duration::from_millis(10);

/// Waits until the written rows have no global lock. Unlike `check_statement`, it saves no warnings and cannot run a statement
/// again. If the check fails, the local transaction must be rolled back.
pub(crate) async fn check_writes(link: &mut Link, entries: &[WriteEntry]) -> Result<Check, End> {
    let checked = check(link, entries, &mut PendingDiagnostics::none(), link.lock_wait()).await;
    match checked {
        Ok(()) => Ok(Check::Passed),
        Err(failure) => failure.for_client().map(Check::Failed),
    }
}

/// Checks the writes so far, before a statement that may commit. If the check passes, the write set is cleared. If it fails, this
/// function rolls the transaction back.
///
/// The cleared rows need no second check. While the session has their row locks, no global transaction can lock them.
pub(crate) async fn check_so_far(link: &mut Link, tx: &mut Transaction) -> Result<Check, End> {
    let Check::Failed(failure) = check_writes(link, tx.writes.entries()).await? else {
        tx.writes.clear();
        return Ok(Check::Passed);
    };
    tx.abandon_writes(link).await?;
    Ok(Check::Failed(failure.for_whole_transaction()))
}

/// The outcome of one statement's lock check.
pub(crate) enum LockVerdict {
    Passed,
    /// The statement was rolled back, and must run again.
    RunAgain,
    /// The local transaction must be rolled back, and the client gets this error.
    RollBack(ClientError),
}

/// Checks the statement that has just run, whose writes are in `entries`. After a lock conflict or a missed row, `rerun` takes
/// the statement back if it can.
pub(crate) async fn check_statement(
    link: &mut Link,
    tx: &mut Transaction,
    entries: &[WriteEntry],
    diagnostics: &mut PendingDiagnostics,
    rerun: &mut Rerun,
) -> Result<LockVerdict, End> {
    let wait = rerun.lock_wait(link);
    Ok(match check(link, entries, diagnostics, wait).await {
        Ok(()) => LockVerdict::Passed,
        Err(CheckFailure::Lock(error)) if rerun.after_conflict(link, tx, &error, wait).await? => {
            LockVerdict::RunAgain
        }
        Err(CheckFailure::Missed) if rerun.after_miss(link).await? => LockVerdict::RunAgain,
        Err(failure) => LockVerdict::RollBack(failure.for_client()?),
    })
}

/// Checks the entries, and waits up to `wait` for global locks.
async fn check(
    link: &mut Link,
    entries: &[WriteEntry],
    diagnostics: &mut PendingDiagnostics,
    wait: Duration,
) -> Result<(), CheckFailure> {
    let Touched { locks, unclear } = keys_to_check(link, entries, diagnostics).await?;

    // This is true only with a deliberate bug, in a test build (`super::planted`).
    if skips_check() {
        return Ok(());
    }

    // Wait for the keys, and for the branches that may have hidden rows.
    let request = LockRequest { locks, ..LockRequest::default() };
    link.lock_check(None).await_free(request, wait).await.map_err(CheckFailure::Lock)?;
    if entries.iter().any(|entry| matches!(entry, WriteEntry::Searched(..))) {
        Box::pin(check_searches(link, entries, wait)).await?;
    }
    await_unclear_branches(link, &unclear, wait).await
}

/// Waits for the branches whose rows could not all be looked up, so that the session may have touched them. `keys` has one key of
/// each.
async fn await_unclear_branches(link: &mut Link, keys: &Locks, wait: Duration) -> Result<(), CheckFailure> {
    let mut undo_deadline = None;
    loop {
        let request = LockRequest { locks: keys.clone(), ..LockRequest::default() };
        let checked = link.lock_check(None).await_free(request, wait).await;

        // The coordinator refuses a wait for an undo, which may need the session's row locks. So the check polls for a short
        // time. If the undo finishes, it has needed nothing that the session has locked.
        if checked.as_ref().is_err_and(is_held_by_undo)
            && Instant::now() < *undo_deadline.get_or_insert(Instant::now() + wait.min(UNDO_WAIT))
        {
            tokio::time::sleep(UNDO_POLL).await;
            continue;
        }
        return checked.map_err(CheckFailure::Lock);
    }
}

/// Whether a check was refused because the holder of a global lock is rolling back.
fn is_held_by_undo(error: &CheckError) -> bool {
    let CheckError::Call(error) = error else { return false };
    matches!(**error, CallError::Refused(Refusal::Conflict { holder_status: TxStatus::RollingBack, .. }))
}

/// Waits for the branches that may have hidden rows from routines and triggers, and fails if one is undone.
async fn check_searches(link: &mut Link, entries: &[WriteEntry], wait: Duration) -> Result<(), CheckFailure> {
    let resource = link.resource.clone();
    for entry in entries {
        let WriteEntry::Searched(check, literals) = entry else { continue };
        let finding = check.find(&resource.undecided, literals).await;
        match link.lock_check(None).await_writers(finding, wait).await {
            Ok(()) => {}
            Err(MissError::Undone) => return Err(CheckFailure::Missed),
            Err(MissError::Lock(error)) => return Err(CheckFailure::Lock(error)),
        }
    }
    Ok(())
}

/// The keys that must be free of global locks. More keys than the coordinator accepts in one check count as a write to unknown
/// rows of their tables.
async fn keys_to_check(
    link: &mut Link,
    entries: &[WriteEntry],
    diagnostics: &mut PendingDiagnostics,
) -> Result<Touched, CheckFailure> {
    let Keys { mut locks, mut unknown } = known_keys(&mut link.server, entries, diagnostics).await?;
    if locks.len() > CHECK_LIMIT {
        let tables = std::mem::take(&mut locks).tables().into_iter().map(str::to_owned).collect();
        // The keys include those of rows that an UPDATE has matched and left unchanged, which only their row locks show.
        unknown.push((Reach::only(tables), Trace::ExclusiveLocks));
    }
    match unknown.is_empty() {
        true => Ok(Touched { locks, ..Touched::default() }),
        false => Box::pin(find_touched(link, locks, &unknown, diagnostics)).await,
    }
}

/// What the entries of a write set have written.
struct Keys {
    locks: Locks,
    /// The writes whose keys are unknown.
    unknown: Vec<(Reach, Trace)>,
}

/// The queries that read the rows of one entry.
struct Lookup<'e> {
    entry: &'e Entry,
    query_count: usize,
    /// The least number of rows that they must find.
    min_rows: usize,
    /// The rows' foreign key values count, as far as they have changed.
    linked: bool,
    /// The before images with which those values are compared.
    before: &'e [Captured],
}

/// Collects the lock keys of the entries. Inserted rows, and updated ones whose unique values may have changed, are read for that
/// on the client's connection. The session has those rows locked already.
async fn known_keys(
    server: &mut ServerConnection,
    entries: &[WriteEntry],
    diagnostics: &mut PendingDiagnostics,
) -> Result<Keys, CheckFailure> {
    let mut wanted = LockRequest::default();
    let mut unknown = Vec::new();
    let mut queries = Vec::new();
    let mut lookups = Vec::new();

    // Take the keys that are known, and build the queries for the others. `described` is `None` for a table without usable keys.
    // That is skipped, because its rows never have global locks.
    for write_entry in entries {
        match write_entry {
            WriteEntry::Unknown(reach, trace) => unknown.push((reach.clone(), *trace)),
            WriteEntry::Searched(..) => {}
            WriteEntry::Keys(locks) => wanted.locks.extend(locks),
            WriteEntry::Rows { entry, rows, linked, again } => {
                // Add each row's key and unique values. Its foreign key values count too if it is `linked`. For a row that is
                // read again, that is left to `add_keys_of_lookup`, which adds only those that have changed.
                for row in rows {
                    wanted.row(&entry.name, row, *linked && !*again);
                }
                if !*again {
                    continue;
                }
                let Some(table) = described(entry) else { continue };

                // There are no queries if a key's value makes no valid literal. The table is then checked as a whole. Unlike
                // inserted rows, these rows need not all be found again (`min_rows` is 0): the old keys are in `wanted` already,
                // and a later statement may have deleted a row.
                let Some(reads) = mysql_images::image_of_rows(table, &mysql_images::keys_of(table, rows))
                else {
                    wanted.tables.whole(entry);
                    continue;
                };
                let before: &[Captured] = if *linked { rows } else { &[] };
                lookups.push(Lookup {
                    entry,
                    query_count: reads.len(),
                    min_rows: 0,
                    linked: *linked,
                    before,
                });
                queries.extend(reads);
            }
            WriteEntry::Inserted { entry, keys } => {
                let Some(table) = described(entry) else { continue };
                let reads = mysql_images::image_of_inserts(table, keys);
                lookups.push(Lookup {
                    entry,
                    query_count: reads.len(),
                    min_rows: keys.len(),
                    linked: true,
                    before: &[],
                });
                queries.extend(reads);
            }
        }
    }

    let results = if queries.is_empty() { Vec::new() } else { diagnostics.query(server, &queries).await? };
    let mut results = results.into_iter();
    for lookup in &lookups {
        add_keys_of_lookup(&mut wanted, lookup, results.by_ref().take(lookup.query_count))?;
    }
    if !wanted.tables.is_empty() {
        // Only the keys of new rows and new values are missing, and those are changes. The old keys are in `wanted.locks`.
        unknown.push((Reach::Tables(wanted.tables), Trace::Changes));
    }
    Ok(Keys { locks: wanted.locks, unknown })
}

/// Adds the keys of the rows in the `results` of a lookup. A table whose rows cannot be read is checked as a whole.
fn add_keys_of_lookup(
    wanted: &mut LockRequest,
    lookup: &Lookup<'_>,
    results: impl Iterator<Item = QueryResult>,
) -> Result<(), CheckFailure> {
    let entry = lookup.entry;
    let mut before: BTreeMap<&[u8], &Captured> =
        lookup.before.iter().map(|row| (row.key.bytes.as_slice(), row)).collect();
    let mut found = 0;
    for result in results {
        let rows = match result {
            QueryResult::Rows(rows) => rows,
            QueryResult::Error(error) if !UNREADABLE_KEYS.contains(&error.code) => {
                return Err(CheckFailure::Query(error));
            }
            QueryResult::Error(_) | QueryResult::Ok(..) | QueryResult::TooMany => {
                wanted.tables.whole(entry);
                continue;
            }
        };
        for row in rows.into_iter().filter_map(|row| mysql_images::decode(described(entry)?, row)) {
            let before_image = before.remove(row.key.bytes.as_slice());
            // Of its foreign key values, only those count that differ from the before image.
            let with_references = false;
            wanted.row(&entry.name, &row, with_references);
            if lookup.linked {
                wanted.locks.changed(&entry.name, before_image, Some(&row));
            }
            found += 1;
        }
    }

    // These rows were not found again, so all their old references count as changed.
    for before_image in before.values() {
        wanted.locks.references(&entry.name, before_image);
    }
    // An inserted row was not found. Its key was stored differently than given, or the row is gone.
    if found < lookup.min_rows {
        wanted.tables.whole(entry);
    }
    Ok(())
}

/// Runs the client's XA END. No query can read keys after it, so the entries are first reduced to their keys, which XA PREPARE or
/// XA COMMIT then checks. An error in that step may have ended the transaction, so it causes a full rollback.
pub(crate) async fn run_xa_end(link: &mut Link, tx: &mut Transaction, command: &Command) -> Result<(), End> {
    match keys_to_check(link, tx.writes.entries(), &mut PendingDiagnostics::none()).await {
        // Nothing was written.
        Ok(_) if tx.writes.is_clear() => {}
        // Replace the entries by their keys. The new write set knows no savepoints, so a later ROLLBACK TO drops none of those
        // keys.
        Ok(Touched { locks, unclear }) => {
            let written = std::mem::take(&mut tx.writes);
            let searches = written.entries().iter().filter(|entry| matches!(entry, WriteEntry::Searched(..)));
            tx.writes.add(searches.cloned().chain([locks, unclear].map(WriteEntry::Keys)).collect());
        }
        Err(failure) => {
            let failure = failure.for_client()?;
            tx.abandon_writes(link).await?;
            return link.fail(&failure).await;
        }
    }
    tx.relay(link, command).await.map(drop)
}

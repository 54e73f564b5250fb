//! Local writes: transactions that write outside any global transaction.
//!
//! Before such a transaction commits, the coordinator is asked whether one of its rows has a global lock. The
//! session holds the row locks during the check, so no global transaction can lock the rows afterwards.
//!
//! Only keys are captured, and nothing is registered. A write that cannot be captured is not refused: its
//! whole table is checked, or its keys are searched for.

use super::{
    ddl::{catalog_written, links, takes_tables},
    fenced::Fences,
    locking_reads::{await_free, lock_check, locks_opaquely},
};
use crate::txn::PostgresBranch;
use crate::{
    backend::{BackendError, Entry, Tables, UNDO_LOG},
    isolation::{lock_check::LockRequest, locks::Locks},
    postgres::{
        Connection, End, Transaction,
        capture::{
            commit::{FailedCommit, LocalCommit, commit_error_response},
            counters::UncapturedChange,
            write::check_row_limit,
            write_set::WriteSet,
        },
        prepared::Prepared,
        run_result::CapturedRow,
        scan::{counts, prepares_transaction, sets_savepoint},
        settings::SessionSettings,
    },
    resource::Resource,
    txn::{AfterImages, Binding, Branch, Change, ClientError, CommitAttempt, CommitError, Local},
};
use atone_protocol::planted::{Bug, WINDOW, planted};
use atone_undo_log::{
    postgres::{Class, Counted, Folds, KeyParts, Verb},
    table::{Captured, Row},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

/// Built-in objects have smaller OIDs.
pub const FIRST_USER_OID: u32 = 16_384;

/// Whether the proxy must run these statements of a simple Query itself, instead of relaying it.
pub fn needs_interception(
    conn: &Connection,
    txn: &Transaction,
    fences: &Fences,
    statements: &[Arc<Prepared>],
) -> bool {
    let written = txn.writes.may_have_written();
    if written && !conn.state.block {
        // A Query commits the implicit transaction of its pipeline, except for a read that continues it.
        let read = matches!(statements, [one] if *one.class() == Class::Read);
        return !(read && conn.query_continues_pipeline());
    }
    let one = |p: &Arc<Prepared>| match p.class() {
        Class::Write(_) | Class::Locking(_) => true,
        Class::Read if locks_opaquely(conn, txn, fences, p) => true,
        Class::Counted(Counted::Execute(name)) if conn.statements.reads(name) => {
            written && statements.len() > 1
        }
        Class::Counted(_) => true,
        Class::Unsupported(_) => {
            counts(&p.text)
                || takes_tables(&p.text)
                || conn.state.block && links(&p.text)
                || written
                    && (statements.len() > 1 || prepares_transaction(&p.text) || sets_savepoint(&p.text))
        }
        Class::Empty | Class::Read | Class::Session | Class::Begin | Class::Control(_) => {
            written && statements.len() > 1
        }
        Class::ResetAll | Class::DiscardAll => written,
        Class::Commit { .. }
        | Class::Rollback { .. }
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_) => written,
    };
    statements.iter().any(one)
}

/// Whether the database has deferrable triggers.
pub async fn may_defer(resource: &Resource) -> bool {
    match resource.backend.postgres() {
        Some(backend) => backend.defers().await.unwrap_or(true),
        None => false,
    }
}

/// Records the keys of the rows that a write returned.
pub async fn record_keys(
    conn: &Connection,
    writes: &mut WriteSet,
    verb: Verb,
    assigned: &[String],
    rows: &[CapturedRow],
    requested: &[Arc<Entry>],
) -> Result<(), ClientError> {
    let Some(target) = rows.first().map(|r| r.target) else {
        rely_if_counted(writes);
        return Ok(());
    };
    let gone = verb == Verb::Delete;
    rows.iter().for_each(|row| writes.counters.captured(row.found, 1));
    let Some(entry) = shared_table(conn, writes, target).await? else {
        rely_if_counted(writes);
        return Ok(());
    };
    let (Ok(table), Some(layout)) = (&entry.table, &entry.postgres.layout) else {
        // A table that cannot be captured has no global locks, unless it was just altered.
        whole_table(writes, target, &entry, gone);
        return Ok(());
    };
    let mut found = BTreeSet::new();
    let mut keys = Vec::with_capacity(rows.len());
    let own = rows.iter().filter(|row| row.found == target || layout.partitioned);
    let folds = match folds_of(&conn.resource, requested, &entry, own, true).await {
        Err(BackendError::Uncomputed(..)) => {
            whole_table(writes, target, &entry, gone);
            Folds::default()
        }
        folds => folds.map_err(|e| ClientError::backend(&e))?,
    };
    let key_of = |bytes: &Vec<u8>| {
        let captured = keys_of(requested, &entry, bytes, &folds)?;
        Some(Captured { row: Row(Vec::new()), ..captured })
    };
    for row in rows {
        if row.found != target && !layout.partitioned {
            found.insert(row.found);
            continue;
        }
        let old = row.old.as_ref().map(|old| old.as_ref().and_then(key_of));
        match key_of(&row.row) {
            Some(now) => keys.push((now, old)),
            None => {
                // The table was just altered.
                whole_table(writes, target, &entry, gone);
                return Ok(());
            }
        }
    }
    let is_key = |column: &String| table.key.parts.iter().any(|p| table.columns[p.column].name == *column);
    let always = table.auto_increment.map(|c| &table.columns[c].name);
    let may_move = assigned.iter().any(|a| is_key(a) || Some(a) == always)
        || (entry.postgres.fires || table.is_keyless())
            && (verb == Verb::Update || verb == Verb::Insert && !assigned.is_empty());
    let returns_old = rows.iter().all(|row| row.old.is_some());
    let many = check_row_limit(&conn.resource, writes, keys.len()).is_err();
    for oid in found {
        if let Some(child) = shared_table(conn, writes, oid).await? {
            whole_table(writes, oid, &child, gone);
        }
    }
    if many || may_move && !returns_old {
        whole_table(writes, target, &entry, gone);
    }
    if !many {
        let branch = writes.open_branch();
        branch.postgres.written.insert(target, entry.name.clone());
        let at = branch.table(&entry);
        branch.left(at, keys, verb == Verb::Delete, verb == Verb::Insert, assigned);
        if std::mem::take(&mut branch.relinked) {
            // The rows' previous references are unknown.
            whole_table(writes, target, &entry, gone);
        }
    }
    Ok(())
}

/// A write returned nothing relevant, but its triggers and functions may have written.
fn rely_if_counted(writes: &mut WriteSet) {
    if writes.counters.known() {
        writes.counters.rely();
    }
}

/// What is needed to compute these rows' lock keys. Expression index values are included only if the rows
/// were `written`.
pub async fn folds_of<'r>(
    resource: &Resource,
    requested: &[Arc<Entry>],
    entry: &Entry,
    rows: impl Iterator<Item = &'r CapturedRow>,
    written: bool,
) -> Result<Folds, BackendError> {
    let Some(backend) = resource.backend.postgres() else { return Ok(Folds::default()) };
    let records: Vec<&[u8]> = rows.flat_map(CapturedRow::records).collect();
    match known(requested, entry) {
        (entry, false) if written => backend.folds_and_index_values(entry, &records).await,
        // The index values came with the rows.
        (entry, _) => backend.folds(entry, &records).await,
    }
}

/// The catalog entries of a local statement's tables, for which only key columns will be returned.
pub async fn targets_of(
    conn: &Connection,
    txn: &Transaction,
    prepared: &Prepared,
) -> Vec<Option<Arc<Entry>>> {
    let resource = conn.resource.clone();
    let (Some(backend), true) = (resource.backend.postgres(), txn.checks_local_writes(&conn.settings)) else {
        return Vec::new();
    };
    let names: Vec<&str> = match prepared.class() {
        Class::Write(write) => vec![&prepared.text[write.table.clone()]],
        Class::Locking(Some(locking)) => {
            locking.tables.iter().map(|(name, _)| &prepared.text[name.clone()]).collect()
        }
        _ => Vec::new(),
    };
    let mut entries = Vec::new();
    for name in names {
        entries.push(match txn.targets.number(name) {
            Some(oid) => {
                backend.entry(oid).await.ok().flatten().filter(|e| e.postgres.index_values.for_all())
            }
            None => None,
        });
    }
    entries
}

/// Whether a local write definitely changes only the rows that it returns. The counters, which cost more
/// than most writes, are then skipped.
pub fn returns_all_changes(
    settings: &SessionSettings,
    txn: &Transaction,
    prepared: &Prepared,
    targets: &[Option<Arc<Entry>>],
) -> bool {
    let Class::Write(_) = prepared.class() else { return false };
    let self_contained =
        matches!(targets, [Some(entry)] if entry.postgres.self_contained && entry.postgres.layout.is_some());
    txn.checks_local_writes(settings) && self_contained && !prepared.calls() && !txn.targets.sets_lock_wait
}

/// A planted bug: checks before the write has locked its rows.
pub async fn check_early(
    conn: &mut Connection,
    binding: &Binding,
    targets: &[Option<Arc<Entry>>],
) -> Result<(), ClientError> {
    let tables = targets.iter().flatten().map(|entry| entry.name.clone()).collect();
    await_free(conn, binding, LockRequest::tables(Tables::only(tables)), conn.lock_wait()).await?;
    tokio::time::sleep(WINDOW).await;
    Ok(())
}

/// Marks tables as wholly written, because more rows were returned than are kept.
pub async fn record_overflow(
    conn: &Connection,
    writes: &mut WriteSet,
    verb: Verb,
    overflow: &BTreeMap<u32, u64>,
) -> Result<(), ClientError> {
    for (oid, rows) in overflow {
        writes.counters.captured(*oid, *rows);
        if let Some(entry) = shared_table(conn, writes, *oid).await? {
            whole_table(writes, *oid, &entry, verb == Verb::Delete);
        }
    }
    Ok(())
}

/// Marks a table in which the counters show uncaptured changes.
pub async fn record_uncaptured(
    conn: &Connection,
    writes: &mut WriteSet,
    uncaptured: &UncapturedChange,
) -> Result<(), ClientError> {
    if uncaptured.oid < FIRST_USER_OID {
        catalog_written(writes, uncaptured.oid);
        return Ok(());
    }
    // Without a baseline, the counts may include the undo records of this session's earlier branches.
    if uncaptured.table == UNDO_LOG && uncaptured.cumulative && !conn.server.identity.is_empty() {
        return Ok(());
    }
    if let Some(entry) = shared_table(conn, writes, uncaptured.oid).await? {
        whole_table(writes, uncaptured.oid, &entry, false);
    }
    Ok(())
}

/// A written table's catalog entry. `None`: it is excluded, temporary or new in this transaction, so it has no
/// global locks. Fails if the session may not write it, however the statement reached it.
async fn shared_table(
    conn: &Connection,
    writes: &mut WriteSet,
    oid: u32,
) -> Result<Option<Arc<Entry>>, ClientError> {
    let resource = conn.resource.clone();
    let Some(backend) = resource.backend.postgres() else { return Ok(None) };
    let entry = backend.entry(oid).await.map_err(|e| ClientError::backend(&e))?;
    if entry.as_ref().is_some_and(|entry| entry.name == UNDO_LOG) {
        return Err(ClientError::undo_table());
    }
    if let (Some(branch), None) = (&mut writes.branch, &entry) {
        branch.postgres.takes_tables |= branch.postgres.links;
    }
    match entry.filter(|entry| !resource.rules.excludes(&entry.name)) {
        Some(entry) if conn.settings.requires_xid => Err(ClientError::xid_required(Some(&entry.name))),
        entry => Ok(entry),
    }
}

/// Marks a whole table as written. If rows were only deleted (`gone`), no references were added.
fn whole_table(writes: &mut WriteSet, oid: u32, entry: &Entry, gone: bool) {
    let branch = writes.open_branch();
    branch.postgres.written.insert(oid, entry.name.clone());
    branch.postgres.uncaptured.insert(entry.name.clone());
    if !gone {
        branch.postgres.referred.extend(entry.parents.iter().cloned());
    }
}

/// Checks and commits a local transaction outside any global one.
pub async fn commit_checked(
    conn: &mut Connection,
    txn: &mut Transaction,
    mut branch: Branch,
    commit: Option<&[u8]>,
) -> Result<Result<Vec<u8>, FailedCommit>, End> {
    // From here on a cancel request would hit the proxy's own statements.
    let _ours = conn.server.cancellable.ours().await;
    let mut local_commit = LocalCommit { conn, txn, commit };
    let settled = match local_commit.check(&mut branch).await {
        Ok(()) => match local_commit.commit_queued().await? {
            CommitAttempt::Done(reply) | CommitAttempt::Unconfirmed(reply) => Ok(reply.to_vec()),
            CommitAttempt::Refused(error) => {
                Err(FailedCommit { response: error.payload.to_vec(), lost: false, by_database: true })
            }
            CommitAttempt::LostBefore | CommitAttempt::InDoubt => {
                Err(FailedCommit { response: Vec::new(), lost: true, by_database: false })
            }
        },
        Err(error) => {
            local_commit.txn.binding.retry.note(&error);
            // The COMMIT's Parse and Bind get their replies before the error.
            let mut messages = Vec::new();
            let mut queued = local_commit.conn.pipeline.split();
            let prepared = local_commit.run(&mut queued, &mut messages).await;
            local_commit.roll_back_local_transaction().await;
            let lost = matches!(error, CommitError::Lost) || prepared.is_err();
            messages.extend(commit_error_response(None, error));
            Err(FailedCommit { response: messages, lost, by_database: false })
        }
    };
    txn.reservations.release();
    txn.writes.counters.forget();
    Ok(settled)
}

/// The expressions that return a table's keys. Expression index values are included only for `written` rows.
pub fn key_parts(entry: &Entry, written: bool) -> KeyParts<'_> {
    let (Ok(table), Some(layout)) = (&entry.table, &entry.postgres.layout) else {
        return KeyParts::default();
    };
    layout.key_parts(table, written.then_some(&entry.postgres.index_values))
}

/// Decodes a returned row. It has only key columns if its table is in `requested`.
pub fn keys_of(requested: &[Arc<Entry>], entry: &Entry, bytes: &[u8], folds: &Folds) -> Option<Captured> {
    let (known, keys_only) = known(requested, entry);
    let (Ok(table), Some(layout)) = (&known.table, &known.postgres.layout) else { return None };
    match keys_only {
        true => layout.decode_keys(table, &known.postgres.index_values, bytes, folds),
        false => layout.decode(table, bytes, folds),
    }
}

/// The table's entry as it was when the statement was rewritten, and whether only keys were requested.
fn known<'e>(requested: &'e [Arc<Entry>], entry: &'e Entry) -> (&'e Entry, bool) {
    let number = |entry: &Entry| entry.postgres.layout.as_ref().map(|layout| layout.oid);
    let found = requested.iter().find(|requested| number(requested) == number(entry));
    found.map_or((entry, false), |found| (&**found, true))
}

impl LocalCommit<'_> {
    /// Commits, together with the queued messages.
    async fn commit_queued(&mut self) -> io::Result<CommitAttempt> {
        let queued = self.conn.pipeline.split();
        self.finish(queued).await
    }

    /// Waits until no global transaction holds a key of the written rows.
    async fn check(&mut self, branch: &mut Branch) -> Result<(), CommitError> {
        if planted(Bug::CheckBeforeRowLock) {
            return Ok(());
        }
        branch.find_counter_rows();
        if branch.postgres.takes_tables {
            self.check_tables(&branch.postgres.named).await?;
        }
        let tables = Tables {
            written: branch.postgres.uncaptured.clone(),
            referred: branch.postgres.referred.clone(),
        };
        let mut after = None;
        let held = match lock_check(self.conn, &self.txn.binding)
            .await_free(LockRequest::tables(tables.clone()), Duration::ZERO)
            .await
        {
            Ok(()) => false,
            Err(error) if error.is_refusal() => true,
            Err(error) => return Err(error.into()),
        };
        if held {
            // Some keys of these tables are locked. Find out whether they belong to the written rows.
            let mut found = AfterImages::new();
            match self.search(branch, &mut found).await {
                Ok(()) => {
                    // The search result replaces the returned rows of these tables.
                    let Branch { changes, postgres: PostgresBranch { uncaptured, .. }, tables, .. } =
                        &mut *branch;
                    changes.retain(|change| match change {
                        Change::Left { table, .. } => !uncaptured.contains(&tables[*table].name),
                        _ => true,
                    });
                    after = Some(found);
                }
                Err(
                    CommitError::Unsearchable(..)
                    | CommitError::TooLarge
                    | CommitError::Backend(BackendError::Uncomputed(..) | BackendError::OwnerCode(..)),
                ) => {
                    let wait = self.conn.lock_wait();
                    lock_check(self.conn, &self.txn.binding)
                        .await_free(LockRequest::tables(tables), wait)
                        .await?;
                }
                Err(error) => return Err(error),
            }
        }
        let wanted = LockRequest { locks: Locks::of(branch, after.as_ref()), ..LockRequest::default() };
        let wait = self.conn.lock_wait();
        Ok(lock_check(self.conn, &self.txn.binding).await_free(wanted, wait).await?)
    }
}

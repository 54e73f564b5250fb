//! When the row counters are queried, and how statements run whose writes only the counters reveal.

use super::{
    counters::{Counters, Counts, InternalQuery, UncapturedChange},
    write::{NOT_KEPT, UNCOUNTED, check_row_limit},
    write_set::WriteSet,
    xa::leaves_to_xa,
};
use crate::{
    isolation::lock_wait,
    postgres::{
        Connection, End, Transaction,
        isolation::local_writes::{FIRST_USER_OID, may_defer, record_uncaptured},
        joining::side_effects_of,
        pipeline::queue_internal,
        prepared::Prepared,
        reply_action::{Expected, ReplyAction},
        scan::first_word,
        settings::SessionSettings,
        state::ProtocolState,
    },
    txn::{Branch, ClientError},
};
use atone_undo_log::{
    Unsupported,
    postgres::{Class, Counted},
};

/// Queues the baseline query before the first statement that may change rows.
pub fn begin_counting(conn: &mut Connection, writes: &mut WriteSet) {
    if !writes.counters.known() && !writes.counters.requested && !conn.state.failed() {
        queue_counters(conn, writes, InternalQuery::Baseline);
        if conn.resource.backend.mode().may_prepare() {
            queue_query(conn, writes, InternalQuery::MarkBaseline, ReplyAction::Drop);
        }
        writes.counters.before = writes.running.len();
    }
}

/// Takes the baseline before a Bind. The planner runs IMMUTABLE and STABLE functions, whatever they call.
pub fn count_planning(conn: &mut Connection, txn: &mut Transaction, prepared: Option<&Prepared>) {
    let counted = |one: &Prepared| match one.class() {
        Class::Counted(Counted::Plain) => true,
        _ => proves_read(conn, txn, one),
    };
    if txn.captures(&conn.settings) && prepared.is_some_and(counted) {
        begin_counting(conn, &mut txn.writes);
    }
}

/// Whether the counters must prove that this read writes nothing. SHOW is exempt: it takes no snapshot,
/// so SET TRANSACTION may follow it. In a transaction that joined by a tag, so is a SELECT that the catalog shows to be
/// harmless, as before its first write.
pub fn proves_read(conn: &Connection, txn: &Transaction, prepared: &Prepared) -> bool {
    let text = prepared.text.as_bytes();
    let starts = |word: &[u8]| first_word(text).eq_ignore_ascii_case(word);
    let is_harmless =
        || txn.binding.is_local() && starts(b"SELECT") && !side_effects_of(&conn.resource, text).writes;
    !txn.checks_local_writes(&conn.settings)
        && *prepared.class() == Class::Read
        && !starts(b"SHOW")
        && !is_harmless()
}

/// Prepares for a statement whose writes only the counters can reveal.
pub fn rely_on_counts(conn: &mut Connection, txn: &mut Transaction, procedure: bool) {
    let first = !conn.state.block
        && !conn.state.text_block
        && !txn.writes.may_have_written()
        && !txn.writes.counters.requested;
    if procedure && first && txn.checks_local_writes(&conn.settings) && !txn.writes.counters.known() {
        // From PostgreSQL 18 on, a procedure cannot commit after another statement in its pipeline.
        txn.writes.counters.begin_without_baseline();
    }
    begin_counting(conn, &mut txn.writes);
    txn.writes.counters.rely();
}

/// Queues a counter query. `process_results` reads its result.
pub fn queue_counters(conn: &mut Connection, writes: &mut WriteSet, query: InternalQuery) {
    let action = if query == InternalQuery::Proof { ReplyAction::Drop } else { ReplyAction::Keep };
    queue_query(conn, writes, query, action);
    writes.counters.requested = true;
}

/// Whether there will be a baseline once the queue has run.
pub fn expects_counts(state: &ProtocolState, writes: &WriteSet) -> bool {
    !state.failed() && (writes.counters.requested || writes.counters.known())
}

/// Whether a statement relies on the counters although there is no baseline. That is an internal error.
pub fn unaccounted(state: &ProtocolState, writes: &WriteSet) -> bool {
    writes.counters.relied_on() && !writes.counters.requested && !writes.counters.known() && !state.failed()
}

/// Runs the queue and compares the counters with the captured rows.
pub async fn check_counters(conn: &mut Connection, txn: &mut Transaction) -> Result<(), End> {
    if unaccounted(&conn.state, &txn.writes) {
        let failure = ClientError::internal("the row counters have no baseline for this write");
        return txn.refuse(conn, &failure).await;
    }
    if expects_counts(&conn.state, &txn.writes) {
        queue_counters(conn, &mut txn.writes, InternalQuery::Counts);
    }
    txn.send(conn).await
}

/// Like [`check_counters`], before a transaction control statement. Its Parse and Bind stay queued
/// if there is nothing to compare.
pub async fn check_before(conn: &mut Connection, txn: &mut Transaction) -> Result<(), End> {
    if !expects_counts(&conn.state, &txn.writes)
        && !unaccounted(&conn.state, &txn.writes)
        && conn.pipeline.only_prepares()
    {
        return Ok(());
    }
    check_counters(conn, txn).await
}

/// Deferred triggers fire at COMMIT, and must be counted even if the baseline was dropped.
pub async fn count_what_is_deferred(conn: &mut Connection, txn: &mut Transaction) {
    let fires = |branch: &Branch| {
        !branch.postgres.uncaptured.is_empty()
            || !branch.postgres.unexplained.is_empty()
            || branch.tables.iter().any(|entry| !entry.postgres.self_contained)
    };
    let missing = txn.writes.counters.are_missing() && txn.writes.branch.as_ref().is_some_and(fires);
    if missing && (!txn.checks_local_writes(&conn.settings) || may_defer(&conn.resource).await) {
        begin_counting(conn, &mut txn.writes);
    }
}

/// Runs SAVEPOINT or RELEASE. Earlier changes must be counted now, to separate them from later ones.
pub async fn run_savepoint(conn: &mut Connection, txn: &mut Transaction, frame: &[u8]) -> Result<(), End> {
    if txn.checks_local_writes(&conn.settings) && expects_counts(&conn.state, &txn.writes) {
        // Local writes are never refused, so the counts can be read after the statement.
        queue_counters(conn, &mut txn.writes, InternalQuery::Counts);
        conn.pipeline.pass(frame, Expected::Execute);
        return txn.send_last(conn).await;
    }
    check_before(conn, txn).await?;
    if !conn.state.skipping {
        conn.pipeline.pass(frame, Expected::Execute);
    }
    Ok(())
}

/// Fires deferred triggers and constraints before the last count. Their writes belong to the branch, and
/// their errors come before Register.
pub fn fire_deferred(conn: &mut Connection) {
    let name = conn.server.own_name();
    queue_internal(&mut conn.pipeline, &name, "SET CONSTRAINTS ALL IMMEDIATE", ReplyAction::Commits);
}

/// Stores the lock wait from a counter query's result.
pub fn note_lock_wait(settings: &mut SessionSettings, rows: &[Vec<Option<Vec<u8>>>]) -> Result<(), String> {
    if !rows.is_empty() {
        settings.lock_wait = lock_wait::read("atone.lock_wait", Counters::lock_wait(rows))?;
    }
    Ok(())
}

pub async fn uncountable(conn: &mut Connection, txn: &mut Transaction) -> Result<(), End> {
    if txn.checks_local_writes(&conn.settings) {
        // Local writes are never refused. Only the returned rows are checked.
        txn.writes.counters.begin(Counts::new());
        return Ok(());
    }
    let what = Unsupported::new(UNCOUNTED);
    conn.reply.error(&ClientError::unsupported(&what));
    txn.fail_locally(conn).await
}

/// Handles each table with uncaptured changes. `rows` is the raw result behind `counts`.
pub async fn compare_counts(
    conn: &mut Connection,
    txn: &mut Transaction,
    counts: Counts,
    rows: &[Vec<Option<Vec<u8>>>],
    last_complete: Option<usize>,
) -> Result<(), End> {
    let mut found = txn.writes.counters.check(counts, Counters::has_written(rows));
    found.retain(|table| table.oid >= FIRST_USER_OID || !txn.writes.counters.ignores_catalogs);
    for uncaptured in found {
        if let Err(failure) = note_uncaptured(conn, txn, &uncaptured).await {
            conn.reply.bytes.truncate(last_complete.unwrap_or(conn.reply.bytes.len()));
            conn.state.refused = true;
            conn.reply.error(&failure);
            return txn.fail_locally(conn).await;
        }
    }
    Ok(())
}

/// Marks a table with uncaptured changes, which is searched at commit.
pub async fn note_uncaptured(
    conn: &Connection,
    txn: &mut Transaction,
    uncaptured: &UncapturedChange,
) -> Result<(), ClientError> {
    if txn.checks_local_writes(&conn.settings) {
        return record_uncaptured(conn, &mut txn.writes, uncaptured).await;
    }
    let refused = |why: &str| ClientError::uncaptured(&uncaptured.table, why);
    if uncaptured.counted < uncaptured.captured {
        let why = format!(
            "{} rows were captured but only {} were counted",
            uncaptured.captured, uncaptured.counted
        );
        return Err(refused(&why));
    }
    let resource = conn.resource.clone();
    let Some(backend) = resource.backend.postgres() else { return Ok(()) };
    let entry = backend.entry(uncaptured.oid).await.map_err(|e| ClientError::backend(&e))?;
    let entry = entry.ok_or_else(|| refused(NOT_KEPT))?;
    if resource.rules.excludes(&entry.name) {
        return Ok(());
    }
    if leaves_to_xa(
        &conn.resource,
        &mut txn.writes,
        &entry,
        usize::try_from(uncaptured.counted).unwrap_or(usize::MAX),
    ) {
        return Ok(());
    }
    entry.restorable().map_err(|why| refused(&why))?;
    let branch = txn.writes.open_branch();
    branch.postgres.referred.extend(entry.parents.iter().cloned());
    branch.postgres.written.insert(uncaptured.oid, entry.name.clone());
    *branch.postgres.unexplained.entry(entry.name.clone()).or_default() +=
        uncaptured.counted - uncaptured.captured;
    branch.postgres.counted += usize::try_from(uncaptured.counted).unwrap_or(usize::MAX);
    check_row_limit(&conn.resource, &txn.writes, 0)
}

/// Creates or drops a temporary function. Its catalog rows end with the session, and need no undo.
pub async fn define_temporary(conn: &mut Connection, txn: &mut Transaction, frame: &[u8]) -> Result<(), End> {
    rely_on_counts(conn, txn, false);
    check_counters(conn, txn).await?;
    if conn.state.skipping {
        return Ok(());
    }
    conn.pipeline.pass(frame, Expected::Execute);
    txn.writes.counters.ignores_catalogs = true;
    let checked = check_counters(conn, txn).await;
    txn.writes.counters.ignores_catalogs = false;
    checked
}

/// Runs a statement whose writes only the counters can reveal. `frame` is its Execute message.
pub async fn run_counted(
    conn: &mut Connection,
    txn: &mut Transaction,
    how: &Counted,
    frame: &[u8],
) -> Result<(), End> {
    if conn.state.skipping {
        // A preceding query failed, so the server skips everything up to the Sync.
        return Ok(());
    }
    let may_commit = *how == Counted::Procedure && !conn.state.block && !conn.state.text_block;
    if may_commit && conn.settings.requires_xid && !txn.binding.is_bound() {
        // Its writes would be counted only after it has committed them.
        return txn.refuse(conn, &ClientError::xid_required(None)).await;
    }
    let refused = match how {
        _ if txn.checks_local_writes(&conn.settings) => None,
        Counted::Plain | Counted::Copy => None,
        Counted::Execute(name) if conn.statements.locks(name) => {
            Some("EXECUTE of a read that locks rows (FOR UPDATE, FOR SHARE)".to_owned())
        }
        Counted::Procedure if conn.state.block || conn.state.text_block => None,
        // In a block the server refuses a procedure's own COMMIT.
        Counted::Procedure if conn.resource.backend.mode().may_prepare() => {
            conn.queue_block_control("BEGIN", ReplyAction::Drop);
            conn.state.text_block = true;
            None
        }
        Counted::Procedure => {
            Some("CALL or DO, which could commit by itself, outside BEGIN … COMMIT".to_owned())
        }
        // SQL's EXECUTE can also run a statement prepared by the protocol, which may be of any kind.
        Counted::Execute(name) => match conn.statements.statement(name.as_bytes()) {
            None if conn.statements.incomplete => {
                Some("EXECUTE of a statement that may have been prepared too long ago".to_owned())
            }
            None => None,
            Some(prepared) => match prepared.class() {
                Class::Read | Class::Write(_) | Class::Counted(Counted::Plain) => None,
                _ => Some("EXECUTE of a statement other than a read or a plain write".to_owned()),
            },
        },
    };
    if let Some(what) = refused {
        return txn.refuse(conn, &ClientError::unsupported(&Unsupported::new(what))).await;
    }
    if *how == Counted::Copy {
        // Finish everything earlier before the client is asked for rows.
        txn.send(conn).await?;
        if conn.state.skipping {
            return Ok(());
        }
    }
    let reads = matches!(how, Counted::Execute(name) if conn.statements.reads(name));
    if !(reads && txn.checks_local_writes(&conn.settings)) {
        rely_on_counts(conn, txn, *how == Counted::Procedure);
    }
    conn.pipeline.pass(frame, Expected::Execute);
    if *how == Counted::Copy {
        // The client sends its rows next.
        txn.send(conn).await?;
    }
    Ok(())
}

/// Queues one of the proxy's own queries.
pub fn queue_query(conn: &mut Connection, writes: &mut WriteSet, query: InternalQuery, action: ReplyAction) {
    conn.statements.names_in_use = true;
    writes.counters.queue(&mut conn.pipeline, query, Vec::new(), action);
}

//! Plain reads under `atone.isolation = 'read_committed'`.
//!
//! The rows are buffered until the coordinator confirms that none of their writers is undecided. The read
//! is repeated if one was undone meanwhile.
//!
//! A session that never has the setting has no overhead. Otherwise its value is queried before each read,
//! since SET LOCAL, a rollback or RESET may change it.
//!
//! Local locking reads whose rows cannot be identified (subqueries, views, cursors, EXECUTE, COPY) are
//! buffered in the same way under any setting, until the current lock holders of their tables are decided.

use super::{
    fenced::Fences,
    locking_reads::{await_holders, lock_check, lock_error, locks_opaquely},
    read_kind::{begins_block, cursor_of, gives_rows, is_fetch, names_setting, reads_more, repeats, set},
    tables_read::Touched,
};
use crate::{
    isolation::{
        lock_check::{CheckError, ReadCheck},
        lock_wait, read_committed,
        read_committed::MAX_READS,
        read_set::{ReadSet, Writers},
    },
    postgres::{
        Connection, End, IDLE, Transaction,
        capture::{
            counters::InternalQuery, counting::queue_query, results::process_results, write_set::WriteSet,
        },
        connection::Admission,
        execute::run_unchanged,
        joining::carried_by_message,
        prepared::Prepared,
        query::{QUERY, runs_first},
        reply_action::{Expected, ReplyAction},
        reserve::{
            fail,
            images::InSession,
            side_query::{Place, Stop},
        },
        run_result::Held,
        scan::{declares, inserts_undo_row},
        state::ProtocolState,
    },
    txn::{Binding, ClientError},
    wire::{
        postgres::{Bind, build, message::Message, startup::Startup},
        text::{fields, mentions_atone},
    },
};
use atone_protocol::UndoMark;
use atone_undo_log::postgres::Class;
use std::{sync::Arc, time::Duration};

/// Returns the isolation settings.
pub const READING: &str = "SELECT pg_catalog.current_setting('atone.isolation', true), \
    pg_catalog.current_setting('atone.lock_wait', true), pg_catalog.current_setting('transaction_isolation')";

/// Like [`READING`], but its first column always makes the pipeline buffer the reply.
pub const LOCKING: &str = "SELECT 'read_committed', \
    pg_catalog.current_setting('atone.lock_wait', true), pg_catalog.current_setting('transaction_isolation'), \
    pg_catalog.current_setting('atone.isolation', true)";

pub const SETTING: &str = "atone.isolation";

/// A session's state for checked reads.
#[derive(Debug)]
pub struct Reads {
    /// The session has mentioned the setting.
    pub enabled: bool,
    /// The undo mark from before the transaction began, if it is known.
    since: Option<UndoMark>,
    /// The previous message ended a pipeline.
    pub ended: bool,
}

impl Reads {
    /// The state of a new session. `given`: the server's configuration sets the isolation.
    pub fn new(startup: &Startup, given: bool) -> Self {
        let names = |text: &str| text.to_ascii_lowercase().contains(SETTING);
        let enabled = given || startup.parameters.iter().any(|(name, value)| names(name) || names(value));
        Self { enabled, since: None, ended: true }
    }

    /// The undo mark from before a statement's snapshot, given the one from before the statement.
    pub fn mark_of_snapshot(
        &self,
        since: Option<UndoMark>,
        snapshot_per_statement: bool,
    ) -> Option<UndoMark> {
        if snapshot_per_statement { since } else { older(since, self.since) }
    }
}

/// A read to check.
struct Reading<'r> {
    /// `None`: a portal that only the server knows, such as an SQL cursor.
    prepared: Option<&'r Arc<Prepared>>,
    /// Its Execute message.
    frame: &'r [u8],
    /// The undo mark from before its snapshot.
    since: Option<UndoMark>,
    /// Its parameters.
    bind: Option<&'r Bind>,
    /// The Bind that repeats it.
    again: Option<&'r Bind>,
    /// It came in a simple Query.
    simple: bool,
    /// It fetches from a cursor, whose snapshot is older.
    cursor: bool,
    /// It may lock rows that cannot be identified.
    locks: bool,
}

impl Reading<'_> {
    fn query(&self) -> InternalQuery {
        if self.locks { InternalQuery::Locking } else { InternalQuery::Reading }
    }

    /// Whether it has NOWAIT.
    fn nowait(&self) -> bool {
        self.prepared.is_some_and(|prepared| prepared.text.to_ascii_uppercase().contains("NOWAIT"))
    }
}

/// The results of the proxy's queries around a read.
struct ReadContext {
    /// The session uses `read_committed`.
    committed: bool,
    wait: Option<String>,
    /// The transaction's isolation level is READ COMMITTED.
    snapshot_per_statement: bool,
    touched: Touched,
}

impl ReadContext {
    /// `None`: unexpected results. `Err`: the setting is invalid.
    fn read(held: &Held) -> Option<Result<Self, String>> {
        let [before, after] = held.query_results.as_slice() else { return None };
        let before = before.first()?;
        let text =
            |at: usize| before.get(at)?.as_deref().map(|text| String::from_utf8_lossy(text).into_owned());
        // In [`LOCKING`] the real setting is the last column.
        let setting = if before.len() > 3 { 3 } else { 0 };
        let committed = match read_committed::read(SETTING, text(setting).as_deref()) {
            Ok(committed) => committed,
            Err(why) => return Some(Err(why)),
        };
        let snapshot_per_statement = has_snapshot_per_statement(&text(2)?);
        Some(Ok(Self { committed, wait: text(1), snapshot_per_statement, touched: Touched::read(after)? }))
    }
}

/// Whether each statement takes its own snapshot at this isolation level.
pub fn has_snapshot_per_statement(level: &str) -> bool {
    matches!(level, "read committed" | "read uncommitted")
}

/// The error for a read that `read_committed` cannot check.
pub fn uncheckable(construct: &str) -> ClientError {
    ClientError::uncheckable(SETTING, construct)
}

/// The older of two marks. Marks from different coordinator runs cannot be compared.
fn older(one: Option<UndoMark>, other: Option<UndoMark>) -> Option<UndoMark> {
    let (one, other) = (one?, other?);
    (one.run == other.run).then_some(if one.count < other.count { one } else { other })
}

/// Follows the `atone` settings, and remembers the undo mark before a transaction begins.
pub async fn inspect_settings(
    conn: &mut Connection,
    txn: &Transaction,
    reads: &mut Reads,
    message: &Message,
) -> Result<Admission, End> {
    let (tag, body) = (message.tag, message.body());
    if matches!(tag, b'Q' | b'P') && mentions_atone(body) && carried_by_message(conn, tag, body).names_atone {
        reads.enabled |= names_setting(body);
        let text = fields(body).nth(usize::from(tag == b'P')).unwrap_or_default();
        // Where writes are captured, the counters reveal one to the undo table.
        let outcome = match !txn.captures(&conn.settings) && inserts_undo_row(text) {
            true => Some(Err(ClientError::undo_table())),
            false => set(text).map(|set| set.map_err(|why| ClientError::invalid_value(&why))),
        };
        match outcome.filter(|_| !conn.state.failed()) {
            Some(Err(failure)) => return Ok(Admission::Refuse(failure)),
            Some(Ok(wait)) => conn.settings.lock_wait = wait,
            None => {}
        }
    }
    reads.enabled |= tag == b'B' && names_setting(body);
    let begins = std::mem::replace(&mut reads.ended, matches!(tag, b'S' | b'Q' | b'F'));
    let between =
        conn.state.status == IDLE && !conn.state.block && !conn.state.unsynced && conn.pipeline.is_empty();
    if reads.enabled && begins && between {
        let resource = conn.resource.clone();
        let text = fields(body).nth(usize::from(tag == b'P')).unwrap_or_default();
        let begins = matches!(tag, b'Q' | b'P') && begins_block(text);
        resource.refresh_mark(begins).await;
        reads.since = resource.marks.known();
    }
    Ok(Admission::Run)
}

/// Whether this is a read that `read_committed` would check.
pub fn is_checked(state: &ProtocolState, binding: &Binding, reads: &Reads, prepared: &Prepared) -> bool {
    reads.enabled
        && !state.failed()
        && gives_rows(prepared)
        && !(binding.is_bound() && matches!(prepared.class(), Class::Unsupported(_)))
}

/// Whether a local locking read can be checked by its locked rows alone. Under `read_committed` it must
/// return no others.
pub async fn only_locks(
    conn: &mut Connection,
    txn: &mut Transaction,
    reads: &Reads,
    prepared: &Prepared,
) -> Result<bool, End> {
    let more = is_checked(&conn.state, &txn.binding, reads, prepared) && reads_more(prepared);
    Ok(txn.captures(&conn.settings) && !(more && wants_committed(conn, txn, reads).await?))
}

/// Queries whether the session uses `read_committed`.
pub async fn wants_committed(
    conn: &mut Connection,
    txn: &mut Transaction,
    reads: &Reads,
) -> Result<bool, End> {
    if !reads.enabled || conn.state.failed() || conn.state.skipping {
        return Ok(false);
    }
    txn.send(conn).await?;
    if conn.state.skipping {
        return Ok(false);
    }
    queue_query(conn, &mut txn.writes, InternalQuery::Reading, ReplyAction::Gate);
    let mut ran = txn.run_pipeline(conn).await?;
    let held = std::mem::take(&mut ran.held);
    process_results(conn, txn, ran).await?;
    Ok(!held.passed)
}

/// Executes a read's portal with a check.
pub async fn checked_portal(
    conn: &mut Connection,
    txn: &mut Transaction,
    fences: &Fences,
    reads: &Reads,
    prepared: &Arc<Prepared>,
    bind: &Bind,
    frame: &[u8],
) -> Result<(), End> {
    let now = conn.statements.statement(&bind.statement);
    let same = now.is_some_and(|now| Arc::ptr_eq(&now, prepared));
    let Some(portal) = conn.statements.portal(&bind.portal) else { return Ok(()) };
    let (since, begun) = (portal.since, std::mem::replace(&mut portal.begun, true));
    let again = (same && !begun).then_some(bind);
    let (cursor, locks) = (is_fetch(prepared), locks_opaquely(conn, txn, fences, prepared));
    let prepared = Some(prepared);
    run_checked_read(
        conn,
        txn,
        reads,
        Reading { prepared, frame, since, bind: Some(bind), again, simple: false, cursor, locks },
    )
    .await
}

/// Executes a portal that only the server knows, such as an SQL cursor.
pub async fn checked_cursor(
    conn: &mut Connection,
    txn: &mut Transaction,
    reads: &Reads,
    frame: &[u8],
) -> Result<(), End> {
    let locks = conn.statements.cursor_locks && txn.checks_local_writes(&conn.settings);
    let reading = Reading {
        prepared: None,
        frame,
        since: None,
        bind: None,
        again: None,
        simple: false,
        cursor: true,
        locks,
    };
    run_checked_read(conn, txn, reads, reading).await
}

/// Records DECLARE … BINARY, which decides the format of a FETCH in a simple Query.
pub fn note_cursor(conn: &mut Connection, prepared: &Prepared) {
    if declares(&prepared.text)
        && let Some((name, true)) = cursor_of(prepared)
    {
        conn.statements.binary_cursors.insert(name);
    }
}

/// Runs a read from a simple Query with a check.
pub async fn checked_simple(
    conn: &mut Connection,
    txn: &mut Transaction,
    fences: &Fences,
    reads: &Reads,
    prepared: &Arc<Prepared>,
    none: &Bind,
) -> Result<(), End> {
    let since = conn.resource.marks.known();
    let binary = is_fetch(prepared)
        && cursor_of(prepared).is_some_and(|(name, _)| conn.statements.binary_cursors.contains(&name));
    let none = &Bind { results: if binary { vec![1] } else { Vec::new() }, ..none.clone() };
    conn.pipeline.close(b'S', QUERY);
    conn.pipeline.parse(QUERY, prepared.sent(), &[], ReplyAction::DropExceptDiagnostics);
    conn.pipeline.bind(none, ReplyAction::DropExceptDiagnostics);
    conn.pipeline
        .describe("", if runs_first(prepared) { ReplyAction::Withhold } else { ReplyAction::DropNoData });
    let mut frame = Vec::new();
    build::execute(&mut frame, "", 0);
    let (cursor, locks) = (is_fetch(prepared), locks_opaquely(conn, txn, fences, prepared));
    let (prepared, frame, again) = (Some(prepared), frame.as_slice(), Some(none));
    run_checked_read(
        conn,
        txn,
        reads,
        Reading { prepared, frame, since, bind: again, again, simple: true, cursor, locks },
    )
    .await
}

async fn run_checked_read(
    conn: &mut Connection,
    txn: &mut Transaction,
    reads: &Reads,
    reading: Reading<'_>,
) -> Result<(), End> {
    if conn.state.skipping {
        return Ok(());
    }
    queue_query(conn, &mut txn.writes, reading.query(), ReplyAction::Gate);
    match reading.prepared {
        Some(prepared) if txn.captures(&conn.settings) => {
            Box::pin(run_unchanged(conn, txn, prepared, reading.frame)).await?
        }
        Some(_) | None => conn.pipeline.pass(reading.frame, Expected::Execute),
    }
    if conn.state.skipping || !conn.pipeline.hold_last() {
        return Ok(());
    }
    let mut since = reading.since;
    for round in 1.. {
        let Some(held) = run_held(conn, txn).await? else { return Ok(()) };
        let undone = match Box::pin(examine(conn, txn, reads, &reading, &held, since)).await {
            Ok(None) => {
                let at = conn.reply.bytes.len();
                conn.reply.complete = held.complete.map(|complete| at + complete).or(conn.reply.complete);
                conn.reply.bytes.extend(held.frames);
                return Ok(());
            }
            Ok(Some(undone)) => undone,
            Err(Stop::Error(response)) => return fail(conn, txn, response).await,
            Err(Stop::End(end)) => return Err(end),
        };
        let Some(bind) = reading.again.filter(|_| round < MAX_READS && undone.repeats) else {
            return txn.refuse(conn, &ClientError::undone(SETTING, undone.repeats)).await;
        };
        since = Some(undone.mark);
        if let (false, Some(portal)) = (reading.simple, conn.statements.portal(&bind.portal)) {
            portal.since = since;
        }
        queue_reread(conn, &mut txn.writes, &reading, bind);
    }
    Ok(())
}

/// Queues the same read again, in the same transaction.
fn queue_reread(conn: &mut Connection, writes: &mut WriteSet, reading: &Reading<'_>, bind: &Bind) {
    if !bind.portal.is_empty() {
        conn.pipeline.close(b'P', &String::from_utf8_lossy(&bind.portal));
    }
    conn.pipeline.bind(bind, ReplyAction::DropUnlessError);
    if reading.simple && reading.prepared.is_some_and(|p| runs_first(p)) {
        conn.pipeline.describe("", ReplyAction::Withhold);
    }
    queue_query(conn, writes, reading.query(), ReplyAction::Gate);
    conn.pipeline.pass_with(reading.frame, Expected::Execute, ReplyAction::Hold);
}

/// Runs the queue. `None`: nothing was buffered, because of an error or because no check is wanted.
async fn run_held(conn: &mut Connection, txn: &mut Transaction) -> Result<Option<Held>, End> {
    queue_query(conn, &mut txn.writes, InternalQuery::Touched, ReplyAction::KeepWithHeld);
    let mut ran = txn.run_pipeline(conn).await?;
    let held = std::mem::take(&mut ran.held);
    process_results(conn, txn, ran).await?;
    Ok((!conn.state.skipping && !held.passed).then_some(held))
}

/// Checks a buffered read. `Ok(None)`: it may be sent. `Ok(Some)`: its rows may have been undone.
async fn examine(
    conn: &mut Connection,
    txn: &mut Transaction,
    reads: &Reads,
    reading: &Reading<'_>,
    held: &Held,
    since: Option<UndoMark>,
) -> Result<Option<Undone>, Stop> {
    let context = ReadContext::read(held)
        .ok_or_else(|| ClientError::internal("an internal query of the proxy returned no result"))?;
    let ReadContext { committed, wait, snapshot_per_statement, touched } =
        context.map_err(|why| ClientError::invalid_value(&why))?;
    conn.settings.fit.as_ref().map_err(|why| uncheckable(why))?;
    conn.settings.lock_wait =
        lock_wait::read("atone.lock_wait", wait.as_deref()).map_err(ClientError::misuse)?;
    if held.overflow {
        return Err(ClientError::result_too_large(committed.then_some(SETTING)).into());
    }
    if !committed {
        let wait = if reading.nowait() { Duration::ZERO } else { conn.lock_wait() };
        let checked = await_holders(conn, &txn.binding, touched.locked, wait).await;
        if let Err(CheckError::Call(error)) = &checked {
            txn.binding.retry.note_call(error);
        }
        return checked.map(|()| None).map_err(|error| lock_error(&txn.binding, &error).into());
    }
    if let Some(what) = &touched.unclear {
        return Err(uncheckable(what).into());
    }
    if reading.cursor && touched.has_holdable_cursor {
        return Err(uncheckable("a cursor while a cursor WITH HOLD exists").into());
    }
    let statement = reading.prepared.map(Arc::as_ref).zip(reading.bind).filter(|_| !reading.cursor);
    let rows = touched.read_set(conn, statement.map(|(statement, _)| statement)).await;
    if rows.reach().is_nothing() && !reading.cursor {
        return Ok(None);
    }
    let since = match reading.cursor {
        true => reads.since.filter(|_| conn.state.block),
        false => reads.mark_of_snapshot(since, snapshot_per_statement),
    };
    let check = RowsRead {
        rows: &rows,
        statement,
        place: Place::after_statement(conn),
        since,
        holds_rows: touched.has_written,
    };
    let fresh = snapshot_per_statement && !touched.has_written && !reading.cursor;
    let repeats = fresh && reading.prepared.is_some_and(|p| repeats(p));
    Ok(check.await_writers(conn, txn).await?.map(|mark| Undone { mark, repeats }))
}

/// The check of the rows that a statement reads.
pub struct RowsRead<'a> {
    pub rows: &'a ReadSet,
    /// The statement, if its conditions may be evaluated.
    pub statement: Option<(&'a Prepared, &'a Bind)>,
    pub place: Place,
    /// The undo mark from before its snapshot.
    pub since: Option<UndoMark>,
    /// The session holds row locks, so it must not wait for an undo.
    pub holds_rows: bool,
}

impl RowsRead<'_> {
    /// Waits until their writers are decided. `Some`: one was undone, and the next read needs this mark.
    pub async fn await_writers(
        &self,
        conn: &mut Connection,
        txn: &mut Transaction,
    ) -> Result<Option<UndoMark>, Stop> {
        let Self { rows, statement, place, since, holds_rows } = *self;
        let (resource, xid, wait) = (conn.resource.clone(), txn.binding.xid(), conn.lock_wait());
        let writers = match statement {
            Some((statement, bind)) => {
                rows.writers(
                    &resource.undecided,
                    (xid, since),
                    &mut InSession { conn, txn, statement, bind, place },
                )
                .await?
            }
            None => Writers::ANY,
        };
        match lock_check(conn, &txn.binding)
            .read(ReadCheck { reach: rows.reach(), since, holds_rows, writers }, wait)
            .await
        {
            Ok(undone) => Ok(undone),
            Err(CheckError::Call(error) | CheckError::Unskippable(error)) => {
                txn.binding.retry.note_call(&error);
                Err(ClientError::read(SETTING, xid, &error).into())
            }
            Err(CheckError::ClientGone) => Err(End::Done.into()),
        }
    }
}

/// A read whose rows may have been undone.
struct Undone {
    mark: UndoMark,
    /// It may be repeated in the same transaction.
    repeats: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_older_mark_counts_and_runs_are_not_compared() {
        let mark = |run, count| Some(UndoMark { run, count });
        assert_eq!(older(mark(1, 2), mark(1, 3)), mark(1, 2));
        assert_eq!(older(mark(1, 2), mark(2, 1)), None);
        assert_eq!(older(None, mark(1, 1)), None);
    }
}

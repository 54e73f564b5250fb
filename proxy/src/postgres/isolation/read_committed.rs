//! Plain reads under `atone.isolation = 'read_committed'`.
//!
//! The rows are buffered until the coordinator confirms that no writer of their tables is undecided. The read
//! is repeated if one was undone meanwhile. The tables come from the session's table locks after the read, so
//! views, functions, partitions and cursors are covered.
//!
//! A session that never has the setting has no overhead. Otherwise its value is queried before each read,
//! since SET LOCAL, a rollback or RESET may change it.
//!
//! Local locking reads whose rows cannot be identified (subqueries, views, cursors, EXECUTE, COPY) are
//! buffered in the same way under any setting, until the current lock holders of their tables are decided.

use super::read_kind::{
    begins_block, cursor_of, gives_rows, is_fetch, names_setting, reads_more, repeats, set,
};
use crate::{
    backend::Reach,
    isolation::{
        lock_check::{CheckError, ReadCheck},
        lock_wait,
        read_committed::{self, MAX_READS},
    },
    postgres::{
        End, IDLE, Session,
        capture::counters::InternalQuery,
        held_reply::Held,
        pipeline::{Expected, ReplyAction},
        prepared::Prepared,
        query::{QUERY, runs_first},
        scan::{declares, inserts_undo_row},
    },
    txn::ClientError,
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

/// Returns whether the transaction has an id, whether a cursor WITH HOLD exists, and each accessed table with
/// its lock name and whether rows were locked.
pub const TOUCHED: &str = "SELECT CASE WHEN pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL THEN 'w' END, \
    CASE WHEN EXISTS (SELECT FROM pg_catalog.pg_cursors WHERE is_holdable) THEN 'h' END, t.kind, t.name, t.locks FROM (VALUES (1)) one \
    LEFT JOIN (SELECT c.relkind::pg_catalog.text AS kind, (n.nspname || '.' || r.relname)::pg_catalog.text AS name, \
    CASE WHEN pg_catalog.bool_or(l.mode = 'RowShareLock') THEN 'l' END AS locks \
    FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_class c ON c.oid = l.relation \
    JOIN pg_catalog.pg_class r ON r.oid = coalesce(pg_catalog.pg_partition_root(c.oid), c.oid) \
    JOIN pg_catalog.pg_namespace n ON n.oid = r.relnamespace WHERE l.locktype = 'relation' \
    AND l.pid = pg_catalog.pg_backend_pid() AND l.granted AND l.relation >= 16384 \
    AND c.relkind IN ('r', 'p', 'f', 'm') AND c.relpersistence <> 't' GROUP BY 1, 2) t ON true";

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
}

/// A read to check.
struct Reading<'r> {
    /// `None`: a portal that only the server knows, such as an SQL cursor.
    prepared: Option<&'r Arc<Prepared>>,
    /// Its Execute message.
    frame: &'r [u8],
    /// The undo mark from before its snapshot.
    since: Option<UndoMark>,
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
    written: bool,
    holdable: bool,
    tables: Vec<String>,
    /// The tables in which rows were locked.
    locked: Vec<String>,
    /// A table that cannot be checked, with the reason.
    unclear: Option<String>,
}

impl ReadContext {
    /// `None`: unexpected results. `Err`: the setting is invalid.
    fn read(held: &Held) -> Option<Result<Self, String>> {
        let [before, behind] = held.told.as_slice() else { return None };
        let text = |row: &[Option<Vec<u8>>], at: usize| {
            row.get(at)?.as_deref().map(|text| String::from_utf8_lossy(text).into_owned())
        };
        let before = before.first()?;
        // In [`LOCKING`] the real setting is the last column.
        let setting = if before.len() > 3 { 3 } else { 0 };
        let committed = match read_committed::read(SETTING, text(before, setting).as_deref()) {
            Ok(committed) => committed,
            Err(why) => return Some(Err(why)),
        };
        let first = behind.first()?;
        let mut told = Self {
            committed,
            wait: text(before, 1),
            snapshot_per_statement: matches!(
                text(before, 2)?.as_str(),
                "read committed" | "read uncommitted"
            ),
            written: first.first()?.is_some(),
            holdable: first.get(1)?.is_some(),
            tables: Vec::new(),
            locked: Vec::new(),
            unclear: None,
        };
        for row in behind {
            let (Some(kind), Some(name)) = (text(row, 2), text(row, 3)) else { continue };
            told.locked.extend(text(row, 4).map(|_| name.clone()));
            match kind.as_str() {
                "f" => {
                    told.unclear = Some(format!("foreign table {name}, whose rows are on another server,"))
                }
                "m" => {
                    told.unclear =
                        Some(format!("materialized view {name}, whose rows may come from any earlier time,"))
                }
                _ => told.tables.push(name),
            }
        }
        Some(Ok(told))
    }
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

impl Session {
    /// Follows the `atone` settings, and remembers the undo mark before a transaction begins. Returns true if
    /// the message was refused.
    pub async fn inspect_settings(&mut self, message: &Message) -> Result<bool, End> {
        let (tag, body) = (message.tag, message.body());
        if matches!(tag, b'Q' | b'P') && mentions_atone(body) && self.carried(tag, body).names_atone {
            self.reads.enabled |= names_setting(body);
            let text = fields(body).nth(usize::from(tag == b'P')).unwrap_or_default();
            // Where writes are captured, the counters reveal one to the undo table.
            let outcome = match !self.captures() && inserts_undo_row(text) {
                true => Some(Err(ClientError::undo_table())),
                false => set(text).map(|set| set.map_err(|why| ClientError::invalid_value(&why))),
            };
            match outcome.filter(|_| !self.state.failed()) {
                Some(Err(failure)) => {
                    self.refuse(&failure).await?;
                    if tag == b'Q' {
                        self.on_sync().await?;
                    }
                    return Ok(true);
                }
                Some(Ok(wait)) => self.settings.lock_wait = wait,
                None => {}
            }
        }
        self.reads.enabled |= tag == b'B' && names_setting(body);
        let begins = std::mem::replace(&mut self.reads.ended, matches!(tag, b'S' | b'Q' | b'F'));
        let between = self.state.status == IDLE
            && !self.state.block
            && !self.state.unsynced
            && self.pipeline.is_empty();
        if self.reads.enabled && begins && between {
            let resource = self.resource.clone();
            let text = fields(body).nth(usize::from(tag == b'P')).unwrap_or_default();
            let begins = matches!(tag, b'Q' | b'P') && begins_block(text);
            resource.refresh_mark(begins).await;
            self.reads.since = resource.marks.known();
        }
        Ok(false)
    }

    /// Whether this is a read that `read_committed` would check.
    pub fn is_checked(&self, prepared: &Prepared) -> bool {
        self.reads.enabled
            && !self.state.failed()
            && gives_rows(prepared)
            && !(self.binding.is_bound() && matches!(prepared.class(), Class::Unsupported(_)))
    }

    /// Whether a local locking read can be checked by its locked rows alone. Under `read_committed` it must
    /// return no others.
    pub async fn only_locks(&mut self, prepared: &Prepared) -> Result<bool, End> {
        let more = self.is_checked(prepared) && reads_more(prepared);
        Ok(self.captures() && !(more && self.wants_committed().await?))
    }

    /// Queries whether the session uses `read_committed`.
    pub async fn wants_committed(&mut self) -> Result<bool, End> {
        if !self.reads.enabled || self.state.failed() || self.state.skipping {
            return Ok(false);
        }
        self.send().await?;
        if self.state.skipping {
            return Ok(false);
        }
        self.queue_query(InternalQuery::Reading, ReplyAction::Gate);
        let mut ran = self.run_pipeline().await?;
        let held = std::mem::take(&mut ran.held);
        self.process_results(ran).await?;
        Ok(!held.passed)
    }

    /// Queues one of the proxy's own queries.
    pub fn queue_query(&mut self, query: InternalQuery, action: ReplyAction) {
        self.statements.names_in_use = true;
        self.writes.counters.queue(&mut self.pipeline, query, Vec::new(), action);
    }

    /// Executes a read's portal with a check.
    pub async fn checked_portal(
        &mut self,
        name: &[u8],
        prepared: &Arc<Prepared>,
        bind: &Bind,
        frame: &[u8],
    ) -> Result<(), End> {
        let now = self.statements.statement(&bind.statement);
        let same = now.is_some_and(|now| Arc::ptr_eq(&now, prepared));
        let Some(portal) = self.statements.portal(name) else { return Ok(()) };
        let (since, begun) = (portal.since, std::mem::replace(&mut portal.begun, true));
        let again = (same && !begun).then_some(bind);
        let (cursor, locks) = (is_fetch(prepared), self.locks_opaquely(prepared));
        let prepared = Some(prepared);
        self.checked(Reading { prepared, frame, since, again, simple: false, cursor, locks }).await
    }

    /// Executes a portal that only the server knows, such as an SQL cursor.
    pub async fn checked_cursor(&mut self, frame: &[u8]) -> Result<(), End> {
        let locks = self.statements.cursor_locks && self.checks_local_writes();
        let reading =
            Reading { prepared: None, frame, since: None, again: None, simple: false, cursor: true, locks };
        self.checked(reading).await
    }

    /// Records DECLARE … BINARY, which decides the format of a FETCH in a simple Query.
    pub fn note_cursor(&mut self, prepared: &Prepared) {
        if declares(&prepared.text)
            && let Some((name, true)) = cursor_of(prepared)
        {
            self.statements.binary_cursors.insert(name);
        }
    }

    /// Runs a read from a simple Query with a check.
    pub async fn checked_simple(&mut self, prepared: &Arc<Prepared>, none: &Bind) -> Result<(), End> {
        let since = self.resource.marks.known();
        let binary = is_fetch(prepared)
            && cursor_of(prepared).is_some_and(|(name, _)| self.statements.binary_cursors.contains(&name));
        let none = &Bind { results: if binary { vec![1] } else { Vec::new() }, ..none.clone() };
        self.pipeline.close(b'S', QUERY);
        self.pipeline.parse(QUERY, prepared.sent(), &[], ReplyAction::DropUnlessSaid);
        self.pipeline.bind(none, ReplyAction::DropUnlessSaid);
        self.pipeline
            .describe("", if runs_first(prepared) { ReplyAction::Withhold } else { ReplyAction::DropNoData });
        let mut frame = Vec::new();
        build::execute(&mut frame, "", 0);
        let (cursor, locks) = (is_fetch(prepared), self.locks_opaquely(prepared));
        let (prepared, frame, again) = (Some(prepared), frame.as_slice(), Some(none));
        self.checked(Reading { prepared, frame, since, again, simple: true, cursor, locks }).await
    }

    async fn checked(&mut self, reading: Reading<'_>) -> Result<(), End> {
        if self.state.skipping {
            return Ok(());
        }
        self.queue_query(reading.query(), ReplyAction::Gate);
        match reading.prepared {
            Some(prepared) if self.captures() => Box::pin(self.statement(prepared, reading.frame)).await?,
            Some(_) | None => self.pipeline.pass(reading.frame, Expected::Execute),
        }
        if self.state.skipping || !self.pipeline.hold_last() {
            return Ok(());
        }
        let mut since = reading.since;
        for round in 1.. {
            let Some(held) = self.run_held().await? else { return Ok(()) };
            let undone = match self.examine(&reading, &held, since).await? {
                Ok(None) => {
                    let at = self.reply.bytes.len();
                    self.reply.complete = held.complete.map(|complete| at + complete).or(self.reply.complete);
                    self.reply.bytes.extend(held.frames);
                    return Ok(());
                }
                Ok(Some(undone)) => undone,
                Err(failure) => return self.refuse(&failure).await,
            };
            let Some(bind) = reading.again.filter(|_| round < MAX_READS && undone.repeats) else {
                return self.refuse(&ClientError::undone(SETTING, undone.repeats)).await;
            };
            since = Some(undone.mark);
            if let (false, Some(portal)) = (reading.simple, self.statements.portal(&bind.portal)) {
                portal.since = since;
            }
            self.queue_reread(&reading, bind);
        }
        Ok(())
    }

    /// Queues the same read again, in the same transaction.
    fn queue_reread(&mut self, reading: &Reading<'_>, bind: &Bind) {
        if !bind.portal.is_empty() {
            self.pipeline.close(b'P', &String::from_utf8_lossy(&bind.portal));
        }
        self.pipeline.bind(bind, ReplyAction::DropUnlessError);
        if reading.simple && reading.prepared.is_some_and(|p| runs_first(p)) {
            self.pipeline.describe("", ReplyAction::Withhold);
        }
        self.queue_query(reading.query(), ReplyAction::Gate);
        self.pipeline.give(reading.frame, Expected::Execute, ReplyAction::Hold);
    }

    /// Runs the queue. `None`: nothing was buffered, because of an error or because no check is wanted.
    async fn run_held(&mut self) -> Result<Option<Held>, End> {
        self.queue_query(InternalQuery::Touched, ReplyAction::Behind);
        let mut ran = self.run_pipeline().await?;
        let held = std::mem::take(&mut ran.held);
        self.process_results(ran).await?;
        Ok((!self.state.skipping && !held.passed).then_some(held))
    }

    /// Checks a buffered read. `Ok(None)`: it may be sent. `Ok(Some)`: its rows may have been undone.
    async fn examine(
        &mut self,
        reading: &Reading<'_>,
        held: &Held,
        since: Option<UndoMark>,
    ) -> Result<Result<Option<Undone>, ClientError>, End> {
        let told = match ReadContext::read(held) {
            None => {
                return Ok(Err(ClientError::internal("an internal query of the proxy returned no result")));
            }
            Some(Err(why)) => return Ok(Err(ClientError::invalid_value(&why))),
            Some(Ok(told)) => told,
        };
        if let Err(why) = &self.settings.fit {
            return Ok(Err(uncheckable(why)));
        }
        match lock_wait::read("atone.lock_wait", told.wait.as_deref()) {
            Ok(wait) => self.settings.lock_wait = wait,
            Err(what) => return Ok(Err(ClientError::misuse(what))),
        }
        if held.overflow {
            return Ok(Err(ClientError::result_too_large(told.committed.then_some(SETTING))));
        }
        if !told.committed {
            let wait = if reading.nowait() { Duration::ZERO } else { self.lock_wait() };
            let checked = self.await_holders(told.locked, wait).await;
            return Ok(checked.map(|()| None).map_err(|error| self.lock_error(&error)));
        }
        if let Some(what) = told.unclear {
            return Ok(Err(uncheckable(&what)));
        }
        if reading.cursor && told.holdable {
            return Ok(Err(uncheckable("a cursor while a cursor WITH HOLD exists")));
        }
        if told.tables.is_empty() && !reading.cursor {
            return Ok(Ok(None));
        }
        let since = match (reading.cursor, told.snapshot_per_statement) {
            (true, _) => self.reads.since.filter(|_| self.state.block),
            (false, true) => since,
            (false, false) => older(since, self.reads.since),
        };
        let (reach, wait) = (Reach::only(told.tables.into_iter().collect()), self.lock_wait());
        let checked =
            self.lock_check().read(ReadCheck { reach: &reach, since, holds_rows: told.written }, wait).await;
        let fresh = told.snapshot_per_statement && !told.written && !reading.cursor;
        let repeats = fresh && reading.prepared.is_some_and(|p| repeats(p));
        Ok(match checked {
            Ok(None) => Ok(None),
            Ok(Some(mark)) => Ok(Some(Undone { mark, repeats })),
            Err(CheckError::Call(error) | CheckError::Unskippable(error)) => {
                Err(ClientError::read(SETTING, self.binding.xid(), &error))
            }
            Err(CheckError::ClientGone) => return Err(End::Done),
        })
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

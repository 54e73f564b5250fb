//! Reserves the keys of a write or locking read, and waits for them before the statement takes a row lock.

mod keys;

use super::{
    Connection, End, QueryResult, Settings,
    capture::{counter_update::is_counter_update, plan::Planner},
    connection::DEADLOCK,
    global::GlobalState,
    isolation::{
        local_writes::{
            commit::abandon_writes,
            write_set::{WriteEntry, WriteSet},
        },
        lock_check,
        locking_reads::Read,
    },
    rows_read::renew_sources,
    service_reads::ImageReads,
    write::Writer,
};
use crate::{
    backend::Reach,
    isolation::{
        ddl_queue::keys_to_await,
        hidden_rows::Chosen,
        lock_check::LockRequest,
        lock_wait,
        locks::{Locks, lock_key},
        matching::{Evaluator, Restricted},
        reservations::{MAX_KEYS, Progress, Reservations},
        row_wait::{LockMode, RowWait, Wait, Waiter},
        unreserved::Unreserved,
    },
    txn::{Binding, Branch, Change, ClientError, ErrorKind},
    wire::mysql::params::{self, Param},
};
use atone_protocol::{LockKey, Refusal, Xid};
use atone_undo_log::{
    condition::Search,
    mysql::{
        analyze::{Source, Write, analyze_write},
        capture::{ExpectedRows, LockingRead, conditions, key_of_numbers},
        sql::identifier,
    },
    table::{Row, Table},
};
use bytes::Bytes;
use keys::{Expected, Given, Keyed};
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

const TIMEOUTS: &str =
    "SELECT CAST(@atone_lock_wait_ms AS BINARY), CAST(@@innodb_lock_wait_timeout * 1000 AS BINARY) LIMIT 1";

/// How the wait for a statement's rows has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reserved {
    AtOnce,
    /// Others may have woken with it, and may change rows so that they match.
    AfterWait,
    /// The client has its error.
    Refused,
}

/// Why a statement does not run.
enum Stop {
    Refused(Box<Refusal>),
    End(End),
}

impl From<End> for Stop {
    fn from(end: End) -> Self {
        Self::End(end)
    }
}

/// A statement that waits for its rows.
struct Waiting<'a> {
    conn: &'a mut Connection,
    expected: &'a Expected<'a>,
    given: &'a Given,
    xid: Option<Xid>,
    begun: Instant,
    has_waited: bool,
}

/// Under LOCK TABLES no undo could finish, and a client that tracks its transaction would see the proxy's queries.
fn may_reserve(conn: &Connection, writer: &Writer<'_>) -> bool {
    let is_tracked = conn.state.tracked && writer.xid().is_none();
    conn.reservations.are_possible() && !conn.state.tables_locked && !is_tracked
}

/// Waits for the rows of a write.
pub async fn reserve_write(
    conn: &mut Connection,
    writer: &mut Writer<'_>,
    text: &Bytes,
    params: &[Param],
) -> Result<Reserved, End> {
    if !may_reserve(conn, writer) || conn.state.read_only() {
        return Ok(Reserved::AtOnce);
    }
    let settings = match conn.predicted_settings() {
        Some(predicted) => predicted,
        None => conn.settings().await?,
    };
    let (text, mode, mysql) = (settings.in_utf8(text), settings.mode, conn.frontend.mysql.clone());
    let write = conn.frontend.analyses.get(&text, mode, || analyze_write(&text, mode).map(Arc::new));
    let (Ok(sql), Ok(write)) = (std::str::from_utf8(&text), write) else { return Ok(Reserved::AtOnce) };
    if params.len() != write.params.len() {
        return Ok(Reserved::AtOnce);
    }
    let (mut tables, mut references) = (Vec::new(), Vec::new());
    let sources = write.join.as_ref().map_or(vec![None], |join| join.sources.iter().map(Some).collect());
    for source in sources {
        if let Ok((entry, Ok(table))) =
            Planner::new(&mysql, &settings).keyed(source.map_or(&write.table, |source| &source.name)).await
            && source
                .zip(entry.table.as_ref().ok())
                .is_none_or(|(source, whole)| is_target(&write, source, whole))
        {
            tables.push((entry, table));
            references.push(source.map(|source| &sql[source.reference.clone()]));
        }
    }
    let literals = params::literals(params, &write.params, write.limit, &settings.charset);
    let qualified = tables.iter().map(|(_, table)| table).zip(references).collect();
    let rows = ExpectedRows::of_write(sql, mode, &write, &literals, qualified, MAX_KEYS);
    let is_counter_update = tables.first().is_some_and(|(entry, _)| {
        is_counter_update(&conn.resource.backend, entry, &write, (&text, mode), &literals)
    });
    let (tables, settings, statement) = (&tables, &settings, (sql, &literals[..]));
    reserve(conn, writer, Expected { rows, tables, settings, is_counter_update, is_nowait: false, statement })
        .await
}

/// Like [`reserve_write`], for the searches of the routines and triggers that a local statement runs. `reach` has their tables.
/// Returns what must be checked before the commit, or `None` if the client has its error.
pub async fn reserve_for_routines(
    conn: &mut Connection,
    writes: &mut WriteSet,
    (searches, settings): (&BTreeSet<Search>, &Settings),
    reach: &Reach,
) -> Result<Option<Vec<WriteEntry>>, End> {
    let writer = &mut Writer::Local(writes);
    let (Reach::Tables(tables), true) = (reach, may_reserve(conn, writer)) else {
        return Ok(Some(Vec::new()));
    };
    let (begun, mut chosen, mut images) =
        (Instant::now(), Chosen::default(), ImageReads::new(conn, settings));
    for (schema, name) in tables.written.iter().filter_map(|table| table.split_once('.')) {
        for search in searches.iter().filter(|search| search.uses(name)) {
            let Ok(Some(entry)) = conn.frontend.mysql.table(schema, name).await else { continue };
            let Ok(table) = &entry.table else { continue };
            let mut by = search.restriction(table, |sql| conditions(sql, settings.mode, &[]));
            if by.filter.is_some()
                && !images.admit(conn, settings, &Restricted { entry: entry.clone(), by: by.clone() }).await?
            {
                by.filter = None;
            }
            chosen.add(entry, |_| by);
        }
    }
    let (resource, mut unreserved) = (conn.resource.clone(), Unreserved::new(chosen, None));
    let Ok(locks) = unreserved.before(&resource.undecided, &mut images).await;
    if !locks.is_empty() {
        match wait(conn, None, (locks, &[]), (begun, |timeout| Wait::Hidden.limit(timeout)), &[]).await {
            Ok(_) => drop(unreserved.before(&resource.undecided, &mut images).await),
            Err(Stop::Refused(refusal)) => {
                return fail(conn, writer, ClientError::reservation(None, &refusal)).await.map(|()| None);
            }
            Err(Stop::End(end)) => return Err(end),
        }
    }
    Ok(Some(vec![WriteEntry::Searched(Box::new(unreserved), images)]))
}

/// Whether a multi-table write changes this table of its join.
fn is_target(write: &Write, source: &Source, table: &Table) -> bool {
    let is_named = |name: &String| name.eq_ignore_ascii_case(&source.alias);
    let mut assigned = write.assigned.iter().zip(&write.qualifiers);
    write.join.iter().flat_map(|join| &join.deleted).any(is_named)
        || assigned.any(|(column, qualifier)| {
            qualifier.as_ref().map_or_else(|| table.column(column).is_some(), is_named)
        })
}

/// Like [`reserve_write`], for a locking read.
pub async fn reserve_read(
    conn: &mut Connection,
    writer: &mut Writer<'_>,
    read: &Read<'_>,
    settings: &Settings,
) -> Result<Reserved, End> {
    let (Ok(sql), Ok(tables)) = (std::str::from_utf8(&read.sql), &read.tables) else {
        return Ok(Reserved::AtOnce);
    };
    if read.locking.skips || !may_reserve(conn, writer) {
        return Ok(Reserved::AtOnce);
    }
    let (is_nowait, statement) = (!read.locking.waits, (sql, &read.literals[..]));
    let read = LockingRead {
        sql,
        locking: &read.locking,
        params: &read.literals,
        tables: tables.iter().map(|(_, table)| table).collect(),
    };
    Box::pin(reserve(
        conn,
        writer,
        Expected {
            rows: ExpectedRows::of_read(read, settings.mode),
            tables,
            settings,
            is_counter_update: false,
            is_nowait,
            statement,
        },
    ))
    .await
}

async fn reserve(
    conn: &mut Connection,
    writer: &mut Writer<'_>,
    mut expected: Expected<'_>,
) -> Result<Reserved, End> {
    let is_excluded = expected.tables.iter().all(|(entry, _)| conn.resource.rules.excludes(&entry.name));
    expected.is_nowait |= expected.settings.lock_wait == Some(Duration::ZERO);
    if is_excluded || expected.is_nowait && expected.rows.complete || expected.settings.unreadable.is_some() {
        return Ok(Reserved::AtOnce);
    }
    let (begun, xid) = (Instant::now(), writer.xid());
    // InnoDB locks a new row's parents until the local commit. During a later wait, that would hold up their undo.
    let given = expected.given(conn, xid.is_some() && !conn.state.autocommits() && !expected.is_nowait).await;
    let mut waiting = Waiting { conn, expected: &expected, given: &given, xid, begun, has_waited: false };
    match waiting.run().await {
        Ok(()) if waiting.has_waited => Box::pin(renew_sources(conn, xid)).await.map(|_| Reserved::AfterWait),
        Ok(()) => Ok(Reserved::AtOnce),
        Err(Stop::Refused(refusal)) => {
            fail(conn, writer, ClientError::reservation(xid, &refusal)).await.map(|()| Reserved::Refused)
        }
        Err(Stop::End(end)) => Err(end),
    }
}

impl Waiting<'_> {
    async fn run(&mut self) -> Result<(), Stop> {
        let Expected { rows, tables, settings, statement: (sql, literals), .. } = self.expected;
        let (given, mode) =
            (self.given.locks.clone(), LockMode::of(rows.intent, self.expected.is_counter_update));
        if rows.complete {
            return self.reserve(mode.applied_to(given), Wait::Visible).await.map(drop);
        }
        let is_use_of = |path: &[String], table: &Table| {
            path.last().is_some_and(|name| name.eq_ignore_ascii_case(&table.name))
        };
        let conditions = match self.given.names_rows || rows.selected.is_some() {
            true => Chosen::default(),
            false => Chosen::new(
                conditions(sql, settings.mode, literals).as_ref(),
                tables.iter().map(|(entry, _)| entry),
                is_use_of,
            ),
        };
        let (resource, is_nowait) = (self.conn.resource.clone(), self.expected.is_nowait);
        Box::pin(
            RowWait { undecided: &resource.undecided, xid: self.xid, given, conditions, mode, is_nowait }
                .run(self),
        )
        .await
    }
}

impl Evaluator for Waiting<'_> {
    type Stop = Stop;

    async fn choose(&mut self, table: &Restricted, images: &[Row]) -> Result<Option<Vec<usize>>, Stop> {
        let mut reads = ImageReads::new(self.conn, self.expected.settings);
        if !reads.admit(self.conn, self.expected.settings, table).await? {
            return Ok(None);
        }
        let Ok(chosen) = reads.choose(table, images).await;
        Ok(chosen)
    }
}

impl Waiter for Waiting<'_> {
    fn reservations(&mut self) -> &mut Reservations {
        &mut self.conn.reservations
    }

    async fn read_keys(&mut self) -> Result<Locks, Stop> {
        Ok(self.expected.read(self.conn, self.given.names_rows).await?)
    }

    async fn check(&mut self, locks: Locks) -> Result<(), Stop> {
        match lock_check(self.conn, self.xid)
            .await_free(LockRequest { locks, ..LockRequest::default() }, Duration::ZERO)
            .await
        {
            // Without a right on the table, the client learns nothing of its rows.
            Err(error) => match (error.into_refusal(), wait_limit(self.conn, self.expected.tables).await?) {
                (Some(refusal), Some(_)) => Err(Stop::Refused(refusal)),
                _ => Ok(()),
            },
            Ok(()) => Ok(()),
        }
    }

    async fn reserve(&mut self, locks: Locks, kind: Wait) -> Result<bool, Stop> {
        let limit = |timeout| kind.limit(timeout);
        let waited = wait(
            self.conn,
            self.xid,
            (locks, &self.given.parents),
            (self.begun, limit),
            self.expected.tables,
        )
        .await?;
        self.has_waited |= waited;
        Ok(waited)
    }
}

/// In a global transaction, waits for queued DDL on the statement's tables. A read waits too if its local transaction may
/// write later, because its metadata lock would hold the DDL up.
pub async fn await_ddl(
    conn: &mut Connection,
    binding: &Binding,
    text: &[u8],
    writes: bool,
) -> Result<(), End> {
    let Some(xid) = binding.joined().filter(|_| writes || !conn.state.autocommits()) else { return Ok(()) };
    let mut tables = conn.resource.ddl.mentioned_in(text);
    if tables.is_empty() || conn.state.tables_locked || conn.state.read_only() {
        return Ok(());
    }
    let settings = conn.settings().await?;
    tables.retain(|table| table.is_qualified || settings.schema.as_deref() == Some(table.parts().0));
    let keys = keys_to_await(tables, xid, binding.activity(), &mut conn.reservations);
    // A refusal means that the transaction has ended, which the statement finds out itself.
    Box::pin(await_keys_of(conn, Some(xid), keys.clone(), Instant::now())).await?;
    conn.reservations.enter_tables(xid, keys);
    conn.resource.ddl.refresh();
    Ok(())
}

/// Reserves keys between two attempts of an autocommit write. Returns whether it has got them.
pub async fn await_keys(
    conn: &mut Connection,
    xid: Option<Xid>,
    mut locks: Locks,
    begun: Instant,
) -> Result<bool, End> {
    locks.extend(conn.reservations.expected());
    conn.reservations.release();
    await_keys_of(conn, xid, locks, begun).await
}

async fn await_keys_of(
    conn: &mut Connection,
    xid: Option<Xid>,
    locks: Locks,
    begun: Instant,
) -> Result<bool, End> {
    match wait(conn, xid, (locks, &[]), (begun, |timeout| timeout), &[]).await {
        Ok(_) => Ok(true),
        Err(Stop::Refused(_)) => Ok(false),
        Err(Stop::End(end)) => Err(end),
    }
}

/// Returns whether others had the keys first. `limit` turns the session's timeout into that of this wait.
async fn wait(
    conn: &mut Connection,
    xid: Option<Xid>,
    (locks, parents): (Locks, &[LockKey]),
    (begun, limit): (Instant, impl FnOnce(Duration) -> Duration),
    tables: &[Keyed],
) -> Result<bool, Stop> {
    let queued = match conn.reservations.reserve(xid, locks, parents).await {
        Progress::Granted { waited } => return Ok(waited),
        Progress::Refused(refusal) => Err(refusal),
        Progress::Queued(queued) => Ok(queued),
    };
    let Some(timeout) = wait_limit(conn, tables).await? else {
        conn.reservations.keep(xid, Locks::default());
        return Ok(false);
    };
    tokio::select! {
        granted = async { queued?.wait(begun, limit(timeout)).await } => granted.map_err(Stop::Refused),
        () = conn.client.gone() => Err(End::Done.into()),
    }
}

/// How long the session waits. `None` if it has no right on one of these tables, means a temporary table, or is killed.
async fn wait_limit(conn: &mut Connection, tables: &[Keyed]) -> Result<Option<Duration>, End> {
    let unknown = tables.iter().filter(|(entry, _)| !conn.settings.real_tables.contains(&entry.name));
    let shows = unknown.map(|(_, table)| {
        format!("SHOW CREATE TABLE {}.{}", identifier(&table.schema), identifier(&table.name))
    });
    let queries: Vec<String> = shows.chain([TIMEOUTS.to_owned()]).collect();
    let mut results = conn.server.query(&queries).await?;
    let text = |result: &QueryResult, column: usize| {
        let QueryResult::Rows(rows) = result else { return None };
        Some(String::from_utf8_lossy(rows.first()?.get(column)?.as_deref()?).into_owned())
    };
    let Some(timeouts @ QueryResult::Rows(_)) = results.pop() else { return Ok(None) };
    let setting = |column| lock_wait::read("", text(&timeouts, column).as_deref()).ok().flatten();
    let are_real =
        results.iter().all(|shown| text(shown, 1).is_some_and(|text| text.starts_with("CREATE TABLE")));
    Ok(are_real
        .then(|| setting(0).unwrap_or(conn.resource.lock_wait).min(setting(1).unwrap_or(Duration::MAX))))
}

/// As in InnoDB, a timeout fails the statement, and a deadlock its whole transaction.
async fn fail(conn: &mut Connection, writer: &mut Writer<'_>, failure: ClientError) -> Result<(), End> {
    if failure.kind() != ErrorKind::LockTimeout && !conn.state.autocommits() {
        match writer {
            Writer::Global(global) => return global.abort(conn, failure, false).await,
            Writer::Local(writes) => {
                let written = std::mem::take(*writes);
                abandon_writes(conn, writes, written).await?;
            }
        }
    }
    conn.fail(&failure).await
}

/// Keeps the reservations of a write that has changed rows. `before` is [`Writer::recorded`] before it.
pub fn keep_written(conn: &mut Connection, writer: &mut Writer<'_>, before: usize) {
    let mut locks = conn.reservations.expected().clone();
    if writer.recorded() <= before {
        // InnoDB keeps a shared lock on the row that an insert has met as a duplicate.
        if std::mem::take(&mut conn.state.met_duplicate) && conn.state.in_transaction() {
            if let Writer::Global(global) = writer {
                global.branch.get_or_insert_with(|| Branch::new(crate::ids::branch()));
            }
            conn.reservations.keep(writer.xid(), LockMode::Shared.applied_to(locks));
        }
        return;
    }
    if let Writer::Global(GlobalState { branch: Some(branch), .. }) = &*writer {
        locks.extend(&Locks::since(branch, before));
        for change in &branch.changes[before..] {
            let (Change::Inserted(at, keys), Some(table)) = (change, branch.description(change.table()))
            else {
                continue;
            };
            let keys = keys.iter().take(MAX_KEYS).filter_map(|key| key_of_numbers(table, key));
            locks.exclusive.extend(keys.map(|key| lock_key(&branch.tables[*at].name, &key)));
        }
    }
    conn.reservations.keep(writer.xid(), locks);
}

/// Releases what the last statement has not kept, and everything if the local transaction has ended.
pub fn release_if_ended(conn: &mut Connection, global: &GlobalState) {
    if !conn.state.in_transaction() {
        conn.reservations.leave_tables();
    }
    if !conn.state.tables_locked {
        conn.table_lock = None;
    }
    let continues = match global.binding.is_bound() {
        true => global.branch.is_some(),
        false => conn.state.in_transaction() && conn.state.unverified_error != Some(DEADLOCK),
    };
    if continues { conn.reservations.keep(None, Locks::default()) } else { conn.reservations.release() }
}

//! Locking reads: SELECT … FOR UPDATE and FOR SHARE.
//!
//! In a global transaction they take global locks. Outside one they wait until their rows have none. Only
//! then does the client get the rows, so what it reads under a lock is never undone.
//!
//! A key query takes the same row locks first. The rows that the read then returns are counted against it.

use super::{
    local_writes::{
        commit::check_writes,
        touched::Trace,
        unparsed::finish_relayed,
        write_set::{WriteEntry, WriteSet},
    },
    locked_rows::{found_others, send_locked_rows},
    reach::reach_of,
    read_committed::run_opaque_locking_read,
    row_locks::{LockFailure, lock_and_wait},
};
use crate::{
    backend::{Entry, Reach},
    mysql::{
        Command, Connection, End, Next, Settings,
        capture::{
            plan::{NoPlan, Planner},
            write::Execution,
        },
        relay,
        reserve::{Reserved, reserve_read},
        server_errors::report_failure,
        statement::read_kind::{reads_more, surely_free},
        write::Writer,
    },
    wire::mysql::{command, params, reply::OkPacket},
};
use atone_protocol::Xid;
use atone_undo_log::{
    Unsupported,
    mysql::analyze::{Locking, Locks, locks, nested_locks, with_inner_clause},
    table::Table,
};
use bytes::Bytes;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The cursor flags of COM_STMT_EXECUTE.
const CURSORS: u8 = 7;

/// The transaction that reads.
#[derive(Clone, Copy)]
pub struct ReadContext {
    /// None for a local one.
    pub xid: Option<Xid>,
    /// It has writes or savepoints, which a rollback would lose.
    pub has_written: bool,
}

/// An analysed locking read.
pub struct Read<'a> {
    pub reader: ReadContext,
    pub text: &'a Bytes,
    /// The text that was analyzed, in UTF-8.
    pub sql: Bytes,
    pub command: &'a Command,
    pub locking: Locking,
    pub literals: Vec<String>,
    pub prepared: bool,
    /// Its tables with their keys, or the tables to check as a whole.
    pub tables: Result<Vec<(Arc<Entry>, Table)>, Reach>,
    /// Tables that cannot be protected, whose rows are never locked globally.
    pub keyless: BTreeSet<String>,
}

/// Runs a locking read outside a global transaction. It passes if it reads no known table.
pub async fn run_local_locking_read(
    conn: &mut Connection,
    writes: &mut WriteSet,
    text: &Bytes,
    command: Command,
    execution: Option<Execution>,
) -> Result<Next, End> {
    if surely_free(text) {
        return Ok(Next::Pass(command));
    }
    if conn.state.tables_locked || conn.state.tracked {
        return run_opaque_locking_read(conn, writes, text, command).await.map(|()| Next::Done);
    }
    let settings = conn.settings().await?;
    if locks(&settings.in_utf8(text), settings.mode) == Locks::None {
        return Ok(Next::Pass(command));
    }
    let reader = ReadContext { xid: None, has_written: !writes.is_clear() };
    let read = match analyze_read(conn, reader, text, &command, execution.as_ref(), &settings).await? {
        Ok(Some(read)) => read,
        Ok(None) => return Ok(Next::Pass(command)),
        Err(_) => return run_opaque_locking_read(conn, writes, text, command).await.map(|()| Next::Done),
    };
    let reserved = reserve_read(conn, &mut Writer::Local(writes), &read, &settings).await?;
    if reserved == Reserved::Refused {
        return Ok(Next::Done);
    } else if read.tables.is_err() || read.only_drifts() {
        return run_opaque_locking_read(conn, writes, text, command).await.map(|()| Next::Done);
    }
    let autocommit = conn.state.autocommits();
    let locked =
        lock_and_wait(conn, &mut Writer::Local(writes), (&read, &settings, reserved), usize::MAX).await?;
    let Some(locked) = locked else { return Ok(Next::Done) };
    let taken = match locked {
        Ok(taken) if !read.is_left_to_the_server(&taken) => taken,
        Err(LockFailure::Server(error)) => {
            return report_failure(conn, error, autocommit).await.map(|()| Next::Done);
        }
        Err(LockFailure::Refused(failure)) => {
            conn.roll_back().await?;
            writes.clear();
            let failure = if autocommit { failure } else { failure.for_whole_transaction() };
            return conn.fail(&failure).await.map(|()| Next::Done);
        }
        Ok(_) | Err(LockFailure::Unreadable(_)) => {
            if autocommit {
                conn.roll_back().await?;
            }
            return run_opaque_locking_read(conn, writes, text, command).await.map(|()| Next::Done);
        }
    };
    conn.server.found = None;
    let (relayed, end, run) = send_locked_rows(conn, &read, &taken, autocommit).await?;
    let failed = relayed.outcome.error.is_some();
    let mut more = WriteSet::default();
    let warned = has_warnings(&end.payload, conn.server.deprecates_eof());
    let others = match failed {
        true => Ok(false),
        // Another key query would clear the read's warnings.
        false if warned && !read.locking.plain => Ok(true),
        false => found_others(conn, &read, &relayed, &taken, run).await?,
    };
    let others = match others {
        Ok(others) => others,
        Err(error) => {
            // The rows were already sent, so the error ends the result set.
            conn.client.send(&error.payload, end.sequence).await?;
            if autocommit {
                conn.roll_back().await?;
            } else {
                conn.note_error(error.code);
            }
            return Ok(Next::Done);
        }
    };
    if others {
        let trace = if read.locking.exclusive { Trace::ExclusiveLocks } else { Trace::AnyLocks };
        more.add(vec![WriteEntry::Unknown(Reach::only(read.names()), trace)]);
    }
    if autocommit {
        conn.server.found = (!failed).then_some(relayed.rows.cast_signed());
        finish_relayed(conn, more.entries(), Vec::new(), end.sequence, &end.payload, failed).await?;
        return Ok(Next::Done);
    }
    end_read(conn, writes, &relayed, &more, &end).await.map(|()| Next::Done)
}

/// Finishes a read in a transaction that stays open.
pub async fn end_read(
    conn: &mut Connection,
    writes: &mut WriteSet,
    relayed: &relay::Relayed,
    more: &WriteSet,
    end: &crate::net::Packet,
) -> Result<(), End> {
    if let Some(status) = relayed.outcome.status {
        conn.state.status = status;
    }
    if let Err(failure) = check_writes(conn, more.entries()).await? {
        conn.roll_back().await?;
        writes.clear();
        return Ok(conn.client.send(&failure.for_whole_transaction().payload(), end.sequence).await?);
    }
    relayed.outcome.error.into_iter().for_each(|code| conn.note_error(code));
    conn.server.tracked.read();
    conn.send_last_packet(&end.payload, end.sequence).await
}

/// Whether the text reliably shows what the read locks.
fn can_tell_locks(conn: &Connection, text: &[u8], command: &Command, settings: &Settings) -> bool {
    let prepared = command.code() != command::QUERY;
    let stale = prepared && !conn.reads_as_prepared(&command.payload, settings);
    settings.unreadable.is_none() && settings.readable(text) && !stale
}

/// Whether a locking read returns only rows that it is known to lock.
pub fn only_locks(conn: &Connection, text: &[u8], command: &Command, settings: &Settings) -> bool {
    !conn.state.tables_locked
        && !conn.state.tracked
        && settings.select_limit().is_none()
        && !opens_cursor(command)
        && can_tell_locks(conn, text, command, settings)
        && matches!(locks(text, settings.mode), Locks::Of(_))
        && !reads_more(text, settings.mode)
}

/// Analyses a locking read. `None`: it reads no known table. `Err`: its locks cannot be determined.
pub async fn analyze_read<'a>(
    conn: &mut Connection,
    reader: ReadContext,
    text: &'a Bytes,
    command: &'a Command,
    execution: Option<&Execution>,
    settings: &Settings,
) -> Result<Result<Option<Read<'a>>, Unsupported>, End> {
    let unclear = || {
        Unsupported::new(
            "a locking read whose rows cannot be determined (lock them first, by SELECT … FROM one table … FOR UPDATE)",
        )
    };
    let prepared = !matches!(execution, Some(Execution::Text));
    // Outside a global transaction, cursors and derived tables are checked by table.
    let global = reader.xid.is_some();
    let readable = can_tell_locks(conn, text, command, settings) && (global || !opens_cursor(command));
    let mut sql = settings.in_utf8(text);
    let locking = match locks(&sql, settings.mode) {
        Locks::Of(locking) => with_session_limit(&mut sql, locking, settings),
        Locks::Unclear if global && settings.select_limit().is_none() => {
            sql = with_inner_clause(&sql, settings.mode).map_or(sql, Bytes::from);
            nested_locks(&sql, settings.mode)
        }
        Locks::Unclear | Locks::None => None,
    };
    let Some(locking) = locking.filter(|_| readable) else { return Ok(Err(unclear())) };
    let given = match execution {
        Some(Execution::Prepared(params)) => params.as_slice(),
        Some(Execution::Text) => &[],
        None => return Ok(Err(unclear())),
    };
    if given.len() != locking.params.len() {
        return Ok(Err(unclear()));
    }
    let limit = locking.limit.as_ref().map(|limit| limit.start);
    let mut literals = params::literals(given, &locking.params, limit, &settings.charset);
    // Parameters after a derived table are not part of its LIMIT.
    let inner = locking.params.partition_point(|at| *at < locking.clause.end);
    literals.splice(inner.., given[inner..].iter().map(|param| param.literal(&settings.charset)));
    let mysql = conn.frontend.mysql.clone();
    let planner = Planner::new(&mysql, settings);
    let (mut tables, mut keyless) = (Ok(Vec::new()), BTreeSet::new());
    for locked in &locking.tables {
        match planner.keyed(&locked.name).await {
            Ok((entry, Ok(table))) => {
                if let Ok(tables) = &mut tables {
                    tables.push((entry, table));
                }
            }
            Ok((entry, Err(_))) => {
                keyless.insert(entry.name.clone());
                tables = Err(reach_of(conn, text, command).await?);
            }
            Err(NoPlan::NoTable(_)) if locking.single && locking.nested.is_none() => return Ok(Ok(None)),
            Err(_) => return Ok(Err(unclear())),
        }
    }
    Ok(Ok(Some(Read { reader, text, sql, command, locking, literals, prepared, tables, keyless })))
}

/// Writes the session's `sql_select_limit` into a read, so that only the rows which it returns are locked.
fn with_session_limit(sql: &mut Bytes, locking: Locking, settings: &Settings) -> Option<Locking> {
    let Some(limit) = settings.select_limit().filter(|_| locking.plain && locking.limit.is_none()) else {
        return Some(locking);
    };
    let (read, clause) = sql.split_at(locking.clause.start);
    *sql = [read, format!(" LIMIT {limit} ").as_bytes(), clause].concat().into();
    match locks(sql, settings.mode) {
        Locks::Of(locking) => Some(locking),
        Locks::Unclear | Locks::None => None,
    }
}

/// Whether its rows are fetched later.
pub fn opens_cursor(command: &Command) -> bool {
    command.code() == command::STMT_EXECUTE && command.payload.get(5).is_none_or(|flags| flags & CURSORS != 0)
}

/// Whether a reply's final packet reports warnings.
fn has_warnings(end: &[u8], deprecate_eof: bool) -> bool {
    match deprecate_eof {
        true => OkPacket::read(end).is_none_or(|ok| ok.warnings > 0),
        false => end.get(1..3) != Some(&[0, 0]),
    }
}

impl Read<'_> {
    pub fn names(&self) -> BTreeSet<String> {
        self.tables.iter().flatten().map(|(entry, _)| entry.name.clone()).collect()
    }

    pub fn first(&self) -> String {
        self.names().into_iter().next().unwrap_or_default()
    }

    pub fn wait_limit(&self, wait: Duration) -> Duration {
        if self.locking.waits { wait } else { Duration::ZERO }
    }
}

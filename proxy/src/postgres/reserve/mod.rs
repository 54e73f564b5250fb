//! Reserves the keys of a write or locking read, and waits for them before the statement is queued.

pub mod ddl;
mod keys;
mod side_query;

use super::{
    Connection, End, Transaction, capture::counter_update::is_counter_update, missed_rows::queries::text,
    prepared::Prepared,
};
use crate::{
    config::Mode,
    isolation::{
        lock_wait,
        locks::Locks,
        reservations::{MAX_READS, Progress},
    },
    txn::ClientError,
    wire::postgres::Bind,
};
use atone_protocol::Xid;

use keys::Expected;
use side_query::{Place, Stop};
use std::time::{Duration, Instant};

const TIMEOUTS: &str = "SELECT pg_catalog.current_setting('atone.lock_wait', true), \
    pg_catalog.current_setting('lock_timeout'), pg_catalog.current_setting('statement_timeout')";

/// Returns whether the statement may run. Otherwise the client has its error. `most`: the row limit of its Execute.
pub async fn reserve(
    conn: &mut Connection,
    txn: &mut Transaction,
    statement: &Prepared,
    bind: &Bind,
    most: usize,
) -> Result<bool, End> {
    let state = &conn.state;
    let runs = !(state.skipping || state.failed() || state.ended.is_some()) && statement.is_utf8();
    let waits = txn.captures(&conn.settings)
        && conn.resource.backend.mode() != Mode::Xa
        && txn.reservations.are_possible();
    let Some(rows) = (runs && waits).then(|| statement.expected_rows()).flatten() else { return Ok(true) };
    match Box::pin(find_and_wait(conn, txn, Expected { statement, rows, bind, most })).await {
        Ok(()) => Ok(!conn.state.skipping),
        Err(Stop::End(end)) => Err(end),
        Err(Stop::Error(response)) => fail(conn, txn, response).await.map(|()| false),
    }
}

async fn fail(conn: &mut Connection, txn: &mut Transaction, response: Vec<u8>) -> Result<(), End> {
    txn.send(conn).await?;
    if !conn.state.skipping {
        conn.reply.bytes.extend(response);
        txn.fail_locally(conn).await?;
    }
    Ok(())
}

/// How long the session waits for a global lock, and its statement timeout.
async fn timeouts(
    conn: &mut Connection,
    txn: &mut Transaction,
    place: Place,
) -> Result<(Duration, Duration), Stop> {
    let rows = side_query::run(conn, txn, place, TIMEOUTS, &[], 1).await?;
    let setting = |at| lock_wait::read("", text(rows.first()?, at)).ok().flatten();
    let timeout = |at| setting(at).filter(|timeout| !timeout.is_zero()).unwrap_or(Duration::MAX);
    Ok((setting(0).unwrap_or(conn.resource.lock_wait).min(timeout(1)), timeout(2)))
}

async fn find_and_wait(
    conn: &mut Connection,
    txn: &mut Transaction,
    expected: Expected<'_>,
) -> Result<(), Stop> {
    let begun = Instant::now();
    let tables = expected.tables(conn, txn).await?;
    let (given, complete) = expected.given(&tables);
    let is_counter_update = matches!(&tables[..], [Some(entry)] if is_counter_update(&conn.resource.backend, entry, expected.statement, expected.bind));
    for _ in 0..MAX_READS {
        let mut locks = given.clone();
        if !complete {
            locks.extend(&expected.read(conn, txn, &tables).await?);
        }
        if is_counter_update {
            locks.share_counters();
        }
        if !wait(conn, txn, txn.binding.xid(), locks, begun, Place::of(conn, txn)).await? || complete {
            break;
        }
    }
    Ok(())
}

/// Reserves keys between two transactions. Returns whether it has got them.
pub async fn await_keys(
    conn: &mut Connection,
    txn: &mut Transaction,
    locks: Locks,
    begun: Instant,
) -> Result<bool, End> {
    match wait(conn, txn, txn.binding.xid(), locks, begun, Place::Idle).await {
        Ok(_) => Ok(true),
        Err(Stop::Error(_)) => Ok(false),
        Err(Stop::End(end)) => Err(end),
    }
}

/// Returns whether others had the keys first.
async fn wait(
    conn: &mut Connection,
    txn: &mut Transaction,
    xid: Option<Xid>,
    locks: Locks,
    begun: Instant,
    place: Place,
) -> Result<bool, Stop> {
    let cancelled = conn.server.cancellable.cancelled();
    let queued = match txn.reservations.reserve(xid, locks, &[]).await {
        Progress::Granted { waited } => return Ok(waited),
        Progress::Refused(refusal) => return Err(ClientError::reservation(xid, &refusal).into()),
        Progress::Queued(queued) => queued,
    };
    let (limit, statement_timeout) = timeouts(conn, txn, place).await?;
    if conn.state.skipping && place != Place::Idle {
        return Ok(false);
    }
    tokio::select! {
        granted = queued.wait(begun, limit) => granted.map_err(|refusal| ClientError::reservation(xid, &refusal).into()),
        () = tokio::time::sleep(statement_timeout.saturating_sub(begun.elapsed())) => Err(ClientError::cancelled().into()),
        () = cancelled => Err(ClientError::cancelled().into()),
        () = conn.client.gone() => Err(End::Done.into()),
    }
}

/// After a Sync, keeps the reservations of the rows that the local transaction has locked, and no others.
pub fn keep_locked(conn: &Connection, txn: &mut Transaction) {
    let (xid, reservations) = (txn.binding.xid(), &mut txn.reservations);
    if !conn.state.block {
        reservations.leave_tables();
    }
    let known = txn.writes.reserved.take();
    let Some(branch) = txn.writes.branch.as_ref().filter(|_| conn.state.block) else {
        return reservations.release();
    };
    // An error frees the row locks, unless a savepoint keeps the earlier ones.
    if conn.state.failed() && !branch.has_savepoints() {
        return reservations.release();
    }
    match known.filter(|(id, _)| *id == branch.id) {
        Some((_, changes)) => reservations.keep(xid, Locks::since(branch, changes)),
        None => reservations.keep_only(xid, Locks::since(branch, 0)),
    }
    txn.writes.reserved = Some((branch.id, branch.changes.len()));
}

//! Reserves the keys of a write or locking read, and waits for them before the statement is queued.

pub mod ddl;
pub mod images;
pub mod keys;
pub mod side_query;
pub mod snapshot;
mod unplanned;

use super::{
    Connection, End, Transaction, capture::counter_update::is_counter_update,
    isolation::locking_reads::lock_check, missed_rows::queries::text, prepared::Prepared,
};
use crate::{
    backend::Entry,
    config::Mode,
    isolation::{
        hidden_rows::Chosen,
        lock_check::{CheckError, LockRequest},
        lock_wait,
        locks::Locks,
        matching::{Evaluator, Restricted},
        reservations::{Progress, Reservations},
        row_wait::{LockMode, RowWait, Wait, Waiter},
    },
    txn::ClientError,
    wire::postgres::Bind,
};
use atone_protocol::{TxStatus, Xid};
use atone_undo_log::{
    postgres::conditions,
    table::{Row, Table},
};
use images::InSession;
use keys::{Expected, Named};
use side_query::{Place, Stop};
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};
use unplanned::Unplanned;

const TIMEOUTS: &str = "SELECT pg_catalog.current_setting('atone.lock_wait', true), \
    pg_catalog.current_setting('lock_timeout'), pg_catalog.current_setting('statement_timeout')";

/// A statement that waits for its rows.
struct Waiting<'a> {
    conn: &'a mut Connection,
    txn: &'a mut Transaction,
    expected: &'a Expected<'a>,
    tables: &'a [Option<Arc<Entry>>],
    begun: Instant,
    has_limit: bool,
}

/// Returns whether the statement may run. Otherwise the client has its error. `most`: the row limit of its Execute.
pub async fn reserve(
    conn: &mut Connection,
    txn: &mut Transaction,
    statement: &Prepared,
    bind: &Bind,
    most: usize,
) -> Result<bool, End> {
    (txn.writes.unreserved, txn.skip_locked.polls) = (None, false);
    let state = &conn.state;
    let runs = !(state.skipping || state.failed() || state.ended.is_some()) && statement.is_utf8();
    let waits = txn.captures(&conn.settings)
        && conn.resource.backend.mode() != Mode::Xa
        && statement.skipped_tables().is_empty()
        && txn.reservations.are_possible();
    if !runs || !waits {
        return Ok(true);
    }
    let mut waited = Ok(());
    if let Some(unplanned) = Unplanned::of(conn, statement) {
        waited = Box::pin(unplanned.wait(conn, txn, statement, bind)).await;
    }
    if let (Ok(()), Some(rows)) = (&waited, statement.expected_rows()) {
        waited = Box::pin(find_and_wait(conn, txn, Expected { statement, rows, bind, most })).await;
    }
    reported(conn, txn, waited).await.map(|()| !conn.state.skipping)
}

/// The value, or its default once the client has the error.
pub async fn reported<T: Default>(
    conn: &mut Connection,
    txn: &mut Transaction,
    result: Result<T, Stop>,
) -> Result<T, End> {
    match result {
        Ok(value) => Ok(value),
        Err(Stop::Error(response)) => fail(conn, txn, response).await.map(|()| T::default()),
        Err(Stop::End(end)) => Err(end),
    }
}

/// Sends an error, and makes the local transaction fail.
pub async fn fail(conn: &mut Connection, txn: &mut Transaction, response: Vec<u8>) -> Result<(), End> {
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
    let (mut given, named) = expected.given(&tables);
    if given.is_empty() {
        given = Box::pin(expected.selected(conn, txn, &tables)).await?;
    }
    let is_counter_update = matches!(&tables[..], [Some(entry)] if is_counter_update(&conn.resource.backend, entry, expected.statement, expected.bind));
    let (mode, is_nowait) =
        (LockMode::of(expected.rows.intent, is_counter_update), expected.rows.is_nowait());
    let mut waiting = Waiting { conn, txn, expected: &expected, tables: &tables, begun, has_limit: false };
    let conditions = match named {
        Named::All | Named::UniqueKey if is_nowait => return Ok(()),
        Named::All => {
            let waited = waiting.reserve(mode.applied_to(given), Wait::Visible).await?;
            return if waited { Box::pin(waiting.before_next_round(&BTreeSet::new())).await } else { Ok(()) };
        }
        Named::UniqueKey => Chosen::default(),
        Named::Nothing => {
            let conditions = conditions(&expected.statement.text, expected.statement.standard_strings());
            let is_use_of = |path: &[String], table: &Table| path.last() == Some(&table.name);
            Chosen::new(conditions.as_ref(), tables.iter().flatten(), is_use_of)
        }
    };
    waiting.has_limit = conditions.has_limit();
    let (resource, xid) = (waiting.conn.resource.clone(), waiting.txn.binding.xid());
    Box::pin(
        RowWait { undecided: &resource.undecided, xid, given, conditions, mode, is_nowait }.run(&mut waiting),
    )
    .await
}

impl Evaluator for Waiting<'_> {
    type Stop = Stop;

    async fn choose(&mut self, table: &Restricted, rows: &[Row]) -> Result<Option<Vec<usize>>, Stop> {
        let (place, Expected { statement, bind, .. }) = (Place::of(self.conn, self.txn), self.expected);
        if place == Place::Implicit {
            return Ok(None);
        }
        InSession { conn: self.conn, txn: self.txn, statement, bind, place }.choose(table, rows).await
    }
}

impl Waiter for Waiting<'_> {
    fn reservations(&mut self) -> &mut Reservations {
        &mut self.txn.reservations
    }

    async fn read_keys(&mut self) -> Result<Locks, Stop> {
        let keys = self.expected.read(self.conn, self.txn, self.tables).await?;
        self.txn.skip_locked.polls = self.has_limit && keys.is_empty();
        Ok(keys)
    }

    async fn check(&mut self, locks: Locks) -> Result<(), Stop> {
        let wanted = LockRequest { locks, ..LockRequest::default() };
        let checked = lock_check(self.conn, &self.txn.binding).await_free(wanted, Duration::ZERO).await;
        let refusal = checked.err().and_then(CheckError::into_refusal);
        refusal
            .map_or(Ok(()), |refusal| Err(ClientError::reservation(self.txn.binding.xid(), &refusal).into()))
    }

    async fn reserve(&mut self, locks: Locks, kind: Wait) -> Result<bool, Stop> {
        let (xid, place) = (self.txn.binding.xid(), Place::of(self.conn, self.txn));
        let limit = |timeout| kind.limit(timeout);
        wait(self.conn, self.txn, xid, locks, (self.begun, limit), place).await
    }

    /// If the transaction keeps its snapshot, it cannot see a row that an undo has brought back.
    async fn before_next_round(&mut self, holders: &BTreeSet<Xid>) -> Result<(), Stop> {
        if holders.is_empty() && !snapshot::is_first(self.conn, self.txn)
            || snapshot::renew(self.conn, self.txn).await?
        {
            return Ok(());
        }
        for holder in holders {
            if !matches!(
                self.conn.resource.coordinator.status(*holder).await,
                Ok(Some((TxStatus::Committed, _)))
            ) {
                return Err(ClientError::undone_after_snapshot().into());
            }
        }
        Ok(())
    }
}

/// Reserves keys between two transactions. Returns whether it has got them.
pub async fn await_keys(
    conn: &mut Connection,
    txn: &mut Transaction,
    locks: Locks,
    begun: Instant,
) -> Result<bool, End> {
    match wait(conn, txn, txn.binding.xid(), locks, (begun, |timeout| timeout), Place::Idle).await {
        Ok(_) => Ok(true),
        Err(Stop::Error(_)) => Ok(false),
        Err(Stop::End(end)) => Err(end),
    }
}

/// Returns whether others had the keys first. `limit` turns the session's timeout into that of this wait.
async fn wait(
    conn: &mut Connection,
    txn: &mut Transaction,
    xid: Option<Xid>,
    locks: Locks,
    (begun, limit): (Instant, impl FnOnce(Duration) -> Duration),
    place: Place,
) -> Result<bool, Stop> {
    let cancelled = conn.server.cancellable.cancelled();
    let queued = match txn.reservations.reserve(xid, locks, &[]).await {
        Progress::Granted { waited } => return Ok(waited),
        Progress::Refused(refusal) => return Err(ClientError::reservation(xid, &refusal).into()),
        Progress::Queued(queued) => queued,
    };
    let (timeout, statement_timeout) = timeouts(conn, txn, place).await?;
    if conn.state.skipping && place != Place::Idle {
        return Ok(false);
    }
    tokio::select! {
        granted = queued.wait(begun, limit(timeout)) => granted.map_err(|refusal| ClientError::reservation(xid, &refusal).into()),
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
    // An error frees the row locks since the last savepoint. ROLLBACK TO reserves the earlier ones again.
    if conn.state.failed() {
        return reservations.release();
    }
    match known.filter(|(id, _)| *id == branch.id) {
        Some((_, changes)) => reservations.keep(xid, Locks::since(branch, changes)),
        None => reservations.keep_only(xid, Locks::since(branch, 0)),
    }
    txn.writes.reserved = Some((branch.id, branch.changes.len()));
}

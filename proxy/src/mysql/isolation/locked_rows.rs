//! The steps of a locking read in either scope: reserve its rows, lock and check them, run the read, and verify that it has
//! returned no others.

use super::{
    locking_reads::{LockedRows, Read},
    rerun::{Rerun, Restart},
    row_locks::{LockFailure, lock_rows, try_lock_rows, wanted},
    skip_locked::skip_locked,
};
use crate::{
    backend::Entry,
    mysql::{
        link::{End, Link, Relayed, prepare_once},
        reserve::{Expected, Reserved, may_reserve, reserve_expected},
        shared::Settings,
        transaction::Transaction,
    },
    net::Packet,
    txn::{ClientError, ServerError},
};
use atone_undo_log::{mysql::capture::ExpectedRows, table::Captured};
use std::{collections::BTreeSet, sync::Arc};

/// How often a read reserves its rows again because one of them has a row lock.
const MAX_TRIES: u32 = 8;

/// How the read was run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReadRun {
    /// Unchanged. It finds the locked rows, and any inserted since.
    AsItCame,
    /// Restricted to the locked rows.
    OnItsRows,
    /// Unchanged, although it may have found any rows.
    Unverified,
}

/// Waits for the rows of a locking read.
pub async fn reserve_read(
    link: &mut Link,
    tx: &mut Transaction,
    read: &Read<'_>,
    settings: &Settings,
) -> Result<Reserved, End> {
    let reserves = !read.locking.skips && may_reserve(link, tx);
    let (Some(queries), Ok(tables), true) = (read.queries(), &read.tables, reserves) else {
        return Ok(Reserved::AtOnce);
    };
    let (is_nowait, statement) = (!read.locking.waits, (queries.sql, &read.literals[..]));
    let rows = ExpectedRows::of_read(queries, settings.mode);
    let expected = Expected { rows, tables, settings, is_counter_update: false, is_nowait, statement };
    Box::pin(reserve_expected(link, tx, expected)).await
}

/// Whether [`try_lock_rows`] suits the read, and another row may have come first since it reserved its rows, as in a queue.
fn may_meet_new_rows(link: &Link, tx: &Transaction, read: &Read<'_>) -> bool {
    let locking = &read.locking;
    locking.limit.is_some()
        && locking.waits
        && locking.exclusive
        && locking.nested.is_none()
        && link.state.in_transaction()
        && !link.mysql.is_mariadb()
        && may_reserve(link, tx)
}

/// Locks the rows, and waits until no other global transaction holds them. `None`: the client has its error.
///
/// If the read is the first statement of its transaction, it frees its row locks for a holder's undo, and runs again. A later
/// one cannot, so it reserves again before it waits for a row lock.
pub async fn lock_and_wait(
    link: &mut Link,
    tx: &mut Transaction,
    (read, settings, reserved): (&Read<'_>, &Settings, Reserved),
    max_rows: Option<usize>,
) -> Result<Option<LockedRows>, LockFailure> {
    let (autocommit, xid) = (link.state.autocommits(), read.xid);
    // Otherwise it takes a round trip to learn whether a transaction is open.
    let is_known = link.state.autocommit() || link.state.in_transaction() || reserved == Reserved::AfterWait;
    let restart = match read.locking.skips || read.locking.waits && is_known {
        true => Restart::of(link, tx.has_written()).await?,
        false => None,
    };
    let taken = if read.locking.skips {
        Box::pin(skip_locked(link, read, (autocommit, max_rows), restart)).await?
    } else {
        let mut tries = if restart.is_none() && may_meet_new_rows(link, tx, read) { MAX_TRIES } else { 0 };
        let mut rerun = Rerun::new(restart, None);
        loop {
            let taken = if tries == 0 {
                lock_rows(link, read, (autocommit, max_rows), &[]).await?
            } else if let Some(taken) = try_lock_rows(link, read, max_rows).await? {
                taken
            } else {
                tries = match reserve_read(link, tx, read, settings).await? {
                    Reserved::AfterWait => tries - 1,
                    // The row lock is not that of a global transaction's matching row.
                    Reserved::AtOnce => 0,
                    Reserved::Refused => return Ok(None),
                };
                continue;
            };
            let wait = read.wait_limit(link.lock_wait());
            let Err(error) = link.lock_check(xid).await_free(wanted(read, &taken), wait).await else {
                break taken;
            };
            if !Box::pin(rerun.is_due(link, tx, &error, wait)).await? {
                return Err(LockFailure::Refused(ClientError::lock_check(xid, &error)));
            } else if reserve_read(link, tx, read, settings).await? == Reserved::Refused {
                return Ok(None);
            }
        }
    };
    tx.reservations.keep(xid, wanted(read, &taken).locks);
    Ok(Some(taken))
}

/// Whether the read returned other rows than were locked. At READ COMMITTED, rows may have appeared
/// during the lock wait, so the keys are read again if the count is no proof. The inner `Err` may have
/// ended the transaction.
pub async fn found_others(
    link: &mut Link,
    read: &Read<'_>,
    relayed: &Relayed,
    taken: &LockedRows,
    run: ReadRun,
) -> Result<Result<bool, ServerError>, End> {
    // The replacement of a read opens no cursor, and clients then read its rows at once.
    let counted = read.locking.plain && (run == ReadRun::OnItsRows || !read.statement.command.opens_cursor());
    let restricted = run == ReadRun::OnItsRows
        && read.locking.nested.as_ref().is_none_or(|nested| nested.tables == read.locking.tables.len());
    if run == ReadRun::Unverified || counted && relayed.rows != taken.count {
        return Ok(Ok(true));
    }
    // With too many rows the whole table was checked.
    if restricted || counted && !read.locking.outer || taken.count == u64::MAX {
        return Ok(Ok(false));
    }
    let known: BTreeSet<_> = taken.rows.iter().map(|(entry, row)| (&entry.name, &row.key)).collect();
    let now = lock_rows(link, read, (false, None), &[]).await;
    link.server.found.client_found(relayed.rows);
    Ok(match now {
        Ok(now) => {
            let new = |(entry, row): &(Arc<Entry>, Captured)| !known.contains(&(&entry.name, &row.key));
            Ok(now.whole != taken.whole || now.rows.iter().any(new))
        }
        Err(LockFailure::Server(error)) => Err(error),
        Err(LockFailure::End(end)) => return Err(end),
        Err(LockFailure::Refused(_) | LockFailure::Unreadable(_)) => Ok(true),
    })
}

/// Runs the read, restricted to the locked rows if it might find others.
pub async fn send_locked_rows(
    link: &mut Link,
    read: &Read<'_>,
    taken: &LockedRows,
    autocommit: bool,
) -> Result<(Relayed, Packet, ReadRun), End> {
    link.server.found.replaced_by_client();
    let (mut command, mut run) = (read.statement.command.clone(), ReadRun::AsItCame);
    if read.may_find_others(taken) {
        let restricted = match read.on_rows(taken) {
            Some(sql) if command.is_query() => Some(command.with_text(&read.statement.text, sql.as_bytes())),
            Some(sql) => prepare_once(&mut link.server, &sql).await?,
            None => None,
        };
        run = if restricted.is_some() { ReadRun::OnItsRows } else { ReadRun::Unverified };
        command = restricted.unwrap_or(command);
    }
    link.relay_but_end(&command, autocommit).await.map(|(relayed, end)| (relayed, end, run))
}

//! The steps of a locking read, inside or outside a global transaction: reserve its rows, lock and check them, run the read, and
//! verify that it has returned no others.
//!
//! The proxy takes the row locks with a *key query* of its own, which has the read's condition and returns the rows' keys. The
//! client's read runs only once no other global transaction holds one of them. If the read could find other rows than the key
//! query did, it is *restricted*: rewritten to name those keys. A `Read` is the statement with its plan and values, and
//! `LockedRows` are the rows that the key query has locked (`super::locking_reads`).
//!
//! A read that names its row by key needs no key query. It locks the row itself, with added result columns that identify the row,
//! and its reply is held back until the row has been checked.
//!
//! `Rerun` knows whether a run can be *taken back*, which frees its row locks so that the statement can run again. The plan's
//! `locking` describes the read:
//!
//! * `exclusive`: it has FOR UPDATE. `skips`: it has SKIP LOCKED. `waits`: it has neither SKIP LOCKED nor NOWAIT.
//! * `plain`: it returns one row for each table row or join match, with no aggregation.
//! * `outer`: it has an outer join.
//! * `nested`: the locking read is a derived table of a larger read.
//!
//! To *reserve* a row is to wait for its global lock before taking its row lock.

use super::guards::await_children;
use super::{
    locking_reads::{LockedRows, Read},
    missed_rows::{AfterRun, check_missed_rows},
    rerun::{Rerun, Restart},
    row_locks::{LockFailure, LockOptions, lock_rows, try_lock_rows, wanted},
    skip_locked::skip_locked,
};
use crate::{
    link::{End, HeldReply, Link, Relayed, prepare_once},
    plan::ReadPlan,
    reserve::{Expected, Reserved, fail_wait, may_reserve, reserve_expected},
    settings::Settings,
    transaction::Transaction,
};
use atone_proxy_branch::{ClientError, ServerError};
use atone_proxy_database::Entry;
use atone_proxy_io::net::Packet;
use atone_sql::table::Captured;
use std::{collections::BTreeSet, sync::Arc};

/// How one attempt to lock a read's rows has ended.
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the usual one, and a box would cost an allocation"
)]
pub(crate) enum Locked {
    /// The rows are locked, and no other global transaction holds one.
    Rows(LockedRows),
    /// The read has taken no row lock, or has given them back. The statement must run again.
    RunAgain,
}

/// How the read was run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadRun {
    /// Unchanged. It finds the locked rows, and any inserted since.
    AsItCame,
    /// Restricted to the locked rows.
    OnItsRows,
    /// Unchanged, although it may have found any rows.
    Unverified,
}

/// Reserves the rows of a locking read. That succeeds `AtOnce` or `AfterWait`, or is `Refused` with an error to the client.
pub(crate) async fn reserve_read(
    link: &mut Link,
    tx: &mut Transaction,
    read: &Read<'_>,
    settings: &Settings,
) -> Result<Reserved, End> {
    let ReadPlan { sql, locking, reservation, .. } = &*read.plan;

    // A read with SKIP LOCKED must not wait, so it reserves nothing. Nor does a read for which the plan has no reservation.
    // `may_reserve` is false if the session must not wait, as under LOCK TABLES.
    let Some(reservation) = reservation.as_ref().filter(|_| !locking.skips && may_reserve(link, tx)) else {
        return Ok(Reserved::AtOnce);
    };
    let values = &read.values;
    let expected =
        Expected { reservation, sql, values, settings, is_counter_update: false, is_nowait: !locking.waits };
    let reserved = Box::pin(reserve_expected(link, tx, expected)).await?;

    // A read FOR UPDATE also waits for the undecided transactions that have added or removed child rows of its rows. An
    // application that locks a room and then counts its bookings relies on that (`super::guards`).
    if reserved != Reserved::Refused
        && locking.exclusive
        && locking.waits
        && let Err(error) = await_children(link, tx, &reservation.tables).await
    {
        return Box::pin(fail_wait(link, tx, error)).await.map(|()| Reserved::Refused);
    }
    Ok(reserved)
}

/// Whether the read should try its row locks without waiting ([`try_lock_rows`]), because it may choose other rows than it has
/// reserved. A worker that takes the next job from a queue does that.
fn may_meet_new_rows(link: &Link, tx: &Transaction, read: &Read<'_>) -> bool {
    let locking = &read.plan.locking;

    // `added_at` is set only for a read that names its row by key, and so gets added columns instead of a key query.
    let names_its_row = read.added_at.is_some();
    let may_choose_others = locking.limit.is_some() && !names_its_row;

    // NOWAIT can be appended only to a plain FOR UPDATE at the end of the text. On MariaDB its error may end the transaction.
    let can_add_nowait =
        locking.waits && locking.exclusive && locking.nested.is_none() && !link.mysql.is_mariadb();
    may_choose_others && can_add_nowait && link.state.in_transaction() && may_reserve(link, tx)
}

/// Locks the rows, and waits until no other global transaction holds them. `reserved` is how this run's reservation has ended.
/// `max_rows` is set if each row needs its own global lock, and the read fails if it has more rows than that.
///
/// If the read is the first statement of its transaction, it frees its row locks for a holder's undo, and runs again. A later
/// one cannot, so it reserves again before it waits for a row lock.
pub(crate) async fn lock_and_wait(
    link: &mut Link,
    tx: &mut Transaction,
    read: &Read<'_>,
    reserved: Reserved,
    max_rows: Option<usize>,
    rerun: &mut Rerun,
) -> Result<Locked, LockFailure> {
    let locking = &read.plan.locking;
    let autocommit = link.state.autocommits();
    if !rerun.is_set_up() {
        rerun.set_up(restart_for(link, tx, read, reserved).await?);
    }

    // A read with SKIP LOCKED leaves out the rows that have global locks, instead of waiting for them. `wanted` gives the lock
    // keys of the rows that it has taken.
    if locking.skips {
        let locked = Box::pin(skip_locked(link, read, LockOptions { autocommit, max_rows }, rerun)).await?;
        if let Locked::Rows(taken) = &locked {
            tx.reservations.keep(read.xid, wanted(read, taken).locks);
        }
        return Ok(locked);
    }

    // Take the row locks. A read that cannot give them back first tries without waiting. If it meets a row lock, its next run
    // reserves that row before it waits. `may_probe` ends those tries once the row lock has turned out to be no global
    // transaction's, or half of the budget of runs is spent. `&[]` is the list of rows to leave out, which only SKIP LOCKED
    // needs.
    let taken = if !rerun.is_possible() && may_meet_new_rows(link, tx, read) && rerun.may_probe(reserved) {
        let Some(taken) = try_lock_rows(link, read, max_rows).await? else {
            rerun.met_row_lock();
            return Ok(Locked::RunAgain);
        };
        taken
    } else {
        lock_rows(link, read, LockOptions { autocommit, max_rows }, &[]).await?
    };

    // Check the rows for global locks.
    let request = wanted(read, &taken);
    let locks = request.locks.clone();
    let wait = read.wait_limit(link.lock_wait());
    match link.lock_check(read.xid).await_free(request, wait).await {
        Ok(()) => {}
        Err(error) if Box::pin(rerun.after_conflict(link, tx, &error, wait)).await? => {
            return Ok(Locked::RunAgain);
        }
        Err(error) => return Err(LockFailure::Refused(ClientError::lock_check(read.xid, &error))),
    }

    // Check that no row was hidden from it: one that met the condition until an undecided change. If the read stands, the
    // transaction keeps the reservations of its rows.
    match check_missed_rows(link, tx, taken.count, wait, rerun).await? {
        AfterRun::Stands => {
            tx.reservations.keep(read.xid, locks);
            Ok(Locked::Rows(taken))
        }
        AfterRun::RunAgain => Ok(Locked::RunAgain),
        AfterRun::Failed(error) => Err(LockFailure::Refused(ClientError::miss(read.xid, &error))),
    }
}

/// How a run of the read can be taken back. `None` if that is impossible, or not worth finding out.
async fn restart_for(
    link: &mut Link,
    tx: &Transaction,
    read: &Read<'_>,
    reserved: Reserved,
) -> Result<Option<Restart>, End> {
    let locking = &read.plan.locking;

    // With `autocommit = 0` and no transaction known to be open, `Restart::of` costs a round trip.
    let costs_nothing = link.state.autocommit() || link.state.in_transaction();

    // A read with SKIP LOCKED needs a restart to give back the rows that it must skip. A read that waits pays for one only if
    // its rows are contended. A read with NOWAIT fails at a conflict, and so never runs again.
    let is_wanted = locking.skips || (locking.waits && (costs_nothing || reserved == Reserved::AfterWait));
    if is_wanted { Restart::of(link, tx.has_written()).await } else { Ok(None) }
}

/// Whether a locking read has returned other rows than the proxy locked and checked.
pub(crate) enum OtherRows {
    None,
    /// The read has returned others, or the proxy cannot rule that out. In a global transaction the read then fails, since those
    /// rows would get no global locks. Outside one, its tables are checked as after a write of unknown rows.
    Possible,
    /// The query for the keys has failed, which may have ended the transaction.
    QueryFailed(ServerError),
}

/// Compares the read's rows with those that were locked. At READ COMMITTED, rows may have appeared during the lock wait, so the
/// keys are read again if the number of rows cannot rule that out. `relayed` describes the read's reply, and `taken` has the
/// locked rows.
pub(crate) async fn found_others(
    link: &mut Link,
    read: &Read<'_>,
    relayed: &Relayed,
    taken: &LockedRows,
    run: ReadRun,
) -> Result<OtherRows, End> {
    // `counted` says that the number of returned rows can be compared with that of the locked ones. It cannot for a read that
    // opens a cursor, whose rows are fetched later. A restricted read opens none, even if the client has asked for one.
    let locking = &read.plan.locking;
    let counted = locking.plain && (run == ReadRun::OnItsRows || !read.statement.command.opens_cursor());
    if run == ReadRun::Unverified || (counted && relayed.rows != taken.count) {
        return Ok(OtherRows::Possible);
    }

    // A restricted read cannot find other rows, unless the read around a derived table locks further tables.
    let locks_further_tables =
        locking.nested.as_ref().is_some_and(|nested| nested.tables != locking.tables.len());
    let is_restricted = run == ReadRun::OnItsRows && !locks_further_tables;
    // An equal count is a proof too, except in an outer join, where a new row can take the place of NULLs.
    let is_proved_by_count = counted && !locking.outer;
    // This count means that the key query had too many rows to list. Its tables were then checked as a whole, which covers any
    // other row too.
    let was_whole_table_checked = taken.count == u64::MAX;
    if is_restricted || is_proved_by_count || was_whole_table_checked {
        return Ok(OtherRows::None);
    }

    // Run the key query again, and look for new rows. It overwrites FOUND_ROWS(), so the read's own count is saved for the
    // client. `whole` has the tables whose rows are too many, or cannot be identified.
    let known: BTreeSet<_> = taken.rows.iter().map(|(entry, row)| (&entry.name, &row.key)).collect();
    let now = lock_rows(link, read, LockOptions { autocommit: false, max_rows: None }, &[]).await;
    link.server.found.client_found(relayed.rows);
    Ok(match now {
        Ok(now) => {
            let new = |(entry, row): &(Arc<Entry>, Captured)| !known.contains(&(&entry.name, &row.key));
            if now.whole != taken.whole || now.rows.iter().any(new) {
                OtherRows::Possible
            } else {
                OtherRows::None
            }
        }
        Err(LockFailure::Server(error)) => OtherRows::QueryFailed(error),
        Err(LockFailure::End(end)) => return Err(end),
        Err(LockFailure::Refused(_) | LockFailure::Unreadable(_)) => OtherRows::Possible,
    })
}

/// The reply to a locking read, whose rows the client has got.
pub(crate) struct SentRows {
    pub relayed: Relayed,
    /// The last packet, which is still to be sent.
    pub end: Packet,
    pub run: ReadRun,
}

/// Sends the client the read's reply, except for its last packet. If the read itself has locked the rows, that reply is in
/// `taken`. Otherwise the read runs now, restricted to the locked rows if it might find others.
///
/// `autocommit` says that the proxy has begun the transaction for this read, so the reply must not show it as open.
pub(crate) async fn send_locked_rows(
    link: &mut Link,
    read: &Read<'_>,
    taken: &mut LockedRows,
    autocommit: bool,
) -> Result<SentRows, End> {
    // From here on, FOUND_ROWS() on the server belongs to the client's statement.
    link.server.found.replaced_by_client();
    if let Some(HeldReply { frames, relayed, end }) = taken.reply.take() {
        link.client.write(&frames).await?;
        return Ok(SentRows { relayed, end, run: ReadRun::OnItsRows });
    }
    let mut command = read.statement.command.clone();
    let mut run = ReadRun::AsItCame;

    // Restrict the read if necessary. It keeps the client's timeout and row limit (`with_options`). A prepared read needs a
    // prepared replacement, since the client expects binary rows. If none can be made, the read runs unverified.
    if read.may_find_others(taken) {
        let restricted = match read.on_rows(taken).map(|sql| read.statement.sql.with_options(sql)) {
            Some(sql) if command.is_query() => {
                Some(command.with_text(read.statement.sql.text(), sql.as_bytes()))
            }
            Some(sql) => prepare_once(&mut link.server, &sql).await?,
            None => None,
        };
        run = if restricted.is_some() { ReadRun::OnItsRows } else { ReadRun::Unverified };
        command = restricted.unwrap_or(command);
    }
    link.relay_but_end(&command, autocommit).await.map(|(relayed, end)| SentRows { relayed, end, run })
}

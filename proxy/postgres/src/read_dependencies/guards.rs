//! The statements that wait for undecided transactions before the client reads, because in one database they would: reads at
//! SERIALIZABLE, the subqueries of a write, FOR UPDATE of a parent row, and advisory locks.

use super::reader::{SessionReader, logged, stop_of};
use crate::{
    link::{Link, Stop},
    reserve::table_named,
    round_trip::{Place, read_settings, side_query},
    statement::Execution,
    transaction::Transaction,
};
use atone_protocol::{Xid, view::Moment};
use atone_proxy_io::{
    config::{Isolation, Mode},
    wire::postgres::text_at,
};
use atone_proxy_txn::{
    ClientError,
    read_dependencies::{
        Access, AdvisoryLock, ReadSession, ReadStatement, SnapshotRule, child_writers, steps,
    },
};
use std::collections::BTreeSet;

const ISOLATION: &str = "SELECT pg_catalog.current_setting('atone.isolation', true)";

/// The advisory locks that the session holds: each key as the application gives it, and whether it is exclusive. The marks of XA
/// branches are taken only at the commit.
const ADVISORY_LOCKS: &str = "SELECT CASE WHEN objsubid = 1 \
    THEN ((classid::pg_catalog.int8 << 32) | objid::pg_catalog.int8)::pg_catalog.text \
    ELSE classid::pg_catalog.int4 || ', ' || objid::pg_catalog.int4 END, mode \
    FROM pg_catalog.pg_locks WHERE locktype = 'advisory' AND pid = pg_catalog.pg_backend_pid() AND granted";

/// The session's `atone.isolation`. It is queried only if the session `may_have_set` it.
pub(crate) async fn isolation(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    may_have_set: bool,
) -> Result<Isolation, Stop> {
    if may_have_set {
        let rows = read_settings(link, txn, place, ISOLATION).await?;
        txn.reads
            .isolation_read(link.resource.rules.isolation, rows.first().and_then(|row| text_at(row, 0)))?;
    }
    Ok(txn.reads.isolation())
}

/// Waits for the transactions whose undecided rows a statement would read. Those that it cannot wait for become dependencies when the
/// statement is examined.
pub(crate) async fn await_writers(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<(), Stop> {
    let place = Place::before_statement(link);
    if place == Place::Implicit {
        return Ok(());
    }
    let statement = logged(link, txn, execution);
    steps::await_writers(&mut SessionReader::new(link, txn, place), statement)
        .await
        .map(drop)
        .map_err(stop_of)
}

/// Waits for the undecided children of the rows that a read has reserved, and is about to lock FOR UPDATE.
pub(crate) async fn await_children(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    may_have_set: bool,
) -> Result<(), Stop> {
    let resource = link.resource.clone();
    let xid = txn.binding.xid();
    let since = resource.undecided.view().now();
    let mut writers = BTreeSet::new();
    for name in execution.statement.tables() {
        if let Some(entry) = table_named(link, txn, name).await? {
            writers.append(&mut child_writers(
                &resource.undecided,
                &entry,
                txn.reservations.expected().exclusive.iter(),
                xid,
            ));
        }
    }
    if writers.is_empty() {
        return Ok(());
    }
    // The wait is rare, and its future is large.
    Box::pin(await_child_writers(link, txn, execution, writers, since, may_have_set)).await
}

async fn await_child_writers(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    writers: BTreeSet<Xid>,
    since: Moment,
    may_have_set: bool,
) -> Result<(), Stop> {
    let place = Place::before_statement(link);
    if isolation(link, txn, place, may_have_set).await? == Isolation::ReadUncommitted {
        return Ok(());
    }
    let read = logged(link, txn, execution);
    let mut session = SessionReader::new(link, txn, place);
    if session.access(&read).await? != Access::Granted {
        return Ok(());
    }
    steps::await_children(&mut session, writers, &read.shown(), since).await.map_err(stop_of)
}

/// The advisory locks that the session holds.
pub(crate) async fn advisory_locks(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
) -> Result<Vec<AdvisoryLock>, Stop> {
    let rows = side_query(link, txn, place, ADVISORY_LOCKS, &[], 0).await?;
    let lock = |row| {
        Some(AdvisoryLock {
            key: text_at(row, 0)?.to_owned(),
            is_exclusive: text_at(row, 1)? == "ExclusiveLock",
        })
    };
    Ok(rows.iter().filter_map(lock).collect())
}

/// Call it when a statement that takes transaction-level advisory locks is queued. It waits for the undecided transactions that have
/// held the same locks, and makes the branch hold them until its own decision. `earlier` are the locks from before the statement.
pub(crate) async fn await_advisory_locks(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    earlier: &[AdvisoryLock],
    may_have_set: bool,
) -> Result<(), Stop> {
    let resource = link.resource.clone();
    let since = resource.undecided.view().now();
    let place = Place::after_statement(link);
    let mut taken = advisory_locks(link, txn, place).await?;
    link.proceed()?;
    taken.retain(|lock| !earlier.contains(lock));
    if taken.is_empty() || isolation(link, txn, place, may_have_set).await? == Isolation::ReadUncommitted {
        return Ok(());
    }
    txn.reads.log.guard_taken();
    let xid = txn.binding.xid();
    if xid.is_some() && resource.backend.mode() != Mode::Xa {
        resource.enlist(AdvisoryLock::TABLE).await;
        txn.writes.open_branch().specific.advisory_locks.extend(taken.iter().map(AdvisoryLock::lock_key));
    }

    // The previous holder has registered before it released the lock in the database, so a current view has it.
    let keys = Vec::from_iter(taken.iter().flat_map(AdvisoryLock::conflicting_keys));
    let tables = || Some(vec![AdvisoryLock::TABLE.to_owned()]);
    let holders = resource.undecided.look(tables, |view| view.holders_of_keys(&keys, xid)).await;
    let holders = holders.map_err(|error| ClientError::before_statement(xid, &error))?.unwrap_or_default();
    if holders.is_empty() {
        return Ok(());
    }
    let mut left =
        steps::await_guard(&mut SessionReader::new(link, txn, place), holders).await.map_err(stop_of)?;

    // A snapshot from before the wait still has the changes that were undone during it.
    let has_old_snapshot = !left.undone.is_empty()
        && txn.reads.may_keep_snapshot()
        && SessionReader::new(link, txn, place).snapshot_rule().await? != SnapshotRule::PerStatement;
    if has_old_snapshot {
        left.undecided.append(&mut left.undone);
    }
    let shown = logged(link, txn, execution).shown();
    txn.reads.log.depend_on(left.undecided.into_iter().chain(left.rolling_back), &shown, since);
    Ok(())
}

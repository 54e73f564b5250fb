//! The statements that wait for undecided transactions before the client reads, because in one database they would: reads at
//! SERIALIZABLE, the subqueries of a write, FOR UPDATE of a parent row, and advisory locks.

use super::reader::SessionReader;
use crate::{
    link::{End, Link, Stop},
    reserve::{renew_snapshot, table_named, timeouts},
    round_trip::{Place, side_query},
    statement::{Execution, Param},
    transaction::Transaction,
};
use atone_protocol::{
    Xid,
    dependencies::{Decisions, NextStep},
    view::Moment,
};
use atone_proxy_base::{
    config::{Isolation, Mode},
    wire::postgres::text_at,
};
use atone_proxy_txn::{
    ClientError,
    isolation::{
        lock_check::CheckError,
        speculative::{AdvisoryLock, ReadStatement, Reader, SnapshotRule, child_writers, undecided_writers},
    },
};
use atone_undo_log::condition::Conditions;
use std::{collections::BTreeSet, time::Instant};

const ISOLATION: &str = "SELECT pg_catalog.current_setting('atone.isolation', true)";

/// Returns a row if the session may not read the table with this name.
const LACKS_RIGHT: &str =
    "SELECT 1 WHERE NOT pg_catalog.has_any_column_privilege(pg_catalog.to_regclass($1), 'SELECT')";

/// The advisory locks that the session holds: each key as the application gives it, and whether it is exclusive. The marks of XA
/// branches are taken only at the commit.
const ADVISORY_LOCKS: &str = "SELECT CASE WHEN objsubid = 1 \
    THEN ((classid::pg_catalog.int8 << 32) | objid::pg_catalog.int8)::pg_catalog.text \
    ELSE classid::pg_catalog.int4 || ', ' || objid::pg_catalog.int4 END, mode \
    FROM pg_catalog.pg_locks WHERE locktype = 'advisory' AND pid = pg_catalog.pg_backend_pid() AND granted";

/// The session's `atone.isolation`. It is queried only if the session `may_have_set` it.
pub async fn isolation(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    may_have_set: bool,
) -> Result<Isolation, Stop> {
    if may_have_set {
        let rows = side_query(link, txn, place, ISOLATION, &[], 1).await?;
        txn.reads
            .isolation_read(link.resource.rules.isolation, rows.first().and_then(|row| text_at(row, 0)))?;
    }
    Ok(txn.reads.isolation())
}

/// Waits for the transactions whose undecided rows a statement would read. Those that it cannot wait for become dependencies when the
/// statement is examined.
pub async fn await_writers(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<(), Stop> {
    let place = Place::before_statement(link);
    if place == Place::Implicit {
        return Ok(());
    }
    let resource = link.resource.clone();
    let xid = txn.binding.joined();
    let writers = undecided_writers(
        &resource.undecided,
        &mut SessionReader::new(link, txn, place),
        execution.clone(),
        xid,
    )
    .await?;
    if !writers.is_empty() && may_read_all(link, txn, execution, place).await? {
        wait(link, txn, writers, place).await?;
        // If this is the block's first statement, its snapshot can still be taken after the wait.
        if txn.reads.may_keep_snapshot() {
            renew_snapshot(link, txn).await?;
        }
    }
    Ok(())
}

/// Whether the session may read each of a statement's tables. A wait tells it something of their rows.
async fn may_read_all(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    place: Place,
) -> Result<bool, Stop> {
    let uses = execution.statement.plan.conditions().into_iter().flat_map(Conditions::uses);
    for name in BTreeSet::from_iter(uses.filter(|one| one.is_only_read()).map(|one| one.text())) {
        if !side_query(link, txn, place, LACKS_RIGHT, &[Param::of_type_text(name)], 1).await?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Waits for the undecided children of the rows that a read has reserved, and is about to lock FOR UPDATE.
pub async fn await_children(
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
    if isolation(link, txn, place, may_have_set).await? == Isolation::ReadUncommitted
        || !may_read_all(link, txn, execution, place).await?
    {
        return Ok(());
    }
    let left = wait(link, txn, writers, place).await?;
    txn.reads.log.depend_on(left.undecided.into_iter().chain(left.rolling_back), &execution.shown(), since);
    if txn.reads.may_keep_snapshot() {
        renew_snapshot(link, txn).await?;
    }
    Ok(())
}

/// The advisory locks that the session holds.
pub async fn advisory_locks(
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
pub async fn await_advisory_locks(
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
    let xid = txn.binding.xid();
    if xid.is_some() && resource.backend.mode() != Mode::Xa {
        resource.enlist(AdvisoryLock::TABLE).await;
        txn.writes.open_branch().postgres.advisory_locks.extend(taken.iter().map(AdvisoryLock::lock_key));
    }

    // The previous holder has registered before it released the lock in the database, so a current view has it.
    let keys = Vec::from_iter(taken.iter().flat_map(AdvisoryLock::conflicting_keys));
    let tables = || Some(vec![AdvisoryLock::TABLE.to_owned()]);
    let holders = resource.undecided.look(tables, |view| view.holders_of_keys(&keys, xid)).await;
    let holders = holders.map_err(|error| ClientError::before_statement(xid, &error))?.unwrap_or_default();
    if holders.is_empty() {
        return Ok(());
    }
    let mut left = wait(link, txn, holders, place).await?;

    // A snapshot from before the wait still has the changes that were undone during it.
    let has_old_snapshot = !left.undone.is_empty()
        && txn.reads.may_keep_snapshot()
        && SessionReader::new(link, txn, place).snapshot_rule().await? != SnapshotRule::PerStatement;
    if has_old_snapshot {
        left.undecided.append(&mut left.undone);
    }
    txn.reads.log.depend_on(left.undecided.into_iter().chain(left.rolling_back), &execution.shown(), since);
    Ok(())
}

/// Waits as long as for a row lock.
async fn wait(
    link: &mut Link,
    txn: &mut Transaction,
    writers: BTreeSet<Xid>,
    place: Place,
) -> Result<Decisions, Stop> {
    let begun = Instant::now();
    let (lock_wait, statement_timeout) = timeouts(link, txn, place).await?;
    link.proceed()?;
    let writers = Vec::from_iter(writers);
    let before = if txn.writes.may_have_changed_rows() || link.block.is_open() && !txn.is_at_start(link) {
        NextStep::ReadWithRowLocks
    } else {
        NextStep::Read
    };

    let resource = link.resource.clone();
    let cancelled = resource.monitor.cancels.cancelled(link.server.id, begun);
    let mut locks = resource.lock_check(txn.binding.joined(), link.server.id, &mut link.client);
    let decisions = tokio::select! {
        biased;
        () = cancelled => return Err(ClientError::cancelled().into()),
        decisions = locks.await_decisions(writers.clone(), before, lock_wait.min(statement_timeout)) => decisions,
    };
    match decisions {
        Ok(decisions) => Ok(decisions),
        Err(CheckError::ClientGone) => Err(End::Done.into()),
        // The commit needs a leader too, and then checks these writers.
        Err(CheckError::Call(_) | CheckError::Unskippable(_)) => {
            Ok(Decisions { undecided: writers, ..Decisions::default() })
        }
    }
}

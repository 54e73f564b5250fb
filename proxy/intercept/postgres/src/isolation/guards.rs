//! Makes two kinds of lock wait for undecided global transactions. FOR UPDATE waits for those that have written *children* of its
//! rows, which are rows that reference them by a foreign key. An advisory lock waits for those that have held it.
//! [`atone_proxy_branch::guards`] says why.
//!
//! A *guard* is a lock by which an application protects other rows: that of a parent row, or an advisory lock.
//!
//! For example, an application locks an order `FOR UPDATE`, counts its lines, and adds one. In one database that lock would wait
//! for an open transaction that has added a line. A branch has released its locks at its local commit, so the proxy must wait for
//! its decision instead. Nothing here waits under `read_uncommitted`.
//!
//! `may_have_set` says that the session may have changed `atone.isolation`. A `Place` is the server's transaction state at the
//! point where the proxy runs a query of its own. `link.can_run()` and `link.proceed()?` stop the work once an earlier message
//! has failed.

use crate::{
    link::{Link, Stop},
    reserve::{compares_unreadable_column, renew_snapshot, table_named, timeouts},
    round_trip::{Place, read_settings, side_query},
    statement::Execution,
    transaction::Transaction,
};
use atone_protocol::Xid;
use atone_proxy_branch::{
    ClientError,
    guards::{AdvisoryLock, CHILD_ROW, await_holders, child_writers},
};
use atone_proxy_config::{Isolation, Mode};
use atone_proxy_io::wire::postgres::text_at;
use atone_proxy_isolation::writer_wait::RowLocks;
use atone_sql::postgres::Class;
use std::collections::BTreeSet;

const ISOLATION: &str = "SELECT pg_catalog.current_setting('atone.isolation', true)";

/// The advisory locks that the session holds: each key as the application gives it, and whether it is exclusive. The advisory
/// locks that the proxy takes for an XA branch are not among them, because it takes those only at the commit.
///
/// `objsubid = 1` means one 64-bit key. Otherwise the key is two 32-bit integers.
const ADVISORY_LOCKS: &str = "SELECT CASE WHEN objsubid = 1 \
    THEN ((classid::pg_catalog.int8 << 32) | objid::pg_catalog.int8)::pg_catalog.text \
    ELSE classid::pg_catalog.int4 || ', ' || objid::pg_catalog.int4 END, mode \
    FROM pg_catalog.pg_locks WHERE locktype = 'advisory' AND pid = pg_catalog.pg_backend_pid() AND granted";

/// The session's `atone.isolation`. It is queried only if the session `may_have_set` it.
async fn isolation(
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

/// Whether the session's locks are compared with those of global transactions. A replica has no global locks.
pub(crate) fn checks_guards(link: &Link, txn: &Transaction) -> bool {
    // `fit` says that the session may enter a global transaction.
    let has_joined = txn.binding.joined().is_some() && link.settings.fit.is_ok();
    let is_checked = link.settings.checks_writes || has_joined;
    is_checked && !link.resource.backend.is_read_only()
}

/// If a read is about to lock the rows that it has reserved FOR UPDATE, waits for their undecided children.
pub(crate) async fn await_children(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    may_have_set: bool,
) -> Result<(), Stop> {
    let Class::Locking(Some(locking)) = execution.statement.class() else { return Ok(()) };

    // Only FOR UPDATE and FOR NO KEY UPDATE (`exclusive`) count as guards, and not FOR KEY SHARE (`weak`). A read with NOWAIT or
    // SKIP LOCKED has asked not to wait.
    let locks_parents = locking.exclusive && !locking.weak && locking.waits && !locking.skips;
    if !locks_parents || !link.can_run() || !checks_guards(link, txn) {
        return Ok(());
    }

    // There is nothing to wait for unless the proxy's copy of the global locks has a branch of another transaction.
    let resource = link.resource.clone();
    let xid = txn.binding.xid();
    if resource.undecided.view().peek(|view| view.has_other_branches(xid)) != Some(true) {
        return Ok(());
    }

    // The future is boxed, because it is large and the wait is rare.
    Box::pin(async {
        // Find the transactions that have written children of the `rows` whose keys the read has reserved.
        let mut writers = BTreeSet::new();
        for name in execution.statement.tables() {
            let Some(entry) = table_named(link, txn, name).await? else { continue };
            let rows = txn.reservations.expected().exclusive.iter();
            let mut found = child_writers(&resource.undecided, &entry, rows, xid);
            // The server will refuse a read that compares a column which the client may not read. A wait before that would reveal
            // something about the rows.
            if !found.is_empty() && compares_unreadable_column(link, txn, execution, &entry).await? {
                return Ok(());
            }
            writers.append(&mut found);
        }
        let place = Place::before_statement(link);
        if writers.is_empty()
            || isolation(link, txn, place, may_have_set).await? == Isolation::ReadUncommitted
        {
            return Ok(());
        }
        await_guard(link, txn, place, CHILD_ROW, writers).await?;

        // At REPEATABLE READ, a snapshot from before the wait could show children that have been undone since.
        if txn.reads.may_keep_snapshot() {
            renew_snapshot(link, txn).await?;
        }
        Ok(())
    })
    .await
}

/// Waits for the `holders` of a guard as long as for a row lock. `what` names the guard in the client's error.
async fn await_guard(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    what: &str,
    holders: BTreeSet<Xid>,
) -> Result<(), Stop> {
    let (lock_wait, statement_timeout) = timeouts(link, txn, place).await?;
    link.proceed()?;

    // A session that holds row locks could block the undo that it waits for, so it waits only briefly for an undo. Any earlier
    // statement of the client's open transaction may have taken such locks.
    let has_earlier_statements = link.block.is_open() && !txn.is_at_start(link);
    let locks = RowLocks::held_if(txn.writes.may_have_changed_rows() || has_earlier_statements);
    let limit = lock_wait.min(statement_timeout);
    let waited = await_holders(&mut txn.lock_check(link), what, holders, locks, limit).await;

    match waited {
        Ok(None) => Ok(()),
        Ok(Some(still_undecided)) => Err(still_undecided.into()),
        Err(failed_wait) => Err(txn.retryable_lock_error(&failed_wait).into()),
    }
}

/// The advisory locks that the session holds.
pub(crate) async fn advisory_locks(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
) -> Result<Vec<AdvisoryLock>, Stop> {
    // The query has no parameters, and the limit 0 means all rows.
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
    earlier: &[AdvisoryLock],
    may_have_set: bool,
) -> Result<(), Stop> {
    let resource = link.resource.clone();
    let place = Place::after_statement(link);
    let mut taken = advisory_locks(link, txn, place).await?;
    link.proceed()?;
    taken.retain(|lock| !earlier.contains(lock));
    if taken.is_empty() || isolation(link, txn, place, may_have_set).await? == Isolation::ReadUncommitted {
        return Ok(());
    }
    let xid = txn.binding.xid();

    // A branch that commits locally loses its advisory locks, so it gets a global lock for each. Their keys belong to the
    // pseudo-table `AdvisoryLock::TABLE`, which is enlisted like a real one. The mode XA needs none, because a prepared
    // transaction keeps its advisory locks until the decision.
    if xid.is_some() && resource.backend.mode() != Mode::Xa {
        resource.enlist(AdvisoryLock::TABLE).await;
        txn.writes.open_branch().specific.advisory_locks.extend(taken.iter().map(AdvisoryLock::lock_key));
    }

    // The previous holder has registered before it released the lock in the database, so an up-to-date copy of the global locks
    // has it. `look` uses such a copy, and gives `None` if the table can have no global locks.
    let keys = Vec::from_iter(taken.iter().flat_map(AdvisoryLock::conflicting_keys));
    let tables = || Some(vec![AdvisoryLock::TABLE.to_owned()]);
    let holders = resource.undecided.look(tables, |view| view.holders_of_keys(&keys, xid)).await;
    let holders = holders.map_err(|error| ClientError::before_statement(xid, &error))?.unwrap_or_default();
    if holders.is_empty() {
        return Ok(());
    }
    await_guard(link, txn, place, "the advisory lock", holders).await
}

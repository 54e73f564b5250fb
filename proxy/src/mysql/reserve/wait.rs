//! The wait for reserved keys, how long it may last, and what its failure does to the transaction.

use crate::{
    isolation::{ddl_queue::keys_to_await, lock_wait, locks::Locks, reservations::Progress},
    mysql::{
        link::{End, Link, QueryResult, show_create},
        plan::{Keyed, Plan, Scope},
        transaction::Transaction,
    },
    txn::{ClientError, ErrorKind},
};
use atone_protocol::{LockKey, Refusal, Xid};
use std::time::{Duration, Instant};

const TIMEOUTS: &str =
    "SELECT CAST(@atone_lock_wait_ms AS BINARY), CAST(@@innodb_lock_wait_timeout * 1000 AS BINARY) LIMIT 1";

/// Why a statement does not run.
pub enum WaitError {
    Refused(Box<Refusal>),
    End(End),
}

impl From<End> for WaitError {
    fn from(end: End) -> Self {
        Self::End(end)
    }
}

/// Under LOCK TABLES no undo could finish, and a client that tracks its transaction would see the proxy's queries.
pub fn may_reserve(link: &Link, tx: &Transaction) -> bool {
    let is_tracked = link.state.is_tracked() && tx.xid().is_none();
    tx.reservations.are_possible() && !link.state.tables_locked() && !is_tracked
}

/// Returns whether others had the keys first. `limit` turns the session's timeout into that of this wait.
pub async fn wait_for_keys(
    link: &mut Link,
    tx: &mut Transaction,
    xid: Option<Xid>,
    (locks, parents): (Locks, &[LockKey]),
    (begun, limit): (Instant, impl FnOnce(Duration) -> Duration),
    tables: &[Keyed],
) -> Result<bool, WaitError> {
    let queued = match tx.reservations.reserve(xid, locks, parents).await {
        Progress::Granted { waited } => return Ok(waited),
        Progress::Refused(refusal) => Err(refusal),
        Progress::Queued(queued) => Ok(queued),
    };
    let Some(timeout) = wait_limit(link, tables).await? else {
        tx.reservations.keep(xid, Locks::default());
        return Ok(false);
    };
    tokio::select! {
        granted = async { queued?.wait(begun, limit(timeout)).await } => granted.map_err(WaitError::Refused),
        () = link.client.gone() => Err(End::Done.into()),
    }
}

/// How long the session waits. `None` if it has no right on one of these tables, means a temporary table, or is killed.
pub async fn wait_limit(link: &mut Link, tables: &[Keyed]) -> Result<Option<Duration>, End> {
    let unknown = tables.iter().filter(|(entry, _)| !link.settings.is_real_table(&entry.name));
    let shows = unknown.map(|(_, table)| show_create(&table.schema, &table.name));
    let queries: Vec<String> = shows.chain([TIMEOUTS.to_owned()]).collect();
    let mut results = link.server.query(&queries).await?;
    let Some(timeouts @ QueryResult::Rows(_)) = results.pop() else { return Ok(None) };
    let setting = |column| lock_wait::read("", timeouts.text(column).as_deref()).ok().flatten();
    let are_real =
        results.iter().all(|shown| shown.text(1).is_some_and(|text| text.starts_with("CREATE TABLE")));
    Ok(are_real
        .then(|| setting(0).unwrap_or(link.resource.lock_wait).min(setting(1).unwrap_or(Duration::MAX))))
}

/// As in InnoDB, a timeout fails the statement, and a deadlock its whole transaction.
pub async fn fail_wait(link: &mut Link, tx: &mut Transaction, failure: ClientError) -> Result<(), End> {
    if failure.kind() != ErrorKind::LockTimeout && !link.state.autocommits() {
        match tx.scope() {
            Scope::Global => return tx.abort(link, failure, false).await,
            Scope::Local => tx.abandon_writes(link).await?,
        }
    }
    link.fail(&failure).await
}

/// Reserves keys between two attempts of an autocommit write. Returns whether it has got them.
pub async fn await_keys(
    link: &mut Link,
    tx: &mut Transaction,
    mut locks: Locks,
    begun: Instant,
) -> Result<bool, End> {
    locks.extend(tx.reservations.expected());
    tx.reservations.release();
    await_keys_of(link, tx, tx.xid(), locks, begun).await
}

async fn await_keys_of(
    link: &mut Link,
    tx: &mut Transaction,
    xid: Option<Xid>,
    locks: Locks,
    begun: Instant,
) -> Result<bool, End> {
    match wait_for_keys(link, tx, xid, (locks, &[]), (begun, |timeout| timeout), &[]).await {
        Ok(_) => Ok(true),
        Err(WaitError::Refused(_)) => Ok(false),
        Err(WaitError::End(end)) => Err(end),
    }
}

/// In a global transaction, waits for queued DDL on the statement's tables. A read waits too if its local transaction may
/// write later, because its metadata lock would hold the DDL up.
pub async fn await_ddl(link: &mut Link, tx: &mut Transaction, plan: &Plan, writes: bool) -> Result<(), End> {
    let Some(xid) = tx.binding.joined().filter(|_| writes || !link.state.autocommits()) else {
        return Ok(());
    };
    let mut tables = link.resource.ddl.mentioned_in(plan.text());
    if tables.is_empty() || link.state.tables_locked() || link.state.read_only() {
        return Ok(());
    }
    let settings = link.settings().await?;
    tables.retain(|table| table.is_qualified || settings.schema.as_deref() == Some(table.parts().0));
    let keys = keys_to_await(
        tables,
        xid,
        |one| one.was_closed_during(tx.binding.activity()) && tx.used.may_include(&one.table),
        &mut tx.reservations,
    );
    // A refusal means that the transaction has ended, which the statement finds out itself.
    Box::pin(await_keys_of(link, tx, Some(xid), keys.clone(), Instant::now())).await?;
    tx.reservations.enter_tables(xid, keys);
    link.resource.ddl.refresh();
    Ok(())
}

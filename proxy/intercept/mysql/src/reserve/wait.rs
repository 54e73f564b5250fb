//! The wait for reserved keys, how long it may last, and what its failure does to the transaction.
//!
//! A statement *reserves* its keys before it takes row locks: it queues for their global locks at the coordinator. The wait
//! follows the session's own timeouts, which are queried only if it really has to wait.
//!
//! A statement also waits here for DDL. A table is *closed* while DDL is queued for it, and new users wait at the table's *fence
//! key*. A transaction that already uses the table is *ahead* of the DDL: it goes on, and the DDL waits for it.

use crate::{
    error::INTERRUPTED,
    link::{End, Link, QueryResult, show_create},
    plan::{Keyed, Plan, Scope},
    service_reads::may_read_table,
    transaction::Transaction,
};
use atone_protocol::{FENCE, LockKey, Refusal, Xid};
use atone_proxy_branch::{ClientError, ErrorKind};
use atone_proxy_isolation::lock_check::CheckError;
use atone_proxy_isolation::{
    ddl_queue::{Mentioned, keys_to_await},
    lock_wait,
    locks::Locks,
    reservations::Progress,
    row_wait::Wait,
    server_wait::{Stopped, WaitKind},
};
use atone_sql::mysql::sql::identifier;
use std::time::{Duration, Instant};

/// The session's lock wait timeouts in milliseconds. Its statement timeout follows as a third column.
const TIMEOUTS: &str =
    "SELECT CAST(@atone_lock_wait_ms AS BINARY), CAST(@@innodb_lock_wait_timeout * 1000 AS BINARY)";
const MARIADB_TIMEOUT: &str = "CAST(CEIL(@@max_statement_time * 1000) AS BINARY)";
/// MySQL's statement timeout, which applies only to a SELECT.
const MYSQL_TIMEOUT: &str = "CAST(@@max_execution_time AS BINARY)";

/// Why a statement does not run. `fail_wait` says what each case does to the transaction.
pub(crate) enum WaitError {
    /// The leader has refused its keys.
    Refused(Box<Refusal>),
    /// The statement was cancelled, its timeout has passed, or there is no leader. Its transaction goes on.
    Stopped(ClientError),
    /// A check before the statement has failed it: the statement must not run after another transaction's change, or has waited
    /// in vain for that transaction.
    Failed(ClientError),
    /// The session ends.
    End(End),
}

impl WaitError {
    /// The outcome of a check that returns the client's error if it fails.
    pub(crate) fn of_check(
        xid: Option<Xid>,
        checked: Result<Option<ClientError>, CheckError>,
    ) -> Result<(), Self> {
        match checked {
            Ok(failure) => failure.map_or(Ok(()), |failure| Err(Self::Failed(failure))),
            Err(CheckError::Stopped(stopped)) => Err(stopped.into()),
            Err(CheckError::Call(error) | CheckError::Unskippable(error)) => {
                Err(Self::Stopped(ClientError::before_statement(xid, &error)))
            }
        }
    }
}

impl From<End> for WaitError {
    fn from(end: End) -> Self {
        Self::End(end)
    }
}

impl From<Stopped> for WaitError {
    fn from(stopped: Stopped) -> Self {
        if matches!(stopped, Stopped::Disconnected) {
            End::Done.into()
        } else {
            Self::Stopped(ClientError::stopped(&stopped))
        }
    }
}

/// Whether the session may wait for keys now. It may not under LOCK TABLES, where no undo could finish. Nor may it in a local
/// transaction if the client uses `session_track_transaction_info`, which would show the proxy's queries. In a global transaction
/// and in autocommit, the capture sends queries anyway, and `link::tracking` hides them.
pub(crate) fn may_reserve(link: &Link, tx: &Transaction) -> bool {
    let is_tracked = link.state.is_tracked() && tx.xid().is_none() && !link.state.autocommits();
    tx.reservations.are_possible() && !link.state.tables_locked() && !is_tracked
}

/// One wait of a statement for keys.
pub(crate) struct KeyWait<'a> {
    pub xid: Option<Xid>,
    /// The parent rows that the statement's new values reference by foreign keys.
    pub parents: &'a [LockKey],
    /// The tables that the session must be allowed to read, because a wait would reveal that a row exists and is locked.
    pub tables: &'a [Keyed],
    /// When the statement began. Its timeouts count from then.
    pub begun: Instant,
    /// Whether the statement sees these rows, or an undecided change hides them from it. The statement will not lock hidden rows,
    /// so a lock error for those must come from this wait. It therefore lasts at least 1 ms, even with a timeout of zero.
    pub kind: Wait,
}

/// How long a session waits for a global lock, and how long its statement may take in all.
pub(crate) struct Timeouts {
    lock_wait: Duration,
    /// The statement timeout, or [`Duration::MAX`] if the session has none.
    statement: Duration,
}

impl Timeouts {
    pub(crate) fn shortest(&self) -> Duration {
        self.lock_wait.min(self.statement)
    }
}

impl KeyWait<'_> {
    pub(crate) fn new(xid: Option<Xid>, begun: Instant) -> Self {
        Self { xid, parents: &[], tables: &[], begun, kind: Wait::Visible }
    }

    /// Reserves keys, and returns whether it had to wait for other transactions.
    pub(crate) async fn run(
        self,
        link: &mut Link,
        tx: &mut Transaction,
        locks: Locks,
    ) -> Result<bool, WaitError> {
        let queued = match tx.reservations.reserve(self.xid, locks, self.parents).await {
            Progress::Granted { waited } => return Ok(waited),
            Progress::Refused(refusal) => Err(refusal),
            Progress::Queued(queued) => Ok(queued),
        };

        // Others have the keys. If `timeouts` says that the session must not wait for them, it gives up its place by keeping no
        // reservation. It then learns nothing of a refusal either. The check after the statement still decides.
        let Some(timeouts) = Box::pin(timeouts(link, self.tables)).await? else {
            tx.reservations.keep(self.xid, Locks::default());
            return Ok(false);
        };
        let queued = queued.map_err(WaitError::Refused)?;
        let granted = queued.wait(self.begun, self.kind.limit(timeouts.lock_wait));
        Box::pin(link.waiter().wait(WaitKind::Reservation, self.begun, granted))
            .await?
            .map_err(WaitError::Refused)
    }
}

/// Queries the session's timeouts. It also checks the session's right to wait for rows of `tables`. `None` means that it must not
/// wait: it may not read one of these tables, a temporary table shadows one, or the query has failed, as for a deadlock's victim.
pub(crate) async fn timeouts(link: &mut Link, tables: &[Keyed]) -> Result<Option<Timeouts>, WaitError> {
    for (_, table) in tables {
        if !Box::pin(may_read_table(link, table)).await? {
            return Ok(None);
        }
    }

    // SHOW CREATE TABLE answers CREATE TEMPORARY TABLE for a name that a temporary table shadows.
    let unknown = tables.iter().filter(|(entry, _)| !link.settings.is_real_table(&entry.name));
    let shows = unknown.map(|(_, table)| show_create(&table.schema, &table.name));
    let statement_timeout = if link.mysql.is_mariadb() { MARIADB_TIMEOUT } else { MYSQL_TIMEOUT };
    let queries: Vec<String> = shows.chain([format!("{TIMEOUTS}, {statement_timeout} LIMIT 1")]).collect();
    let mut results = link.server.query(&queries).await.map_err(End::from)?;

    // A killed query counts as a cancellation, unless the proxy's deadlock monitor has sent the KILL.
    let is_killed =
        |result: &QueryResult| matches!(result, QueryResult::Error(error) if error.code == INTERRUPTED);
    if results.iter().any(is_killed) && !link.server.interrupts.is_victim() {
        // The client's KILL QUERY has hit one of these queries in place of its statement.
        return Err(WaitError::Stopped(ClientError::cancelled()));
    }
    let Some(settings @ QueryResult::Rows(_)) = results.pop() else { return Ok(None) };

    let are_real_tables =
        results.iter().all(|shown| shown.text(1).is_some_and(|text| text.starts_with("CREATE TABLE")));
    if !are_real_tables {
        return Ok(None);
    }

    // `lock_wait::read` parses milliseconds, and fails for a value above the longest wait that Atone allows. Such a value counts
    // as not set. The empty name would only appear in the discarded error.
    let setting = |column| lock_wait::read("", settings.text(column).as_deref()).ok().flatten();
    let atone_lock_wait = setting(0).unwrap_or(link.resource.lock_wait);
    let innodb_lock_wait = setting(1).unwrap_or(Duration::MAX);
    let statement = setting(2).filter(|timeout| !timeout.is_zero()).unwrap_or(Duration::MAX);

    // The statement's own text may shorten the wait further.
    let lock_wait = link.limit_lock_wait(atone_lock_wait.min(innodb_lock_wait));
    Ok(Some(Timeouts { lock_wait, statement }))
}

/// Tells the client why its statement does not run. As in InnoDB, a deadlock fails the whole transaction, and a timeout does not.
pub(crate) async fn fail_wait(link: &mut Link, tx: &mut Transaction, error: WaitError) -> Result<(), End> {
    let failure = match error {
        WaitError::Refused(refusal) => ClientError::reservation(tx.xid(), &refusal),
        WaitError::Failed(failure) => failure,
        WaitError::Stopped(failure) => return link.fail(&failure).await,
        WaitError::End(end) => return Err(end),
    };
    if failure.kind() != ErrorKind::LockTimeout && !link.state.autocommits() {
        match tx.scope() {
            // `false`: this is no autocommit statement, so the later statements of the transaction get the error too.
            Scope::Global => return tx.abort(link, failure, false).await,
            // This rolls the local transaction back.
            Scope::Local => tx.abandon_writes(link).await?,
        }
    }
    link.fail(&failure).await
}

/// Reserves keys between two runs of a statement that has been rolled back. Returns whether it has got them.
///
/// It gives up the failed run's reservations, and requests those keys again together with `locks`. A reservation is only a place
/// in a queue, so another transaction's trigger or cascade may have got the global lock on a reserved key. A request skips keys
/// that are still reserved, and would not wait for that lock.
pub(crate) async fn await_keys(
    link: &mut Link,
    tx: &mut Transaction,
    mut locks: Locks,
    begun: Instant,
) -> Result<bool, End> {
    locks.extend(tx.reservations.expected());
    tx.reservations.release();
    await_keys_of(link, tx, tx.xid(), locks, begun).await
}

/// Reserves keys, and returns whether it has got them. The client gets no error from a failure.
async fn await_keys_of(
    link: &mut Link,
    tx: &mut Transaction,
    xid: Option<Xid>,
    locks: Locks,
    begun: Instant,
) -> Result<bool, End> {
    match KeyWait::new(xid, begun).run(link, tx, locks).await {
        Ok(_) => Ok(true),
        Err(WaitError::Refused(_) | WaitError::Stopped(_) | WaitError::Failed(_)) => Ok(false),
        Err(WaitError::End(end)) => Err(end),
    }
}

/// In a global transaction, waits for queued DDL on the statement's tables. A read waits too if its local transaction may
/// write later, because its metadata lock would hold the DDL up.
pub(crate) async fn await_ddl(
    link: &mut Link,
    tx: &mut Transaction,
    plan: &Plan,
    writes: bool,
) -> Result<(), End> {
    let Some(xid) = tx.binding.joined().filter(|_| writes || !link.state.autocommits()) else {
        return Ok(());
    };
    let mut tables = link.resource.ddl.mentioned_in(plan.text());
    if tables.is_empty() || link.state.tables_locked() || link.state.read_only() {
        return Ok(());
    }
    let settings = link.settings().await?;

    // `mentioned_in` has matched only the names. A name without its schema must be in the default one.
    tables.retain(|table| table.is_qualified || settings.schema.as_deref() == Some(table.parts().0));

    // The transaction is ahead of the DDL if it began before the table was closed, and may use the table already.
    let is_ahead =
        |one: &Mentioned| one.was_closed_during(tx.binding.activity()) && tx.used.may_include(&one.table);

    // That is only a guess unless it has written the table, or has *entered* it, which is to keep its fence key. If the guess is
    // wrong, the server runs the DDL first, and the write would be planned for the old definition. So a write first takes the
    // table's metadata lock by a *probe*, a query without rows. `FENCE` stands for the whole database, which has no such lock.
    let is_uncertain = |one: &&Mentioned| {
        writes
            && one.table != FENCE
            && is_ahead(one)
            && !tx.used.has_written(&one.table)
            && !tx.reservations.has_entered(&one.table)
    };
    let probes = Vec::from_iter(tables.iter().filter(is_uncertain).map(|one| {
        let (schema, name) = one.parts();
        format!("SELECT 1 FROM {}.{} LIMIT 0", identifier(schema), identifier(name))
    }));

    // Wait at the fence keys of the tables on which the transaction is not ahead. It keeps them until the local transaction ends,
    // so that later statements do not wait again.
    let keys = keys_to_await(tables, xid, is_ahead, &mut tx.reservations);
    // A refusal means that the transaction has ended, which the statement finds out itself.
    Box::pin(await_keys_of(link, tx, Some(xid), keys.clone(), Instant::now())).await?;
    tx.reservations.enter_tables(xid, keys);

    // Drop the cached table definitions if DDL has ended meanwhile.
    link.resource.ddl.refresh();
    Box::pin(take_metadata_locks(link, tx, &probes)).await
}

/// Takes the metadata locks of tables that DDL has closed. If the transaction had none after all, it waits for that DDL here, and
/// the write is then planned for the new definition.
async fn take_metadata_locks(link: &mut Link, tx: &mut Transaction, probes: &[String]) -> Result<(), End> {
    for probe in probes {
        // Any error that leaves the transaction open comes again for the statement itself.
        if let QueryResult::Error(error) = link.server.query_one(probe).await? {
            tx.check_after_error(link, error.code).await?;
        }

        // The DDL may have run during the probe, so the cached definitions may be out of date.
        link.resource.backend.forget_tables();
    }
    Ok(())
}

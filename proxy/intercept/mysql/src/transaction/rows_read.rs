//! The rows that a statement reads at `read_committed`, and the wait for their writers.
//!
//! A result counts only once every global transaction that has written those rows is decided. A *mark* is a moment in the lock
//! view's history. One from before the read shows whether such a transaction was rolled back in the meantime. The *window* is the
//! period in which the read's snapshot was taken.
//!
//! The *lock view* is the proxy's copy of the global locks. `TableUses` lists the tables that a statement reads, each with its
//! condition. The check seeks a *proof* that an undecided change cannot affect the result: that neither of its images meets the
//! condition. A `Finding` has the branches that remain without one. A *search* is a condition in a view, routine or trigger.

use crate::{
    link::{End, Link, NamedLevel},
    plan::{Scope, Values},
    settings::{SETTING, Settings},
    statement::Statement,
};
use crate::{
    plan::Literals,
    service_reads::{limit_to_readable, may_run},
};
use atone_protocol::{Refusal, TxStatus, Xid};
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::{
    CallError,
    view::{Moment, Window},
};
use atone_proxy_database::Reach;
use atone_proxy_io::boxed::boxed;
use atone_proxy_io::wire::mysql::result_rows::{RowFormat, tables_of_first_row};
use atone_proxy_isolation::restricted::Restricted;
use atone_proxy_isolation::undecided::UndecidedRows;
use atone_proxy_isolation::{
    lock_check::CheckError,
    server_wait::Stopped,
    table_uses::TableUses,
    writer_wait::{Finding, MissError, RowLocks},
};
use atone_sql::{
    stored_code::{Search, Searches},
    table::Table,
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The tables of a read, with its conditions and values.
pub(crate) struct RowsRead {
    /// The tables with their conditions, which have markers in place of the values.
    pub rows: Arc<TableUses>,
    /// The names of all tables that the statement may use.
    reach: Arc<Reach>,
    /// The values for those markers.
    pub literals: Literals,
}

impl RowsRead {
    /// Any row of these tables.
    pub(crate) fn whole(reach: Reach) -> Self {
        Self {
            rows: Arc::new(TableUses::whole(&reach)),
            reach: Arc::new(reach),
            literals: Literals::default(),
        }
    }

    /// What a statement reads besides the rows that it writes. `None` if it may use a view or a stored function, or if its
    /// conditions or values are not understood.
    pub(crate) async fn of(
        link: &mut Link,
        settings: &Settings,
        statement: &Statement,
    ) -> Result<Option<Self>, End> {
        let command = &statement.command;
        let sql = link.sql_under(&statement.sql, settings);

        // A prepared statement's values count only if its text still means what it did when it was prepared. `unreadable` is set
        // under settings that the proxy cannot work with, such as `sql_mode = ORACLE`.
        let params = if link.reads_as(command, settings) { link.params_of(command) } else { None };
        if settings.unreadable.is_some() || !sql.plan.calls_no_stored_function(link.mysql.is_mariadb()) {
            return Ok(None);
        }
        // Without its values or conditions, the caller waits for the writers of any row. `0..0` says that no value is treated as
        // that of a LIMIT.
        let Some(Ok(values)) = params.map(|params| Values::of(&sql, params, 0..0, settings)) else {
            return Ok(None);
        };
        let Some(tables) = link.frontend.planner(settings, Scope::Global).read_tables(&sql.plan).await else {
            return Ok(None);
        };

        // A client could time a wait, and so learn values that it may not read. Each table has a query that selects its compared
        // columns. If the session may not run that, the table's condition is dropped, and any of its rows counts.
        let mut rows = tables.uses.clone();
        for (at, query) in tables.compared_queries.iter().enumerate() {
            if let Some(query) = query
                && !may_run(link, query).await?
            {
                Arc::make_mut(&mut rows).tables[at].rows.forget_predicate();
            }
        }
        Ok(Some(Self { rows, reach: tables.reach.clone(), literals: values.constants().clone() }))
    }

    /// The rows that a statement reads in any way, also through views, routines and triggers. `reach` has all its tables.
    pub(crate) async fn through_code(
        link: &mut Link,
        settings: &Settings,
        statement: &Statement,
        reach: Reach,
    ) -> Result<Self, End> {
        // List the searches in the stored code that the statement's names (`objects`) lead to. If that is not possible, any row
        // of its tables counts.
        let sql = link.frontend.plans.in_utf8(&statement.sql, settings);
        let is_readable = settings.unreadable.is_none() && !sql.plan.has_garbled_names();
        let (Reach::Tables(reached), Some(objects)) = (&reach, sql.plan.objects().filter(|_| is_readable))
        else {
            return Ok(Self::whole(reach));
        };
        let Ok(Searches::Listed(searches)) =
            link.mysql.reads_reached(objects, settings.lowercase_schema(), sql.plan.code()).await
        else {
            return Ok(Self::whole(reach));
        };

        // Turn each search of the stored code into a condition on its table. A search has only the table's name in lower case, so
        // it applies to each reached table of that name. Despite its name, `written` has all tables that the statement reaches.
        let mut rows = TableUses::default();
        for table in &reached.written {
            // A schema or a table may have a dot in its name, so each dot is tried as the separator.
            for (dot, _) in table.match_indices('.') {
                add_searches_of_table(link, &mut rows, &searches, table, dot).await?;
            }
        }

        // Take the statement's values, which the searches may use. `into_reads` makes every search count as a plain read.
        let params =
            link.params_of(&statement.command).filter(|_| link.reads_as(&statement.command, settings));
        let values = params.and_then(|params| Values::of(&sql, params, 0..0, settings).ok());
        let literals = values.map(|values| values.constants().clone()).unwrap_or_default();
        Ok(Self { rows: Arc::new(rows.into_reads()), reach: Arc::new(reach), literals })
    }

    pub(crate) fn reach(&self) -> &Reach {
        &self.reach
    }

    /// Waits until the writers of these rows are decided, and reports whether one was undone since the `window` of the snapshot
    /// began. `locks` says whether the session holds row locks. An undo may need those, so the session then waits for an undo
    /// only briefly, or not at all.
    pub(crate) async fn await_writers(
        &self,
        link: &mut Link,
        xid: Option<Xid>,
        window: Window,
        locks: RowLocks,
        wait: Duration,
    ) -> Result<ReadVerdict, End> {
        let finding = self.finding(&link.resource.undecided, xid, window, locks).await;
        let waited = link.lock_check(xid).await_writers(finding, wait).await;
        ReadVerdict::of(link, waited)
    }

    /// Like [`Self::await_writers`], for a read that before images may answer. It waits for a writer only until that writer's
    /// first branch is `read_wait_ms` old.
    pub(crate) async fn await_writers_briefly(
        &self,
        link: &mut Link,
        xid: Option<Xid>,
        window: Window,
        locks: RowLocks,
    ) -> Result<ReadVerdict, End> {
        let finding = self.finding(&link.resource.undecided, xid, window, locks).await;
        let read_wait = link.resource.rules.read_wait;
        let lock_wait = link.lock_wait();
        let waited = link.lock_check(xid).await_writers_briefly(finding, read_wait, lock_wait).await;
        ReadVerdict::of(link, waited)
    }

    /// Whether no undecided change concerns these rows.
    pub(crate) async fn is_clear(&self, undecided: &UndecidedRows, xid: Option<Xid>, window: Window) -> bool {
        self.finding(undecided, xid, window, RowLocks::None).await.is_clear()
    }

    /// Finds the undecided branches that may have affected a read of these rows.
    pub(crate) async fn finding(
        &self,
        undecided: &UndecidedRows,
        xid: Option<Xid>,
        window: Window,
        locks: RowLocks,
    ) -> Finding {
        boxed(|| Finding::of_read(undecided, &self.rows, &self.literals, xid, window, locks)).await
    }

    /// The read's tables whose use makes InnoDB take a snapshot.
    pub(crate) fn transactional_tables(&self) -> impl Iterator<Item = &Table> {
        self.rows.restricted().filter(|rows| !rows.entry.non_transactional).filter_map(Restricted::table)
    }

    /// Whether a reply that begins with these bytes shows that InnoDB has taken the read's snapshot: its first row has a value of one of
    /// the read's tables.
    pub(crate) fn has_snapshot_in(&self, reply: &[u8], capabilities: u32, format: RowFormat) -> bool {
        let is_read = |(schema, name): &(&[u8], &[u8])| {
            self.transactional_tables()
                .any(|table| table.schema.as_bytes() == *schema && table.name.as_bytes() == *name)
        };
        tables_of_first_row(reply, capabilities, format).is_some_and(|tables| tables.iter().any(is_read))
    }
}

/// Adds to `rows` those `searches` that concern `table`, if that is a schema and a name with their separator at the offset `dot`.
async fn add_searches_of_table(
    link: &mut Link,
    rows: &mut TableUses,
    searches: &BTreeSet<Search>,
    table: &str,
    dot: usize,
) -> Result<(), End> {
    let schema = &table[..dot];
    let name = &table[dot + 1..];
    let lowercase = name.to_lowercase();
    for search in searches.iter().filter(|search| search.name == lowercase) {
        let entry = match link.mysql.table(schema, name).await {
            Ok(Some(entry)) => entry,
            Ok(None) => continue,
            Err(_) => {
                // Without the table's definition, any of its rows counts.
                rows.unresolved.push(table.to_owned());
                continue;
            }
        };
        // A table that cannot be captured has no undecided rows.
        let Ok(definition) = &entry.table else { continue };
        let Some(restriction) = search.on(definition) else { continue };

        // As in `RowsRead::of`, the condition is dropped unless the session may read its columns. That test is needed only if
        // the table has global locks, since there is no wait to time otherwise.
        let mut restricted = Restricted::new(&entry, restriction);
        if link.resource.undecided.has_holders(&entry.name, None) {
            limit_to_readable(link, &mut restricted).await?;
        }
        rows.add_search(restricted, search.row_use);
    }
    Ok(())
}

impl ReadVerdict {
    fn of(link: &Link, waited: Result<(), MissError>) -> Result<Self, End> {
        match waited {
            Ok(()) => Ok(Self::Stands),
            Err(MissError::Undone) => Ok(Self::Undone(link.resource.undecided.mark())),
            Err(MissError::Lock(CheckError::Stopped(Stopped::Disconnected))) => Err(End::Done),
            Err(MissError::Lock(error)) => Ok(Self::Failed(error)),
        }
    }
}

/// The outcome of the wait for the writers of the rows that a statement has read.
#[must_use]
pub(crate) enum ReadVerdict {
    /// No writer was undone, so the result may be sent.
    Stands,
    /// A writer was undone. The check of the statement's next run needs this mark.
    Undone(Moment),
    /// The wait has failed, for example with a timeout.
    Failed(CheckError),
}

/// Whether a wait has failed only because the holder is rolling back, and not because of a deadlock.
pub(crate) fn is_being_undone(error: &CheckError) -> bool {
    let CheckError::Call(error) = error else { return false };
    matches!(&**error, CallError::Refused(Refusal::Conflict { holder_status: TxStatus::RollingBack, deadlock, .. }) if deadlock.is_empty())
}

/// The client's error for a failed check of the rows that a statement has read.
pub(crate) fn read_failure(xid: Option<Xid>, error: &CheckError) -> ClientError {
    match error {
        CheckError::Call(error) | CheckError::Unskippable(error) => ClientError::read(SETTING, xid, error),
        CheckError::Stopped(stopped) => ClientError::stopped(stopped),
    }
}

/// A read that must be checked for undecided changes.
pub(crate) struct Reading {
    /// The reader's global transaction, whose own undecided changes it may see.
    pub xid: Option<Xid>,
    pub rows: Arc<RowsRead>,
    /// The read locks rows.
    pub locks: bool,
    /// The read has NOWAIT, so its check does not wait either.
    pub nowait: bool,
    /// The read calls functions, which may write.
    pub calls: bool,
    /// The statement is a write, whose own rows do not count.
    pub writes: bool,
    /// The read may be repeated.
    pub repeats: bool,
    /// The read also waits for the writers before it runs. That is set if its effects could not be taken back, or if it would
    /// lock the rows that an undo needs, as at SERIALIZABLE.
    pub waits_first: bool,
    /// The isolation level of its transaction.
    pub level: NamedLevel,
}

impl Reading {
    /// A read of these rows that takes no locks, calls no functions and cannot be repeated. Its isolation level is not known.
    pub(crate) fn new(xid: Option<Xid>, rows: RowsRead) -> Self {
        Self {
            xid,
            rows: Arc::new(rows),
            waits_first: false,
            level: NamedLevel::Other,
            locks: false,
            nowait: false,
            calls: false,
            writes: false,
            repeats: false,
        }
    }

    /// How long its check waits.
    pub(crate) fn lock_wait(&self, link: &Link) -> Duration {
        if self.nowait { Duration::ZERO } else { link.lock_wait() }
    }

    /// The client's error if the check fails. A locking read gets that of a lock check, and any other that of `read_committed`.
    pub(crate) fn failure(&self, error: &CheckError) -> ClientError {
        if self.locks { ClientError::lock_check(None, error) } else { read_failure(self.xid, error) }
    }
}

/// Waits for the writers of the rows that this read has returned.
pub(crate) async fn check_read(
    link: &mut Link,
    reading: &Reading,
    window: Window,
    locks: RowLocks,
) -> Result<ReadVerdict, End> {
    let wait = reading.lock_wait(link);
    reading.rows.await_writers(link, reading.xid, window, locks, wait).await
}

/// What the running write reads. If it autocommits, that is checked before its commit.
pub(crate) enum Sources {
    /// The rows, with the mark from before the write.
    Unchecked(Arc<RowsRead>, Moment),
    /// The check has passed, but the write may yet run again.
    Passed(Arc<RowsRead>, Moment),
    /// The check has failed, because a writer of the rows that were read was rolled back.
    Undone,
}

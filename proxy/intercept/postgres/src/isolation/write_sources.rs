//! Checks at `read_committed` the *sources* of a statement that returns no rows of its own: the rows that a write only reads, as
//! in `INSERT … SELECT` or a subquery, the query of a cursor, and whatever routines and triggers read.
//!
//! The statement first waits for the undecided changes to those rows, while it has no row locks (`await_sources`). Branches may
//! commit until it has taken its snapshot, so the rows are checked again after it, as those of a read are (`Sources::check`).
//!
//! A *mark* (`Moment`) is a point in the history of the proxy's copy of the global locks. A statement is *quiet* since a mark if
//! no undecided change has concerned its tables since then. `seems_quiet` is a guess before the statement, and `was_quiet` the
//! certain answer after it. A *block* is a transaction that began with BEGIN, and a *batch* is the client's messages up to a
//! Sync.

use super::{
    read_committed::{Reads, earliest_snapshot, has_snapshot_per_statement, settings_query},
    read_scope::{confirms_names, may_be_mistaken, may_read_tables, seems_quiet, was_quiet},
    rows_read::RowsRead,
};
use crate::{
    catalog::backend_of,
    link::{Link, Stop},
    reserve::{may_query_before, renew_snapshot, reserve, rows_read},
    round_trip::{Place, read_settings},
    statement::{Execution, ISOLATION, Statement},
    transaction::Transaction,
};
use atone_proxy_branch::ClientError;
use atone_proxy_config::Isolation;
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_io::wire::postgres::text_at;
use atone_proxy_isolation::table_uses::{Namesakes, TableUses, any_table};
use atone_proxy_isolation::writer_wait::RowLocks;
use atone_sql::postgres::Class;
use atone_sql::stored_code::{RowUse, Searches};

/// A statement whose sources must be checked once it has run.
pub(crate) struct Sources {
    /// The moment before its snapshot.
    since: Moment,
    /// The rows that it reads. `None` if they were not worked out, because the statement seemed quiet before it ran.
    rows: Option<TableUses>,
}

/// Waits for the writers of the rows that a statement will read. The caller must `check` the result after the statement has run.
/// `None` means that there is nothing to check. `reads` knows whether the session may have set `atone.isolation`.
pub(crate) async fn await_sources(
    link: &mut Link,
    txn: &mut Transaction,
    reads: &Reads,
    execution: &Execution,
) -> Result<Option<Sources>, Stop> {
    let statement = &execution.statement;

    if !link.can_run() || !needs_source_check(txn, statement) {
        return Ok(None);
    }

    // The proxy's cached catalog may lack some of the views, routines and triggers that the statement runs. That matters only if
    // some table has undecided changes, so only then is the cache confirmed. `reads_as` is the session's own global transaction,
    // whose changes do not count.
    if !link.resource.undecided.seems_quiet(
        link.resource.undecided.mark(),
        txn.binding.reads_as(),
        any_table(),
    ) {
        // If this fails, `rows_read` counts all tables.
        txn.targets.confirm_code(&link.resource, statement).await;
    }
    if !may_read_tables(link, statement) {
        return Ok(None);
    }

    // A routine that reads rows may open a cursor. Each FETCH in this block must then be checked by itself.
    if link.block.is_open() && statement.plan.reads(backend_of(&link.resource)).has_later_snapshots {
        link.portals.routine_has_read();
    }

    let SnapshotStart { since, is_quiet } = find_snapshot_start(link, txn, reads, statement).await?;
    if txn.reads.isolation() != Isolation::ReadCommitted {
        return Ok(None);
    }
    if is_quiet {
        return Ok(Some(Sources { since, rows: None }));
    }

    // Wait for the rows that the statement writes first. That may take long, and an undo during that wait must precede the mark
    // below, or it could fail the statement. `limit: 0` means all rows.
    Box::pin(reserve(link, txn, &Execution { limit: 0, ..execution.clone() })).await?;

    // Then wait for the writers of the rows that it reads.
    let rows = Box::pin(source_rows(link, txn, execution, since)).await?;
    let mut check = RowsRead {
        rows: &rows,
        execution: Some(execution),
        since: link.resource.undecided.mark(),
        kept_until: None,
        locks: RowLocks::None,
    };

    // `await_writers` returns a new mark if a writer was undone since `check.since`. It may then not have waited for any writer,
    // so it is repeated once with that mark.
    for _ in 0..2 {
        let Some(mark) = check.await_writers(link, txn).await? else { break };
        check.since = mark;
    }

    // The proxy counts how often undos fail a statement. This one has not run yet, so the undos that it has waited for do not
    // count.
    link.turn.forget_undos();

    // Undos during the wait do no harm if the statement takes a new snapshot. With an older one, the later check must see them.
    let after_wait = link.resource.undecided.mark();
    let takes_new_snapshot = has_fresh_snapshot(link, txn, statement).await?;
    Ok(Some(Sources { since: if takes_new_snapshot { after_wait } else { since }, rows: Some(rows) }))
}

/// Whether it is up to this module to check what the statement reads.
fn needs_source_check(txn: &Transaction, statement: &Statement) -> bool {
    // A statement that returns rows has its reply checked as a read. For a locking read, that covers only the locked rows.
    let has_checked_reply = statement.gives_rows() && !matches!(statement.class(), Class::Locking(_));

    // A global transaction refuses the class `Unsupported`, such as DDL, unless it concerns only objects that end with the
    // session. A refused statement reads nothing.
    let is_refused = txn.binding.is_bound()
        && matches!(statement.class(), Class::Unsupported(_))
        && statement.plan.definition.session_object.is_none();
    !has_checked_reply && !is_refused
}

/// What is known of a statement's snapshot before it runs.
struct SnapshotStart {
    /// A moment before the snapshot.
    since: Moment,
    /// The statement seems quiet since that moment.
    is_quiet: bool,
}

/// Finds the moment before the statement's snapshot, and brings the session's level in `txn.reads` up to date.
async fn find_snapshot_start(
    link: &mut Link,
    txn: &mut Transaction,
    reads: &Reads,
    statement: &Statement,
) -> Result<SnapshotStart, Stop> {
    // `may_query` is false for a procedure that could not commit after a query of the proxy.
    let place = Place::before_statement(link);
    let may_query = may_query_before(link, txn, statement);

    // Assume the worst: that the statement uses its transaction's older snapshot.
    let now = link.resource.undecided.mark();
    let mut since = earliest_snapshot(txn, now);
    let is_quiet = seems_quiet(link, txn, statement, since).await;

    // Query the settings only if that assumption has a cost, or if the session may have changed its level. Columns 0 to 2 are
    // `atone.isolation`, `atone.lock_wait` and `transaction_isolation`.
    let older_snapshot_matters = since < now && !is_quiet;
    if may_query && (reads.may_have_set() || older_snapshot_matters) {
        let settings = read_settings(link, txn, place, settings_query(link)).await?;
        let setting = |at| text_at(settings.first()?, at);
        if reads.may_have_set() {
            txn.reads.isolation_read(link.resource.rules.isolation, setting(0))?;
        }
        link.settings.lock_wait_read(setting(1))?;
        if setting(2).is_some_and(has_snapshot_per_statement) {
            since = now;
        }
    }
    Ok(SnapshotStart { since, is_quiet })
}

/// The rows that a statement reads. The proxy resolves table names by a cache, which may be wrong. That matters if another table
/// with one of those names has changed since `since`, so the server is then asked to confirm the names.
async fn source_rows(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    since: Moment,
) -> Result<TableUses, Stop> {
    let statement = &execution.statement;
    let reads = statement.plan.reads(backend_of(&link.resource));
    let mut rows = rows_read(link, txn, execution).await?;
    if !may_query_before(link, txn, statement)
        || !may_be_mistaken(link, statement, &rows, since)
        || confirms_names(link, txn, statement, &rows).await?
    {
        return Ok(rows);
    }

    // A cached name is outdated, for example because its table was dropped and created again.
    if let Searches::Listed(searches) = &reads.found.searches {
        searches.iter().for_each(|search| txn.targets.forget_name(&search.written));
    }
    rows = rows_read(link, txn, execution).await?;
    if !confirms_names(link, txn, statement, &rows).await? {
        // The names are still uncertain, so every table with one of them counts, in any schema.
        let anywhere = |name| Namesakes { name: Some(name), ..Namesakes::all(RowUse::Consulted) };
        rows.namesakes.extend(reads.names.iter().cloned().map(anywhere));
    }
    Ok(rows)
}

/// Whether the statement will take a new snapshot. Above READ COMMITTED, a transaction keeps the snapshot of its first message,
/// whether it is a block or a batch without BEGIN. `renew_snapshot` asks for the level, and begins a block again if it can.
async fn has_fresh_snapshot(
    link: &mut Link,
    txn: &mut Transaction,
    statement: &Statement,
) -> Result<bool, Stop> {
    if !txn.reads.may_keep_snapshot() {
        Ok(true)
    } else if may_query_before(link, txn, statement) {
        renew_snapshot(link, txn).await
    } else {
        // The level is unknown, and an earlier message of the batch may have taken the snapshot.
        Ok(false)
    }
}

impl Sources {
    /// Whether [`await_sources`] has found the sources quiet, but they no longer are.
    pub(crate) async fn have_changed(&self, link: &Link, txn: &Transaction, statement: &Statement) -> bool {
        self.rows.is_none() && !seems_quiet(link, txn, statement, self.since).await
    }

    /// Fails the local transaction unless all that the statement has read is decided. The statement has run.
    pub(crate) async fn check(
        self,
        link: &mut Link,
        txn: &mut Transaction,
        execution: &Execution,
    ) -> Result<(), Stop> {
        // There is nothing to check if the statement has failed.
        link.proceed()?;
        if was_quiet(link, txn, &execution.statement, self.since).await {
            return Ok(());
        }
        let rows = match self.rows {
            Some(rows) => rows,
            None => {
                // `source_rows` may send a query. The batch must know that the statement has run, so that this query brings no
                // Sync, which would commit the statement.
                link.batch.statement_queued();
                Box::pin(source_rows(link, txn, execution, self.since)).await?
            }
        };
        let check = RowsRead {
            rows: &rows,
            execution: Some(execution),
            since: self.since,
            kept_until: None,
            locks: RowLocks::Held,
        };

        let was_writer_undone = check.await_writers(link, txn).await?.is_some();
        if was_writer_undone {
            let was_repeated = false;
            return Err(ClientError::undone(ISOLATION, was_repeated).into());
        }
        Ok(())
    }
}

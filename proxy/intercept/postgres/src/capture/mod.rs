//! Runs a write or locking read so that it returns the rows that it touches.
//!
//! The statement gets four extra result columns: the named table, each row's table or partition, the row, and its old version if the
//! server provides it. The client sees none of them. They give the after images; the service account reads missing before images at
//! the commit, since it still sees the old row versions. The server's row counters prove that no change was missed.
//!
//! The *row counters* are the server's counts of changed rows for each table. A *plain* table is one whose rows RETURNING can
//! give to this client (`lookup`). The *policies* are those of row security. `link.proceed()` stops a stage if an earlier message
//! of the batch has failed. `txn.targets` has what the session knows of the tables that its names mean. `Reserved` is what the
//! wait for the statement's rows has learned before the statement runs.

mod lookup;
mod planning;
mod repeatable_read;
mod resume;
mod rewritten;

use super::{
    catalog::{entry_of, entry_unless_locked},
    link::{Link, Stop},
    reserve::Reserved,
    results::missed_rows,
    round_trip::{Place, side_query},
    statement::{Execution, Param},
    transaction::{AFTER_ERROR, Transaction},
};
use atone_proxy_branch::ClientError;
use atone_proxy_config::Mode;
use atone_proxy_io::wire::postgres::text_at;
use atone_sql::postgres::Class;
pub(crate) use lookup::{end_prediction, locks_plain_tables, release_prediction};
use lookup::{is_plain, is_readable, predict_plain};
pub(crate) use planning::withhold_bind;
pub(crate) use repeatable_read::RepeatableRead;
pub(crate) use resume::resume;
use rewritten::Rewritten;
use std::collections::VecDeque;

/// How a write's changes can be learned.
pub(crate) enum Method {
    /// From the columns that the proxy adds to RETURNING.
    Returning,
    /// Only from the row counters.
    Counters,
    /// From the counters. The write is sent as a simple Query, because a rule on its table may turn it into a SELECT, whose rows
    /// the server returns only in that protocol.
    CountersWithRules,
}

/// Chooses the method by the mode and by what the write's table is.
pub(crate) async fn choose_method(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<Method, Stop> {
    let name = &execution.statement.tables()[0];
    let is_global = txn.binding.is_bound();

    let uses_returning = match link.resource.backend.mode() {
        // A local write goes by a cached answer if there is one, which is confirmed afterwards.
        _ if !is_global => match predict_plain(link, txn, name, execution) {
            Some(is_predicted_plain) => is_predicted_plain,
            None => is_plain(link, txn, name).await?,
        },
        // The mode AT undoes by images, so it has no other way.
        Mode::At => {
            // A write that reads no column may change rows which the policies hide from reads. RETURNING would skip those.
            if !execution.statement.plan.traits.may_need_read_access {
                Box::pin(refuse_unreadable_rows(link, txn, name)).await?;
            }
            true
        }
        // The mode XA needs no image.
        Mode::Xa => false,
        // PostgreSQL can prepare any open transaction. So a write to a table that is not plain runs without capture, and turns
        // its transaction into an XA branch.
        Mode::Auto => is_plain(link, txn, name).await?,
    };
    if uses_returning {
        return Ok(Method::Returning);
    }
    if !is_global && Box::pin(returns_under_policies(link, txn, execution)).await? {
        return Ok(Method::Returning);
    }

    // A local write to a table with rules is sent as a simple Query if the client has sent it as one (`is_simple`). The exception
    // is a Query that follows Executes without a Sync, on PostgreSQL 18 and later. Their implicit transaction would outlast the
    // Query (`survives_query`), so the write takes the ordinary way.
    let may_query = !is_global && execution.is_simple() && !link.batch.survives_query();
    Ok(if may_query && txn.targets.has_rules(name) { Method::CountersWithRules } else { Method::Counters })
}

/// Whether a local write to a table with policies can return its keys. RETURNING applies the policies for SELECT, which could
/// change the rows that the write sees. That is harmless only if the write has a condition on a column, because those policies
/// then apply anyway. The lookup costs a round trip, so it is made only if the table has undecided rows.
async fn returns_under_policies(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<bool, Stop> {
    let statement = &execution.statement;
    let name = &statement.tables()[0];
    let oid = txn.targets.guess(name).oid();
    let Some(entry) = entry_unless_locked(&link.resource, oid).await? else { return Ok(false) };
    let (Ok(table), Some(conditions)) = (&entry.table, statement.plan.conditions()) else { return Ok(false) };

    // The table must have policies and undecided rows, and the write a condition on one of the table's own columns.
    let is_wanted = entry.as_postgres().row_security.is_some()
        && link.resource.undecided.has_holders(&entry.name, None)
        && conditions.uses().any(|place| place.is_target() && place.has_own_condition(table));
    Ok(is_wanted && is_readable(link, txn, name).await?)
}

/// Rewrites and queues a write or locking read. Its rows are recorded when the queue runs.
///
/// It returns a `RepeatableRead` for a read that may have to run again, because it must not wait for the holders of its rows
/// while it locks them. That is a read with SKIP LOCKED, or one that *polls*: it has a LIMIT, and no row matched when it
/// reserved.
pub(crate) async fn capture<'a>(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &'a Execution,
    reserved: Reserved,
) -> Result<Option<Box<RepeatableRead<'a>>>, Stop> {
    let statement = &execution.statement;
    link.proceed()?;

    // Note that the portal has run with capture, and that no rows are left over for a further Execute yet.
    link.portals.captured(&execution.bind.portal, Some(VecDeque::new()));

    // Show the statement to operators, and note it in the write log, which reports it to the coordinator if Atone fails it.
    txn.show_statement(statement);
    let rewritten = Rewritten::prepare(link, txn, execution).await?;
    match statement.class() {
        // `Locking(Some(_))` is a locking read whose rows can be identified. `skips` is SKIP LOCKED.
        Class::Locking(Some(locking)) if locking.skips => {
            Ok(Some(Box::new(RepeatableRead::skipping(link, txn, rewritten))))
        }

        // A poll is repeated only if it has neither NOWAIT nor SKIP LOCKED (`waits`), its Execute asks for all rows, and it calls
        // no function that may write. Any other poll runs once, and waits for the holders of its rows while it has their row
        // locks.
        Class::Locking(Some(locking))
            if reserved.polls && locking.waits && execution.limit == 0 && !statement.calls() =>
        {
            Ok(Box::pin(RepeatableRead::polling(link, txn, rewritten)).await?.map(Box::new))
        }
        _ => {
            // Any other statement runs once. `None` gives it no savepoint to go back to. The `Err` says that it will not run
            // again if it meets a global lock. Its text does not matter, because only a read with SKIP LOCKED shows it.
            rewritten.queue(link, txn, None, Err(AFTER_ERROR));

            // Schedule the check for rows that undecided changes have hidden from the statement. Then note whether the statement
            // may change what table names mean.
            missed_rows::note(link, txn, execution, reserved.selected.clone(), reserved.into_checks()).await;
            txn.targets.statement_sent(&link.resource, statement, &execution.bind.values);
            Ok(None)
        }
    }
}

/// Refuses an UPDATE or DELETE that reads no column, if the table's policies let the role change rows that it may not read.
///
/// The capture does read the rows, so the table's policies for SELECT would apply too. The statement would then silently skip the
/// rows that only those policies hide.
async fn refuse_unreadable_rows(link: &mut Link, txn: &mut Transaction, name: &str) -> Result<(), Stop> {
    const APPLIES: &str = "SELECT c.oid FROM pg_catalog.pg_class c WHERE c.oid = pg_catalog.to_regclass($1) \
        AND pg_catalog.row_security_active(c.oid)";
    // A table that the session has written under this name is almost certainly the one that is meant.
    let known = entry_of(&link.resource, txn.targets.written.get(name).copied()).await?;
    if known.is_some_and(|entry| entry.as_postgres().row_security.is_none()) {
        return Ok(());
    }

    // Otherwise ask the server which table the name means, and whether its policies apply to this role. One row is enough.
    let place = Place::after_statement(link);
    let rows = side_query(link, txn, place, APPLIES, &[Param::of_type_text(name)], 1).await?;
    link.proceed()?;
    let oid = rows.first().and_then(|row| text_at(row, 0)?.parse().ok());
    let Some(entry) = entry_of(&link.resource, oid).await? else { return Ok(()) };
    if entry.as_postgres().row_security.is_some_and(|security| security.may_write_unreadable_rows) {
        let why = "its policies let this role change rows that it may not read, and those cannot be captured. Add a WHERE clause \
            on a column, which applies the policies for SELECT too";
        return Err(ClientError::table(&entry.name, why).into());
    }
    Ok(())
}

//! Calls of stored routines in a global transaction.
//!
//! A routine's writes cannot be captured. A call is relayed if its routines write only *excluded* tables, which the setting
//! `exclude_tables` leaves unprotected, because it then needs no branch. Any other call runs in an XA branch if the database's
//! mode allows that, and is refused otherwise.

use super::{
    uncaptured::{run_in_xa, runs_uncaptured},
    xa::start_xa,
};
use crate::{
    link::{End, Link},
    plan::{NoPlan, Scope, no_plan_error},
    settings::Settings,
    statement::{PREPARED_BEFORE, Statement},
    transaction::Transaction,
};
use atone_sql::{Unsupported, mysql::analyze::RoutineEffects};

/// Runs a CALL.
pub(crate) async fn run_call(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<(), End> {
    let settings = link.settings().await?;

    // `runs_uncaptured`: the database's mode allows XA branches, and the error is one that an XA branch avoids.
    match check_call(link, statement, &settings).await.map_err(no_plan_error) {
        Ok(()) => relay_call(link, tx, statement).await,
        Err(why) if runs_uncaptured(&link.resource, &why) => run_in_xa(link, tx, statement).await,
        Err(why) => link.fail(&why).await,
    }
}

/// Fails unless the CALL can be read, and its routines write no protected table.
async fn check_call(link: &Link, statement: &Statement, settings: &Settings) -> Result<(), NoPlan> {
    // The proxy cannot rely on the text under some character sets and SQL modes (`unreadable`). Nor can it if the schema or
    // `sql_mode` may have changed since the CALL was prepared (`reads_as`).
    if let Some(what) = &settings.unreadable {
        return Err(what.clone().into());
    } else if !link.reads_as(&statement.command, settings) {
        return Err(Unsupported::new(PREPARED_BEFORE).into());
    }
    let refused = |why: &str| Unsupported::new(format!("a CALL that {why}"));
    let call = RoutineEffects::of(statement.plan().text(), settings.mode).map_err(refused)?;
    if !call.locked.is_empty() {
        return Err(refused("has a locking read in an argument").into());
    }

    // Look the routines up in the catalog. After `accept_routines`, the planner accepts those that write only excluded tables.
    let mut planner = link.frontend.planner(settings, Scope::Global);
    planner.accept_routines(&link.resource.rules);
    planner.check_calls(Some(&call.names), &call.procedures).await.map(drop)
}

/// Relays a statement whose routines may write excluded tables.
pub(crate) async fn relay_call(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<(), End> {
    // A later write may need an XA transaction. The proxy would begin that with a rollback, which would lose the writes to the
    // excluded tables. So the transaction becomes an XA transaction now.
    if link.resource.backend.mode().may_prepare() && !link.state.autocommits() {
        // A transaction with local writes could not have entered the global one.
        let has_local_writes = false;
        if let Err(stop) = start_xa(link, tx, has_local_writes).await {
            return link.stop(stop).await;
        }

        // The transaction is about to write, and so must not be begun again.
        tx.beginning.pinned = true;
    }
    tx.relay(link, &statement.command).await.map(drop)
}

//! Calls of stored routines on a database with `read_only = true`.
//!
//! Elsewhere a call counts as a write, and is checked for global locks. A replica refuses every such check. So the proxy reads
//! the definitions of the routines, as it does in a global transaction, and relays a call that needs no check.

use crate::{
    link::{End, Link},
    plan::{Role, Scope},
    sql_prepare::executed_sql,
    statement::Statement,
};
use atone_sql::mysql::analyze::RoutineEffects;

/// Whether the database is a replica, and the statement is one read or CALL that locks no row, and writes no table outside
/// `exclude_tables`.
///
/// It is false if that cannot be found out. The statement then counts as a write, which the replica refuses.
pub(crate) async fn only_reads_on_replica(link: &mut Link, statement: &Statement) -> Result<bool, End> {
    if !link.resource.backend.is_read_only() || statement.plan().is_write() {
        return Ok(false);
    }
    Box::pin(only_reads(link, statement)).await
}

async fn only_reads(link: &mut Link, statement: &Statement) -> Result<bool, End> {
    // The session's schema decides which routines the names mean.
    let settings = link.settings().await?;

    // The proxy must be sure of the text's meaning: the settings must be ones that it supports, a prepared statement must still
    // mean the same under them, and the text must be one statement that the lexer reads as the server does.
    if settings.unreadable.is_some() || !link.reads_as(&statement.command, &settings) {
        return Ok(false);
    }
    let own = link.sql_under(&statement.sql, &settings);
    if !own.is_readable() || !own.plan.ends_plainly() {
        return Ok(false);
    }

    // For the SQL command EXECUTE, the statement that it runs decides.
    let sql = executed_sql(link, &own.plan).map_or(own, |executed| link.sql_under(&executed, &settings));
    let plan = &sql.plan;
    if plan.may_lock() {
        return Ok(false);
    }

    // `check_calls` succeeds if the statement's functions and procedures write no table, or only tables in `exclude_tables`.
    let mut planner = link.frontend.planner(&settings, Scope::Global);
    planner.accept_routines(&link.resource.rules);
    if plan.starts_with(&["CALL"]) {
        let Ok(call) = RoutineEffects::of(plan.text(), settings.mode) else { return Ok(false) };
        return Ok(planner.check_calls(Some(&call.names), &call.procedures).await.is_ok());
    }
    Ok(plan.role() == Role::Read && planner.check_calls(plan.names(), &[]).await.is_ok())
}

//! Brings the session's state up to date before a local statement is routed.
//!
//! A *local* statement is one outside any global transaction. `tx.writes` has what the open local transaction has written, whose
//! keys are checked for global locks before it commits.

use crate::{
    link::{End, Link},
    plan::{Inspection, Sql},
    sql_prepare::{executed_sql, note_prepared},
    statement::{Body, Statement},
    transaction::Transaction,
};
use atone_proxy_io::wire::mysql::{command, scan::Effect};

/// Follows what the statement may do to the session, and finds out whether an earlier error has ended the transaction.
/// Returns its SQL as the route must see it. A plain read causes no query.
pub(crate) async fn observe_local(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<Sql, End> {
    let command = &statement.command;
    let plan = statement.plan();
    note_effect(link, statement);

    // With `local_writes = "pass"`, local writes are not checked. Only LOCK TABLES and parameter types are followed then. A later
    // execution, perhaps in a global transaction, may omit those types. `Link::begin_execution` records them for an ordinary
    // execution, which leaves the bulk ones. `session_text` is empty if the text cannot change the session's state.
    if !link.resource.checks_writes {
        if command.code() == command::STMT_BULK_EXECUTE {
            link.statements.note_types(&command.payload, link.server.has_attributes());
        }
        link.state.unchecked_statement_sent(plan.session_text());
        return Ok(statement.sql.clone());
    }

    // `depth` says how closely the statement must be inspected: not at all, for the functions that it calls, or fully.
    let has_writes_or_locks = !tx.writes.is_clear() || link.state.tables_locked();
    let depth = plan.inspection(has_writes_or_locks);
    let may_need_check = depth != Inspection::None || plan.may_lock();

    // A command other than a text query needs nothing more if it has no SQL, or if the proxy will only relay it. A read that
    // looks plain may still need a check if the database has views that write or lock (`had_writing_views`).
    let may_use_writing_view = || plan.is_read() && link.mysql.catalog.had_writing_views();
    if !command.is_query() && (plan.text().is_empty() || (!may_need_check && !may_use_writing_view())) {
        return Ok(statement.sql.clone());
    }

    // The statement may turn on `session_track_transaction_info`, with which the client would notice the proxy's queries.
    link.state.checked_statement_sent(plan.session_text());

    // Forget the writes of a transaction that has ended. An ERR packet does not say whether its error has ended the transaction,
    // so an earlier error is still *unverified*, and a ping must tell. `error_handled` takes that error. If this statement
    // autocommits, no transaction is open at all.
    if link.state.unverified_error().is_some()
        && may_need_check
        && let Some(code) = link.state.error_handled()
    {
        tx.forget_if_ended(link, code).await?;
    }
    if link.state.autocommits() {
        tx.writes.clear();
    }

    // Follow the SQL command PREPARE. A statement that is inspected fully must then be lexed as the server will lex it, which may
    // need a query for the settings.
    note_prepared(link, &statement.sql).await?;
    if depth == Inspection::Full { link.certain_sql(&statement.sql).await } else { Ok(statement.sql.clone()) }
}

/// Records what a statement may do to the session's settings.
fn note_effect(link: &mut Link, Statement { command, body, sql }: &Statement) {
    // The plan counts only if the proxy has the command's SQL.
    let plan = matches!(body, Body::Text).then_some(&*sql.plan);
    if let Some(plan) = plan.filter(|plan| plan.effect() != Effect::None) {
        // An EXECUTE counts as changing the settings, unless the statement that it runs is known and does not.
        let executed = executed_sql(link, plan).filter(|_| command.is_query());
        if executed.is_none_or(|executed| executed.plan.effect() != Effect::None) {
            // The new settings depend on the parameters too, which follow the command byte and the statement id.
            let values = command.payload.get(5..).filter(|_| !command.is_query()).unwrap_or_default();
            link.settings.note_effect(plan.effect(), Some(&[sql.text(), values].concat()));
        }
    }

    // A stored function or trigger may create a temporary table, which would hide a real table of the same name. So the session
    // forgets which names are real tables, unless the statement certainly runs no stored code. The closure says whether a view
    // may call such code.
    link.settings.note_unchecked(plan, || link.mysql.catalog.had_writing_views());
}

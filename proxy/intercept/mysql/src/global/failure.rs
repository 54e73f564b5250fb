//! Tells the client that its statement in a global transaction has failed or is refused, with the server's own error where there
//! is one.
//!
//! A write to temporary tables ends up here too, because the catalog does not have them. It is relayed instead of being refused.

use crate::{
    capture::{Attempt, WriteError},
    error::{self, SYNTAX},
    link::{Diagnostics, End, Link, NO_ROWS, QueryResult, code_of, show_create, syntax_error},
    plan::{NoPlan, Scope, no_plan_error},
    statement::Statement,
    transaction::Transaction,
};
use atone_proxy_branch::ClientError;
use atone_proxy_io::wire::mysql::packet::HEADER;
use atone_sql::{
    Unsupported,
    mysql::analyze::{TableName, Write, may_be_syntax_error},
    table::Table,
};

/// Replaces the syntax error of an image query by the one for the client's own text. The proxy copies the client's expressions
/// into that query, so an error in them shows there first.
pub(crate) async fn restate_syntax_error(
    link: &mut Link,
    statement: &Statement,
    stopped: &mut WriteError,
) -> Result<(), End> {
    if let WriteError::Server(error) = stopped
        && error.code == SYNTAX
        && statement.command.is_query()
        && let Some(own) = syntax_error(&mut link.server, statement.sql.text()).await?
        && code_of(&own) == Some(SYNTAX)
    {
        error.payload = own[HEADER..].to_vec().into();
    }
    Ok(())
}

/// Reports a failed write, and rolls the local transaction back if necessary. `autocommit` says that the write was a local
/// transaction of its own. The result says whether the client has got a duplicate key or another error.
pub(crate) async fn stop_write(
    link: &mut Link,
    tx: &mut Transaction,
    stopped: WriteError,
    autocommit: bool,
) -> Result<Attempt, End> {
    // Choose the client's error. `server_error_code` is its code if the error is the server's own, either for one of the proxy's
    // queries (`Server`) or for the write itself (`Failed`). `deadlock_handled` gives an error if the proxy has interrupted the
    // statement as a deadlock victim. That replaces the server's, and aborts the transaction.
    let (payload, server_error_code) = match (stopped, link.server.interrupts.deadlock_handled()) {
        (WriteError::End(end), _) => return Err(end),
        (WriteError::Refused(failure), _) => (link.error_payload(&failure), None),
        (WriteError::Aborted(failure), _)
        | (WriteError::Server(_) | WriteError::Failed(_), Some(failure)) => {
            if !autocommit {
                link.state.transaction_aborted(failure.clone());
            }
            (link.error_payload(&failure), None)
        }
        (WriteError::Server(error) | WriteError::Failed(error), None) => {
            (error.payload.to_vec(), Some(error.code))
        }
    };

    // Roll back an autocommit write or an aborted transaction, but keep the server's error for SHOW WARNINGS. In any other
    // transaction, find out whether the error has made the server roll back by itself.
    if autocommit || link.state.aborted().is_some() {
        if server_error_code.is_some() {
            // Fetch the warnings and errors now, because the ROLLBACK would clear them. `NO_ROWS` is `ROW_COUNT()` after an
            // error.
            let has_conditions = true;
            let diagnostics = Diagnostics::keep(&mut link.server, NO_ROWS, has_conditions).await?;
            link.autocommit_left(diagnostics);
        }
        tx.roll_back(link).await?;
    } else if let Some(code) = server_error_code {
        tx.check_after_error(link, code).await?;
    }
    link.send_reply(&payload).await?;
    Ok(server_error_code.map_or(Attempt::Answered, Attempt::failed_with))
}

/// Answers a write to a table that the catalog does not have. If SHOW CREATE TABLE fails for it too, the client gets that error.
/// A write to a temporary table is relayed, and is never undone.
pub(crate) async fn no_table(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    table: &TableName,
) -> Result<(), End> {
    let schema = table.schema.as_deref().unwrap_or_default();
    let shown = link.server.query_one(&show_create(schema, &table.name)).await?;
    if let QueryResult::Error(error) = shown {
        return link.send_reply(&error.payload).await;
    }
    let plan = statement.plan();

    // Only a write to that one temporary table, without a locking read, can be relayed. A join or a locking read may write or
    // lock rows of real tables, which a relayed statement would do without any check for global locks.
    let can_be_relayed =
        is_temporary(&shown) && !plan.may_lock() && plan.write().is_ok_and(|write| write.join.is_none());
    if !can_be_relayed {
        return link.fail(&error::no_table(&table.to_string())).await;
    }
    relay_temporary_write(link, tx, statement).await
}

/// Whether this result of SHOW CREATE TABLE describes a temporary table.
pub(crate) fn is_temporary(shown: &QueryResult) -> bool {
    shown.text(1).is_some_and(|definition| definition.starts_with("CREATE TEMPORARY"))
}

/// Whether a statement is a multi-table write that changes only temporary tables, and only reads the others.
pub(crate) async fn is_temporary_join(link: &mut Link, statement: &Statement) -> Result<bool, End> {
    let plan = statement.plan();
    let Ok(write) = plan.write() else { return Ok(false) };
    let Some(join) = &write.join else { return Ok(false) };
    let settings = link.settings().await?;
    // The names are compared below by ASCII rules. The server compares any other names by its own collation, so those are ruled
    // out. So are locking reads, and session settings under which the proxy cannot rely on the text.
    let is_ascii = plan.names().is_some_and(|names| names.all.iter().all(|name| name.is_ascii()));
    if plan.may_lock() || settings.unreadable.is_some() || !is_ascii {
        return Ok(false);
    }

    // A temporary table is not in the catalog. Most joins name only known tables, and end here without a query.
    let mut has_unknown_table = false;
    for source in &join.sources {
        let entry = link.frontend.planner(&settings, Scope::Global).entry(&source.name).await;
        has_unknown_table |= matches!(entry, Err(NoPlan::NoTable(_)));
    }
    if !has_unknown_table {
        return Ok(false);
    }

    // Each table that the statement may write must be missing from the catalog, and be a temporary table of the session.
    let mut has_target = false;
    for source in &join.sources {
        let Some(schema) = source.name.schema.as_ref().or(settings.schema.as_ref()) else { return Ok(false) };
        // A cached entry could lack a new column. If the catalog fails, the caller refuses the write.
        let Ok(entry) = link.mysql.read_table(schema, &source.name.name).await else { return Ok(false) };
        let table = entry.as_ref().and_then(|entry| entry.table.as_ref().ok());
        if !may_be_target(write, &join.deleted, &source.alias, table) {
            continue;
        }
        if entry.is_some()
            || !is_temporary(&link.server.query_one(&show_create(schema, &source.name.name)).await?)
        {
            return Ok(false);
        }
        has_target = true;
    }
    Ok(has_target)
}

/// Whether a multi-table write may change the table with this `alias`. `deleted` has the aliases that it deletes from. `table` is
/// the table's definition, if there is one.
fn may_be_target(write: &Write, deleted: &[String], alias: &str, table: Option<&Table>) -> bool {
    let is_its_alias = |name: &String| name.eq_ignore_ascii_case(alias);
    // `insert_order` also lists the generated columns. A table without a definition may have any column.
    let may_have_column = |column: &String| {
        let Some(table) = table else { return true };
        table.column(column).is_some()
            || table.insert_order.iter().any(|name| name.eq_ignore_ascii_case(column))
    };
    let may_be_assigned =
        write.assigned.iter().zip(&write.qualifiers).any(|(column, qualifier)| match qualifier {
            Some(qualifier) => is_its_alias(qualifier),
            // An unqualified column belongs to whichever table has it.
            None => may_have_column(column),
        });
    may_be_assigned || deleted.iter().any(is_its_alias)
}

/// Relays a write to temporary tables, unless it calls a function that may write.
pub(crate) async fn relay_temporary_write(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<(), End> {
    let settings = link.settings().await?;
    let allowed =
        link.frontend.planner(&settings, Scope::Global).refuse_writers(statement.plan().names()).await;
    match allowed {
        Ok(()) => tx.relay(link, &statement.command).await.map(drop),
        Err(no) => link.fail(&no_plan_error(no)).await,
    }
}

/// Refuses a statement that the proxy cannot protect. `what` gives the reason. If the server cannot parse it either, the client
/// gets the server's syntax error.
pub(crate) async fn refuse_unknown(
    link: &mut Link,
    statement: &Statement,
    what: &Unsupported,
) -> Result<(), End> {
    let command = &statement.command;
    let text = statement.sql.text();
    let mode = statement.plan().mode();
    let is_multi_statement = statement.plan().may_be_multi_statement();

    // The server may reject two kinds of text: several statements from a client that has not enabled multi-statements, and a
    // single one that looks malformed. `syntax_error` has the server prepare such a text without running it.
    let may_be_rejected =
        || if is_multi_statement { !link.server.multi_statements() } else { may_be_syntax_error(text, mode) };
    if command.is_query()
        && may_be_rejected()
        && let Some(error) = syntax_error(&mut link.server, text).await?
        && code_of(&error) == Some(SYNTAX)
    {
        return Ok(link.client.write(&error).await?);
    }
    link.fail(&ClientError::unsupported(what)).await
}

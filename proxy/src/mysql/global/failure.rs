//! Tells the client that its statement has failed or is refused, with the server's own error where there is one.

use crate::{
    mysql::{
        capture::{Attempt, WriteError},
        error::SYNTAX,
        link::{Diagnostics, End, Link, NO_ROWS, QueryResult, code_of, show_create, syntax_error},
        statement::Statement,
        transaction::Transaction,
    },
    txn::ClientError,
};
use atone_undo_log::{
    Unsupported,
    mysql::analyze::{TableName, may_be_syntax_error},
};

/// Reports a failed write, and rolls the local transaction back if necessary.
pub async fn stop_write(
    link: &mut Link,
    tx: &mut Transaction,
    stopped: WriteError,
    autocommit: bool,
) -> Result<Attempt, End> {
    let (payload, failed) = match (stopped, link.server.interrupts.deadlock_handled()) {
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
    if autocommit || link.state.aborted().is_some() {
        if failed.is_some() {
            let diagnostics = Diagnostics::keep(&mut link.server, NO_ROWS, true).await?;
            link.autocommit_left(diagnostics);
        }
        tx.roll_back(link).await?;
    } else if let Some(code) = failed {
        tx.check_after_error(link, code).await?;
    }
    link.send_reply(&payload).await?;
    Ok(failed.map_or(Attempt::Answered, Attempt::failed_with))
}

/// The catalog has no such table. Returns the server's own error, unless it is a temporary table.
pub async fn no_table(link: &mut Link, table: &TableName) -> Result<(), End> {
    let schema = table.schema.as_deref().unwrap_or_default();
    let show = show_create(schema, &table.name);
    match link.server.query_one(&show).await? {
        QueryResult::Error(error) => link.send_reply(&error.payload).await,
        QueryResult::Ok(..) | QueryResult::Rows(_) | QueryResult::TooMany => {
            link.fail(&ClientError::no_table(&table.to_string())).await
        }
    }
}

/// Refuses a statement. If the server cannot parse it either, the client gets the server's syntax error.
pub async fn refuse_unknown(link: &mut Link, statement: &Statement, what: &Unsupported) -> Result<(), End> {
    let command = &statement.command;
    let text = statement.sql.text();
    let mode = statement.plan().mode();
    let is_multi_statement = statement.plan().may_be_multi_statement();
    if command.is_query()
        && (is_multi_statement && !link.server.multi_statements()
            || !is_multi_statement && may_be_syntax_error(text, mode))
        && let Some(error) = syntax_error(&mut link.server, text).await?
        && code_of(&error) == Some(SYNTAX)
    {
        return Ok(link.client.write(&error).await?);
    }
    link.fail(&ClientError::unsupported(what)).await
}

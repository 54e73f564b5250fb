//! Keeps a write from passing over the rows of a prepared XA branch of its own global transaction.
//!
//! Such a branch keeps its row locks, and its changes are invisible until the decision. At READ COMMITTED, InnoDB's UPDATE skips
//! a locked row unless its last committed version matches. So if the prepared branch has set `state = 'paid'`, a later
//! `UPDATE … WHERE state = 'paid'` in the same global transaction would silently miss that row.
//!
//! A locking read with the same condition waits for the row, as a DELETE does. So the proxy runs one ahead of the UPDATE. That
//! wait could never end, because the branch keeps its lock until the global transaction is decided. The proxy notices such a wait
//! (`PreparedWait`), and fails the statement.

use crate::{
    capture::{WriteError, rows_of},
    link::Link,
    plan::{Plan, Scope},
    settings::{IsolationLevel, Settings},
    statement::{Statement, WriteInput},
    transaction::Transaction,
};
use atone_proxy_branch::ClientError;
use atone_proxy_database::BackendError;
use atone_sql::mysql::analyze::{Selection, ValueKind, Verb, Write, names_in};
use atone_undo_log::images::mysql::lock_matching;
use std::sync::Arc;

/// Refuses a write with a join, subquery, trigger or routine that could miss the rows of a prepared branch of its own global
/// transaction. The rows that such a write reads cannot be locked ahead. This matters only below REPEATABLE READ, where a write's
/// subqueries take no locks.
pub(crate) async fn refuse_indirect_reads(
    link: &mut Link,
    tx: &mut Transaction,
    plan: &Plan,
    settings: &Arc<Settings>,
) -> Result<(), WriteError> {
    if !has_prepared_writes(tx).await? || !link.may_be_read_committed(settings).await? {
        return Ok(());
    }

    // A query is a subquery, a join, or the SELECT of an INSERT. A statement that cannot be analysed as a write counts as one
    // with a query. Without a query of its own, a write may still reach one in a view, routine or trigger.
    let has_query = plan
        .write()
        .map_or(true, |write| write.has_query || write.join.is_some() || write.rows.query.is_some());
    let reads = match plan.names() {
        Some(names) if !has_query => link.mysql.runs_queries(names, settings.lowercase_schema()).await?,
        _ => true,
    };
    if reads {
        return Err(WriteError::Refused(ClientError::behind_prepared_branch()));
    }
    Ok(())
}

/// Locks the rows that a statement will change, if it could otherwise miss a row of a prepared branch of its own global
/// transaction. It serves the statements of an XA branch that run without images (`super::uncaptured`). A captured write needs no
/// such step, because its image query is a locking read already.
pub(crate) async fn lock_ahead(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    settings: &Arc<Settings>,
) -> Result<(), WriteError> {
    let plan = statement.plan();
    let only_reads = plan.is_read() && plan.calls_only_built_ins();
    if only_reads || !has_prepared_writes(tx).await? {
        return Ok(());
    }
    let input = WriteInput::new(link, statement, settings.clone());
    let plan = &*input.sql.plan;
    refuse_indirect_reads(link, tx, plan, settings).await?;

    // Only an UPDATE skips locked rows. At REPEATABLE READ it waits for them too.
    if !plan.says(b"UPDATE") || link.isolation_level(settings).await? == IsolationLevel::RepeatableRead {
        return Ok(());
    }

    // At READ COMMITTED, `refuse_indirect_reads` has already refused a statement that cannot be analysed as a write.
    let (Ok(write), Ok(sql)) = (plan.write(), plan.sql()) else { return Ok(()) };
    let needed = may_skip_own_rows(link, write, settings).await;
    if !needed.map_err(|error| WriteError::Refused(ClientError::backend(&error)))? {
        return Ok(());
    }

    // The locking read evaluates the write's condition (`tail`) a further time. That is not allowed if the write assigns a
    // variable, or calls a function that cannot be repeated or may write. `literals` is then `None`, so the condition is left
    // out, and all rows of the table are locked.
    let tail = write.tail.clone().map_or("", |tail| &sql[tail]);
    let planner = link.frontend.planner(settings, Scope::Global);
    let repeatable = !write.assigns_variable
        && Selection::of(sql, settings.mode).unrepeatable_call().is_none()
        && planner.refuse_writers(names_in(tail.as_bytes(), settings.mode).as_ref()).await.is_ok();
    let literals = input.values.as_ref().ok().filter(|_| repeatable).map(|values| &values.literals()[..]);
    rows_of(link.server.query_one(&lock_matching(sql, write, literals)).await?)?;
    Ok(())
}

/// Whether the write is an UPDATE that may skip a locked row. A join and a lookup by primary key always wait. `write.pinned` has
/// the columns to which the condition gives one value, as in `id = 7`.
async fn may_skip_own_rows(link: &Link, write: &Write, settings: &Settings) -> Result<bool, BackendError> {
    if write.verb != Verb::Update || write.join.is_some() {
        return Ok(false);
    }
    if let Some(schema) = write.table.schema.as_ref().or(settings.schema.as_ref())
        && let Some(entry) = link.mysql.table(schema, &write.table.name).await?
        && let Ok(table) = &entry.table
        && !table.is_keyless()
        && table.key.parts.iter().all(|part| {
            write.pinned.iter().any(|(name, value)| {
                value.kind != ValueKind::Expression && table.column(name) == Some(part.column)
            })
        })
    {
        return Ok(false);
    }
    Ok(true)
}

/// Whether the session's global transaction has a prepared branch that has written rows.
async fn has_prepared_writes(tx: &mut Transaction) -> Result<bool, WriteError> {
    Ok(tx.binding.prepared_writes().await.map_err(WriteError::Refused)?.is_some())
}

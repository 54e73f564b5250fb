//! Keeps a write from passing over the rows of a prepared XA branch of its own global transaction.
//!
//! At READ COMMITTED, InnoDB's UPDATE skips a locked row unless its last committed version matches. A locking read with
//! the same condition waits for the row, as a DELETE does. `PreparedWait` then ends that wait with an error.

use crate::{
    backend::BackendError,
    mysql::{
        Command, Connection, Settings,
        capture::{
            plan::Planner,
            write_error::{StatementError, WriteError, rows_of},
        },
        isolation_level::IsolationLevel,
    },
    txn::ClientError,
    wire::{
        mysql::{capability::QUERY_ATTRIBUTES, command::STMT_EXECUTE, params},
        text::mentions,
    },
};
use atone_protocol::Xid;
use atone_undo_log::mysql::{
    analyze::{Selection, Verb, Write, analyze_write, names_in},
    capture::lock_matching,
};
use bytes::Bytes;
use std::sync::Arc;

/// Refuses a write with a join, subquery, trigger or routine that could miss such rows. They cannot be locked ahead.
pub async fn refuse_indirect_reads(
    conn: &mut Connection,
    xid: Option<Xid>,
    text: &Bytes,
    settings: &Arc<Settings>,
) -> Result<(), WriteError> {
    let (mysql, text) = (conn.frontend.mysql.clone(), settings.in_utf8(text));
    if !conn.settings.isolation.may_be_read_committed(&mut conn.server, settings, mysql.is_mariadb()).await? {
        return Ok(());
    }
    let write = conn
        .frontend
        .analyses
        .get(&text, settings.mode, || analyze_write(&text, settings.mode).map(Arc::new));
    let has_query =
        write.map_or(true, |write| write.has_query || write.join.is_some() || write.rows.query.is_some());
    let schema = settings.schema.as_ref().map(|schema| schema.to_lowercase());
    let reads = match names_in(&text, settings.mode) {
        Some(names) if !has_query => mysql.runs_queries(&names, schema.as_deref()).await?,
        _ => true,
    };
    if reads && has_prepared_branch(conn, xid).await? {
        return Err(StatementError::Refused(ClientError::behind_prepared_branch()).into());
    }
    Ok(())
}

/// Locks the rows that an uncaptured statement will change, if it could otherwise miss such a row.
pub async fn lock_ahead(
    conn: &mut Connection,
    xid: Option<Xid>,
    text: &Bytes,
    command: &Command,
    settings: &Arc<Settings>,
) -> Result<(), WriteError> {
    let mysql = conn.frontend.mysql.clone();
    refuse_indirect_reads(conn, xid, text, settings).await?;
    if !mentions(text, b"UPDATE")
        || conn.settings.isolation.level(&mut conn.server, settings, mysql.is_mariadb()).await?
            == IsolationLevel::RepeatableRead
    {
        return Ok(());
    }
    let text = settings.in_utf8(text);
    let write = conn
        .frontend
        .analyses
        .get(&text, settings.mode, || analyze_write(&text, settings.mode).map(Arc::new));
    let (Ok(write), Ok(sql)) = (write, std::str::from_utf8(&text)) else { return Ok(()) };
    let needed = may_skip_own_rows(conn, xid, &write, settings).await;
    if !needed.map_err(|error| StatementError::Refused(ClientError::backend(&error)))? {
        return Ok(());
    }
    let attributes = conn.server.capabilities & QUERY_ATTRIBUTES != 0;
    let values =
        (command.code() == STMT_EXECUTE).then(|| conn.statements.params(&command.payload, attributes));
    let values = values.flatten().unwrap_or_default();
    let tail = write.tail.clone().map_or("", |tail| &sql[tail]);
    let planner = Planner::new(&mysql, settings);
    let repeatable = values.len() == write.params.len()
        && !write.assigns_variable
        && Selection::of(sql, settings.mode).unrepeatable_call().is_none()
        && planner.refuse_writers(tail.as_bytes()).await.is_ok();
    let literals =
        repeatable.then(|| params::literals(&values, &write.params, write.limit, &settings.charset));
    rows_of(conn.server.query_one(&lock_matching(sql, &write, literals.as_deref())).await?)?;
    Ok(())
}

/// A join and a lookup by primary key always wait.
async fn may_skip_own_rows(
    conn: &Connection,
    xid: Option<Xid>,
    write: &Write,
    settings: &Settings,
) -> Result<bool, BackendError> {
    if write.verb != Verb::Update || write.join.is_some() {
        return Ok(false);
    }
    if let Some(schema) = write.table.schema.as_ref().or(settings.schema.as_ref())
        && let Some(entry) = conn.frontend.mysql.table(schema, &write.table.name).await?
        && let Ok(table) = &entry.table
        && !table.is_keyless()
        && table
            .key
            .parts
            .iter()
            .all(|part| write.pinned.iter().any(|(name, _)| table.column(name) == Some(part.column)))
    {
        return Ok(false);
    }
    has_prepared_branch(conn, xid).await
}

async fn has_prepared_branch(conn: &Connection, xid: Option<Xid>) -> Result<bool, BackendError> {
    let (prepared, _) = conn.resource.backend.prepared().await?;
    Ok(prepared.iter().any(|(owner, _)| Some(*owner) == xid))
}

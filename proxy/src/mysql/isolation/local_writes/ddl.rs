//! DDL that truncates, drops or alters tables, after which an undo would not find its rows.
//!
//! DDL commits implicitly, so it cannot be checked afterwards. Instead LOCK TABLES on the client's connection
//! waits for all writers and blocks new ones. The proxy then checks the tables for global locks, runs the
//! statement and unlocks. If the tables cannot be locked, the statement runs behind a fence.

use super::{
    commit::check_so_far,
    fenced::{raise_fence, relay_fenced},
    relay_local,
    write_set::WriteSet,
};
use crate::{
    backend::{Reach, Tables},
    isolation::lock_check::LockRequest,
    mysql::{
        Command, Connection, Diagnostics, End, QueryResult, ServerConnection, diagnostics::NO_ROWS,
        isolation::await_free, server_errors::LOCKED,
    },
    txn::ServerError,
};
use atone_undo_log::mysql::{
    analyze::{TableName, Taken},
    sql::{identifier, quoted},
};
use std::collections::BTreeSet;

/// Errors that LOCK TABLES itself causes: a table that is not locked, is locked only for reading, or a
/// statement that is not allowed under it.
const LOCKED_OUT: [u16; 3] = [1100, 1099, 1192];

/// False if the statement has MariaDB's WAIT or NOWAIT, which the proxy's LOCK TABLES would not honour.
fn waits(text: &[u8]) -> bool {
    !text
        .split(|b| !b.is_ascii_alphanumeric())
        .any(|word| [&b"WAIT"[..], b"NOWAIT"].iter().any(|how| word.eq_ignore_ascii_case(how)))
}

/// Runs a DDL statement that affects `taken`.
pub async fn run_ddl(
    conn: &mut Connection,
    writes: &mut WriteSet,
    taken: Taken,
    command: Command,
) -> Result<(), End> {
    // DDL commits the open transaction.
    if let Err(failure) = check_so_far(conn, writes).await? {
        return conn.fail(&failure).await;
    }
    let (known, lockable) = known_tables(conn, taken).await?;
    let lock = match lockable && !conn.state.tables_locked && !conn.state.tracked && waits(&command.payload) {
        true => match lock_tables(&mut conn.server, &known).await? {
            Ok(locked) => locked,
            Err(error) => return conn.send_reply(&error.payload).await,
        },
        false => false,
    };
    let tables = Tables::only(known.iter().map(|(_, locked_as)| locked_as.clone()).collect());
    if !lock && !conn.state.tables_locked {
        return run_fenced_ddl(conn, tables, command).await;
    }
    let wanted = LockRequest::tables(tables.clone());
    let wait = conn.lock_wait();
    if let Err(failure) = await_free(conn, None, wanted, wait).await {
        unlock_tables(conn, lock).await?;
        return conn.fail(&failure).await;
    }
    if !lock {
        return relay_local(conn, command).await.map(drop);
    }
    let result = conn.server.run_raw(&command.frames).await?;
    if matches!(&result, QueryResult::Error(error) if LOCKED_OUT.contains(&error.code)) {
        unlock_tables(conn, lock).await?;
        return run_fenced_ddl(conn, tables, command).await;
    }
    let (payload, rows, warned) = match result {
        QueryResult::Ok(ok, payload) => {
            conn.state.status = ok.status;
            (payload, ok.affected.cast_signed(), ok.warnings > 0)
        }
        QueryResult::Error(error) => (error.payload.clone(), NO_ROWS, true),
        QueryResult::Rows(_) | QueryResult::TooMany => return Err(End::Done),
    };
    let diagnostics = Diagnostics::keep(&mut conn.server, rows, warned).await?;
    unlock_tables(conn, lock).await?;
    conn.frontend.mysql.catalog.forget();
    conn.diagnostics.saved = Some(diagnostics.outside(conn.server.deprecates_eof()));
    conn.send_reply(&payload).await
}

async fn run_fenced_ddl(conn: &mut Connection, tables: Tables, command: Command) -> Result<(), End> {
    match raise_fence(conn, Reach::Tables(tables)).await {
        Ok(fence) => relay_fenced(conn, fence, command).await,
        Err(failure) => conn.fail(&failure).await,
    }
}

/// The affected base tables, each with its SQL name and its lock name, and whether the list is complete.
async fn known_tables(
    conn: &mut Connection,
    taken: Taken,
) -> Result<(BTreeSet<(String, String)>, bool), End> {
    let mut known = BTreeSet::new();
    let schema = conn.settings().await?.schema.clone();
    let (names, mut lockable) = match taken {
        Taken::Tables(names) => (names, true),
        Taken::Schema(schema) => (tables_of(&mut conn.server, &schema).await?, false),
    };
    for TableName { schema: named, name } in names {
        let Some(schema) = named.or_else(|| schema.clone()) else { return Ok((known, false)) };
        let in_sql = format!("{}.{}", identifier(&schema), identifier(&name));
        match conn.frontend.mysql.table(&schema, &name).await {
            Ok(Some(entry)) => drop(known.insert((in_sql, entry.name.clone()))),
            Ok(None) => lockable = false,
            // The catalog is unreachable. The name as written is usually the canonical one.
            Err(_) => drop(known.insert((in_sql, format!("{schema}.{name}")))),
        }
    }
    Ok((known, lockable))
}

async fn tables_of(server: &mut ServerConnection, schema: &str) -> Result<Vec<TableName>, End> {
    let Some(literal) = quoted(schema) else { return Ok(Vec::new()) };
    // The LIMIT overrides the session's `sql_select_limit`.
    let query = format!(
        "SELECT TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = {literal} LIMIT {}",
        u32::MAX
    );
    let QueryResult::Rows(rows) = server.query_one(&query).await? else { return Ok(Vec::new()) };
    let names = rows.into_iter().filter_map(|row| String::from_utf8(row.into_iter().next()??).ok());
    Ok(names.map(|name| TableName { schema: Some(schema.to_owned()), name }).collect())
}

/// `Ok(false)` if the account lacks the privilege. `Err`: a lock wait failed, as the DDL's own would
/// have.
async fn lock_tables(
    server: &mut ServerConnection,
    known: &BTreeSet<(String, String)>,
) -> Result<Result<bool, ServerError>, End> {
    if known.is_empty() {
        return Ok(Ok(false));
    }
    let list: Vec<String> = known.iter().map(|(in_sql, _)| format!("{in_sql} WRITE")).collect();
    let result = server.query_one(&format!("LOCK TABLES {}", list.join(", "))).await?;
    Ok(match result {
        QueryResult::Error(error) if LOCKED.contains(&error.code) => Err(error),
        result => Ok(matches!(result, QueryResult::Ok(..))),
    })
}

async fn unlock_tables(conn: &mut Connection, locked: bool) -> Result<(), End> {
    if locked && let QueryResult::Ok(ok, _) = conn.server.query_one("UNLOCK TABLES").await? {
        conn.state.status = ok.status;
    }
    Ok(())
}

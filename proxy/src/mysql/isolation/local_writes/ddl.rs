//! DDL that truncates, drops or alters tables, after which an undo would not find its rows.
//!
//! DDL commits implicitly, so it cannot be checked afterwards. It waits in the lock queue and runs behind a fence
//! (`crate::isolation::ddl_queue`). Additive DDL is relayed.

use super::{commit::check_so_far, fenced::relay_fenced, relay_local, write_set::WriteSet};
use crate::{
    backend::{Reach, Tables},
    isolation::{
        ddl_queue::{OPTIONAL_WAIT, QueuedDdl},
        lock_check::LockRequest,
    },
    mysql::{
        Command, Connection, End, QueryResult, ServerConnection, interrupt::interrupter,
        isolation::await_free,
    },
    txn::ClientError,
};
use atone_undo_log::{
    alter::Redefinition,
    mysql::{
        analyze::{TableName, Taken, widens_column, write_locked},
        sql::quoted,
    },
};
use std::collections::BTreeSet;

/// Tables that exist, and those that reference them, as lock keys name them.
#[derive(Default)]
struct Affected {
    tables: BTreeSet<String>,
    children: BTreeSet<String>,
}

impl Affected {
    async fn of(conn: &mut Connection, names: Vec<TableName>) -> Result<Self, End> {
        let mut affected = Self::default();
        for TableName { schema, name } in names {
            let Some(schema) = schema.or(conn.settings().await?.schema.clone()) else { continue };
            match conn.frontend.mysql.table(&schema, &name).await {
                Ok(Some(entry)) => {
                    affected.tables.insert(entry.name.clone());
                    affected.children.extend(entry.children());
                }
                Ok(None) => {}
                // The catalog is unreachable. The name as written is usually the canonical one.
                Err(_) => drop(affected.tables.insert(format!("{schema}.{name}"))),
            }
        }
        Ok(affected)
    }

    fn queue(self, conn: &Connection) -> QueuedDdl {
        QueuedDdl::new(conn.resource.fence_site(Reach::only(self.tables), conn.server.id), &self.children)
    }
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
    let names = match taken {
        Taken::Extended(table, redefined) if is_additive(conn, &table, &redefined).await? => Vec::new(),
        Taken::Extended(table, _) => vec![table],
        Taken::Tables(names) => names,
        Taken::Schema(schema) => tables_of(&mut conn.server, &schema).await?,
    };
    let (affected, wait) = (Affected::of(conn, names).await?, conn.lock_wait());
    // Under LOCK TABLES no other transaction can write them.
    if affected.tables.is_empty() || conn.state.tables_locked {
        return match await_free(conn, None, LockRequest::tables(Tables::only(affected.tables)), wait).await {
            Ok(()) => relay_local(conn, command).await.map(drop),
            Err(failure) => conn.fail(&failure).await,
        };
    }
    let (queued, interrupt) = (affected.queue(conn), interrupter(conn));
    match queued.fence(wait, interrupt, conn.client.gone()).await {
        Ok(Some(fence)) => relay_fenced(conn, Some(fence), command).await,
        Ok(None) => Err(End::Done),
        Err(error) => conn.fail(&ClientError::ddl(&error)).await,
    }
}

/// Gives the holders of the tables of a LOCK TABLES … WRITE time to finish. No undo can run under that lock, and gh-ost's
/// RENAME in another session would wait for one.
pub async fn queue_table_lock(conn: &mut Connection, text: &[u8]) -> Result<(), End> {
    let affected = Affected::of(conn, write_locked(text, conn.settings.mode())).await?;
    conn.table_lock = (!affected.tables.is_empty()).then(|| Box::new(affected.queue(conn)));
    if let Some(queued) = &conn.table_lock
        && let Err(error) = queued.drain(conn.lock_wait().min(OPTIONAL_WAIT)).await
    {
        tracing::debug!(%error, "LOCK TABLES runs while rows have global locks");
    }
    Ok(())
}

/// Lock keys must stay the same, and without a key those are whole rows.
async fn is_additive(
    conn: &mut Connection,
    name: &TableName,
    redefined: &[Redefinition],
) -> Result<bool, End> {
    let Some(schema) = name.schema.clone().or(conn.settings().await?.schema.clone()) else {
        return Ok(false);
    };
    let Ok(Some(entry)) = conn.frontend.mysql.read_table(&schema, &name.name).await else { return Ok(false) };
    Ok(entry.table.as_ref().is_ok_and(|table| {
        !table.is_keyless()
            && redefined
                .iter()
                .all(|new| !table.is_in_a_key(&new.column) && widens_column(&entry.mysql.created, new))
    }))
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

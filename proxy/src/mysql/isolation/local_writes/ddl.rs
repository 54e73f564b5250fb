//! DDL that truncates, drops or alters tables, after which an undo would not find its rows.
//!
//! DDL commits implicitly, so it cannot be checked afterwards. Instead LOCK TABLES on the client's connection
//! waits for all writers and blocks new ones. The proxy then checks the tables for global locks, runs the
//! statement and unlocks. If the tables cannot be locked, the statement runs behind a fence.

use super::LOCKED;
use crate::{
    backend::{Reach, Tables},
    isolation::lock_check::LockRequest,
    mysql::{Command, Diagnostics, End, QueryResult, Session, diagnostics::NO_ROWS},
    txn::ServerError,
    wire::mysql::capability::DEPRECATE_EOF,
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

impl Session {
    /// Runs a DDL statement that affects `taken`.
    pub async fn run_ddl(&mut self, taken: Taken, command: Command) -> Result<(), End> {
        // DDL commits the open transaction.
        if let Err(failure) = self.check_so_far().await? {
            return self.fail(&failure).await;
        }
        let (known, lockable) = self.known_tables(taken).await?;
        let lock =
            match lockable && !self.state.tables_locked && !self.state.tracked && waits(&command.payload) {
                true => match self.lock_tables(&known).await? {
                    Ok(locked) => locked,
                    Err(error) => return self.send_reply(&error.payload).await,
                },
                false => false,
            };
        let tables = Tables::only(known.iter().map(|(_, locked_as)| locked_as.clone()).collect());
        if !lock && !self.state.tables_locked {
            return self.run_fenced_ddl(tables, command).await;
        }
        let wanted = LockRequest::tables(tables.clone());
        let wait = self.lock_wait();
        if let Err(failure) = self.await_free(wanted, wait).await {
            self.unlock_tables(lock).await?;
            return self.fail(&failure).await;
        }
        if !lock {
            return self.relay_local(command).await.map(drop);
        }
        let result = self.server.run_raw(&command.frames).await?;
        if matches!(&result, QueryResult::Error(error) if LOCKED_OUT.contains(&error.code)) {
            self.unlock_tables(lock).await?;
            return self.run_fenced_ddl(tables, command).await;
        }
        let (payload, rows, warned) = match result {
            QueryResult::Ok(ok, payload) => {
                self.state.status = ok.status;
                (payload, ok.affected.cast_signed(), ok.warnings > 0)
            }
            QueryResult::Error(error) => (error.payload.clone(), NO_ROWS, true),
            QueryResult::Rows(_) | QueryResult::TooMany => return Err(End::Done),
        };
        let diagnostics = Diagnostics::keep(&mut self.server, rows, warned).await?;
        self.unlock_tables(lock).await?;
        self.frontend.mysql.catalog.forget();
        self.diagnostics.saved = Some(diagnostics.outside(self.server.capabilities & DEPRECATE_EOF != 0));
        self.send_reply(&payload).await
    }

    async fn run_fenced_ddl(&mut self, tables: Tables, command: Command) -> Result<(), End> {
        match self.fence(Reach::Tables(tables)).await {
            Ok(fence) => self.relay_fenced(fence, command).await,
            Err(failure) => self.fail(&failure).await,
        }
    }

    /// The affected base tables, each with its SQL name and its lock name, and whether the list is complete.
    async fn known_tables(&mut self, taken: Taken) -> Result<(BTreeSet<(String, String)>, bool), End> {
        let mut known = BTreeSet::new();
        let schema = self.settings().await?.schema.clone();
        let (names, mut lockable) = match taken {
            Taken::Tables(names) => (names, true),
            Taken::Schema(schema) => (self.tables_of(&schema).await?, false),
        };
        for TableName { schema: named, name } in names {
            let Some(schema) = named.or_else(|| schema.clone()) else { return Ok((known, false)) };
            let in_sql = format!("{}.{}", identifier(&schema), identifier(&name));
            match self.frontend.mysql.table(&schema, &name).await {
                Ok(Some(entry)) => drop(known.insert((in_sql, entry.name.clone()))),
                Ok(None) => lockable = false,
                // The catalog is unreachable. The name as written is usually the canonical one.
                Err(_) => drop(known.insert((in_sql, format!("{schema}.{name}")))),
            }
        }
        Ok((known, lockable))
    }

    async fn tables_of(&mut self, schema: &str) -> Result<Vec<TableName>, End> {
        let Some(literal) = quoted(schema) else { return Ok(Vec::new()) };
        // The LIMIT overrides the session's `sql_select_limit`.
        let query = format!(
            "SELECT TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = {literal} LIMIT {}",
            u32::MAX
        );
        let QueryResult::Rows(rows) = self.server.query_one(&query).await? else { return Ok(Vec::new()) };
        let names = rows.into_iter().filter_map(|row| String::from_utf8(row.into_iter().next()??).ok());
        Ok(names.map(|name| TableName { schema: Some(schema.to_owned()), name }).collect())
    }

    /// `Ok(false)` if the account lacks the privilege. `Err`: a lock wait failed, as the DDL's own would
    /// have.
    async fn lock_tables(
        &mut self,
        known: &BTreeSet<(String, String)>,
    ) -> Result<Result<bool, ServerError>, End> {
        if known.is_empty() {
            return Ok(Ok(false));
        }
        let list: Vec<String> = known.iter().map(|(in_sql, _)| format!("{in_sql} WRITE")).collect();
        let result = self.server.query_one(&format!("LOCK TABLES {}", list.join(", "))).await?;
        Ok(match result {
            QueryResult::Error(error) if LOCKED.contains(&error.code) => Err(error),
            result => Ok(matches!(result, QueryResult::Ok(..))),
        })
    }

    async fn unlock_tables(&mut self, locked: bool) -> Result<(), End> {
        if locked && let QueryResult::Ok(ok, _) = self.server.query_one("UNLOCK TABLES").await? {
            self.state.status = ok.status;
        }
        Ok(())
    }
}

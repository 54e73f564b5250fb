//! Runs a local transaction as an XA transaction, where the database's mode may have to prepare it.
//!
//! The server prepares only what began with XA START, and the name of that holds the xid. So the proxy begins the local
//! transaction again before its first read or write with an xid. It then ends the XA transaction before any statement
//! that commits or rolls back, because the server would refuse that.

use super::{
    Command, Connection, End, Next, QueryResult, ServerConnection, Statement,
    global::GlobalState,
    isolation::local_writes::{commit::check_so_far, write_set::WriteSet},
    prepared::refuse_command,
    server::STOPPED,
    statement::{
        kind,
        local_route::{LocalRoute, route_class},
        parts::{may_be_multi_statement, parts},
        read_kind::may_lock,
        route::is_never_captured,
    },
};
use crate::{
    backend::XaName,
    txn::ClientError,
    wire::{
        mysql::{command, scan::first_word},
        text::mentions,
    },
};
use atone_protocol::{BranchId, Xid};
use atone_undo_log::mysql::{
    analyze::{Class, Completion, classify, may_commit, split},
    sql::{SqlMode, identifier, tokens},
};
use bytes::Bytes;
use std::io;

/// The most savepoints that are set again.
const MAX_SAVEPOINTS: usize = 1000;

const ISOLATION: &str = "SHOW SESSION VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation', \
    'innodb_snapshot_isolation')";

/// An XA transaction that the proxy has started.
pub struct OpenXa {
    xid: Xid,
    pub branch: BranchId,
    name: XaName,
}

impl OpenXa {
    /// The statements that prepare or commit it, each with its semicolon.
    pub fn end(&self, prepare: bool, mariadb: bool) -> String {
        let name = &self.name;
        match (prepare, mariadb) {
            (false, _) => format!("XA END {name}; XA COMMIT {name} ONE PHASE; "),
            (true, false) => format!("XA END {name}; XA PREPARE {name}; "),
            // Without this, MariaDB keeps the transaction in the session until that ends.
            (true, true) => {
                format!("XA END {name}; SET STATEMENT pseudo_slave_mode = 1 FOR XA PREPARE {name}; ")
            }
        }
    }
}

/// What the local transaction has done, as far as it matters for beginning it again.
#[derive(Default)]
pub struct Beginning {
    /// The isolation level that SET TRANSACTION gave it.
    level: Option<&'static str>,
    savepoints: Vec<String>,
    has_read: bool,
    /// It has written or locked, which a new beginning would lose.
    pinned: bool,
}

impl Beginning {
    /// Records a statement that is about to run. `open`: a transaction is open.
    fn note(&mut self, class: &Class, text: &[u8], mode: SqlMode, open: bool) {
        match class {
            Class::Begin => {
                let has_read = mentions(text, b"SNAPSHOT");
                *self = Self { level: self.level.filter(|_| !open), has_read, ..Self::default() };
            }
            Class::Commit(next) | Class::Rollback(next) => {
                *self = Self { level: self.level.filter(|_| *next == Completion::Chain), ..Self::default() };
            }
            Class::Set if !open => self.level = level(text, mode).or(self.level),
            Class::Savepoint(name) => {
                self.savepoints.retain(|earlier| earlier != name);
                self.pinned |= self.savepoints.len() >= MAX_SAVEPOINTS;
                self.savepoints.extend((!self.pinned).then(|| name.clone()));
            }
            Class::RollbackTo(name) | Class::Release(name) => {
                if let Some(at) = self.savepoints.iter().position(|earlier| earlier == name) {
                    self.savepoints.truncate(at + usize::from(matches!(class, Class::RollbackTo(_))));
                }
            }
            Class::Read | Class::Set => {
                self.has_read |= reads_table(text);
                self.pinned |= may_lock(text);
            }
            Class::Control(control) => self.pinned |= control.function.carries_data(),
            Class::Write | Class::Unsupported(_) => self.pinned = true,
            Class::Empty | Class::Autocommit(_) | Class::Use => {}
        }
    }
}

/// The level in `SET TRANSACTION ISOLATION LEVEL …`, which holds for one transaction.
fn level(text: &[u8], mode: SqlMode) -> Option<&'static str> {
    let all =
        tokens(text, mode).ok().filter(|all| all.get(1).is_some_and(|t| t.is_word(text, "TRANSACTION")))?;
    let has = |level: &&str| level.split(' ').all(|word| all.iter().any(|t| t.is_word(text, word)));
    ["SERIALIZABLE", "REPEATABLE READ", "READ COMMITTED", "READ UNCOMMITTED"].into_iter().find(has)
}

fn reads_table(text: &[u8]) -> bool {
    mentions(text, b"FROM") && !first_word(text).eq_ignore_ascii_case(b"SHOW")
}

/// Starts or ends the XA transaction before a statement. `written`: the transaction has local writes.
pub async fn follow_xa(
    conn: &mut Connection,
    global: &mut GlobalState,
    writes: &mut WriteSet,
    statement: &Statement,
    command: Command,
    written: bool,
) -> Result<Next, End> {
    let runs = matches!(command.code(), command::QUERY | command::STMT_EXECUTE | command::STMT_BULK_EXECUTE);
    let Some(text) = conn.text_of(&command).filter(|_| runs) else { return Ok(Next::Pass(command)) };
    let (mode, open) = (conn.settings.mode(), conn.state.in_transaction());
    if !open {
        (global.beginning.has_read, global.beginning.pinned) = (false, false);
    }
    // Most statements outside global transactions end here, before they are lexed.
    let plain = !may_be_multi_statement(&text) && (kind::is_read(&text) || kind::writes(&text));
    if plain && conn.state.autocommits() && global.beginning.level.is_none() {
        return Ok(Next::Pass(command));
    }
    if command.code() == command::QUERY && conn.server.multi_statements && may_be_multi_statement(&text) {
        let concerned = conn.server.xa.is_some() || global.binding.joined().is_some();
        if concerned {
            let settings = conn.settings().await?;
            if let Some(parts) = parts(&text, settings.mode).filter(|_| settings.readable(&text)) {
                return Ok(Next::Split(parts, command));
            }
        }
        for part in split(&text, mode).unwrap_or_default() {
            global.beginning.note(&classify(&text[part.clone()], mode), &text[part], mode, open);
        }
        return Ok(Next::Pass(command));
    }
    let class = statement.class(mode);
    if let Err(failure) = start_or_end_xa(conn, global, writes, &class, &text, written).await? {
        refuse_command(conn, &command, &failure).await?;
        return Ok(Next::Done);
    }
    // In autocommit a write takes its level from the server, and uses it up.
    if conn.state.autocommits() && (*class == Class::Write || *class == Class::Read && reads_table(&text)) {
        global.beginning = Beginning::default();
    }
    global.beginning.note(&class, &text, mode, open);
    Ok(Next::Pass(command))
}

async fn start_or_end_xa(
    conn: &mut Connection,
    global: &mut GlobalState,
    writes: &mut WriteSet,
    class: &Class,
    text: &Bytes,
    written: bool,
) -> Result<Result<(), ClientError>, End> {
    let mode = conn.settings.mode();
    let (starts, commits) = match class {
        Class::Rollback(_) if conn.server.xa.is_some() => return global.roll_back(conn).await.map(Ok),
        Class::Begin | Class::Commit(_) => (false, true),
        Class::Autocommit(on) => (false, *on && !conn.state.autocommit()),
        Class::Write => (true, false),
        Class::Read | Class::Set => (reads_table(text), false),
        Class::Control(control) => (control.function.carries_data(), false),
        // The session has left its global transaction, so DDL is not refused.
        Class::Unsupported(_) if conn.server.xa.is_some() && !global.binding.is_bound() => {
            let ends = matches!(
                route_class(class, text, mode),
                LocalRoute::Commits { .. } | LocalRoute::Ddl(_) | LocalRoute::Lock
            );
            (false, ends && may_commit(text, mode) == Some(true))
        }
        Class::Unsupported(_) => (is_never_captured(conn.resource.backend.mode(), class, text, mode), false),
        Class::Empty
        | Class::Rollback(_)
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_)
        | Class::Use => (false, false),
    };
    if starts && !conn.state.autocommits() {
        start_xa(conn, global, written).await
    } else if commits && global.branch.as_ref().is_none_or(|branch| branch.is_empty()) {
        commit_xa(conn, global, writes).await
    } else {
        Ok(Ok(()))
    }
}

/// Makes the local transaction an XA transaction of its xid. If it cannot become one, it stays as it is.
pub async fn start_xa(
    conn: &mut Connection,
    global: &mut GlobalState,
    has_local_writes: bool,
) -> Result<Result<(), ClientError>, End> {
    let Some(xid) = global.binding.joined() else { return Ok(Ok(())) };
    let (state, autocommit) = (&conn.state, conn.state.autocommits());
    if conn.server.xa.as_ref().is_some_and(|xa| xa.xid == xid)
        || state.aborted.is_some()
        || state.read_only()
        || state.tables_locked
    {
        return Ok(Ok(()));
    }
    let written = global.branch.is_some() || has_local_writes;
    if !autocommit
        && (written || global.beginning.pinned || reads_are_protected(&mut conn.server, global).await?)
    {
        // The name of an open one belongs to another xid.
        let foreign = conn.server.xa.is_some();
        return Ok(if foreign {
            Err(ClientError::misuse(crate::txn::control::ALREADY_WRITTEN))
        } else {
            Ok(())
        });
    }
    if conn.server.xa.is_some() {
        global.roll_back(conn).await?;
    }
    let branch = crate::ids::branch();
    let name = conn.resource.backend.xa_name(xid, branch);
    let mut statements = Vec::new();
    if !autocommit {
        statements.push("ROLLBACK AND NO CHAIN NO RELEASE".to_owned());
        statements
            .extend(global.beginning.level.map(|level| format!("SET TRANSACTION ISOLATION LEVEL {level}")));
    }
    statements.push(format!("XA START {name}"));
    let savepoints = global.beginning.savepoints.iter().filter(|_| !autocommit);
    statements.extend(savepoints.map(|name| format!("SAVEPOINT {}", identifier(name))));
    conn.server.xa = Some(OpenXa { xid, branch, name });
    // SKIP LOCKED must not release its row locks with ROLLBACK.
    conn.transaction_start.forget();
    let results = conn.server.query_pipelined(&statements).await?;
    let started = own_results(conn, global, results).await?;
    if let (Err(failure), false) = (&started, autocommit) {
        conn.state.aborted = Some(failure.clone());
    }
    Ok(started)
}

/// Whether the server guards the transaction's earlier reads against other writers.
async fn reads_are_protected(server: &mut ServerConnection, global: &GlobalState) -> Result<bool, End> {
    if !global.beginning.has_read {
        return Ok(false);
    }
    let QueryResult::Rows(rows) = server.query_one(ISOLATION).await? else { return Ok(true) };
    let has =
        |value: &str| rows.iter().any(|row| row.get(1).and_then(Option::as_deref) == Some(value.as_bytes()));
    let is = |level: &str| {
        global.beginning.level.map_or_else(|| has(&level.replace(' ', "-")), |own| own == level)
    };
    Ok(is("SERIALIZABLE") || is("REPEATABLE READ") && has("ON"))
}

/// Commits an XA transaction that is no branch.
async fn commit_xa(
    conn: &mut Connection,
    global: &mut GlobalState,
    writes: &mut WriteSet,
) -> Result<Result<(), ClientError>, End> {
    if conn.server.xa.is_none() {
        return Ok(Ok(()));
    }
    if let Err(failure) = check_so_far(conn, writes).await? {
        return Ok(Err(failure));
    }
    let end = conn.server.xa.as_ref().map(|xa| xa.end(false, false)).unwrap_or_default();
    let results = conn.server.query_pipelined(&Vec::from_iter(end.split_terminator("; "))).await?;
    let committed = own_results(conn, global, results).await?;
    conn.server.xa = None;
    Ok(committed)
}

/// Follows the results of the proxy's statements. After an error the local transaction is rolled back.
async fn own_results(
    conn: &mut Connection,
    global: &mut GlobalState,
    results: Vec<QueryResult>,
) -> Result<Result<(), ClientError>, End> {
    for result in results {
        match result {
            QueryResult::Ok(ok, _) => conn.state.status = ok.status,
            QueryResult::Error(error) => {
                global.roll_back(conn).await?;
                return Ok(Err(ClientError::database(error.code, &error.message())));
            }
            QueryResult::Rows(_) | QueryResult::TooMany => return Err(End::Done),
        }
    }
    Ok(Ok(()))
}

impl ServerConnection {
    /// Rolls the XA transaction back, if there is one. Returns false if that was killed.
    pub async fn roll_back_xa(&mut self) -> io::Result<bool> {
        let Some(OpenXa { name, .. }) = &self.xa else { return Ok(true) };
        // XA END fails after a deadlock, which leaves the transaction ended already.
        let statements = [format!("XA END {name}"), format!("XA ROLLBACK {name}")];
        let killed = |result: &QueryResult| matches!(result, QueryResult::Error(error) if STOPPED.contains(&error.code));
        if self.query_pipelined(&statements).await?.iter().any(killed) {
            return Ok(false);
        }
        self.xa = None;
        Ok(true)
    }
}

//! Runs a local transaction as an XA transaction, where the database's mode may have to prepare it.
//!
//! The server prepares only what began with XA START, and the name of that holds the xid. So the proxy begins the local
//! transaction again before its first read or write with an xid. It then ends the XA transaction before any statement
//! that commits or rolls back, because the server would refuse that.

use super::{
    Command, End, QueryResult, ServerConnection, Session,
    isolation::{
        local_writes::kind::{self, Kind},
        locking_reads::may_lock,
    },
    multi_statement::{may_be_multi_statement, parts},
    server::STOPPED,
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

impl Session {
    /// Starts or ends the XA transaction before a statement. Returns true if the client has its reply.
    pub async fn follow_xa(&mut self, command: &Command) -> Result<bool, End> {
        let runs =
            matches!(command.code(), command::QUERY | command::STMT_EXECUTE | command::STMT_BULK_EXECUTE);
        let Some(text) = self.text_of(command).filter(|_| runs) else { return Ok(false) };
        let (mode, open) = (self.settings.mode(), self.state.in_transaction());
        if !open {
            (self.beginning.has_read, self.beginning.pinned) = (false, false);
        }
        // Most statements outside global transactions end here, before they are lexed.
        let plain = !may_be_multi_statement(&text) && (kind::is_read(&text) || kind::writes(&text));
        if plain && self.state.autocommits() && self.beginning.level.is_none() {
            return Ok(false);
        }
        if command.code() == command::QUERY && self.server.multi_statements && may_be_multi_statement(&text) {
            let concerned = self.server.xa.is_some() || self.binding.joined().is_some();
            if concerned {
                let settings = self.settings().await?;
                if let Some(parts) = parts(&text, settings.mode).filter(|_| settings.readable(&text)) {
                    return self.run_multi_statement(&text, parts, command.clone()).await.map(|()| true);
                }
            }
            for part in split(&text, mode).unwrap_or_default() {
                self.beginning.note(&classify(&text[part.clone()], mode), &text[part], mode, open);
            }
            return Ok(false);
        }
        let class = classify(&text, mode);
        if let Err(failure) = self.start_or_end_xa(&class, &text).await? {
            self.refuse_command(command, &failure).await?;
            return Ok(true);
        }
        // In autocommit a write takes its level from the server, and uses it up.
        if self.state.autocommits() && (class == Class::Write || class == Class::Read && reads_table(&text)) {
            self.beginning = Beginning::default();
        }
        self.beginning.note(&class, &text, mode, open);
        Ok(false)
    }

    async fn start_or_end_xa(&mut self, class: &Class, text: &Bytes) -> Result<Result<(), ClientError>, End> {
        let mode = self.settings.mode();
        let (starts, commits) = match class {
            Class::Rollback(_) if self.server.xa.is_some() => return self.roll_back_local().await.map(Ok),
            Class::Begin | Class::Commit(_) => (false, true),
            Class::Autocommit(on) => (false, *on && !self.state.autocommit()),
            Class::Write => (true, false),
            Class::Read | Class::Set => (reads_table(text), false),
            Class::Control(control) => (control.function.carries_data(), false),
            // The session has left its global transaction, so DDL is not refused.
            Class::Unsupported(_) if self.server.xa.is_some() && !self.binding.is_bound() => {
                let ends = matches!(kind::kind(text, mode), Kind::Commits { .. } | Kind::Ddl(_) | Kind::Lock);
                (false, ends && may_commit(text, mode) == Some(true))
            }
            Class::Unsupported(_) => (self.is_never_captured(class, text, mode), false),
            Class::Empty
            | Class::Rollback(_)
            | Class::Savepoint(_)
            | Class::RollbackTo(_)
            | Class::Release(_)
            | Class::Use => (false, false),
        };
        if starts && !self.state.autocommits() {
            self.start_xa().await
        } else if commits && self.branch.as_ref().is_none_or(|branch| branch.is_empty()) {
            self.commit_xa().await
        } else {
            Ok(Ok(()))
        }
    }

    /// Makes the local transaction an XA transaction of its xid. If it cannot become one, it stays as it is.
    pub async fn start_xa(&mut self) -> Result<Result<(), ClientError>, End> {
        let Some(xid) = self.binding.joined() else { return Ok(Ok(())) };
        let (state, autocommit) = (&self.state, self.state.autocommits());
        if self.server.xa.as_ref().is_some_and(|xa| xa.xid == xid)
            || state.aborted.is_some()
            || state.read_only()
            || state.tables_locked
        {
            return Ok(Ok(()));
        }
        let written =
            self.branch.is_some() || self.joining.written || !self.local_writes.entries().is_empty();
        if !autocommit && (written || self.beginning.pinned || self.reads_are_protected().await?) {
            // The name of an open one belongs to another xid.
            let foreign = self.server.xa.is_some();
            return Ok(if foreign {
                Err(ClientError::misuse(crate::txn::control::ALREADY_WRITTEN))
            } else {
                Ok(())
            });
        }
        if self.server.xa.is_some() {
            self.roll_back_local().await?;
        }
        let branch = crate::ids::branch();
        let name = self.resource.backend.xa_name(xid, branch);
        let mut statements = Vec::new();
        if !autocommit {
            statements.push("ROLLBACK AND NO CHAIN NO RELEASE".to_owned());
            statements
                .extend(self.beginning.level.map(|level| format!("SET TRANSACTION ISOLATION LEVEL {level}")));
        }
        statements.push(format!("XA START {name}"));
        let savepoints = self.beginning.savepoints.iter().filter(|_| !autocommit);
        statements.extend(savepoints.map(|name| format!("SAVEPOINT {}", identifier(name))));
        self.server.xa = Some(OpenXa { xid, branch, name });
        // SKIP LOCKED must not release its row locks with ROLLBACK.
        self.transaction_start.forget();
        let results = self.server.query_pipelined(&statements).await?;
        let started = self.own_results(results).await?;
        if let (Err(failure), false) = (&started, autocommit) {
            self.state.aborted = Some(failure.clone());
        }
        Ok(started)
    }

    /// Whether the server guards the transaction's earlier reads against other writers.
    async fn reads_are_protected(&mut self) -> Result<bool, End> {
        if !self.beginning.has_read {
            return Ok(false);
        }
        let QueryResult::Rows(rows) = self.server.query_one(ISOLATION).await? else { return Ok(true) };
        let has = |value: &str| {
            rows.iter().any(|row| row.get(1).and_then(Option::as_deref) == Some(value.as_bytes()))
        };
        let is = |level: &str| {
            self.beginning.level.map_or_else(|| has(&level.replace(' ', "-")), |own| own == level)
        };
        Ok(is("SERIALIZABLE") || is("REPEATABLE READ") && has("ON"))
    }

    /// Commits an XA transaction that is no branch.
    async fn commit_xa(&mut self) -> Result<Result<(), ClientError>, End> {
        if self.server.xa.is_none() {
            return Ok(Ok(()));
        }
        if let Err(failure) = self.check_so_far().await? {
            return Ok(Err(failure));
        }
        let end = self.server.xa.as_ref().map(|xa| xa.end(false, false)).unwrap_or_default();
        let results = self.server.query_pipelined(&Vec::from_iter(end.split_terminator("; "))).await?;
        let committed = self.own_results(results).await?;
        self.server.xa = None;
        Ok(committed)
    }

    /// Follows the results of the proxy's statements. After an error the local transaction is rolled back.
    async fn own_results(&mut self, results: Vec<QueryResult>) -> Result<Result<(), ClientError>, End> {
        for result in results {
            match result {
                QueryResult::Ok(ok, _) => self.state.status = ok.status,
                QueryResult::Error(error) => {
                    self.roll_back_local().await?;
                    return Ok(Err(ClientError::database(error.code, &error.message())));
                }
                QueryResult::Rows(_) | QueryResult::TooMany => return Err(End::Done),
            }
        }
        Ok(Ok(()))
    }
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

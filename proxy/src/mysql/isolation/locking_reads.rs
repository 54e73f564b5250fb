//! Locking reads: SELECT … FOR UPDATE and FOR SHARE.
//!
//! In a global transaction they take global locks. Outside one they wait until their rows have none. Only
//! then does the client get the rows, so what it reads under a lock is never undone.
//!
//! A key query takes the same row locks first. The rows that the read then returns are counted against it.

use super::{
    local_writes::{WriteEntry, WriteSet, ended_outside, outside},
    read_kind::{reads_more, surely_free},
    row_locks::LockFailure,
};
use crate::{
    backend::{Entry, Reach, Tables},
    isolation::lock_check::LockRequest,
    mysql::{
        Command, Diagnostics, End, Session, Settings,
        capture::{
            plan::{NoPlan, Planner},
            write::Execution,
        },
        diagnostics::NO_ROWS,
        relay,
    },
    txn::{Branch, Change, ClientError},
    wire::{
        mysql::{capability::DEPRECATE_EOF, command, params, reply::OkPacket, scan::first_word},
        text::places,
    },
};
use atone_undo_log::{
    Unsupported,
    mysql::analyze::{Locking, Locks, locks, nested_locks, with_inner_clause},
    table::Table,
};
use bytes::Bytes;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The cursor flags of COM_STMT_EXECUTE.
const CURSORS: u8 = 7;

/// First words of statements that lock nothing, whatever they quote.
const NO_LOCKS: [&[u8]; 7] = [b"PREPARE", b"DEALLOCATE", b"SHOW", b"DESC", b"DESCRIBE", b"HELP", b"KILL"];

/// A quick test for a locking clause, with false positives.
pub fn may_lock(text: &[u8]) -> bool {
    if NO_LOCKS.iter().any(|word| first_word(text).eq_ignore_ascii_case(word)) {
        return false;
    }
    let follows = |rest: &[u8], read_kind_of: &[&[u8]]| {
        let rest = rest.trim_ascii_start();
        // This may be whitespace in another character set.
        rest.first().is_some_and(|b| !b.is_ascii())
            || read_kind_of
                .iter()
                .any(|word| rest.get(..word.len()).is_some_and(|r| r.eq_ignore_ascii_case(word)))
    };
    places(text, b"FOR").any(|at| follows(&text[at + 3..], &[b"UPDATE", b"SHARE", b"/*", b"--", b"#"]))
        || places(text, b"LOCK").any(|at| follows(&text[at + 4..], &[b"IN", b"/*", b"--", b"#"]))
}

/// An analysed locking read.
pub struct Read<'a> {
    pub text: &'a Bytes,
    /// The text that was analyzed, in UTF-8.
    pub sql: Bytes,
    pub command: &'a Command,
    pub locking: Locking,
    pub literals: Vec<String>,
    pub prepared: bool,
    /// Its tables with their keys, or the tables to check as a whole.
    pub tables: Result<Vec<(Arc<Entry>, Table)>, Reach>,
    /// Tables that cannot be protected, whose rows are never locked globally.
    keyless: BTreeSet<String>,
}

impl Session {
    /// Runs a locking read outside a global transaction. Returns the command if it reads no known table.
    pub async fn run_local_locking_read(
        &mut self,
        text: &Bytes,
        command: Command,
        execution: Option<Execution>,
    ) -> Result<Option<Command>, End> {
        if surely_free(text) {
            return Ok(Some(command));
        }
        if self.state.tables_locked || self.state.tracked {
            return self.run_opaque_locking_read(text, command).await.map(|()| None);
        }
        let settings = self.settings().await?;
        if locks(&settings.in_utf8(text), settings.mode) == Locks::None {
            return Ok(Some(command));
        }
        let read = match self.read_of(text, &command, execution.as_ref(), &settings).await? {
            Ok(Some(read)) if read.tables.is_ok() && !read.only_drifts() => read,
            Ok(None) => return Ok(Some(command)),
            Ok(Some(_)) | Err(_) => return self.run_opaque_locking_read(text, command).await.map(|()| None),
        };
        let autocommit = self.state.autocommits();
        let taken = match self.lock_and_wait(&read, autocommit, usize::MAX).await? {
            Ok(taken) if !read.is_left_to_the_server(&taken) => taken,
            Err(LockFailure::Server(error)) => return self.failed(error, autocommit).await.map(|()| None),
            Err(LockFailure::Refused(failure)) => {
                self.roll_back_local().await?;
                self.local_writes.clear();
                let failure = if autocommit { failure } else { failure.for_whole_transaction() };
                return self.fail(&failure).await.map(|()| None);
            }
            Ok(_) | Err(LockFailure::Unreadable(_)) => {
                if autocommit {
                    self.roll_back_local().await?;
                }
                return self.run_opaque_locking_read(text, command).await.map(|()| None);
            }
        };
        self.server.found = None;
        let (relayed, end, run) = self.give(&read, &taken, autocommit).await?;
        let failed = relayed.outcome.error.is_some();
        let mut more = WriteSet::default();
        let warned = has_warnings(&end.payload, self.server.capabilities & DEPRECATE_EOF != 0);
        let others = match failed {
            true => Ok(false),
            // Another key query would clear the read's warnings.
            false if warned && !read.locking.plain => Ok(true),
            false => self.found_others(&read, &relayed, &taken, run).await?,
        };
        let others = match others {
            Ok(others) => others,
            Err(error) => {
                // The rows were already sent, so the error ends the result set.
                self.client.send(&error.payload, end.sequence).await?;
                return match autocommit {
                    true => self.roll_back_local().await.map(|()| None),
                    false => self.check_local_transaction(error.code).await.map(|()| None),
                };
            }
        };
        if others {
            more.add(vec![WriteEntry::Reach(Reach::only(read.names()))]);
        }
        if autocommit {
            self.server.found = (!failed).then_some(relayed.rows.cast_signed());
            self.finish_relayed(&more, Vec::new(), end.sequence, &end.payload, failed).await?;
            return Ok(None);
        }
        self.end_read(&relayed, &more, &end).await.map(|()| None)
    }

    /// Finishes a read in a transaction that stays open.
    pub async fn end_read(
        &mut self,
        relayed: &relay::Relayed,
        more: &WriteSet,
        end: &crate::net::Packet,
    ) -> Result<(), End> {
        if let Some(status) = relayed.outcome.status {
            self.state.status = status;
        }
        if let Err(failure) = self.check(more).await? {
            self.roll_back_local().await?;
            self.local_writes.clear();
            return Ok(self.client.send(&failure.for_whole_transaction().payload(), end.sequence).await?);
        }
        self.server.tracked.read();
        self.send_last_packet(&end.payload, end.sequence).await?;
        match relayed.outcome.error {
            Some(code) => self.check_local_transaction(code).await,
            None => Ok(()),
        }
    }

    /// Runs a locking read in a global transaction.
    pub async fn run_global_locking_read(
        &mut self,
        text: &Bytes,
        command: Command,
        execution: Execution,
        settings: &Settings,
    ) -> Result<(), End> {
        let autocommit = self.state.autocommits();
        let read = match self.read_of(text, &command, Some(&execution), settings).await? {
            Ok(Some(read)) => read,
            // It reads a temporary table.
            Ok(None) => return self.relay(command).await.map(drop),
            Err(what) => return self.fail(&ClientError::unsupported(&what)).await,
        };
        if let Err(reach) = &read.tables {
            let keyless = match reach {
                Reach::Tables(tables) => Some(&tables.written).filter(|all| all.is_subset(&read.keyless)),
                Reach::Everything => None,
            };
            let Some(keyless) = keyless else {
                let what = "a locking read of a view, or of tables that cannot all be protected,";
                return self.fail(&ClientError::unsupported(&Unsupported::new(what))).await;
            };
            // These tables may hold locks from when they could be protected.
            let wanted = LockRequest::tables(Tables::only(keyless.clone()));
            return match self.await_free(wanted, self.lock_wait()).await {
                Ok(()) => self.relay(command).await.map(drop),
                Err(failure) => self.stop_read(failure, autocommit).await,
            };
        }
        for (entry, _) in read.tables.iter().flatten() {
            self.resource.enlist(&entry.name).await;
        }
        let most = self.resource.max_rows.saturating_sub(self.branch.as_ref().map_or(0, Branch::rows));
        let taken = match self.lock_and_wait(&read, autocommit, most).await? {
            Ok(taken) => taken,
            Err(LockFailure::Server(error)) => return self.failed(error, autocommit).await,
            Err(LockFailure::Refused(failure)) => return self.stop_read(failure, autocommit).await,
            Err(LockFailure::Unreadable(why)) => {
                if autocommit {
                    self.roll_back_local().await?;
                }
                let what = format!("a locking read whose keys cannot be queried ({why})");
                return self.fail(&ClientError::unsupported(&Unsupported::new(what))).await;
            }
        };
        // A read-only transaction cannot insert an undo record, so it has no branch.
        let kept = if !self.state.read_only() { taken.rows.as_slice() } else { &[] };
        for (entry, row) in kept {
            let branch = self.branch.get_or_insert_with(|| Branch::new(crate::ids::branch()));
            let (table, key, shared) = (branch.table(entry), row.key.clone(), !read.locking.exclusive);
            branch.changes.push(Change::Locked { table, key, shared });
        }
        if autocommit {
            self.client.hold();
        }
        self.server.found = None;
        let given = self.give(&read, &taken, autocommit).await;
        let held = if autocommit { self.client.release() } else { Vec::new() };
        let (relayed, end, run) = given?;
        if relayed.outcome.error.is_none()
            && self.found_others(&read, &relayed, &taken, run).await?.unwrap_or(true)
        {
            let failure = ClientError::rows_changed(&read.first(), taken.count, relayed.rows);
            if !autocommit {
                // The rows were already sent, so the error ends the result set.
                self.roll_back_local().await?;
                self.state.aborted = Some(failure.clone());
                return Ok(self.client.send(&failure.payload(), end.sequence).await?);
            }
            return self.stop_read(failure, autocommit).await;
        }
        if !autocommit {
            return self.end_read(&relayed, &WriteSet::default(), &end).await;
        }
        self.commit_autocommit_read(relayed.outcome.error.is_some(), held, end).await
    }

    /// Registers an autocommit read's locks, then sends its rows.
    async fn commit_autocommit_read(
        &mut self,
        failed: bool,
        held: Vec<u8>,
        end: crate::net::Packet,
    ) -> Result<(), End> {
        let deprecate_eof = self.server.capabilities & DEPRECATE_EOF != 0;
        let warned =
            failed || !deprecate_eof || OkPacket::read(&end.payload).is_none_or(|ok| ok.warnings > 0);
        let diagnostics = Diagnostics::keep(&mut self.server, NO_ROWS, warned).await?;
        let branch = self.branch.take().filter(|branch| !branch.changes.is_empty() && !failed);
        // The proxy's transaction ends here, even if phase one fails.
        self.state.status = outside(self.state.status);
        let mut lost = false;
        match branch {
            None => self.roll_back_local().await?,
            Some(branch) => match self.commit_branch(branch, "COMMIT AND NO CHAIN NO RELEASE").await? {
                Ok(result) => lost = result.is_none(),
                Err((failure, lost)) => {
                    self.fail(&failure).await?;
                    return if lost { Err(End::Done) } else { Ok(()) };
                }
            },
        }
        self.diagnostics.saved = Some(diagnostics.outside(deprecate_eof));
        let reply = ended_outside(&end.payload, failed, deprecate_eof);
        self.client.write(&held).await?;
        self.send_last_packet(&reply, end.sequence).await?;
        if lost { Err(End::Done) } else { Ok(()) }
    }

    async fn stop_read(&mut self, failure: ClientError, autocommit: bool) -> Result<(), End> {
        self.roll_back_local().await?;
        self.state.aborted = (!autocommit).then(|| failure.clone());
        self.fail(&failure).await
    }

    /// Whether the text reliably shows what the read locks.
    fn can_tell_locks(&self, text: &[u8], command: &Command, settings: &Settings) -> bool {
        let prepared = command.code() != command::QUERY;
        let stale = prepared && !self.reads_as_prepared(&command.payload, settings);
        settings.unreadable.is_none() && settings.readable(text) && !stale
    }

    /// Whether a locking read returns only rows that it is known to lock.
    pub fn only_locks(&self, text: &[u8], command: &Command, settings: &Settings) -> bool {
        !self.state.tables_locked
            && !self.state.tracked
            && settings.select_limit().is_none()
            && !opens_cursor(command)
            && self.can_tell_locks(text, command, settings)
            && matches!(locks(text, settings.mode), Locks::Of(_))
            && !reads_more(text, settings.mode)
    }

    /// Analyses a locking read. `None`: it reads no known table. `Err`: its locks cannot be determined.
    async fn read_of<'a>(
        &mut self,
        text: &'a Bytes,
        command: &'a Command,
        execution: Option<&Execution>,
        settings: &Settings,
    ) -> Result<Result<Option<Read<'a>>, Unsupported>, End> {
        let unclear = || {
            Unsupported::new(
                "a locking read whose rows cannot be determined (lock them first, by SELECT … FROM one table … FOR UPDATE)",
            )
        };
        let prepared = !matches!(execution, Some(Execution::Text));
        // Outside a global transaction, cursors and derived tables are checked by table.
        let global = self.binding.is_bound();
        let readable = self.can_tell_locks(text, command, settings) && (global || !opens_cursor(command));
        let mut sql = settings.in_utf8(text);
        let locking = match locks(&sql, settings.mode) {
            Locks::Of(locking) => with_session_limit(&mut sql, locking, settings),
            Locks::Unclear if global && settings.select_limit().is_none() => {
                sql = with_inner_clause(&sql, settings.mode).map_or(sql, Bytes::from);
                nested_locks(&sql, settings.mode)
            }
            Locks::Unclear | Locks::None => None,
        };
        let Some(locking) = locking.filter(|_| readable) else { return Ok(Err(unclear())) };
        let given = match execution {
            Some(Execution::Prepared(params)) => params.as_slice(),
            Some(Execution::Text) => &[],
            None => return Ok(Err(unclear())),
        };
        if given.len() != locking.params.len() {
            return Ok(Err(unclear()));
        }
        let limit = locking.limit.as_ref().map(|limit| limit.start);
        let mut literals = params::literals(given, &locking.params, limit, &settings.charset);
        // Parameters after a derived table are not part of its LIMIT.
        let inner = locking.params.partition_point(|at| *at < locking.clause.end);
        literals.splice(inner.., given[inner..].iter().map(|param| param.literal(&settings.charset)));
        let mysql = self.frontend.mysql.clone();
        let planner = Planner { mysql: &mysql, settings, keys_only_mode: None };
        let (mut tables, mut keyless) = (Ok(Vec::new()), BTreeSet::new());
        for locked in &locking.tables {
            match planner.keyed(&locked.name).await {
                Ok((entry, Ok(table))) => {
                    if let Ok(tables) = &mut tables {
                        tables.push((entry, table));
                    }
                }
                Ok((entry, Err(_))) => {
                    keyless.insert(entry.name.clone());
                    tables = Err(self.reach_of(text, command).await?);
                }
                Err(NoPlan::NoTable(_)) if locking.single && locking.nested.is_none() => return Ok(Ok(None)),
                Err(_) => return Ok(Err(unclear())),
            }
        }
        Ok(Ok(Some(Read { text, sql, command, locking, literals, prepared, tables, keyless })))
    }
}

/// Writes the session's `sql_select_limit` into a read, so that only the rows which it returns are locked.
fn with_session_limit(sql: &mut Bytes, locking: Locking, settings: &Settings) -> Option<Locking> {
    let Some(limit) = settings.select_limit().filter(|_| locking.plain && locking.limit.is_none()) else {
        return Some(locking);
    };
    let (read, clause) = sql.split_at(locking.clause.start);
    *sql = [read, format!(" LIMIT {limit} ").as_bytes(), clause].concat().into();
    match locks(sql, settings.mode) {
        Locks::Of(locking) => Some(locking),
        Locks::Unclear | Locks::None => None,
    }
}

/// Whether its rows are fetched later.
pub fn opens_cursor(command: &Command) -> bool {
    command.code() == command::STMT_EXECUTE && command.payload.get(5).is_none_or(|flags| flags & CURSORS != 0)
}

/// Whether a reply's final packet reports warnings.
fn has_warnings(end: &[u8], deprecate_eof: bool) -> bool {
    match deprecate_eof {
        true => OkPacket::read(end).is_none_or(|ok| ok.warnings > 0),
        false => end.get(1..3) != Some(&[0, 0]),
    }
}

impl Read<'_> {
    pub fn names(&self) -> BTreeSet<String> {
        self.tables.iter().flatten().map(|(entry, _)| entry.name.clone()).collect()
    }

    fn first(&self) -> String {
        self.names().into_iter().next().unwrap_or_default()
    }

    pub fn wait_limit(&self, wait: Duration) -> Duration {
        if self.locking.waits { wait } else { Duration::ZERO }
    }
}

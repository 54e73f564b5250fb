//! Local statements of which only the names are known. Every table that they may reach must be free of global
//! locks, or the whole database if even that is unknown.

use super::{
    SideEffect,
    commit::{combined, outside},
    kind,
    write::TOO_LARGE,
    write_set::{WriteEntry, WriteSet},
};
use crate::{
    backend::Reach,
    isolation::{lock_check::LockRequest, read_committed::BUFFER_LIMIT},
    mysql::{
        Command, End, Session, Settings,
        diagnostics::{NO_ROWS, PendingDiagnostics},
        isolation::{locking_reads::may_lock, read_committed::SETTING, read_kind::surely_free},
        multi_statement::may_be_multi_statement,
    },
    txn::ClientError,
    wire::{
        mysql::{
            capability::{DEPRECATE_EOF, MORE_RESULTS},
            packet::HEADER,
            reply::OkPacket,
            scan::first_word,
        },
        text::{mentions, places},
    },
};
use atone_undo_log::mysql::{analyze::names_in, sql::SqlMode};
use bytes::Bytes;

/// Errors that reveal no data: lock wait timeout, deadlock, KILL QUERY and NOWAIT.
const STOPPED: [u16; 4] = [1205, 1213, 1317, 3572];

impl Session {
    pub async fn run_unparsed(&mut self, text: &Bytes, command: Command) -> Result<(), End> {
        if !self.state.tables_locked && self.commits_by_itself(text).await {
            return Box::pin(self.run_fenced(text, command)).await;
        }
        let predicted = self.predicted();
        let mut reach = match &predicted {
            Some(predicted) => self.reach_by(predicted, text, &command).await,
            None => self.reach_of(text, &command).await?,
        };
        if predicted.is_some() && reach.is_nothing() {
            // With the session's real default schema it may reach some tables.
            reach = self.reach_of(text, &command).await?;
        }
        self.run_reaching(reach, predicted.as_deref(), text, command).await
    }

    /// Whether it is a read that returns rows which it locks.
    pub async fn is_locking_read(&mut self, text: &Bytes) -> Result<bool, End> {
        let mode = self.settings.mode();
        let text = &self.executed(text).unwrap_or(text).clone();
        let reads = !may_be_multi_statement(text) && kind::only_reads(text, mode);
        Ok(reads
            && (may_lock(text) && !surely_free(text) || self.side_effect(text).await? == SideEffect::Locks))
    }

    /// Runs a statement whose `reach` was computed from settings that may be only `predicted`.
    pub async fn run_reaching(
        &mut self,
        reach: Reach,
        predicted: Option<&Settings>,
        text: &Bytes,
        command: Command,
    ) -> Result<(), End> {
        let executes = first_word(text).eq_ignore_ascii_case(b"EXECUTE");
        let unclear = may_be_multi_statement(text) || !self.stays_within(text);
        if unclear {
            self.local_writes.forget_savepoints();
            self.invalidate_prepared(text, &reach);
        }
        if self.state.tables_locked {
            // A multi-statement may release the table locks.
            let says = |word: &[u8]| mentions(text, word);
            self.state.tables_locked =
                !(may_be_multi_statement(text) && (says(b"UNLOCK") || says(b"BEGIN") || says(b"START")));
            return self.run_under_table_locks(&reach, command).await;
        }
        // It may commit the earlier writes with a statement that the proxy does not see.
        if (may_be_multi_statement(text) || executes && unclear)
            && let Err(failure) = self.check_so_far().await?
        {
            return self.fail(&failure).await;
        }
        if reach.is_nothing() {
            return self.relay_local(command).await.map(drop);
        }
        self.run_with_entry(WriteEntry::Reach(reach), predicted, text, command).await
    }

    /// Whether it may return the result of a locking read, directly or from a routine.
    async fn returns_locked_rows(&self, text: &Bytes) -> bool {
        let text = self.named_by(text).map_or(text, |(_, prepared)| prepared);
        // LOAD DATA requests a file midway, so its reply cannot be buffered.
        if kind::writes(text) || may_load(text) {
            return false;
        }
        let mode = self.settings.mode();
        match names_in(text, mode) {
            Some(names) => self.frontend.mysql.calls_lock(&names).await,
            None => true,
        }
    }

    /// Sends a buffered reply once no table that the statement may reach has a global lock.
    async fn send_when_free(&mut self, wanted: LockRequest, held: Option<Vec<u8>>) -> Result<(), End> {
        let Some(held) = held else {
            return self.fail_all(ClientError::result_too_large(Some(SETTING))).await;
        };
        if let Some(&[0xff, low, high]) = held.get(HEADER..HEADER + 3)
            && STOPPED.contains(&u16::from_le_bytes([low, high]))
        {
            return Ok(self.client.write(&held).await?);
        }
        match self.await_free(wanted, self.lock_wait()).await {
            Ok(()) => Ok(self.client.write(&held).await?),
            Err(failure) => self.fail_all(failure).await,
        }
    }

    /// Fails the statement and rolls back the local transaction.
    async fn fail_all(&mut self, failure: ClientError) -> Result<(), End> {
        let local_writes = std::mem::take(&mut self.local_writes);
        self.abandon_writes(local_writes).await?;
        self.fail(&failure.for_whole_transaction()).await
    }

    /// Runs a statement that writes at most `write_entry`, provided the settings are as `predicted`.
    pub async fn run_with_entry(
        &mut self,
        mut write_entry: WriteEntry,
        predicted: Option<&Settings>,
        text: &Bytes,
        command: Command,
    ) -> Result<(), End> {
        let predicted = predicted.filter(|_| self.settings.current.is_none());
        let locks = Box::pin(self.returns_locked_rows(text)).await;
        if !self.state.autocommits() {
            let mut wanted = LockRequest::default();
            if let (WriteEntry::Reach(reach), true) = (&write_entry, locks) {
                wanted.reach(reach);
            }
            // Record it even if it fails: a procedure may have written before the error.
            self.local_writes.add(vec![write_entry]);
            if locks {
                self.client.hold_up_to(BUFFER_LIMIT);
            }
            let run = self.relay_local_with_settings(command.clone(), predicted.is_some()).await;
            let held = locks.then(|| self.client.release_whole());
            run?;
            if let Some(predicted) = predicted
                && let Some(other) = self.reach_unless(predicted, text, &command).await
            {
                wanted.reach(&other);
                self.local_writes.add(vec![WriteEntry::Reach(other)]);
            }
            let Some(held) = held else { return Ok(()) };
            return Box::pin(self.send_when_free(wanted, held)).await;
        }
        // A multi-statement that fails midway has still written.
        let one = ["INSERT", "UPDATE", "DELETE", "REPLACE", "LOAD", "WITH"];
        let one = one.iter().any(|word| first_word(text).eq_ignore_ascii_case(word.as_bytes()));
        let more = self.server.multi_statements && may_be_multi_statement(text);
        // LOAD DATA requests a file midway, so the earlier results cannot be buffered.
        let run_multi_statement = more && !may_load(text);
        // No result is sent before all statements are committed.
        if run_multi_statement || locks {
            self.client.hold_up_to(if run_multi_statement { usize::MAX } else { BUFFER_LIMIT });
        }
        let run = self.run_in_transaction(&command, predicted.is_some()).await;
        let held = if run_multi_statement || locks { self.client.release_whole() } else { Some(Vec::new()) };
        let (relayed, end, passed) = run?;
        let Some(held) = held else {
            return self.fail_all(ClientError::result_too_large(Some(SETTING))).await;
        };
        if let Some(predicted) = predicted {
            write_entry =
                self.reach_unless(predicted, text, &command).await.map_or(write_entry, WriteEntry::Reach);
        }
        self.note_counts(&command, relayed.outcome.error.is_some());
        let mut local_writes = WriteSet::default();
        local_writes.add(vec![write_entry]);
        let failed = relayed.outcome.error.is_some();
        if passed || failed && one && !more {
            local_writes.clear();
        }
        self.finish_relayed(&local_writes, held, end.sequence, &end.payload, failed).await
    }

    /// Checks and commits a statement whose reply was relayed except for the last packet.
    pub async fn finish_relayed(
        &mut self,
        local_writes: &WriteSet,
        held: Vec<u8>,
        sequence: u8,
        end: &Bytes,
        failed: bool,
    ) -> Result<(), End> {
        if failed && end.get(1..3) == Some(&TOO_LARGE.to_le_bytes()) {
            self.client.send(end, sequence).await?;
            return Err(End::Done);
        }
        let deprecate_eof = self.server.capabilities & DEPRECATE_EOF != 0;
        let ok = OkPacket::read(end).filter(|_| end.first() == Some(&0));
        let last = OkPacket::read(end).filter(|_| deprecate_eof && end.first() == Some(&0xfe)).or(ok.clone());
        let (rows, warned) = match (&ok, failed) {
            (_, true) => (NO_ROWS, true),
            (Some(ok), _) => (ok.affected.cast_signed(), ok.warnings > 0),
            (None, _) => (NO_ROWS, last.as_ref().is_none_or(|ok| ok.warnings > 0)),
        };
        let left = PendingDiagnostics::of(rows, warned);
        let reply = match self.check_and_commit(local_writes, ok.as_ref().map(|ok| (ok, end)), left).await? {
            Ok(reply) if ok.is_some() => reply,
            Ok(_) => ended_outside(end, failed, deprecate_eof),
            // The error either replaces the buffered reply or ends the rows already sent.
            Err(failed) if !held.is_empty() => return self.send_reply(&failed).await,
            Err(failed) => failed,
        };
        self.client.write(&held).await?;
        self.send_last_packet(&reply, sequence).await
    }

    /// Runs a statement under LOCK TABLES, which a BEGIN would release. No other session can write these
    /// tables, so a check before the statement is as good as one after it.
    async fn run_under_table_locks(&mut self, reach: &Reach, command: Command) -> Result<(), End> {
        let mut wanted = LockRequest::default();
        wanted.reach(reach);
        if let Err(failure) = self.await_free(wanted, self.lock_wait()).await {
            self.roll_back_local().await?;
            self.local_writes.clear();
            return self.fail(&failure).await;
        }
        self.relay_local(command).await.map(drop)
    }

    /// A non-transactional table never has global locks, so it needs no check unless its triggers reach other
    /// tables.
    pub async fn run_without_transactions(
        &mut self,
        text: &Bytes,
        table: &str,
        command: Command,
    ) -> Result<(), End> {
        match self.reach_of(text, &command).await? {
            Reach::Tables(tables) if tables.written.iter().all(|name| name == table) => {
                self.relay_local(command).await.map(drop)
            }
            _ => self.run_unparsed(text, command).await,
        }
    }

    /// Like [`Self::reach_of`] when no query may be sent, using the schema that is already known.
    async fn reach_without_query(&self, text: &Bytes) -> Reach {
        let text = self.executed(text).unwrap_or(text);
        let plain = text.is_ascii() && !text.iter().any(|b| matches!(b, b'"' | b'\\'));
        let verbs = [&b"INSERT"[..], b"UPDATE", b"DELETE", b"REPLACE", b"SELECT"];
        let known = verbs.iter().any(|verb| first_word(text).eq_ignore_ascii_case(verb)) && plain;
        let context = self.settings.context(self.settings.epochs().context).filter(|_| known);
        let (Some(context), Some(names)) = (context, names_in(text, SqlMode::default())) else {
            return Reach::Everything;
        };
        let schema = context.schema.as_ref().map(|schema| schema.to_lowercase());
        self.frontend.mysql.reach(&names, schema.as_deref(), only_deletes(text)).await
    }

    /// The tables that a statement may write.
    pub async fn reach_of(&mut self, text: &Bytes, command: &Command) -> Result<Reach, End> {
        let settings = match &self.settings.current {
            Some(known) => known.clone(),
            None if self.state.tracked && !self.state.autocommits() => {
                return Ok(self.reach_without_query(text).await);
            }
            None => self.settings().await?,
        };
        Ok(self.reach_by(&settings, text, command).await)
    }

    /// The reach of a statement that has run, if the real settings differ from those it was `planned` with.
    pub async fn reach_unless(&self, planned: &Settings, text: &Bytes, command: &Command) -> Option<Reach> {
        match &self.settings.current {
            Some(now) if std::ptr::eq(&**now, planned) || now.fingerprint() == planned.fingerprint() => None,
            Some(now) => Some(self.reach_by(now, text, command).await),
            // The settings query was killed.
            None => Some(Reach::Everything),
        }
    }

    pub async fn reach_by(&self, settings: &Settings, text: &Bytes, command: &Command) -> Reach {
        let is_query = command.code() == crate::wire::mysql::command::QUERY;
        let word = first_word(text);
        let executes = word.eq_ignore_ascii_case(b"EXECUTE");
        let prepared = self.executed_in(text, settings);
        let dynamic = executes && prepared.is_none() || word.eq_ignore_ascii_case(b"BINLOG");
        let (text, schema) = prepared.unwrap_or((text, &settings.schema));
        let known =
            settings.readable(text) && (is_query || self.reads_as_prepared(&command.payload, settings));
        if dynamic || !known {
            return Reach::Everything;
        }
        let reads = executes && kind::only_reads(text, settings.mode) && !may_lock(text);
        if reads && !self.frontend.mysql.catalog.had_writing_views() {
            return Reach::only([].into());
        }
        let names = names_in(text, settings.mode);
        let names = names.filter(|names| settings.is_utf8() || names.all.iter().all(|n| n.is_ascii()));
        let Some(names) = names else { return Reach::Everything };
        let schema = schema.as_ref().map(|schema| schema.to_lowercase());
        self.frontend.mysql.reach(&names, schema.as_deref(), only_deletes(text)).await
    }
}

/// Whether it is a single DELETE.
fn only_deletes(text: &[u8]) -> bool {
    first_word(text).eq_ignore_ascii_case(b"DELETE") && !may_be_multi_statement(text)
}

/// Whether it may be a LOAD statement. A version comment's number may directly precede the word.
fn may_load(text: &[u8]) -> bool {
    let within = |byte: Option<&u8>| byte.is_some_and(|b| b.is_ascii_alphabetic() || *b == b'_');
    places(text, b"LOAD").any(|at| !within(text[..at].last()) && !within(text.get(at + 4)))
}

/// The final packet of a result set, as it would be after an autocommit.
pub fn ended_outside(end: &[u8], failed: bool, deprecate_eof: bool) -> Vec<u8> {
    let mut reply = end.to_vec();
    if failed {
        return reply;
    }
    let statement_text = |status: u16| outside(status) & !MORE_RESULTS;
    if let Some(ok) = OkPacket::read(end).filter(|_| deprecate_eof) {
        return combined(&OkPacket { status: statement_text(ok.status), ..ok }, end, None);
    }
    if let Some(status) = reply.get_mut(3..5) {
        let now = statement_text(u16::from_le_bytes([status[0], status[1]]));
        status.copy_from_slice(&now.to_le_bytes());
    }
    reply
}

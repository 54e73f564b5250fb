//! Plain reads under `@atone_isolation = 'read_committed'`.
//!
//! The result is buffered until the coordinator confirms that no writer of its tables is undecided. The read
//! is repeated if one was undone meanwhile.
//!
//! The tables come from the names in the statement, through views, routines and triggers. If that is
//! uncertain, all tables count. A session that never mentions the variable has no overhead.

use super::{
    local_writes::{WriteEntry, WriteSet, begin::BEGIN, kind},
    read_kind::{ReadKind, invalid_value, names_setting, read_kind_of, reads_nothing},
};
use crate::{
    backend::Reach,
    isolation::{
        lock_check::{CheckError, ReadCheck},
        read_committed::{self, BUFFER_LIMIT, MAX_READS},
    },
    mysql::{
        Command, End, QueryResult, Session, Settings, control,
        multi_statement::{Parts, may_be_multi_statement, parts},
        relay,
    },
    txn::ClientError,
    wire::{
        mysql::{
            capability::QUERY_ATTRIBUTES,
            command, packet, params,
            scan::{first_word, names_schema},
        },
        text::{mentions, mentions_atone},
    },
};
use atone_protocol::{CallError, Refusal, TxStatus, UndoMark, Xid};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};

pub const SETTING: &str = "@atone_isolation";

/// A session's state for checked reads.
#[derive(Default)]
pub struct Reads {
    /// The session has mentioned the variable.
    pub enabled: bool,
    /// The running statement may set it.
    pub named: bool,
    /// The undo mark from before the transaction began.
    since: Option<UndoMark>,
    /// The variable's value, valid while these settings are current.
    known: Option<(Arc<Settings>, Result<bool, ClientError>)>,
}

/// A read to check.
struct Reading {
    reach: Reach,
    /// It locks rows.
    locks: bool,
    nowait: bool,
    /// It calls functions, which may write.
    calls: bool,
    /// It may be repeated.
    repeats: bool,
}

impl Reading {
    fn failure(&self, xid: Option<Xid>, error: &CallError) -> ClientError {
        if self.locks {
            ClientError::local_write_check(error)
        } else {
            ClientError::read(SETTING, xid, error)
        }
    }
}

/// How a command is handled.
enum Inspection {
    /// It needs no check.
    Other,
    Read(Reading),
    /// A multi-statement, which is inspected statement by statement.
    Several(Bytes, Parts),
    Refused(ClientError),
}

/// Whether the conflict is with a transaction that is rolling back.
fn is_being_undone(error: &CallError) -> bool {
    use CallError::Refused;
    matches!(error, Refused(Refusal::Conflict { holder_status: TxStatus::RollingBack, deadlock, .. }) if deadlock.is_empty())
}

impl Session {
    /// Inspects SQL that mentions `atone`, and refuses an invalid value for a setting.
    pub fn inspect_settings(&mut self, text: &[u8]) -> Result<(), ClientError> {
        if names_setting(text) {
            (self.reads.enabled, self.reads.named) = (true, true);
        }
        match invalid_value(text) {
            Some(why) => Err(ClientError::invalid_value(&why)),
            None => Ok(()),
        }
    }

    /// Dispatches a command once the session has mentioned the variable.
    pub async fn dispatch_checking_reads(&mut self, command: Command) -> Result<(), End> {
        if !self.state.in_transaction() {
            let resource = self.resource.clone();
            let text = self.text_of(&command).unwrap_or_default();
            let word = first_word(&text);
            let begins = word.eq_ignore_ascii_case(b"BEGIN")
                || word.eq_ignore_ascii_case(b"START")
                || !self.state.autocommit();
            resource.refresh_mark(begins).await;
            self.reads.since = resource.marks.known();
        }
        match self.classify_read(&command).await? {
            Inspection::Other => self.dispatch_plain(command).await,
            Inspection::Refused(failure) => self.fail(&failure).await,
            Inspection::Several(text, parts) => {
                Box::pin(self.run_multi_statement(&text, parts, command)).await
            }
            // A BEGIN would release table locks. In a global transaction, calls are refused anyway.
            Inspection::Read(reading)
                if reading.calls
                    && self.state.autocommits()
                    && !self.state.tables_locked
                    && !self.binding.is_bound() =>
            {
                let payload = command.payload.clone();
                let attributes = self.server.capabilities & QUERY_ATTRIBUTES != 0;
                self.statements.note_types(&payload, attributes);
                let done = self.checked_autocommit_read(&reading, command).await;
                self.statements.forget_long_data(&payload);
                done
            }
            Inspection::Read(reading) => self.checked(&reading, command).await,
        }
    }

    async fn classify_read(&mut self, command: &Command) -> Result<Inspection, End> {
        let text = match command.code() {
            command::QUERY => self.text_at(command).map(|at| command.payload.slice(at..)),
            command::STMT_EXECUTE | command::STMT_BULK_EXECUTE => {
                if self.statements.control(&command.payload).is_some() {
                    return Ok(Inspection::Other);
                }
                self.statements.text(&command.payload)
            }
            _ => return Ok(Inspection::Other),
        };
        let unknown =
            command.code() == command::QUERY || params::statement_id(&command.payload) == Some(u32::MAX);
        if text.as_ref().is_some_and(|text| reads_nothing(text)) || text.is_none() && !unknown {
            return Ok(Inspection::Other);
        }
        if let Some(text) = text.as_ref().filter(|text| mentions_atone(text)) {
            // The statement may set the variable without changing any other setting.
            self.reads.named |= names_setting(text);
            // Reads may follow the SET in the same query.
            if names_setting(text)
                && command.code() == command::QUERY
                && self.server.multi_statements
                && may_be_multi_statement(text)
                && let Some(parts) = parts(text, self.settings().await?.mode)
                && parts.ranges.len() > 1
            {
                return Ok(Inspection::Several(text.clone(), parts));
            }
            // The proxy itself executes the first kind and refuses the second.
            if control::read(text, self.settings.mode()).is_some() || names_schema(text) {
                return Ok(Inspection::Other);
            }
        }
        let wants = self.wants_committed().await?;
        if let Ok(false) = wants {
            return Ok(Inspection::Other);
        }
        let uncheckable = |what: &str| Ok(Inspection::Refused(ClientError::uncheckable(SETTING, what)));
        let Some(text) = text else { return uncheckable("a statement that the proxy has not seen") };
        let settings = self.settings().await?;
        if let Err(failure) = wants {
            // With an invalid value the client must still be able to SET it again and to end its transaction.
            let reads = !matches!(read_kind_of(&text, settings.mode), ReadKind::Other)
                && !first_word(&text).eq_ignore_ascii_case(b"SET");
            return Ok(if reads { Inspection::Refused(failure) } else { Inspection::Other });
        }
        if !settings.readable(&text) {
            return uncheckable("non-ASCII text in a character set that may hide quotes");
        }
        let is_query = command.code() == command::QUERY;
        if is_query && may_be_multi_statement(&text) {
            match parts(&text, settings.mode) {
                Some(parts) if self.server.multi_statements => return Ok(Inspection::Several(text, parts)),
                // The server will reject the multi-statement.
                Some(parts) if parts.ranges.len() > 1 => return Ok(Inspection::Other),
                Some(_) => {}
                None if kind::defines_routine(&text, settings.mode) => return Ok(Inspection::Other),
                None if kind::ends_plainly(&text, settings.mode) => {}
                None => return uncheckable("a multi-statement query that cannot be split"),
            }
        }
        let read = match read_kind_of(&text, settings.mode) {
            ReadKind::Other => return Ok(Inspection::Other),
            // In a global transaction a locking read takes global locks or is refused.
            ReadKind::Locks if self.binding.is_bound() || self.only_locks(&text, command, &settings) => {
                return Ok(Inspection::Other);
            }
            ReadKind::Uncheckable(what) => return uncheckable(what),
            ReadKind::Read | ReadKind::Locks => text,
            ReadKind::Executes => match self.executed(&text).cloned() {
                Some(prepared) => match read_kind_of(&prepared, settings.mode) {
                    ReadKind::Read if !self.calls_writers(&prepared).await? => prepared,
                    ReadKind::Other => return Ok(Inspection::Other),
                    ReadKind::Read | ReadKind::Locks | ReadKind::Executes | ReadKind::Uncheckable(_) => {
                        return uncheckable(
                            "EXECUTE of a statement that calls functions, or cannot be parsed,",
                        );
                    }
                },
                None => return uncheckable("EXECUTE of a statement whose text the proxy has not seen"),
            },
        };
        if command.code() == command::STMT_BULK_EXECUTE {
            return uncheckable("a bulk execution of a read");
        }
        let reach = self.reach_of(&read, command).await?;
        if reach.is_nothing() {
            return Ok(Inspection::Other);
        }
        let calls = self.calls_writers(&read).await?;
        let repeats = !self.statements.sent_ahead(&command.payload);
        Ok(Inspection::Read(Reading { reach, locks: false, nowait: false, calls, repeats }))
    }

    /// Whether the session wants `read_committed`. It is queried again whenever the settings may have
    /// changed.
    async fn wants_committed(&mut self) -> Result<Result<bool, ClientError>, End> {
        let settings = self.settings().await?;
        if let Some((of, known)) = &self.reads.known
            && Arc::ptr_eq(of, &settings)
        {
            return Ok(known.clone());
        }
        let level =
            if self.frontend.mysql.is_mariadb() { "@@tx_isolation" } else { "@@transaction_isolation" };
        let result = self.server.query_one(&format!("SELECT {SETTING}, {level} LIMIT 1")).await?;
        let QueryResult::Rows(rows) = result else { return Err(End::Done) };
        let text = |at: usize| {
            let value = rows.first()?.get(at)?.as_deref()?;
            Some(String::from_utf8_lossy(value).into_owned())
        };
        let wants = match read_committed::read(SETTING, text(0).as_deref()) {
            Err(why) => Err(ClientError::invalid_value(&why)),
            Ok(true) if text(1).is_some_and(|level| level.eq_ignore_ascii_case("READ-UNCOMMITTED")) => {
                let what = "a read at isolation level READ UNCOMMITTED, which shows uncommitted rows,";
                Err(ClientError::uncheckable(SETTING, what))
            }
            Ok(wants) => Ok(wants),
        };
        self.reads.known = Some((settings, wants.clone()));
        Ok(wants)
    }

    /// `Ok(None)`: the result may be sent. `Ok(Some)`: its rows may have been undone.
    async fn check_read(
        &mut self,
        reading: &Reading,
        since: Option<UndoMark>,
        holds_rows: bool,
    ) -> Result<Result<Option<UndoMark>, CallError>, End> {
        let wait = if reading.nowait { Duration::ZERO } else { self.lock_wait() };
        match self.lock_check().read(ReadCheck { reach: &reading.reach, since, holds_rows }, wait).await {
            Ok(undone) => Ok(Ok(undone)),
            Err(CheckError::Call(error) | CheckError::Unskippable(error)) => Ok(Err(*error)),
            Err(CheckError::ClientGone) => Err(End::Done),
        }
    }

    /// Whether a multi-statement may set the variable.
    pub fn sets_before_others(&self, command: &Command) -> bool {
        let text = self.text_at(command).map(|at| &command.payload[at..]).unwrap_or_default();
        command.code() == command::QUERY && may_be_multi_statement(text) && names_setting(text)
    }

    /// Remembers the undo mark before a transaction begins, in case the session turns on `read_committed`
    /// within it.
    pub fn note_mark(&mut self) {
        if !self.state.in_transaction() {
            self.reads.since = self.resource.marks.known();
        }
    }

    /// Runs a read that calls nothing that writes. In a transaction it cannot be repeated, because the
    /// snapshot is fixed.
    async fn checked(&mut self, reading: &Reading, command: Command) -> Result<(), End> {
        let autocommit = self.state.autocommits();
        for round in 1.. {
            let since = if autocommit { self.resource.marks.known() } else { self.reads.since };
            self.client.hold_up_to(BUFFER_LIMIT);
            let done = Box::pin(self.dispatch_plain(command.clone())).await;
            let held = self.client.release_whole();
            done?;
            let Some(held) = held else {
                return self.stop_checked(ClientError::result_too_large(Some(SETTING)), autocommit).await;
            };
            if held.get(packet::HEADER) == Some(&0xff) {
                return Ok(self.client.write(&held).await?);
            }
            match self.check_read(reading, since, !autocommit).await? {
                Ok(None) => return Ok(self.client.write(&held).await?),
                Ok(Some(_)) if autocommit && reading.repeats && !reading.calls && round < MAX_READS => {
                    self.diagnostics.saved = None
                }
                Ok(Some(_)) => {
                    return self.stop_checked(ClientError::undone(SETTING, autocommit), autocommit).await;
                }
                Err(error) => {
                    let failure = reading.failure(self.binding.xid(), &error);
                    return self.stop_checked(failure, autocommit).await;
                }
            }
        }
        Ok(())
    }

    /// Runs an autocommit read that may write or lock, in a transaction that can be rolled back. If a writer
    /// is being undone, the read releases its row locks first and runs again afterwards.
    async fn checked_autocommit_read(&mut self, reading: &Reading, command: Command) -> Result<(), End> {
        for round in 1.. {
            let since = self.resource.marks.known();
            if let QueryResult::Error(error) = self.server.query_one(BEGIN).await? {
                return self.send_reply(&error.payload).await;
            }
            self.client.hold_up_to(BUFFER_LIMIT);
            let run = relay::relay_but_end(&mut self.client, &mut self.server, &command, true).await;
            let held = self.client.release_whole();
            let (relayed, end) = run?;
            let Some(held) = held else {
                return self.stop_checked(ClientError::result_too_large(Some(SETTING)), false).await;
            };
            let failed = relayed.outcome.error.is_some();
            self.note_counts(&command, failed);
            let mut asked = if failed && reading.locks {
                Ok(None)
            } else {
                self.check_read(reading, since, true).await?
            };
            if let Ok(None) = asked {
                let mut local_writes = WriteSet::default();
                if self.checks_local_writes() && reading.calls {
                    local_writes.add(vec![WriteEntry::Reach(reading.reach.clone())]);
                }
                return self.finish_relayed(&local_writes, held, end.sequence, &end.payload, failed).await;
            }
            self.roll_back_local().await?;
            if asked.as_ref().is_err_and(is_being_undone) {
                asked = self.check_read(reading, since, false).await?;
            }
            match asked {
                Ok(_) if reading.repeats && round < MAX_READS => {}
                Ok(_) => return self.stop_checked(ClientError::undone(SETTING, true), true).await,
                Err(error) => {
                    let failure = reading.failure(self.binding.xid(), &error);
                    return self.stop_checked(failure, true).await;
                }
            }
        }
        Ok(())
    }

    /// Runs a local locking read whose rows cannot be identified. It waits for every current lock holder in
    /// the tables that it may reach.
    pub async fn run_opaque_locking_read(&mut self, text: &Bytes, command: Command) -> Result<(), End> {
        if self.state.tables_locked {
            return self.run_unparsed(text, command).await;
        }
        let reach = self.reach_of(text, &command).await?;
        if reach.is_nothing() {
            return self.relay(command).await.map(drop);
        }
        let nowait = mentions(text, b"NOWAIT");
        let repeats = !self.statements.sent_ahead(&command.payload);
        let reading = Reading { reach, locks: true, nowait, calls: false, repeats };
        if self.state.autocommits() {
            return self.checked_autocommit_read(&reading, command).await;
        }
        let since = self.resource.marks.known();
        self.client.hold_up_to(BUFFER_LIMIT);
        let run = relay::relay_but_end(&mut self.client, &mut self.server, &command, false).await;
        let held = self.client.release_whole();
        let (relayed, end) = run?;
        let failed = relayed.outcome.error.is_some();
        self.note_counts(&command, failed);
        let Some(held) = held else {
            return self.stop_checked(ClientError::result_too_large(Some(SETTING)), false).await;
        };
        if !failed {
            let wait = if reading.nowait { Duration::ZERO } else { self.lock_wait() };
            match self.lock_check().await_holders(&reading.reach, since, wait).await {
                Ok(()) => {}
                Err(CheckError::ClientGone) => return Err(End::Done),
                Err(error) => return self.stop_checked(self.lock_error(&error), false).await,
            }
        }
        self.client.write(&held).await?;
        self.end_read(&relayed, &WriteSet::default(), &end).await
    }

    async fn stop_checked(&mut self, failure: ClientError, autocommit: bool) -> Result<(), End> {
        self.diagnostics.saved = None;
        let failure = if autocommit { failure } else { failure.for_whole_transaction() };
        if !autocommit {
            let wrapped = self.state.autocommits();
            self.roll_back_local().await?;
            self.local_writes.clear();
            self.state.aborted = (self.binding.is_bound() && !wrapped).then(|| failure.clone());
        }
        self.fail(&failure).await
    }
}

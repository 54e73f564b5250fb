//! Takes a command through the stages, as far as the choice between a local and a global transaction.

use super::{Session, joining::relay_excluded};
use crate::{
    isolation::read_committed::BUFFER_LIMIT,
    mysql::{
        Command, End, Next, Statement, control,
        control::Reply,
        diagnostics::reply_from_diagnostics,
        isolation::{
            local_writes::run_local,
            read_committed::{
                ReadRoute, Reading, Verdict, await_sources, checked_autocommit_read, classify_read,
                inspect_settings, judge_read, judge_sources, note_mark, refresh_mark, sets_before_others,
                stop_checked,
            },
            rerun::Restart,
        },
        multi_statement::send_part,
        prepared::{finish_execution, refuse_command},
        reserve::await_ddl,
        reset::{change_user, reset_connection},
        statement::{kind, parts::Parts, read_kind::SETTING},
        transaction_start::note_command,
        xa::follow_xa,
    },
    txn::ClientError,
    wire::{
        mysql::{
            capability::{AUTOCOMMIT, IN_TRANS, IN_TRANS_READONLY},
            command, packet, scan,
        },
        text,
    },
};
use bytes::Bytes;

impl Session {
    pub(super) async fn dispatch(&mut self, command: Command) -> Result<(), End> {
        self.conn.settings.take_effect();
        self.conn.statements.note(&command.payload);
        note_command(&mut self.conn, &command);
        match command.code() {
            command::QUIT => {
                self.conn.server.send(&command.frames).await?;
                return Err(End::Done);
            }
            command::RESET_CONNECTION | command::CHANGE_USER => {
                let was_reset = match command.code() {
                    command::CHANGE_USER => {
                        change_user(&mut self.conn, &self.global.binding, command).await?
                    }
                    _ => reset_connection(&mut self.conn, &mut self.global, command).await?,
                };
                if was_reset {
                    self.forget_state();
                }
                return Ok(());
            }
            command::STMT_PREPARE => return self.prepare(command).await,
            // This has no reply and preserves the diagnostics.
            command::STMT_CLOSE => return Ok(self.conn.server.send(&command.frames).await?),
            command::INIT_DB => {
                self.conn.settings.note_effect(scan::Effect::Reading, Some(&command.payload));
                if command.payload[1..].eq_ignore_ascii_case(b"atone") {
                    return self.conn.fail(&ClientError::reserved_schema()).await;
                }
            }
            _ => {}
        }
        let saved = self.conn.diagnostics.begin_command();
        self.conn.server.found = saved.as_ref().and_then(|diagnostics| diagnostics.found);
        let command = match saved {
            Some(diagnostics) => match reply_from_diagnostics(&mut self.conn, diagnostics, command).await? {
                Some((command, diagnostics)) => {
                    self.conn.diagnostics.keep_for_refusal(diagnostics);
                    command
                }
                None => return Ok(()),
            },
            None => command,
        };
        self.reads.enabled |= self.tags.names_atone && sets_before_others(&self.conn, &command);
        let statement = Statement::new(self.conn.text_of(&command).unwrap_or_default());
        match self.before_statement(&statement, &command).await? {
            Ok(role) => {
                let binding = &self.global.binding;
                if binding.joined().is_some()
                    && matches!(command.code(), command::QUERY | command::STMT_EXECUTE)
                {
                    await_ddl(&mut self.conn, binding, &statement.text, !kind::is_read(&statement.text))
                        .await?;
                }
                self.run_statement(&statement, command).await?;
                self.after_statement(role);
            }
            Err(failure) => refuse_command(&mut self.conn, &command, &failure).await?,
        }
        if let Some(found) = self.conn.server.found {
            self.conn.diagnostics.save_found_rows(found);
        }
        Ok(())
    }

    async fn run_statement(&mut self, statement: &Statement, command: Command) -> Result<(), End> {
        let written = self.joining.written || !self.writes.entries().is_empty();
        let next = match self.conn.resource.backend.mode().may_prepare() {
            true => {
                Box::pin(follow_xa(
                    &mut self.conn,
                    &mut self.global,
                    &mut self.writes,
                    statement,
                    command,
                    written,
                ))
                .await?
            }
            false => Next::Pass(command),
        };
        match next {
            Next::Done => Ok(()),
            Next::Split(parts, command) => self.run_multi_statement(&statement.text, parts, command).await,
            Next::Pass(command) if self.reads.enabled => {
                self.dispatch_checking_reads(statement, command).await
            }
            Next::Pass(command) => {
                note_mark(&self.conn, &mut self.reads);
                self.dispatch_plain(statement, command).await
            }
        }
    }

    /// Dispatches a command once the session has mentioned `@atone_isolation`.
    async fn dispatch_checking_reads(&mut self, statement: &Statement, command: Command) -> Result<(), End> {
        refresh_mark(&self.conn, &mut self.reads, &statement.text).await;
        let xid = self.global.binding.xid();
        match classify_read(&mut self.conn, &mut self.reads, xid, statement, &command).await? {
            ReadRoute::Other => self.dispatch_plain(statement, command).await,
            ReadRoute::Refused(failure) => self.conn.fail(&failure).await,
            ReadRoute::MultiStatement(parts) => {
                self.run_multi_statement(&statement.text, parts, command).await
            }
            // A BEGIN would release table locks. In a global transaction, calls are refused anyway.
            ReadRoute::Read(reading)
                if reading.calls
                    && self.conn.state.autocommits()
                    && !self.conn.state.tables_locked
                    && xid.is_none() =>
            {
                let payload = command.payload.clone();
                self.conn.statements.note_types(&payload, self.conn.server.has_attributes());
                let done = checked_autocommit_read(&mut self.conn, &mut self.writes, &reading, command).await;
                self.conn.statements.forget_long_data(&payload);
                done
            }
            ReadRoute::Read(reading) => self.run_checked(&reading, false, statement, command).await,
            ReadRoute::Write(reading) => self.run_checked(&reading, true, statement, command).await,
        }
    }

    /// Runs a statement whose reply is buffered and checked, and repeats it if the rows that it has read were undone.
    async fn run_checked(
        &mut self,
        reading: &Reading,
        writes: bool,
        statement: &Statement,
        command: Command,
    ) -> Result<(), End> {
        let (autocommit, mut round) = (self.conn.state.autocommits(), 1);
        // A write keeps its row locks, so inside a transaction only the first statement can run again.
        let restart = match writes && !autocommit {
            true => {
                Restart::of(&mut self.conn, self.global.branch.is_some() || !self.writes.is_clear()).await?
            }
            false => None,
        };
        let failure = loop {
            if writes && let Err(failure) = await_sources(&mut self.conn, reading).await? {
                break failure;
            }
            let since = if autocommit { self.conn.resource.marks.known() } else { self.reads.since };
            self.conn.client.hold_up_to(BUFFER_LIMIT);
            let done = Box::pin(self.dispatch_plain(statement, command.clone())).await;
            let held = self.conn.client.release_whole();
            done?;
            let restart = restart.as_ref().filter(|_| self.conn.server.xa.is_none());
            let verdict = match &held {
                None => Verdict::Fail(ClientError::result_too_large(Some(SETTING))),
                Some(held) if writes => {
                    judge_sources(&mut self.conn, reading, held, (autocommit, restart.is_some()), round)
                        .await?
                }
                Some(held) => judge_read(&mut self.conn, reading, held, since, autocommit, round).await?,
            };
            self.conn.sources = None;
            match verdict {
                Verdict::Send => return Ok(self.conn.client.write(&held.unwrap_or_default()).await?),
                Verdict::Repeat => (self.conn.diagnostics.saved, round) = (None, round + 1),
                Verdict::Fail(failure) => break failure,
            }
            if let Some(restart) = restart {
                if !restart.run(&mut self.conn).await? {
                    break ClientError::undone(SETTING, false);
                }
                self.global.branch = None;
                self.writes.clear();
                self.conn.reservations.release();
            }
        };
        if autocommit || !self.global.binding.is_bound() {
            return stop_checked(&mut self.conn, &mut self.writes, failure, autocommit).await;
        }
        self.conn.diagnostics.saved = None;
        let ended = self.conn.state.autocommits();
        self.global.abort(&mut self.conn, failure.for_whole_transaction(), ended).await
    }

    async fn dispatch_plain(&mut self, statement: &Statement, command: Command) -> Result<(), End> {
        let done = match command.code() {
            command::STMT_EXECUTE => self.dispatch_execution(statement, command).await,
            _ => self.dispatch_by_binding(statement, command).await,
        };
        if std::mem::take(&mut self.reads.named) {
            self.conn.settings.current = None;
        }
        done
    }

    /// Runs an execution that the proxy may refuse. The server must end up as if it had seen it: knowing the
    /// parameter types, which clients send only once, and without the long data.
    async fn dispatch_execution(&mut self, statement: &Statement, mut command: Command) -> Result<(), End> {
        let attributes = self.conn.server.has_attributes();
        if let Some(payload) = self.conn.statements.with_unseen_types(&command.payload, attributes) {
            let frames = packet::frames(&payload, 0).0.into();
            command = Command { frames, payload: payload.into() };
        }
        let payload = command.payload.clone();
        let ahead = self.conn.statements.sent_ahead(&payload);
        self.conn.server.executed = false;
        self.dispatch_by_binding(statement, command).await?;
        let sent = self.conn.server.executed;
        finish_execution(&mut self.conn, &payload, sent, ahead).await
    }

    async fn dispatch_by_binding(&mut self, statement: &Statement, command: Command) -> Result<(), End> {
        let next = match self.global.binding.xid() {
            Some(xid) => self.dispatch_interruptible(xid, statement, command).await?,
            None => self.dispatch_local(statement, command).await?,
        };
        match next {
            Next::Done => Ok(()),
            Next::Pass(command) => self.global.relay(&mut self.conn, command).await.map(drop),
            Next::Split(parts, command) => self.run_multi_statement(&statement.text, parts, command).await,
        }
    }

    /// Outside a global transaction: handles control statements and the schema `atone`.
    async fn dispatch_local(&mut self, statement: &Statement, command: Command) -> Result<Next, End> {
        let text = &statement.text;
        match command.code() {
            _ if self.joining.excluded_write => {
                relay_excluded(&mut self.conn, &mut self.global, command).await?
            }
            command::QUERY if self.tags.names_atone && text::mentions_atone(text) => {
                if let Err(failure) = inspect_settings(&mut self.reads, text) {
                    self.conn.fail(&failure).await?;
                } else if let Some(control) = control::read(text, self.conn.settings.mode()) {
                    self.run_control(control, &[], Reply::Text(&command)).await?;
                } else if scan::names_schema(text) {
                    self.conn.fail(&ClientError::reserved_schema()).await?;
                } else {
                    return run_local(&mut self.conn, &mut self.writes, statement, command).await;
                }
            }
            command::QUERY if self.conn.text_at(&command).is_some() => {
                return run_local(&mut self.conn, &mut self.writes, statement, command).await;
            }
            command::STMT_EXECUTE | command::STMT_BULK_EXECUTE => {
                match self.conn.statements.control(&command.payload) {
                    Some(control) => self.execute_control(control, command).await?,
                    None => return run_local(&mut self.conn, &mut self.writes, statement, command).await,
                }
            }
            _ => return Ok(Next::Pass(command)),
        }
        Ok(Next::Done)
    }

    /// Runs each statement separately, and sends their replies as one.
    async fn run_multi_statement(&mut self, text: &Bytes, parts: Parts, command: Command) -> Result<(), End> {
        if !self.conn.server.multi_statements && parts.ranges.len() > 1 {
            // The server rejects it with its own error.
            return self.conn.relay(command).await.map(drop);
        }
        // Without multi-statements the comment is part of the one statement.
        let empty = parts.empty && self.conn.server.multi_statements;
        let (head, mut sequence) =
            (&command.payload[..command.payload.len() - text.len()], self.conn.state.reply_sequence);
        for (at, part) in parts.ranges.iter().enumerate() {
            self.conn.client.hold();
            let done = Box::pin(self.dispatch(Command::new([head, &text[part.clone()]].concat()))).await;
            let reply = self.conn.client.release();
            done?;
            let more = at + 1 < parts.ranges.len() || empty;
            let Some(next) = send_part(&mut self.conn, reply, &text[part.start..], sequence, more).await?
            else {
                return Ok(());
            };
            sequence = next;
        }
        if empty {
            let status = self.conn.state.status & (AUTOCOMMIT | IN_TRANS | IN_TRANS_READONLY);
            self.conn.client.send(&packet::ok(0, 0, status), sequence).await?;
        }
        Ok(())
    }
}

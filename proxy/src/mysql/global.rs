//! Statement dispatch in a global transaction: every statement is a read, is protected, or is refused.

use super::{
    Command, End, Session, Settings,
    capture::{
        commit::LocalTransaction,
        plan::{NoPlan, Planner},
        write::Execution,
    },
    control::Reply,
    isolation::locking_reads::may_lock,
    multi_statement::{SYNTAX, code_of, may_be_multi_statement, parts},
};
use crate::{
    txn::{ClientError, CommitOutcome, PhaseOne},
    wire::{
        mysql::{capability, command, packet, scan},
        text,
    },
};
use atone_undo_log::{
    Unsupported,
    control::Function,
    mysql::{
        analyze::{self, Class, Locks, classify, locks},
        sql::{SqlMode, is_unconditional, stream},
    },
};
use bytes::Bytes;

/// Such a statement may no longer mean what the proxy would read in its text.
pub const PREPARED_BEFORE: &str =
    "a statement prepared before the session's schema or sql_mode may have changed (prepare it again)";

impl Session {
    pub async fn dispatch_global(&mut self, command: Command) -> Result<(), End> {
        if self.joining.excluded_write {
            return self.relay_excluded(command).await;
        }
        match command.code() {
            command::QUERY => match self.text_at(&command) {
                Some(at) => {
                    let text = command.payload.slice(at..);
                    self.statement(text, command, Execution::Text).await
                }
                None => {
                    self.fail(&ClientError::unsupported(&Unsupported::new(
                        "a query with unreadable attributes",
                    )))
                    .await
                }
            },
            command::STMT_EXECUTE => {
                let done = self.execute(command.clone()).await;
                self.statements.forget_long_data(&command.payload);
                done
            }
            command::STMT_BULK_EXECUTE if self.frontend.mysql.is_mariadb() => {
                self.open_branch();
                let (text, mode) = (self.statements.text(&command.payload), self.settings.mode());
                let text = text.filter(|_| self.state.aborted.is_none());
                match text.filter(|text| self.is_never_captured(&classify(text, mode), text, mode)) {
                    Some(text) => {
                        self.statements.note_types(&command.payload, false);
                        Box::pin(self.run_uncaptured(&text, command)).await
                    }
                    None => Box::pin(self.execute_bulk(command)).await,
                }
            }
            command::INIT_DB => self.relay(command).await.map(drop),
            code if command::harmless(code) => self.relay(command).await.map(drop),
            code => {
                self.fail(&ClientError::unsupported(&Unsupported::new(format!("command 0x{code:02x}")))).await
            }
        }
    }

    async fn execute(&mut self, command: Command) -> Result<(), End> {
        if let Some(control) = self.statements.control(&command.payload) {
            let harmless = matches!(control.function, Function::Rollback | Function::Leave | Function::Xid);
            return match &self.state.aborted {
                Some(why) if !harmless => self.fail(&why.clone()).await,
                _ => {
                    // `atone_xid()` does not end the aborted transaction.
                    if control.function != Function::Xid {
                        self.state.aborted = None;
                    }
                    self.execute_control(control, command).await
                }
            };
        }
        let attributes = self.server.capabilities & capability::QUERY_ATTRIBUTES != 0;
        let params = self.statements.params(&command.payload, attributes);
        match (self.statements.text(&command.payload), params) {
            (Some(text), Some(params)) => self.statement(text, command, Execution::Prepared(params)).await,
            _ => {
                let what = "a prepared statement whose text or parameters the proxy has not seen";
                self.fail(&ClientError::unsupported(&Unsupported::new(what))).await
            }
        }
    }

    async fn statement(&mut self, text: Bytes, command: Command, execution: Execution) -> Result<(), End> {
        let settings = self.settings().await?;
        if !settings.readable(&text) {
            let what = format!("a non-ASCII name or malformed text in {} (use utf8mb4)", settings.charset);
            return self.fail(&ClientError::unsupported(&Unsupported::new(what))).await;
        }
        let class = classify(&text, settings.mode);
        if let Some(why) = self.state.aborted.clone() {
            return self.statement_when_aborted(class, command, &why).await;
        }
        if self.tags.names_atone && text::mentions_atone(&text) {
            if let Err(failure) = self.inspect_settings(&text) {
                return self.fail(&failure).await;
            }
            if scan::names_schema(&text) {
                return self.fail(&ClientError::reserved_schema()).await;
            }
        }
        self.note_prepared(&text).await?;
        if matches!(execution, Execution::Text)
            && may_be_multi_statement(&text)
            && self.server.multi_statements
            && !self.only_reads(&text, settings.mode)
            && let Some(parts) = parts(&text, settings.mode)
        {
            return self.run_multi_statement(&text, parts, command).await;
        }
        let quotes = text.iter().any(|b| matches!(b, b'"' | b'\\'));
        if quotes
            && matches!(
                (&class, &execution),
                (Class::Read | Class::Set | Class::Autocommit(_), Execution::Prepared(_))
            )
            && !self.reads_as_prepared(&command.payload, &settings)
        {
            return self.fail(&ClientError::unsupported(&Unsupported::new(PREPARED_BEFORE))).await;
        }
        if matches!(class, Class::Autocommit(_)) && text.contains(&b',') {
            self.settings.note_effect(scan::effect(&text), Some(&text));
        }
        if self.is_never_captured(&class, &text, settings.mode) {
            self.open_branch();
            return Box::pin(self.run_uncaptured(&text, command)).await;
        }
        match class {
            Class::Empty => self.relay(command).await.map(drop),
            Class::Read if may_lock(&text) && locks(&text, settings.mode) != Locks::None => {
                self.show_statement(&text, settings.mode);
                let prepared = matches!(execution, Execution::Prepared(_));
                let (text, command) =
                    if prepared { (text, command) } else { trimmed(text, command, settings.mode) };
                let mysql = self.frontend.mysql.clone();
                let planner = Planner { mysql: &mysql, settings: &settings, keys_only_mode: None };
                match planner.refuse_writers(&text).await {
                    Ok(()) => self.run_global_locking_read(&text, command, execution, &settings).await,
                    Err(no) => self.refuse_writing_read(&text, command, no).await,
                }
            }
            Class::Read => self.read(&text, &settings, command).await,
            Class::Set if may_lock(&text) && locks(&text, settings.mode) != Locks::None => {
                let what = Unsupported::new("a SET with a locking read (FOR UPDATE, FOR SHARE)");
                self.fail(&ClientError::unsupported(&what)).await
            }
            Class::Set => {
                self.settings.note_effect(scan::effect(&text), Some(&text));
                self.read(&text, &settings, command).await
            }
            Class::Use => {
                self.settings.note_effect(scan::Effect::Reading, Some(&text));
                self.relay(command).await.map(drop)
            }
            Class::Control(control) => self.control(Ok(control), &[], Reply::Text(&command)).await,
            Class::Write => {
                self.show_statement(&text, settings.mode);
                let prepared = matches!(execution, Execution::Prepared(_));
                if prepared && !self.reads_as_prepared(&command.payload, &settings) {
                    return self.fail(&ClientError::unsupported(&Unsupported::new(PREPARED_BEFORE))).await;
                }
                let (text, command) =
                    if prepared { (text, command) } else { trimmed(text, command, settings.mode) };
                self.open_branch();
                self.write(text, command, execution, settings).await
            }
            // This commits only if autocommit was off.
            Class::Autocommit(true) if self.state.autocommit() => self.relay(command).await.map(drop),
            Class::Begin | Class::Commit(_) | Class::Autocommit(true) => {
                let text = trimmed(text, command.clone(), settings.mode).0;
                self.end_local(&text, command).await
            }
            Class::Autocommit(false) => self.relay(command).await.map(drop),
            Class::Rollback(_) => {
                self.binding.open_branch.roll_back(&mut self.client);
                // A killed ROLLBACK may leave the transaction open.
                if self.relay(command).await?.outcome.error.is_none() {
                    self.branch = None;
                }
                Ok(())
            }
            Class::Savepoint(name) => {
                let done = self.relay(command).await?.outcome.error.is_none();
                if let (true, Some(branch)) = (done, &mut self.branch) {
                    branch.savepoint(name);
                }
                Ok(())
            }
            Class::RollbackTo(name) => {
                let done = self.relay(command).await?.outcome.error.is_none();
                if let (true, Some(branch)) = (done, &mut self.branch) {
                    branch.rollback_to(&name);
                }
                Ok(())
            }
            Class::Release(name) => {
                let done = self.relay(command).await?.outcome.error.is_none();
                if let (true, Some(branch)) = (done, &mut self.branch) {
                    branch.release(&name);
                }
                Ok(())
            }
            Class::Unsupported(what) => {
                if self.only_reads(&text, settings.mode) {
                    return self.read(&text, &settings, command).await;
                }
                self.refuse(&text, &command, &what).await
            }
        }
    }

    /// Precedes a write. In autocommit, its reply follows Register anyway.
    pub fn open_branch(&mut self) {
        if let Some(xid) = self.binding.xid().filter(|_| !self.state.autocommits()) {
            let sequence = self.state.reply_sequence;
            self.binding
                .open_branch
                .open(xid, &mut self.client, move |error| packet::frames(&error.payload(), sequence).0);
        }
    }

    /// Records a write or locking read for operators.
    pub fn show_statement(&self, text: &[u8], mode: SqlMode) {
        if let Some(xid) = self.binding.xid() {
            self.binding.activity().note_statement(xid, text, stream(text, mode));
        }
    }

    /// Refuses a statement. If the server cannot parse it either, the client gets the server's syntax error.
    pub async fn refuse(&mut self, text: &Bytes, command: &Command, what: &Unsupported) -> Result<(), End> {
        let mode = self.settings.mode();
        let run_multi_statement = may_be_multi_statement(text);
        if command.code() == command::QUERY
            && (run_multi_statement && !self.server.multi_statements
                || !run_multi_statement && analyze::may_be_syntax_error(text, mode))
            && let Some(error) = self.syntax_error(text).await?
            && code_of(&error) == Some(SYNTAX)
        {
            return Ok(self.client.write(&error).await?);
        }
        self.fail(&ClientError::unsupported(what)).await
    }

    /// Whether this is a multi-statement of plain reads.
    fn only_reads(&self, text: &[u8], mode: SqlMode) -> bool {
        let Ok(parts) = analyze::split(text, mode) else { return false };
        // A piece of a version comment means something else on its own.
        is_unconditional(text, mode)
            && parts.len() > 1
            && parts.into_iter().all(|p| {
                matches!(classify(&text[p.clone()], mode), Class::Read | Class::Empty) && !may_lock(&text[p])
            })
    }

    /// After a rollback that the client did not request, every statement fails until the client ends the
    /// transaction.
    async fn statement_when_aborted(
        &mut self,
        class: Class,
        command: Command,
        why: &ClientError,
    ) -> Result<(), End> {
        match class {
            Class::Rollback(_) | Class::Begin => {
                self.state.aborted = None;
                self.relay(command).await.map(drop)
            }
            Class::Commit(_) => {
                self.state.aborted = None;
                self.fail(why).await
            }
            Class::Control(control)
                if matches!(control.function, Function::Rollback | Function::Leave | Function::Xid) =>
            {
                // `atone_xid()` does not end the aborted transaction.
                if control.function != Function::Xid {
                    self.state.aborted = None;
                }
                self.control(Ok(control), &[], Reply::Text(&command)).await
            }
            _ => self.fail(why).await,
        }
    }

    /// Relays a read, unless it calls a function that may write.
    async fn read(&mut self, text: &Bytes, settings: &Settings, command: Command) -> Result<(), End> {
        let mysql = self.frontend.mysql.clone();
        let planner = Planner { mysql: &mysql, settings, keys_only_mode: None };
        match planner.refuse_writers(text).await {
            Ok(()) => self.relay(command).await.map(drop),
            Err(no) => self.refuse_writing_read(text, command, no).await,
        }
    }

    async fn refuse_writing_read(&mut self, text: &Bytes, command: Command, no: NoPlan) -> Result<(), End> {
        match super::capture::write_error::failure(no) {
            why if self.runs_uncaptured(&why) => {
                self.open_branch();
                Box::pin(self.run_uncaptured(text, command)).await
            }
            why => self.fail(&why).await,
        }
    }

    /// Runs a statement that commits the open transaction, through phase one.
    async fn end_local(&mut self, text: &[u8], command: Command) -> Result<(), End> {
        let Some(branch) = self.branch.take().filter(|b| !b.is_empty()) else {
            if self.relay(command).await?.outcome.error.is_none() {
                self.binding.open_branch.complete();
            }
            return Ok(());
        };
        let Ok(commit) = std::str::from_utf8(text) else {
            return self
                .fail(&ClientError::unsupported(&Unsupported::new("a COMMIT that is not UTF-8")))
                .await;
        };
        match self.commit_branch(branch, commit).await? {
            Ok(Some(payload)) => {
                if let Some(ok) = crate::wire::mysql::reply::OkPacket::read(&payload) {
                    self.state.status = ok.status;
                }
                self.send_reply(&payload).await
            }
            // Committed, but the connection is lost. Report the success before closing.
            Ok(None) => {
                self.send_reply(&packet::ok(0, 0, capability::AUTOCOMMIT)).await?;
                Err(End::Done)
            }
            Err((failure, lost)) => {
                self.state.status &= !(capability::IN_TRANS | capability::IN_TRANS_READONLY);
                self.fail(&failure).await?;
                if lost { Err(End::Done) } else { Ok(()) }
            }
        }
    }

    /// Runs phase one. `Ok`: the reply to COMMIT, or `None` if it was lost. `Err`: the client's error, and
    /// whether the connection is lost.
    pub async fn commit_branch(
        &mut self,
        mut branch: crate::txn::Branch,
        commit: &str,
    ) -> Result<Result<Option<Bytes>, (ClientError, bool)>, End> {
        let Some(xid) = self.binding.xid() else { return Err(End::Done) };
        // The name of the XA transaction holds the branch's id.
        branch.id = self.server.xa.as_ref().map_or(branch.id, |xa| xa.branch);
        self.binding.start_phase_one();
        self.server.close_gate().await?;
        let settings = self.settings().await?;
        let max_allowed_packet = settings.max_allowed_packet;
        let primary = self.server.identity.clone().unwrap_or_default();
        let (resource, lock_wait, session) = (self.resource.clone(), self.lock_wait(), self.server.id);
        let mut local = LocalTransaction {
            server: &mut self.server,
            mysql: &self.frontend.mysql,
            client: &mut self.client,
            commit,
            max_allowed_packet,
            skipped_foreign_keys: self.settings.skipped_foreign_keys,
        };
        let mut phase_one = PhaseOne {
            activity: self.binding.activity(),
            local: &mut local,
            backend: &resource.backend,
            coordinator: &resource.coordinator,
            rules: &resource.rules,
            primary: &primary,
            xid,
            lock_wait,
            session,
        };
        let settled = Box::pin(phase_one.commit_branch(branch)).await;
        self.binding.open_branch.after_phase_one(&settled, &mut self.client);
        self.binding.set_paused(false);
        settled.as_ref().err().into_iter().for_each(|error| self.binding.retry.note(error));
        Ok(match settled {
            Ok(CommitOutcome::Committed(payload)) => Ok(Some(payload)),
            Ok(CommitOutcome::CommittedWithoutReply) => Ok(None),
            Err(error) => Err((ClientError::commit_failed(Some(xid), &error), error.ends_session())),
        })
    }
}

/// Strips a trailing semicolon or comment, which would make the server send two results.
fn trimmed(text: Bytes, command: Command, mode: SqlMode) -> (Bytes, Command) {
    let parts = analyze::split(&text, mode).unwrap_or_default();
    let [one] = parts.as_slice() else { return (text, command) };
    if *one == (0..text.len()) {
        return (text, command);
    }
    let head = command.payload.len() - text.len();
    let text = text.slice(one.clone());
    let payload = [&command.payload[..head], &text].concat();
    let frames = packet::frames(&payload, 0).0.into();
    (text, Command { frames, payload: payload.into() })
}

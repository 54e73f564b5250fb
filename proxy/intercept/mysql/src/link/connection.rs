//! [`Link`]: both sockets of a session, and the steps that involve more than one part of its protocol state.
//!
//! The header of `super` lists the parts. These terms recur:
//!
//! * The *settings* are the session variables that change what a statement means, such as `sql_mode`. They are *known* if they
//!   were queried and no statement can have changed them since. Otherwise they may be *predicted* from a cache, and must be
//!   confirmed.
//! * *Long data* is a parameter value that the client sends ahead of an execution, with COM_STMT_SEND_LONG_DATA.
//! * A session is *tracked* if the client uses `session_track_transaction_info`. The server then reports what the transaction has
//!   done, which would reveal the proxy's own queries. `server.tracked` corrects those reports.
//! * A statement's *diagnostics* are its warnings, `ROW_COUNT()` and `FOUND_ROWS()`. The proxy's own queries overwrite them on
//!   the server, so the proxy saves the client's. `server.found` has the saved `FOUND_ROWS()`.
//! * The server's *identity* is a text that tells it from other servers, such as its replicas.
//! * `End` as an error means that the session ends. A `ClientError` goes to the client, and the session continues.

use super::isolation_level::{NamedLevel, level_query};
use super::{
    STATEMENT_LIMIT,
    command::{Command, End, Stop},
    diagnostics::{Diagnostics, DiagnosticsArea},
    handles::Resolved,
    prepared::{Statements, names_no_statement},
    relay::{Relayed, await_whole, relay_reply, reply_but_end, stream_command},
    result_set::QueryResult,
    server::{ServerConnection, one_row},
    session_settings::SessionSettings,
    state::ProtocolState,
    transaction_start::TransactionStart,
};
use crate::{
    error::{self, DEADLOCK},
    plan::{Plan, Sql},
    settings::{IsolationLevel, SETTINGS_QUERY, Settings},
    shared::Frontend,
};
use atone_protocol::Xid;
use atone_proxy_branch::{ClientError, ErrorKind, WriteLog, resource::Resource};
use atone_proxy_database::MySql;
use atone_proxy_io::{
    memory::for_text,
    net::{Packet, Packets},
    wire::mysql::{
        capability, changes, command,
        greeting::Answer,
        packet,
        params::{self, Param},
        reply::{Expect, OkPacket},
        scan,
    },
};
use atone_proxy_isolation::starvation::Turn;
use atone_proxy_isolation::{
    interrupt::Interrupt,
    lock_check::{LockCheck, LockRequest},
    server_wait::Waiter,
};
use atone_sql::{Unsupported, mysql::analyze::Verb};
use bytes::Bytes;
use std::{io, sync::Arc, time::Duration};

/// How often a killed settings query is retried.
const MAX_ATTEMPTS: usize = 50;

/// Both sockets of a session, and what the proxy knows of the server's side of it.
pub(crate) struct Link {
    /// What all sessions of this database share, whatever their protocol.
    pub resource: Arc<Resource>,
    /// The service account's access to the database, with the cached catalog.
    pub mysql: Arc<MySql>,
    /// What its MySQL sessions share besides, such as the plan cache.
    pub frontend: Arc<Frontend>,
    pub client: Packets,
    pub server: ServerConnection,
    pub state: ProtocolState,
    pub settings: SessionSettings,
    pub statements: Statements,
    pub diagnostics: DiagnosticsArea,
    pub transaction_start: TransactionStart,
    /// The client has got the OK for a BEGIN that the server has not seen yet. See [`Self::defer_begin`].
    pub(super) has_deferred_begin: bool,
    /// Reports the session's failed and committed writes to the coordinator.
    pub write_log: Arc<WriteLog>,
    /// Counts the session's failed runs. A statement that has failed too often gets a *turn*, in which others wait for it
    /// (`atone_proxy_isolation::starvation`).
    pub turn: Turn,
    /// The plan of the client's current command.
    pub(super) running: Arc<Plan>,
    /// The running statement's own limit for lock waits: MariaDB's `FOR UPDATE WAIT n`.
    statement_lock_wait: Option<Duration>,
}

/// A COM_STMT_EXECUTE that may or may not reach the server.
pub(crate) struct Execution {
    /// How many of the client's executions the server had got before this one.
    executions_before: u64,
    has_long_data: bool,
}

impl Link {
    /// `answer` is the client's handshake response, and `status` that of the server's OK.
    pub(crate) fn new(
        frontend: Arc<Frontend>,
        mut client: Packets,
        server: ServerConnection,
        answer: Answer,
        status: u16,
        write_log: Arc<WriteLog>,
    ) -> Self {
        // The hook reports failed writes to the coordinator before the client gets any further bytes.
        client.set_hook(write_log.clone());
        let schema = answer.schema.map(|schema| String::from_utf8_lossy(&schema).into_owned());
        Self {
            turn: Turn::default(),
            running: frontend.plans.empty().plan,
            resource: frontend.resource.clone(),
            mysql: frontend.mysql.clone(),
            frontend,
            client,
            server,
            state: ProtocolState::new(status),
            settings: SessionSettings::new(schema, answer.account),
            statements: Statements::default(),
            diagnostics: DiagnosticsArea::default(),
            transaction_start: TransactionStart::default(),
            has_deferred_begin: false,
            statement_lock_wait: None,
            write_log,
        }
    }

    /// If the arriving command names a handle, makes it name the server's statement. A handle is an id of the proxy for a
    /// prepared statement that several texts share (`super::handles`).
    pub(crate) async fn resolve_handle(&mut self, length: usize) -> Result<(), End> {
        // The frame header, the command byte and the 4-byte statement id.
        const NAMED: usize = packet::HEADER + 5;
        if !self.statements.has_handles() || packet::HEADER + length < NAMED {
            return Ok(());
        }
        self.client.fill_to(NAMED).await?;

        // MySQL converts a parameter to the type that it had in an earlier execution. So `separate_types` prepares the shared
        // statement again if this handle brings other types.
        if !super::parameter_types::separate_types(self, length).await? {
            // The shared statement could not be prepared again. So the command keeps its handle, which the server rejects as an
            // unknown id.
            return Ok(());
        }
        let head = &self.client.arrived()[packet::HEADER..NAMED];
        let Some(Resolved { id, needs_reset }) = self.statements.resolve(head, self.mysql.is_mariadb())
        else {
            return Ok(());
        };
        self.client.replace(packet::HEADER + 1, &id.to_le_bytes());

        // The server's statement may still have the long data of another handle, which a reset drops.
        if let Some(id) = needs_reset {
            self.server.run(&Command::new([&[command::STMT_RESET], &id.to_le_bytes()[..]].concat())).await?;
        }
        Ok(())
    }

    /// Reads a command of at most `limit` bytes, whose first frame has this `length`.
    pub(crate) async fn read_command(&mut self, length: usize, limit: usize) -> Result<Command, End> {
        let (frames, payload, sequence) = if length >= packet::MAX_PAYLOAD {
            let payload = self.client.packet(limit).await?.payload;
            let (frames, sequence) = packet::frames(&payload, 0);
            (frames.into(), payload, sequence)
        } else {
            self.client.fill_to(packet::HEADER + length).await?;
            let frames = self.client.take(packet::HEADER + length);
            (frames.clone(), frames.slice(packet::HEADER..), 1)
        };
        self.state.command_received(sequence);

        // On MariaDB the statement id -1 means the last prepared statement. `numbered` puts that statement's real id in its
        // place.
        let command = Command { frames, payload, is_substitute: false };
        Ok(if self.mysql.is_mariadb() { self.statements.numbered(command) } else { command })
    }

    /// Charges a large command to the memory budget, frame by frame. If the budget has no room, the client gets an error, and the
    /// session ends.
    pub(crate) async fn charge_command(&mut self) -> Result<(), End> {
        // Long data is streamed, or charged when it is kept.
        self.client.fill_to(packet::HEADER + 1).await?;
        if self.client.arrived()[packet::HEADER] == command::STMT_SEND_LONG_DATA {
            return Ok(());
        }

        // `buffered` counts the bytes of the frames so far. Once the budget has refused, the remaining frames are read and
        // dropped.
        let mut buffered = 0;
        let mut has_room = true;
        loop {
            self.client.fill_to(buffered + packet::HEADER).await?;
            let (length, sequence) = packet::header(&self.client.arrived()[buffered..]).unwrap_or_default();
            let size = buffered + packet::HEADER + length;
            // The analysis of a statement makes several copies of its text, which `for_text` allows for. A command beyond the
            // limit is not analysed, so it is held only once.
            has_room =
                has_room && self.client.text.raise_to(size.max(for_text(size.min(STATEMENT_LIMIT)))).is_ok();
            buffered = if has_room { size } else { 0 };
            if !has_room {
                // The client reads the error only once it has sent its command.
                self.client.consume(size, |_| {}).await?;
            }
            let is_last_frame = length < packet::MAX_PAYLOAD;
            if is_last_frame {
                if has_room {
                    return Ok(());
                }
                self.state.command_received(sequence.wrapping_add(1));
                self.fail(&ClientError::no_room_for_text()).await?;
                return Err(End::Done);
            }
        }
    }

    /// Consumes a large command that has not been read yet, and answers it with an error.
    pub(crate) async fn refuse_large(&mut self, failure: &ClientError) -> Result<(), End> {
        let (size, sequence) = await_whole(&mut self.client).await?;
        self.client.take(size);
        self.state.command_received(sequence.wrapping_add(1));
        self.fail(failure).await
    }

    /// Notes a command that has arrived, before it is routed: its plan, and what it does to the prepared statements, to the
    /// isolation level and to the start of the transaction.
    pub(crate) fn command_received(&mut self, command: &Command, plan: &Arc<Plan>) {
        self.running = plan.clone();
        self.statements.note(&command.payload);
        let leaves_transaction_alone = matches!(
            command.code(),
            command::PING
                | command::STMT_PREPARE
                | command::STMT_CLOSE
                | command::STMT_RESET
                | command::STMT_SEND_LONG_DATA
        );
        if !leaves_transaction_alone {
            // `session_text` is the statement's text if it may change the session's state, as SET and BEGIN do, and is empty
            // otherwise.
            let in_transaction = self.state.in_transaction();
            self.settings.isolation.note(plan.session_text(), in_transaction);
            self.transaction_start.command_received(plan.session_text(), in_transaction);
        }
    }

    /// Sends the client's COM_STMT_CLOSE, and closes what the proxy has prepared for that statement. Neither has a reply.
    pub(crate) async fn close_statement(&mut self, command: &Command) -> Result<(), End> {
        self.close_extended(command).await?;
        self.statements.note(&command.payload);

        // If the client closes a handle whose statement has other handles, the statement stays open on the server.
        if names_no_statement(&command.payload) {
            return Ok(());
        }
        Ok(self.server.send(command).await?)
    }

    /// Closes the statement with added columns that the proxy has prepared beside the one that a command names, if any.
    pub(super) async fn close_extended(&mut self, command: &Command) -> Result<(), End> {
        if let Some(id) = self.statements.take_extended(&command.payload) {
            self.server.packets.send(&[&[command::STMT_CLOSE], &id.to_le_bytes()[..]].concat(), 0).await?;
        }
        Ok(())
    }

    /// Ends a command whose client has its reply. It resets the state of that command, and keeps the diagnostics for the next
    /// one.
    pub(crate) fn command_answered(&mut self) {
        // Drop the command's plan. One without a template holds the whole text, which may be large.
        self.running = self.frontend.plans.empty().plan;
        self.client.reply_sent();
        self.server.command_answered();
        self.statement_lock_wait = None;

        // The proxy's queries during a lock wait may have overwritten the statement's diagnostics, after saving a copy.
        if let Some(overwritten) = self.server.take_overwritten_diagnostics() {
            self.diagnostics.overwritten_by_wait(overwritten);
        }
        if let Some(found) = self.server.found.saved() {
            self.diagnostics.save_found_rows(found);
        }
    }

    /// A command is streamed without inspection, so it may change anything.
    pub(crate) fn uninspected_command_sent(&mut self) {
        self.settings.note_effect(scan::Effect::Everything, None);
        self.statements.forget_names();
        self.statements.forget_types();
        self.server.found.replaced_by_client();
    }

    /// The server has reset the session.
    pub(crate) fn session_reset(&mut self) {
        self.state.session_reset();
        self.server.session_reset();
        self.statements = Statements::default();
        self.diagnostics.statement_discarded();
    }

    /// Notes the start of a COM_STMT_EXECUTE, and returns `None` for any other command.
    ///
    /// Clients send the parameter types only with the first execution. If the proxy has refused or replaced that one, the server
    /// has never seen them, so this adds them to `command`.
    pub(crate) fn begin_execution(&mut self, command: &mut Command) -> Option<Execution> {
        if command.code() != command::STMT_EXECUTE {
            return None;
        }
        if let Some(payload) =
            self.statements.with_unseen_types(&command.payload, self.server.has_attributes())
        {
            *command = Command::new(payload);
        }
        self.statements.note_types(&command.payload, self.server.has_attributes());
        Some(Execution {
            executions_before: self.server.executions(),
            has_long_data: self.has_long_data(command),
        })
    }

    /// Notes the end of an execution. The client expects it to have used up its long data. So if the server has not seen the
    /// execution, a COM_STMT_RESET makes it drop that data.
    pub(crate) async fn end_execution(&mut self, execution: Execution, command: &Command) -> Result<(), End> {
        let was_sent = self.server.executions() != execution.executions_before;
        self.statements.forget_long_data(&command.payload);
        self.statements.executed(&command.payload, was_sent);
        if !was_sent && execution.has_long_data {
            self.server.run(&Command::new([&[command::STMT_RESET], &command.payload[1..5]].concat())).await?;
        }
        Ok(())
    }

    /// The offset of the SQL text in a COM_QUERY, which follows any query attributes.
    pub(crate) fn text_at(&self, command: &Command) -> Option<usize> {
        params::query_text(&command.payload, self.server.has_attributes())
    }

    /// The SQL that a command runs. A query is lexed here, and a prepared statement was when it was prepared.
    pub(crate) fn sql_of(&mut self, command: &Command) -> Option<Sql> {
        if command.is_query() {
            return self.text_at(command).map(|at| self.read_sql(command.payload.slice(at..)));
        }
        match self.settings.current() {
            Some(now) => self.statements.sql_under(&command.payload, &self.frontend.plans, now),
            None => self.statements.sql(&command.payload).cloned(),
        }
    }

    /// Lexes a text, and finds its plan under the session's settings, as far as they are known.
    pub(crate) fn read_sql(&self, text: Bytes) -> Sql {
        self.frontend.plans.read(text, self.settings.current().map(Arc::as_ref))
    }

    /// The same SQL as these settings read it.
    pub(crate) fn sql_under(&self, sql: &Sql, settings: &Settings) -> Sql {
        self.frontend.plans.under(sql, settings)
    }

    /// The values of a command's parameters. `None`: they cannot be decoded, or it is a bulk execution.
    pub(crate) fn params_of(&mut self, command: &Command) -> Option<Vec<Param>> {
        match command.code() {
            command::QUERY => Some(Vec::new()),
            command::STMT_EXECUTE => self.statements.params(&command.payload, self.server.has_attributes()),
            _ => None,
        }
    }

    /// Whether a parameter was sent as long data. The server discards that with the first run, so there is no second.
    pub(crate) fn has_long_data(&self, command: &Command) -> bool {
        !command.is_query() && self.statements.sent_ahead(&command.payload)
    }

    /// Whether the command's text means what it would under `now`. A prepared statement keeps the meaning that it had under the
    /// settings of its preparation.
    pub(crate) fn reads_as(&self, command: &Command, now: &Settings) -> bool {
        if command.is_query() {
            return true;
        }
        let Some(sql) = self.statements.sql(&command.payload) else { return false };
        let Some(prepared_at) = self.statements.reading(&command.payload) else { return false };
        self.settings.means_the_same(sql.text(), prepared_at, now)
    }

    /// The settings, queried from the server if they may have changed. The first query also identifies the server.
    pub(crate) async fn settings(&mut self) -> Result<Arc<Settings>, End> {
        if let Some(known) = self.settings.current() {
            return Ok(known.clone());
        }
        let identity = self.server.identity().is_none().then(|| self.resource.backend.identity());

        // The queries are for the settings, for the identity if it is not known yet, and for the session's default isolation
        // level.
        let mut queries = Vec::from_iter([SETTINGS_QUERY].into_iter().chain(identity).map(one_row));
        queries.push(level_query(self.mysql.is_mariadb()).to_owned());
        let mut results = self.server.query(&queries).await?;
        // A client's KILL QUERY may hit these queries by accident.
        for _ in 0..MAX_ATTEMPTS {
            if !results.iter().any(QueryResult::was_stopped) {
                break;
            }
            results = self.server.query(&queries).await?;
        }
        let settings = Settings::parse(results[0].first_row())?;
        let level = results.pop().ok_or(End::Done)?;
        if let Some(identity) = results.get(1) {
            // The identity is empty if its query fails on this kind of server.
            self.server.identified(&identity.text(0).unwrap_or_default());
        }
        let settings = self.settings.confirm(settings, &self.frontend.settings_cache);
        self.settings.isolation.default_read(&settings, &level);
        Ok(settings)
    }

    /// The predicted settings. `None` if the settings are known, or must be queried first: there is no prediction, or the session
    /// is tracked or under LOCK TABLES.
    ///
    /// A prediction must be confirmed by a query that is sent with the statement, and a tracked client would notice that query.
    /// Under LOCK TABLES the lock check comes before the statement, so nothing would correct a wrong prediction.
    pub(crate) fn predicted_settings(&self) -> Option<Arc<Settings>> {
        if self.state.is_tracked() || self.state.tables_locked() {
            return None;
        }
        self.settings.predicted(&self.frontend.settings_cache)
    }

    /// Like [`Self::predicted_settings`], if their default schema is certain.
    pub(crate) fn predicted_in_known_schema(&self) -> Option<Arc<Settings>> {
        self.predicted_settings()
            .filter(|predicted| self.settings.is_default_schema(predicted.schema.as_deref()))
    }

    /// The known or else the predicted settings.
    pub(crate) fn likely_settings(&self) -> Option<Arc<Settings>> {
        self.settings.current().cloned().or_else(|| self.predicted_settings())
    }

    /// The same SQL with the tokens that the server will see. Its tokens are *guessed* if they depend on settings that were not
    /// known, such as NO_BACKSLASH_ESCAPES. Only then may this query the settings.
    pub(crate) async fn certain_sql(&mut self, sql: &Sql) -> Result<Sql, End> {
        if !sql.is_guessed() {
            return Ok(sql.clone());
        }
        // Predicted settings suffice for a statement that starts like a write. It stays a write whatever the real `sql_mode` is,
        // so it cannot escape the check of writes, and that check confirms the prediction.
        if sql.plan.is_write()
            && !sql.plan.may_be_multi_statement()
            && let Some(predicted) = self.predicted_settings()
        {
            let predicted = self.sql_under(sql, &predicted);
            if predicted.is_lexed() {
                return Ok(predicted);
            }
        }
        let settings = self.settings().await?;
        Ok(self.sql_under(sql, &settings))
    }

    /// The isolation level of the open or next transaction: the one that it was given itself, or else the session's default.
    pub(crate) async fn named_level(&mut self, settings: &Arc<Settings>) -> io::Result<NamedLevel> {
        let levels = &mut self.settings.isolation;
        match levels.own_level() {
            Some(level) => Ok(level),
            None => levels.session_default(&mut self.server, settings, self.mysql.is_mariadb()).await,
        }
    }

    /// The isolation level of the next statement, as far as it matters to writes. It is `Unknown` if the transaction may have a
    /// level of its own. That is safe at any level, and costs only locks: the image query of an UPDATE then locks the rows of its
    /// subqueries, which READ COMMITTED would not need.
    pub(crate) async fn isolation_level(&mut self, settings: &Arc<Settings>) -> io::Result<IsolationLevel> {
        match self.settings.isolation.is_overridden() {
            true => Ok(IsolationLevel::Unknown),
            false => Ok(self.named_level(settings).await?.for_writes()),
        }
    }

    /// Whether the session or its transaction may have been set to a level below REPEATABLE READ. At such a level, the subqueries
    /// of a write take no locks.
    pub(crate) async fn may_be_read_committed(&mut self, settings: &Arc<Settings>) -> io::Result<bool> {
        let levels = &mut self.settings.isolation;
        if levels.is_lowered() {
            return Ok(true);
        }
        let default = levels.session_default(&mut self.server, settings, self.mysql.is_mariadb()).await?;
        Ok(default.for_writes() != IsolationLevel::RepeatableRead)
    }

    /// How long the session waits for global locks.
    pub(crate) fn lock_wait(&self) -> Duration {
        self.limit_lock_wait(self.settings.lock_wait.unwrap_or(self.resource.lock_wait))
    }

    /// The session's lock wait, or the running statement's own if that is shorter.
    pub(crate) fn limit_lock_wait(&self, of_session: Duration) -> Duration {
        self.statement_lock_wait.map_or(of_session, |own| own.min(of_session))
    }

    /// Notes the timeouts that a statement's text gives, before any of its waits.
    pub(crate) fn statement_begins(&mut self, sql: &Sql) {
        let may_say_wait = self.mysql.is_mariadb() && sql.plan.is_read();
        self.statement_lock_wait = if may_say_wait { sql.lock_wait() } else { None };
        self.server.waits.statement = Some(sql.clone());
    }

    /// The session's connections, for a wait at the coordinator.
    pub(crate) fn waiter(&mut self) -> Waiter<'_> {
        Waiter { backend: &self.resource.backend, client: &mut self.client, server: &mut self.server }
    }

    /// Returns the session's checker for global locks. It ignores the locks of `xid`.
    pub(crate) fn lock_check(&mut self, xid: Option<Xid>) -> LockCheck<'_> {
        self.resource.lock_check(xid, self.server.id(), &mut self.client, &mut self.server, &mut self.turn)
    }

    /// Waits until no other global transaction holds anything in `wanted`.
    pub(crate) async fn await_free(
        &mut self,
        xid: Option<Xid>,
        wanted: LockRequest,
    ) -> Result<(), ClientError> {
        let wait = self.lock_wait();
        let checked = self.lock_check(xid).await_free(wanted, wait).await;
        checked.map_err(|error| ClientError::lock_check(xid, &error))
    }

    /// A function that sends KILL QUERY for this session, through the service account.
    pub(crate) fn interrupter(&self) -> Interrupt {
        let identity = self.server.identity().cloned().unwrap_or_default();
        let mysql = self.mysql.clone();
        let id = self.server.id();
        Box::new(move || {
            let mysql = mysql.clone();
            let identity = identity.clone();
            Box::pin(async move { mysql.interrupt(id, &identity).await })
        })
    }

    /// Relays a command and its reply.
    pub(crate) async fn relay(&mut self, command: &Command) -> Result<Relayed, End> {
        self.server.send(command).await?;
        self.relay_reply(command).await
    }

    /// Relays the reply to a command that was already sent.
    pub(crate) async fn relay_reply(&mut self, command: &Command) -> Result<Relayed, End> {
        let relayed = relay_reply(&mut self.client, &mut self.server, command).await?;
        self.note_counts(command, relayed.failed());
        self.state.reply_relayed(&relayed.outcome);
        if !relayed.failed() && command.is_query() && self.state.in_transaction() {
            self.transaction_start.query_succeeded(self.running.session_text());
        }
        Ok(relayed)
    }

    /// Streams a command whose first frame has this `length` and has not been read yet, and relays its reply.
    pub(crate) async fn relay_large(&mut self, length: usize) -> Result<(), End> {
        let relayed = stream_command(&mut self.client, &mut self.server, length).await?;
        self.state.reply_relayed(&relayed.outcome);
        Ok(())
    }

    /// Relays a command and its reply, but returns the final packet instead of sending it. `hides_transaction` says that the proxy
    /// has begun the open transaction, so the status flags that the client gets must not show it.
    pub(crate) async fn relay_but_end(
        &mut self,
        command: &Command,
        hides_transaction: bool,
    ) -> Result<(Relayed, Packet), End> {
        self.server.send(command).await?;
        reply_but_end(&mut self.client, &mut self.server, Expect::Results, hides_transaction).await
    }

    /// Drops the saved FOUND_ROWS() unless the client's command leaves it unchanged.
    pub(crate) fn note_counts(&mut self, command: &Command, failed: bool) {
        if self.server.found.saved().is_none() || failed {
            return;
        }
        let keeps = match command.code() {
            command::QUERY | command::STMT_EXECUTE => self.running.keeps_found_rows(self.mysql.is_mariadb()),
            code => matches!(code, command::PING | command::INIT_DB | command::STMT_RESET),
        };
        if !keeps {
            self.server.found.replaced_by_client();
        }
    }

    /// Saves the number of rows that an UPDATE has matched as FOUND_ROWS(), which is what MySQL does.
    pub(crate) fn note_matched(&mut self, verb: Verb, ok: &OkPacket) {
        if verb == Verb::Update && !self.mysql.is_mariadb() {
            let matched = self.server.updated_rows(ok);
            self.server.found.client_found(matched);
        }
    }

    /// Saves the diagnostics of an autocommit statement that has run in a transaction of the proxy. `outside` clears the status
    /// flags in them that would show that transaction.
    pub(crate) fn autocommit_left(&mut self, diagnostics: Diagnostics) {
        self.diagnostics.statement_left(Some(diagnostics.outside(self.server.capabilities())));
    }

    /// Pings the server to learn whether the local transaction is still open after the error with this `code`. An ERR packet has
    /// no status flags.
    pub(crate) async fn is_open_after(&mut self, code: u16) -> Result<bool, End> {
        let QueryResult::Ok(mut ok, payload) = self.server.ping().await? else { return Err(End::Done) };

        // The server reports a change of the transaction's state only once, and this report has gone to the proxy. So the proxy
        // must add it to the client's next reply.
        if changes::transaction(&payload, &ok).is_some() {
            self.server.tracked.report_swallowed();
        }
        // The server has given up an XA transaction if the error was a deadlock, or if the status shows no transaction. The
        // session may still be in it, and only an XA ROLLBACK ends that.
        if self.server.xa().is_some()
            && (ok.status & capability::IN_TRANS == 0 || code == DEADLOCK)
            && let QueryResult::Ok(ended, _) = self.server.roll_back().await?
        {
            ok = ended;
        }
        self.state.server_replied(ok.status);
        Ok(self.state.in_transaction())
    }

    /// Rolls the transaction back without a request from the client.
    pub(crate) async fn roll_back(&mut self) -> Result<(), End> {
        if let QueryResult::Ok(ok, _) = self.server.roll_back().await? {
            self.state.server_replied(ok.status);
        }
        Ok(())
    }

    /// Sends one of the proxy's own errors.
    pub(crate) async fn fail(&mut self, failure: &ClientError) -> Result<(), End> {
        tracing::debug!(connection = self.server.id(), resource = self.resource.backend.name(), %failure, "refused");
        self.diagnostics.command_refused();
        let payload = self.error_payload(failure);
        self.send_reply(&payload).await
    }

    /// The ERR payload of an error that the client gets next. The running write counts as failed.
    pub(crate) fn error_payload(&self, failure: &ClientError) -> Vec<u8> {
        // A result of the proxy's own query looks the same whether it has exceeded its limit or the memory budget. If the budget
        // was the cause, the client gets that error instead.
        if failure.kind() == ErrorKind::TransactionTooLarge && self.server.packets.buffered.was_refused() {
            return self.error_payload(&ClientError::out_of_memory());
        }
        self.write_log.note_error(failure);
        error::payload(failure)
    }

    /// Sends the error of a failed step, or ends the session.
    pub(crate) async fn stop(&mut self, stop: Stop) -> Result<(), End> {
        match stop {
            Stop::Refused(failure) => self.fail(&failure).await,
            Stop::End(end) => Err(end),
        }
    }

    /// Refuses something that a global transaction does not support.
    pub(crate) async fn unsupported(&mut self, what: &str) -> Result<(), End> {
        self.fail(&ClientError::unsupported(&Unsupported::new(what))).await
    }

    /// Sends a reply of one OK or ERR packet.
    pub(crate) async fn send_reply(&mut self, payload: &[u8]) -> Result<(), End> {
        self.send_last_packet(payload, self.state.reply_sequence()).await
    }

    /// Sends a reply's final packet with this sequence id.
    pub(crate) async fn send_last_packet(&mut self, payload: &[u8], sequence: u8) -> Result<(), End> {
        let payload = self.server.tracked.send_reply(payload);
        Ok(self.client.send(&payload, sequence).await?)
    }
}

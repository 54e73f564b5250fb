//! The session loop: reads each command, and dispatches it by whether the session is in a global transaction.

use super::{
    Frontend,
    capture::write::Execution,
    control,
    control_result::ControlResults,
    diagnostics::DiagnosticsArea,
    handshake::Connected,
    isolation::{
        local_writes::{Large, WriteSet},
        read_committed, skip_locked,
    },
    joining::Joining,
    prepared::{Statements, without_outer_comments},
    server::ServerConnection,
    session_settings::SessionSettings,
    state::ProtocolState,
    tags::{LargeCommand, Tags},
    xa::Beginning,
};
use crate::{
    activity::Phase,
    net::Packets,
    resource::Resource,
    txn::{Binding, Branch, ClientError},
    wire::{
        mysql::{capability, command, packet, params, scan},
        text,
    },
};
use bytes::Bytes;
use std::{io, sync::Arc};
use tokio_util::sync::CancellationToken;

/// Outside a global transaction, larger commands may be streamed.
const WHOLE_COMMAND: usize = 1 << 20;
/// The size limit for a statement in a global transaction.
pub const STATEMENT_LIMIT: usize = 64 << 20;

/// Why a session ended.
#[derive(Debug)]
pub enum End {
    /// The client quit or disconnected, or the proxy is shutting down.
    Done,
    /// An I/O error.
    Broken(io::Error),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

/// A complete client command.
#[derive(Clone)]
pub struct Command {
    /// Its frames as received.
    pub frames: Bytes,
    pub payload: Bytes,
}

impl Command {
    pub fn new(payload: Vec<u8>) -> Self {
        Self { frames: packet::frames(&payload, 0).0.into(), payload: payload.into() }
    }

    pub fn code(&self) -> u8 {
        self.payload.first().copied().unwrap_or_default()
    }
}

/// One client connection and its connection to the database.
pub struct Session {
    pub resource: Arc<Resource>,
    pub frontend: Arc<Frontend>,
    pub client: Packets,
    pub server: ServerConnection,
    pub state: ProtocolState,
    pub settings: SessionSettings,
    pub statements: Statements,
    pub diagnostics: DiagnosticsArea,
    pub binding: Binding,
    pub control_results: ControlResults,
    pub tags: Tags,
    pub joining: Joining,
    /// In a global transaction: what the open local transaction has written.
    pub branch: Option<Branch>,
    /// Outside a global transaction: what the open local transaction has written.
    pub local_writes: WriteSet,
    /// How the local transaction began, for SKIP LOCKED.
    pub transaction_start: skip_locked::TransactionStart,
    pub reads: read_committed::Reads,
    /// What the local transaction has done before it became an XA transaction.
    pub beginning: Beginning,
}

impl Session {
    pub fn new(frontend: Arc<Frontend>, connected: Connected) -> Self {
        let Connected { client, database, answer, attributes, method, status, number } = connected;
        let resource = frontend.resource.clone();
        let schema = answer.schema.map(|schema| String::from_utf8_lossy(&schema).into_owned());
        let binding = Binding::new(resource.clone(), number);
        // The user name follows the character set.
        binding.activity().set_account(answer.account.get(1..).unwrap_or_default());
        Self {
            client,
            server: ServerConnection::new(database, answer.capabilities, number, method, resource.max_rows),
            state: ProtocolState::new(status),
            settings: SessionSettings::new(schema, answer.account),
            statements: Statements::default(),
            diagnostics: DiagnosticsArea::default(),
            binding,
            control_results: ControlResults::default(),
            tags: Tags::new(attributes, answer.capabilities & capability::QUERY_ATTRIBUTES != 0),
            joining: Joining::default(),
            branch: None,
            local_writes: WriteSet::default(),
            transaction_start: skip_locked::TransactionStart::default(),
            reads: read_committed::Reads::default(),
            beginning: Beginning::default(),
            resource,
            frontend,
        }
    }

    /// Serves the client until a side disconnects, an operator kills it, or until `stop` between local transactions.
    pub async fn run(mut self, stop: CancellationToken) {
        let (activity, primary) =
            (self.binding.activity().clone(), self.resource.backend.primary_info().primary);
        let serve = async {
            loop {
                if let Err(end) = self.next(&stop).await {
                    break end;
                }
            }
        };
        let Some(end) = activity.until_killed(Box::pin(serve)).await else {
            // The server would notice the closed connection only after the statement.
            if activity.phase() == Phase::Active
                && let Err(error) = self.frontend.mysql.interrupt(self.server.id, &primary).await
            {
                tracing::warn!(error, "cannot interrupt the statement of a killed session");
            }
            return;
        };
        match end {
            End::Done => {}
            End::Broken(error) => {
                tracing::debug!(resource = self.resource.backend.name(), %error, "session ended with an I/O error");
                self.resource.backend.request_probe();
            }
        }
        // The server rolls back an uncommitted branch when its connection closes.
        self.client.close().await;
        self.server.packets.close().await;
    }

    async fn next(&mut self, stop: &CancellationToken) -> Result<(), End> {
        self.binding.show(Phase::idle(self.state.in_transaction() || self.branch.is_some()));
        self.wait_for_command(stop).await?;
        self.binding.show(Phase::Active);
        let Some((length, _)) = packet::header(self.client.arrived()) else { return Ok(()) };
        self.settings.take_effect();
        let mut limit = STATEMENT_LIMIT;
        if length >= WHOLE_COMMAND
            && !self.binding.is_bound()
            && !self.reads.enabled
            && !self.changes_user().await?
        {
            self.transaction_start.forget();
            match Box::pin(self.inspect_large()).await? {
                LargeCommand::Refused => return Ok(()),
                // It is buffered already.
                LargeCommand::Inspected => limit = usize::MAX,
                LargeCommand::Untagged => {
                    if Box::pin(self.stream_large(length)).await? {
                        return Ok(());
                    }
                }
            }
        }
        let command = if length >= packet::MAX_PAYLOAD {
            let payload = self.client.packet(limit).await?.payload;
            let (frames, answer) = packet::frames(&payload, 0);
            self.state.reply_sequence = answer;
            Command { frames: frames.into(), payload }
        } else {
            self.state.reply_sequence = 1;
            self.client.fill_to(packet::HEADER + length).await?;
            let frames = self.client.take(packet::HEADER + length);
            Command { payload: frames.slice(packet::HEADER..), frames }
        };
        let command =
            if self.frontend.mysql.is_mariadb() { self.statements.numbered(command) } else { command };
        let command = self.read_tags(command).await?;
        self.dispatch(command).await
    }

    /// Runs a large untagged command without analysing it. Returns false if it must be analysed instead.
    async fn stream_large(&mut self, length: usize) -> Result<bool, End> {
        let large = self.classify_large(length).await?;
        let is_statement = self.client.arrived()[packet::HEADER] != command::STMT_SEND_LONG_DATA;
        if !matches!(large, Large::Held) {
            self.blank_attributes();
        }
        match large {
            Large::Passed => self.relay_large(length).await?,
            Large::Guarded => self.run_large_checked(length).await?,
            Large::Fenced => self.fence_large(length).await?,
            Large::Held => return Ok(false),
        }
        self.joining.written |= is_statement && !self.state.autocommits();
        Ok(true)
    }

    /// Whether the arriving command is COM_CHANGE_USER. It is never streamed, because its account must be checked.
    async fn changes_user(&mut self) -> Result<bool, End> {
        self.client.fill_to(packet::HEADER + 1).await?;
        Ok(self.client.arrived()[packet::HEADER] == command::CHANGE_USER)
    }

    /// Waits for the next command. Anything that the server sends meanwhile is a closing error, and goes to
    /// the client.
    async fn wait_for_command(&mut self, stop: &CancellationToken) -> Result<(), End> {
        while self.client.arrived().len() < packet::HEADER {
            let idle = !self.state.in_transaction() && self.branch.is_none();
            tokio::select! {
                more = self.client.fill() => if !more? { return Err(End::Done) },
                more = self.server.packets.fill() => {
                    let last = !more?;
                    let statement_text = self.server.packets.arrived().len();
                    self.server.packets.pass_on(statement_text, &mut self.client).await?;
                    if last {
                        self.resource.backend.request_probe();
                        return Err(End::Done)
                    }
                }
                // Like a server that shuts down, close an idle connection without a message.
                () = stop.cancelled(), if idle => return Err(End::Done),
                () = self.binding.rolled_back(), if !idle && self.binding.is_bound() => {
                    self.roll_back_local().await?;
                    self.state.aborted = self.binding.acknowledge_rollback();
                }
            }
        }
        Ok(())
    }

    pub async fn dispatch(&mut self, command: Command) -> Result<(), End> {
        self.settings.take_effect();
        self.statements.note(&command.payload);
        self.note_command(&command);
        match command.code() {
            command::QUIT => {
                self.server.send(&command.frames).await?;
                return Err(End::Done);
            }
            command::RESET_CONNECTION => return self.reset(command).await,
            command::CHANGE_USER => return self.change_user(command).await,
            command::STMT_PREPARE => return self.prepare(command).await,
            // This has no reply and preserves the diagnostics.
            command::STMT_CLOSE => return Ok(self.server.send(&command.frames).await?),
            command::INIT_DB => {
                self.settings.note_effect(scan::Effect::Reading, Some(&command.payload));
                if command.payload[1..].eq_ignore_ascii_case(b"atone") {
                    return self.fail(&ClientError::reserved_schema()).await;
                }
            }
            _ => {}
        }
        let saved = self.diagnostics.begin_command();
        self.server.found = saved.as_ref().and_then(|diagnostics| diagnostics.found);
        let command = match saved {
            Some(diagnostics) => match self.reply_from_diagnostics(diagnostics, command).await? {
                Some((command, diagnostics)) => {
                    self.diagnostics.keep_for_refusal(diagnostics);
                    command
                }
                None => return Ok(()),
            },
            None => command,
        };
        self.reads.enabled |= self.tags.names_atone && self.sets_before_others(&command);
        match self.before_statement(&command).await? {
            Ok(activity) => {
                if self.resource.backend.mode().may_prepare() && Box::pin(self.follow_xa(&command)).await? {
                    // The client has its reply.
                } else if self.reads.enabled {
                    self.dispatch_checking_reads(command).await?;
                } else {
                    self.note_mark();
                    self.dispatch_plain(command).await?;
                }
                self.after_statement(activity);
            }
            Err(failure) => self.refuse_command(&command, &failure).await?,
        }
        if let Some(found) = self.server.found {
            self.diagnostics.save_found_rows(found);
        }
        Ok(())
    }

    pub async fn dispatch_plain(&mut self, command: Command) -> Result<(), End> {
        let done = match command.code() {
            command::STMT_EXECUTE => self.dispatch_execution(command).await,
            _ => self.dispatch_by_binding(command).await,
        };
        if std::mem::take(&mut self.reads.named) {
            self.settings.current = None;
        }
        done
    }

    pub async fn dispatch_by_binding(&mut self, command: Command) -> Result<(), End> {
        match self.binding.xid() {
            Some(xid) => self.dispatch_interruptible(xid, command).await,
            None => self.dispatch_local(command).await,
        }
    }

    /// Outside a global transaction: handles control statements, the schema `atone` and local writes, and
    /// relays the rest.
    async fn dispatch_local(&mut self, mut command: Command) -> Result<(), End> {
        if self.joining.excluded_write {
            return self.relay_excluded(command).await;
        }
        let mut effect = scan::Effect::None;
        match command.code() {
            command::QUERY => {
                let Some(at) = self.text_at(&command) else { return self.relay(command).await.map(drop) };
                let text = command.payload.slice(at..);
                if self.tags.names_atone && text::mentions_atone(&text) {
                    if let Err(failure) = self.inspect_settings(&text) {
                        return self.fail(&failure).await;
                    }
                    if let Some(control) = control::read(&text, self.settings.mode()) {
                        return self.control(control, &[], control::Reply::Text(&command)).await;
                    }
                    if scan::names_schema(&text) {
                        return self.fail(&ClientError::reserved_schema()).await;
                    }
                }
                let quiet = |text| scan::effect(text) == scan::Effect::None;
                if !self.executed(&text).is_some_and(|text| quiet(text)) {
                    effect = scan::effect(&text);
                }
                self.settings.note_effect(effect, Some(&text));
                self.settings.note_unchecked(Some(&text), || self.frontend.mysql.catalog.had_writing_views());
                if self.checks_local_writes() {
                    match self.run_local(&text, command, Some(Execution::Text)).await? {
                        Some(left) => command = left,
                        None => return Ok(()),
                    }
                } else {
                    self.state.note_lock(&text);
                }
            }
            command::STMT_EXECUTE | command::STMT_BULK_EXECUTE => {
                if let Some(control) = self.statements.control(&command.payload) {
                    return self.execute_control(control, command).await;
                }
                let text = self.statements.text(&command.payload);
                effect = text.as_ref().map_or(scan::Effect::None, |text| scan::effect(text));
                // Include the parameters, which follow the statement id.
                let sets = text.as_ref().filter(|_| effect != scan::Effect::None);
                let statement_text =
                    sets.map(|text| [text, command.payload.get(5..).unwrap_or_default()].concat());
                self.settings.note_effect(effect, statement_text.as_deref());
                self.settings
                    .note_unchecked(text.as_deref(), || self.frontend.mysql.catalog.had_writing_views());
                if self.checks_local_writes() {
                    match self.run_local_prepared(text, command).await? {
                        Some(left) => command = left,
                        None => return Ok(()),
                    }
                } else {
                    let attributes = self.server.capabilities & capability::QUERY_ATTRIBUTES != 0;
                    self.statements.note_types(&command.payload, attributes);
                    if let Some(text) = text {
                        self.state.note_lock(&text);
                    }
                }
            }
            _ => {}
        }
        let executed = (command.code() == command::STMT_EXECUTE).then(|| command.payload.clone());
        self.relay(command).await?;
        if let Some(payload) = executed {
            self.statements.forget_long_data(&payload);
        }
        if matches!(effect, scan::Effect::TemporaryTables | scan::Effect::Everything) {
            // It may have been DDL. Other sessions must not wait for the catalog cache to expire.
            self.frontend.mysql.catalog.forget();
        }
        Ok(())
    }

    /// The offset of the SQL text in a COM_QUERY.
    pub fn text_at(&self, command: &Command) -> Option<usize> {
        params::query_text(&command.payload, self.server.capabilities & capability::QUERY_ATTRIBUTES != 0)
    }

    /// COM_STMT_PREPARE. The text is stored under the id that the server assigns.
    async fn prepare(&mut self, command: Command) -> Result<(), End> {
        let text = command.payload.slice(1..);
        let mut sent = command;
        let mut control = None;
        let carried = self.carried_by(&text).await?;
        if carried.names_atone {
            if let Err(failure) = self.inspect_settings(&text) {
                self.statements.refused();
                return self.fail(&failure).await;
            }
            control = control::read(&text, self.settings.mode());
            let refusal = match &control {
                Some(Err(what)) => Some(ClientError::unsupported(what)),
                None if scan::names_schema(&text) => Some(ClientError::reserved_schema()),
                Some(Ok(_)) | None => None,
            };
            if let Some(failure) = refusal {
                self.statements.refused();
                return self.fail(&failure).await;
            }
            if let Some(Ok(control)) = &control {
                sent = control::prepared(control, &sent);
            }
        }
        let relayed = self.relay(sent).await?;
        if let Some((id, params)) = relayed.outcome.prepared {
            // Statements that differ only in their tags share one analysis.
            let text = if carried.tags.is_empty() {
                text
            } else {
                without_outer_comments(text, self.settings.mode())
            };
            self.statements.prepared(id, params, text, control.and_then(Result::ok), self.settings.epochs());
            self.statements.carries(id, carried);
        }
        Ok(())
    }

    /// Sends one of the proxy's own errors.
    pub async fn fail(&mut self, failure: &ClientError) -> Result<(), End> {
        let xid = self.binding.xid().map(tracing::field::display);
        tracing::debug!(xid, resource = self.resource.backend.name(), %failure, "refused");
        self.diagnostics.command_refused();
        self.send_reply(&failure.payload()).await
    }

    /// Sends a reply of one OK or ERR packet.
    pub async fn send_reply(&mut self, payload: &[u8]) -> Result<(), End> {
        self.send_last_packet(payload, self.state.reply_sequence).await
    }

    /// Sends a reply's final packet with this sequence id.
    pub async fn send_last_packet(&mut self, payload: &[u8], number: u8) -> Result<(), End> {
        let payload = self.server.tracked.send_reply(payload);
        Ok(self.client.send(&payload, number).await?)
    }
}

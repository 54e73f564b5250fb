//! The session loop: reads each command, and hands it to the stages. Only this module knows them all.

mod control_calls;
mod dispatch;
mod in_global;
mod joining;

use super::{
    Command, Connection, End, Frontend, STATEMENT_LIMIT, ServerConnection, control,
    control_result::ControlResults,
    diagnostics::DiagnosticsArea,
    global::GlobalState,
    handshake::Connected,
    isolation::{
        local_writes::{
            large::{Large, classify_large, fence_large, relay_large, run_large_checked},
            write_set::WriteSet,
        },
        read_committed,
        read_committed::inspect_settings,
    },
    prepared::Statements,
    reserve::release_if_ended,
    session_settings::SessionSettings,
    state::ProtocolState,
    statement::parts::without_outer_comments,
    tags::{LargeCommand, Tags, blank_attributes, carried_by, inspect_large, read_tags},
    transaction_start::TransactionStart,
    xa::Beginning,
};
use crate::{
    activity::{Activity, Phase},
    net::{Packets, route::Origin},
    txn::{Binding, ClientError},
    wire::mysql::{capability, command, packet, scan},
};
use joining::Joining;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Outside a global transaction, larger commands may be streamed.
const WHOLE_COMMAND: usize = 1 << 20;

/// One client connection and its connection to the database.
pub struct Session {
    conn: Connection,
    global: GlobalState,
    /// Outside a global transaction: what the open local transaction has written.
    writes: WriteSet,
    joining: Joining,
    tags: Tags,
    reads: read_committed::Reads,
    control_results: ControlResults,
}

/// Whether the arriving command is COM_CHANGE_USER. It is never streamed, because its account must be checked.
async fn changes_user(client: &mut Packets) -> Result<bool, End> {
    client.fill_to(packet::HEADER + 1).await?;
    Ok(client.arrived()[packet::HEADER] == command::CHANGE_USER)
}

impl Session {
    pub fn new(frontend: Arc<Frontend>, connected: Connected, origin: Origin) -> Self {
        let Connected { client, database, answer, attributes, method, status, number } = connected;
        let resource = frontend.resource.clone();
        let schema = answer.schema.map(|schema| String::from_utf8_lossy(&schema).into_owned());
        let binding = Binding::new(resource.clone(), number);
        // The user name follows the character set.
        binding.activity().set_account(answer.account.get(1..).unwrap_or_default());
        let conn = Connection {
            client,
            origin,
            server: ServerConnection::new(database, answer.capabilities, number, method, resource.max_rows),
            state: ProtocolState::new(status),
            settings: SessionSettings::new(schema, answer.account),
            statements: Statements::default(),
            diagnostics: DiagnosticsArea::default(),
            transaction_start: TransactionStart::default(),
            reservations: resource.reservations(number),
            table_lock: None,
            sources: None,
            resource,
            frontend,
        };
        Self {
            conn,
            global: GlobalState { binding, branch: None, beginning: Beginning::default() },
            writes: WriteSet::default(),
            joining: Joining::default(),
            tags: Tags::new(attributes, answer.capabilities & capability::QUERY_ATTRIBUTES != 0),
            reads: read_committed::Reads::default(),
            control_results: ControlResults::default(),
        }
    }

    /// What operators see of it.
    pub fn activity(&self) -> &Arc<Activity> {
        self.global.binding.activity()
    }

    /// Serves the client until a side disconnects, an operator kills it, or until `stop` between local transactions.
    pub async fn run(mut self, stop: CancellationToken) {
        let (activity, primary) =
            (self.global.binding.activity().clone(), self.conn.resource.backend.primary_info().primary);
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
                && let Err(error) = self.conn.frontend.mysql.interrupt(self.conn.server.id, &primary).await
            {
                tracing::warn!(error, "cannot interrupt the statement of a killed session");
            }
            return;
        };
        match end {
            End::Done => {}
            End::Broken(error) => {
                tracing::debug!(resource = self.conn.resource.backend.name(), %error, "session ended with an I/O error");
                self.conn.resource.backend.request_probe();
            }
        }
        // The server rolls back an uncommitted branch when its connection closes.
        self.conn.client.close().await;
        self.conn.server.packets.close().await;
    }

    async fn next(&mut self, stop: &CancellationToken) -> Result<(), End> {
        self.global
            .binding
            .show(Phase::idle(self.conn.state.in_transaction() || self.global.branch.is_some()));
        self.wait_for_command(stop).await?;
        self.global.binding.show(Phase::Active);
        let Some((length, _)) = packet::header(self.conn.client.arrived()) else { return Ok(()) };
        self.conn.settings.take_effect();
        let mut limit = STATEMENT_LIMIT;
        if length >= WHOLE_COMMAND
            && !self.global.binding.is_bound()
            && !self.reads.enabled
            && !changes_user(&mut self.conn.client).await?
        {
            self.conn.transaction_start.forget();
            match Box::pin(inspect_large(&mut self.conn, &self.global.binding, &self.tags)).await? {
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
            let payload = self.conn.client.packet(limit).await?.payload;
            let (frames, answer) = packet::frames(&payload, 0);
            self.conn.state.reply_sequence = answer;
            Command { frames: frames.into(), payload }
        } else {
            self.conn.state.reply_sequence = 1;
            self.conn.client.fill_to(packet::HEADER + length).await?;
            let frames = self.conn.client.take(packet::HEADER + length);
            Command { payload: frames.slice(packet::HEADER..), frames }
        };
        let command = if self.conn.frontend.mysql.is_mariadb() {
            self.conn.statements.numbered(command)
        } else {
            command
        };
        let command = read_tags(&mut self.conn, &self.global.binding, &mut self.tags, command).await?;
        self.dispatch(command).await
    }

    /// Runs a large untagged command without analysing it. Returns false if it must be analysed instead.
    async fn stream_large(&mut self, length: usize) -> Result<bool, End> {
        let large = classify_large(&mut self.conn, length).await?;
        let is_statement = self.conn.client.arrived()[packet::HEADER] != command::STMT_SEND_LONG_DATA;
        if !matches!(large, Large::Held) {
            blank_attributes(&mut self.conn.client, &self.tags);
        }
        match large {
            Large::Passed => relay_large(&mut self.conn, length).await?,
            Large::Guarded => run_large_checked(&mut self.conn, &mut self.writes, length).await?,
            Large::Fenced => fence_large(&mut self.conn, &mut self.writes, length).await?,
            Large::Held => return Ok(false),
        }
        self.joining.written |= is_statement && !self.conn.state.autocommits();
        Ok(true)
    }

    /// Waits for the next command. Anything that the server sends meanwhile is a closing error, and goes to
    /// the client.
    async fn wait_for_command(&mut self, stop: &CancellationToken) -> Result<(), End> {
        while self.conn.client.arrived().len() < packet::HEADER {
            release_if_ended(&mut self.conn, &self.global);
            let idle = !self.conn.state.in_transaction() && self.global.branch.is_none();
            tokio::select! {
                more = self.conn.client.fill() => if !more? { return Err(End::Done) },
                more = self.conn.server.packets.fill() => {
                    let last = !more?;
                    let arrived = self.conn.server.packets.arrived().len();
                    self.conn.server.packets.pass_on(arrived, &mut self.conn.client).await?;
                    if last {
                        self.conn.resource.backend.request_probe();
                        return Err(End::Done)
                    }
                }
                // Like a server that shuts down, close an idle connection without a message.
                () = self.global.binding.may_close(stop), if idle => return Err(End::Done),
                () = self.global.binding.rolled_back(), if !idle && self.global.binding.is_bound() => {
                    self.global.roll_back(&mut self.conn).await?;
                    self.conn.state.aborted = self.global.binding.acknowledge_rollback();
                }
            }
        }
        Ok(())
    }

    /// COM_STMT_PREPARE. The text is stored under the id that the server assigns.
    async fn prepare(&mut self, command: Command) -> Result<(), End> {
        let text = command.payload.slice(1..);
        let mut sent = command;
        let mut control = None;
        let carried = carried_by(&mut self.conn, &text).await?;
        if carried.names_atone {
            if let Err(failure) = inspect_settings(&mut self.reads, &text) {
                self.conn.statements.refused();
                return self.conn.fail(&failure).await;
            }
            control = control::read(&text, self.conn.settings.mode());
            let refusal = match &control {
                Some(Err(what)) => Some(ClientError::unsupported(what)),
                None if scan::names_schema(&text) => Some(ClientError::reserved_schema()),
                Some(Ok(_)) | None => None,
            };
            if let Some(failure) = refusal {
                self.conn.statements.refused();
                return self.conn.fail(&failure).await;
            }
            if let Some(Ok(control)) = &control {
                sent = control::prepared(control, &sent);
            }
        }
        let relayed = self.global.relay(&mut self.conn, sent).await?;
        if let Some((id, params)) = relayed.outcome.prepared {
            // Statements that differ only in their tags share one analysis.
            let text = if carried.tags.is_empty() {
                text
            } else {
                without_outer_comments(text, self.conn.settings.mode())
            };
            self.conn.statements.prepared(
                id,
                params,
                text,
                control.and_then(Result::ok),
                self.conn.settings.epochs(),
            );
            self.conn.statements.carries(id, carried);
        }
        Ok(())
    }

    /// Follows a reset of the server's session.
    fn forget_state(&mut self) {
        self.global.binding.unbind();
        (self.global.branch, self.conn.state.aborted) = (None, None);
        (self.conn.statements, self.conn.state.tables_locked, self.conn.diagnostics.saved) =
            (Statements::default(), false, None);
        self.writes.clear();
        self.joining.written = false;
        (self.conn.server.xa, self.global.beginning) = (None, Beginning::default());

        self.conn.server.server_multi = None;
    }
}

//! A session at the level of the protocol: it runs the proxy's own statements, sends replies and follows the server's
//! state. It knows nothing of global transactions or write sets.

use super::{
    pipeline::{Pipeline, bind_of, queue_internal},
    prepared::Strings,
    replay::Replay,
    reply::Reply,
    reply_action::ReplyAction,
    run_result::RunResult,
    server::ServerConnection,
    settings::SessionSettings,
    state::ProtocolState,
    statements::{STRINGS, Statements},
};
use crate::{
    net::Packets,
    resource::Resource,
    txn::ClientError,
    wire::postgres::{
        header,
        message::{HEADER, parameter},
    },
};
use std::{io, sync::Arc, time::Duration};

/// Why a session ended.
#[derive(Debug)]
pub enum End {
    /// A side closed the connection.
    Done,
    /// The proxy is shutting down, and the session is between local transactions.
    Stopping,
    /// An I/O error.
    Broken(io::Error),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

pub fn invalid(what: &'static str) -> End {
    End::Broken(io::Error::new(io::ErrorKind::InvalidData, what))
}

/// The result of a check before a message runs.
pub enum Admission {
    Run,
    /// An earlier message has failed meanwhile.
    Skip,
    Refuse(ClientError),
}

/// Both sockets, the messages queued for each, and the server's state.
pub struct Connection {
    pub resource: Arc<Resource>,
    pub client: Packets,
    pub server: ServerConnection,
    pub state: ProtocolState,
    pub settings: SessionSettings,
    pub statements: Statements,
    pub pipeline: Pipeline,
    pub reply: Reply,
    pub replay: Replay,
}

impl Connection {
    /// Records ParameterStatus values.
    pub fn record_parameters(&mut self, settings: impl IntoIterator<Item = (String, String)>) {
        for (name, value) in settings {
            self.statements.reported(&name, &value);
            self.settings.parameters.insert(name, value);
        }
    }

    /// Records the session state in a result: settings, and which Parse and Close messages succeeded.
    pub fn observe(&mut self, ran: &mut RunResult) {
        self.record_parameters(std::mem::take(&mut ran.parameters));
        self.statements.names_answered(std::mem::take(&mut ran.named), ran.error.is_some());
    }

    /// Records and forwards a ParameterStatus.
    pub fn forward_parameter(&mut self, frame: &[u8]) {
        self.record_parameters(parameter(&frame[HEADER..]));
        self.reply.bytes.extend(frame);
    }

    pub fn standard_strings(&self) -> bool {
        self.settings.parameters.get(STRINGS).is_none_or(|value| value != "off")
    }

    /// How the server will lex the next text's strings, by the setting that it reported with its last
    /// ReadyForQuery.
    pub fn string_syntax(&self) -> Strings {
        let ready = !(self.state.awaits_sync()) && self.pipeline.is_empty();
        match self.settings.parameters.get(STRINGS).filter(|_| ready).map(String::as_str) {
            _ if !self.statements.unsure => Strings::Standard,
            Some("on") => Strings::Standard,
            Some("off") => Strings::Escaped,
            _ => Strings::Unknown,
        }
    }

    /// Whether a simple Query continues the current pipeline. From PostgreSQL 18 on it does, after an
    /// Execute.
    pub fn query_continues_pipeline(&self) -> bool {
        self.state.executed && self.settings.major() >= 18
    }

    /// How long the session waits for global locks.
    pub fn lock_wait(&self) -> Duration {
        self.settings.lock_wait.unwrap_or(self.resource.lock_wait)
    }

    /// Sends the buffered reply to the client.
    pub async fn flush_reply(&mut self) -> Result<(), End> {
        let bytes = self.reply.take();
        if !bytes.is_empty() {
            self.replay.forbid();
            self.client.write(&bytes).await?;
        }
        Ok(())
    }

    /// Forwards the ParameterStatus and NotificationResponse messages among these.
    pub fn forward_async(&mut self, mut messages: &[u8]) {
        while let Some(Ok((tag, length))) = header(messages) {
            let Some((frame, rest)) = messages.split_at_checked(length) else { break };
            if matches!(tag, b'S' | b'A') {
                self.reply.bytes.extend(frame);
            }
            messages = rest;
        }
    }

    /// Forwards the server's asynchronous messages: notices, notifications, settings and closing errors.
    pub async fn forward_async_messages(&mut self) -> Result<(), End> {
        while let Some(head) = crate::wire::postgres::header(self.server.packets.arrived()) {
            let (tag, length) = head.map_err(invalid)?;
            if self.server.packets.arrived().len() < length {
                break;
            }
            let frame = self.server.packets.take(length);
            if tag == b'S' {
                let reported = parameter(&frame[HEADER..]);
                self.record_parameters(reported);
            }
            self.client.write(&frame).await?;
        }
        Ok(())
    }

    pub async fn malformed(&mut self) -> Result<(), End> {
        self.reply.bytes.extend(ClientError::protocol("a malformed message").fatal_response());
        Err(End::Done)
    }

    /// Ends the period in which the statement may be interrupted. A late cancel cannot hit the next
    /// statement: the backend gets it first, and discards it while idle.
    pub async fn close_gate(&mut self) {
        if let Some(gate) = self.pipeline.gate.take() {
            gate.close().await;
        }
    }

    /// Queues a statement that begins or ends the proxy's block.
    pub fn queue_block_control(&mut self, sql: &str, action: ReplyAction) {
        let name = self.server.own_name();
        queue_internal(&mut self.pipeline, &name, sql, action);
    }

    /// Queues one of the proxy's own statements, whose result is dropped.
    pub fn queue_statement(&mut self, sql: &str) {
        let name = self.server.own_name();
        queue_internal(&mut self.pipeline, &name, sql, ReplyAction::Drop);
        self.pipeline.close(b'P', &name);
    }

    /// Runs the queue as the proxy's own. The client gets only asynchronous messages.
    pub async fn run_internal(&mut self) -> io::Result<RunResult> {
        let mut pipeline = std::mem::take(&mut self.pipeline);
        let ran = self.run_own(&mut pipeline).await;
        self.pipeline = pipeline;
        ran
    }

    /// Like [`Self::run_internal`], for another pipeline.
    pub async fn run_own(&mut self, pipeline: &mut Pipeline) -> io::Result<RunResult> {
        let mut messages = Vec::new();
        let mut ran = pipeline.run(&mut self.server.packets, &mut self.client, &mut messages).await?;
        self.observe(&mut ran);
        self.forward_async(&messages);
        Ok(ran)
    }

    /// Runs one of the proxy's own statements, with a Sync.
    pub async fn query_with_sync(&mut self, sql: &str) -> Result<RunResult, End> {
        use ReplyAction::{Drop, Keep};
        let name = self.server.own_name();
        let bind = bind_of(&name);
        self.pipeline.parse(&name, sql, &[], Drop);
        self.pipeline.bind(&bind, Drop);
        self.pipeline.execute(&name, Keep);
        self.pipeline.close(b'S', &name);
        self.pipeline.sync(Drop);
        let ran = self.run_internal().await?;
        self.state.status = ran.ready.unwrap_or(self.state.status);
        Ok(ran)
    }

    /// Sends a simple Query.
    pub async fn send_query(&mut self, query: &str) -> Result<(), End> {
        let mut frame = vec![b'Q'];
        frame.extend((query.len() as u32 + 4).to_be_bytes());
        frame.extend(query.as_bytes());
        Ok(self.server.packets.write(&frame).await?)
    }
}

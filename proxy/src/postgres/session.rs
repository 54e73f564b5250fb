//! The session loop: alternates between relaying bytes and intercepting messages.

use super::{
    Frontend, IDLE,
    capture::write_set::WriteSet,
    handshake::Connected,
    isolation::{fenced, read_committed, skip_locked, targets::Targets, unenlisted::UncheckedWrites},
    joining::Joining,
    pipeline::Pipeline,
    relay::Relay,
    replay::Replay,
    reply::Reply,
    server::ServerConnection,
    settings::{SessionSettings, fit},
    state::ProtocolState,
    statements::Statements,
};
use crate::{
    activity::Phase,
    net::{Packets, duplex},
    resource::Resource,
    txn::{Binding, ClientError},
};
use std::{io, sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// How long a killed session waits for a client that does not read its last error.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(100);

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

/// One client connection and its connection to the database.
pub struct Session {
    pub resource: Arc<Resource>,
    pub client: Packets,
    pub server: ServerConnection,
    pub state: ProtocolState,
    pub settings: SessionSettings,
    pub statements: Statements,
    pub binding: Binding,
    pub joining: Joining,
    pub relay: Relay,
    pub pipeline: Pipeline,
    pub reply: Reply,
    pub replay: Replay,
    pub writes: WriteSet,
    pub unchecked: UncheckedWrites,
    /// What the table names in local writes resolve to.
    pub targets: Targets,
    pub skip_locked: skip_locked::SkipLocked,
    pub fences: fenced::Fences,
    pub reads: read_committed::Reads,
}

impl Session {
    pub fn new(frontend: &Frontend, connected: Connected) -> Self {
        let Connected { client, database, startup, parameters, key, status, given } = connected;
        let resource = frontend.resource.clone();
        let id = key.first_chunk::<4>().map_or(0, |id| u32::from_be_bytes(*id).into());
        let fit = fit(resource.backend.database(), &startup);
        let account = startup.get("user").unwrap_or_default().to_owned();
        let requires_xid = resource.rules.requires_xid(&account);
        let mut session = Self {
            client,
            server: ServerConnection::new(database, id, frontend.cancels.enter(key), given.identity),
            state: ProtocolState::new(status),
            settings: SessionSettings::new(fit, resource.checks_writes || requires_xid, given.lock_wait),
            statements: Statements::default(),
            binding: Binding::new(resource.clone(), id),
            joining: Joining::default(),
            relay: Relay::default(),
            pipeline: Pipeline::of_client(),
            reply: Reply::default(),
            replay: Replay::default(),
            writes: WriteSet::default(),
            unchecked: UncheckedWrites::default(),
            targets: Targets::new(&startup, frontend.name_cache.clone()),
            skip_locked: skip_locked::SkipLocked::default(),
            fences: fenced::Fences::default(),
            reads: read_committed::Reads::new(&startup, given.isolated),
            resource,
        };
        session.binding.activity().set_account(account.as_bytes());
        (session.settings.account, session.settings.requires_xid) = (account, requires_xid);
        session.reported(parameters);
        session
    }

    /// Serves the client until a side disconnects, an operator kills it, or until `stop` between local transactions.
    pub async fn run(mut self, stop: CancellationToken) {
        let activity = self.binding.activity().clone();
        let serve = async {
            loop {
                if let Err(end) = self.step(&stop).await {
                    break end;
                }
            }
        };
        let Some(end) = activity.until_killed(Box::pin(serve)).await else {
            return Box::pin(self.end_killed()).await;
        };
        match end {
            End::Done => {}
            End::Stopping => self.reply.bytes.extend(ClientError::stopping().fatal_response()),
            End::Broken(error) => {
                tracing::debug!(resource = %self.resource.backend.name(), %error, "session ended with an I/O error");
            }
        }
        // The server rolls back an uncommitted branch when its connection closes.
        let _ = self.client.write(&self.reply.bytes).await;
        self.client.close().await;
        self.leave_database().await;
    }

    /// A running statement is cancelled, because the server would notice the closed connection only after it. Its
    /// client may have half a message, and so gets no error.
    async fn end_killed(mut self) {
        if self.binding.activity().phase() != Phase::Active {
            let farewell = ClientError::killed().fatal_response();
            let _ = tokio::time::timeout(FAREWELL_TIMEOUT, self.client.write(&farewell)).await;
        } else if let Err(error) = self.server.cancellable.interrupt()().await {
            tracing::warn!(error, "cannot cancel the statement of a killed session");
        }
    }

    /// Records a write or locking read for operators, if the session is in a global transaction.
    pub fn show_statement(&self, text: &str) {
        if let Some(xid) = self.binding.xid() {
            let tokens = atone_undo_log::postgres::stream(text.as_bytes(), self.standard_strings());
            self.binding.activity().note_statement(xid, text.as_bytes(), tokens);
        }
    }

    async fn step(&mut self, stop: &CancellationToken) -> Result<(), End> {
        if self.scan_client()? && self.relay.free == (0, 0) {
            self.drain_relay().await?;
            Box::pin(self.intercept(stop)).await?;
            // Relayed statements are not counted.
            self.writes.counters.forget();
            return Ok(());
        }
        let waits = self.relay.pending.is_empty() && self.relay.free == (0, 0);
        let idle = waits && self.state.status == IDLE;
        self.binding.show(if waits { Phase::idle(!idle) } else { Phase::Active });
        tokio::select! {
            event = duplex(&mut self.client, &mut self.server.packets, self.relay.free) => self.on_event(event?),
            () = stop.cancelled(), if idle => Err(End::Stopping),
        }
    }

    /// Records ParameterStatus values.
    pub fn reported(&mut self, settings: impl IntoIterator<Item = (String, String)>) {
        for (name, value) in settings {
            self.statements.reported(&name, &value);
            self.settings.parameters.insert(name, value);
        }
    }
}

pub fn invalid(what: &'static str) -> End {
    End::Broken(io::Error::new(io::ErrorKind::InvalidData, what))
}

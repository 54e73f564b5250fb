//! The session loop: alternates between relaying bytes and intercepting messages. Only this module knows all stages.

mod dispatch;
mod intercept;
mod query;
mod relaying;
mod sync;

use super::{
    Connection, End, Frontend, IDLE, Transaction,
    capture::write_set::WriteSet,
    handshake::Connected,
    isolation::{
        fenced::{Fences, leave_database},
        read_committed::Reads,
        skip_locked::SkipLocked,
        targets::Targets,
        unenlisted::UncheckedWrites,
    },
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
    activity::{Activity, Phase},
    net::duplex,
    txn::{Binding, ClientError},
};
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// How long a killed session waits for a client that does not read its last error.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(100);

/// One client connection and its connection to the database.
pub struct Session {
    conn: Connection,
    txn: Transaction,
    joining: Joining,
    relay: Relay,
    unchecked: UncheckedWrites,
    fences: Fences,
    reads: Reads,
}

impl Session {
    pub fn new(frontend: &Frontend, connected: Connected) -> Self {
        let Connected { client, database, startup, parameters, key, status, given } = connected;
        let resource = frontend.resource.clone();
        let id = key.first_chunk::<4>().map_or(0, |id| u32::from_be_bytes(*id).into());
        let fit = fit(resource.backend.database(), &startup);
        let account = startup.get("user").unwrap_or_default().to_owned();
        let requires_xid = resource.rules.requires_xid(&account);
        let txn = Transaction {
            binding: Binding::new(resource.clone(), id),
            writes: WriteSet::default(),
            reservations: resource.reservations(id),
            targets: Targets::new(&startup, frontend.name_cache.clone()),
            skip_locked: SkipLocked::default(),
        };
        let mut conn = Connection {
            client,
            server: ServerConnection::new(database, id, frontend.cancels.enter(key), given.identity),
            state: ProtocolState::new(status),
            settings: SessionSettings::new(fit, resource.checks_writes || requires_xid, given.lock_wait),
            statements: Statements::default(),

            pipeline: Pipeline::of_client(),
            reply: Reply::default(),
            replay: Replay::default(),

            resource,
        };
        txn.binding.activity().set_account(account.as_bytes());
        (conn.settings.account, conn.settings.requires_xid) = (account, requires_xid);
        conn.record_parameters(parameters);
        Self {
            conn,
            txn,
            joining: Joining::default(),
            relay: Relay::default(),
            unchecked: UncheckedWrites::default(),
            fences: Fences::default(),
            reads: Reads::new(&startup, given.isolated),
        }
    }

    /// What operators see of it.
    pub fn activity(&self) -> &Arc<Activity> {
        self.txn.binding.activity()
    }

    /// Serves the client until a side disconnects, an operator kills it, or until `stop` between local transactions.
    pub async fn run(mut self, stop: CancellationToken) {
        let activity = self.txn.binding.activity().clone();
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
            End::Stopping => self.conn.reply.bytes.extend(ClientError::stopping().fatal_response()),
            End::Broken(error) => {
                tracing::debug!(resource = %self.conn.resource.backend.name(), %error, "session ended with an I/O error");
            }
        }
        // The server rolls back an uncommitted branch when its connection closes.
        let _ = self.conn.client.write(&self.conn.reply.bytes).await;
        self.conn.client.close().await;
        leave_database(&mut self.conn.server, &self.fences).await;
    }

    /// A running statement is cancelled, because the server would notice the closed connection only after it. Its
    /// client may have half a message, and so gets no error.
    async fn end_killed(mut self) {
        if self.txn.binding.activity().phase() != Phase::Active {
            let farewell = ClientError::killed().fatal_response();
            let _ = tokio::time::timeout(FAREWELL_TIMEOUT, self.conn.client.write(&farewell)).await;
        } else if let Err(error) = self.conn.server.cancellable.interrupt()().await {
            tracing::warn!(error, "cannot cancel the statement of a killed session");
        }
    }

    async fn step(&mut self, stop: &CancellationToken) -> Result<(), End> {
        if self.scan_client()? && self.relay.free == (0, 0) {
            self.drain_relay().await?;
            Box::pin(self.intercept(stop)).await?;
            // Relayed statements are not counted.
            self.txn.writes.counters.forget();
            return Ok(());
        }
        let waits = self.relay.pending.is_empty() && self.relay.free == (0, 0);
        let idle = waits && self.conn.state.status == IDLE;
        if idle {
            self.txn.reservations.leave_tables();
        }
        self.txn.binding.show(if waits { Phase::idle(!idle) } else { Phase::Active });
        tokio::select! {
            event = duplex(&mut self.conn.client, &mut self.conn.server.packets, self.relay.free) => self.on_event(event?),
            () = self.txn.binding.may_close(stop), if idle => Err(End::Stopping),
        }
    }
}

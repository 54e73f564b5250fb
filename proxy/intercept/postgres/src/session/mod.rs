//! The session loop. Only this module knows all stages.
//!
//! It alternates between two modes. `relaying` forwards bytes, and looks at a message only to see whether it needs the proxy.
//! `intercept` then handles messages one by one, until the session is outside a global transaction and has nothing pending. There
//! the `driver` runs each statement, whether from an Execute or a simple `query`. `dispatch` routes it, and `sync` ends the batch.
//!
//! The `Link` has the two connections and the state of the protocol. The `Transaction` has what the proxy knows of the local
//! transaction, and its binding to an xid.

mod dispatch;
mod driver;
mod intercept;
mod prepared;
mod query;
mod relaying;
mod sync;

use super::transaction::ReadSettings;
use super::{
    ddl::Fences,
    handshake::Connected,
    isolation::Reads,
    link::{Cancels, End, Link, Relay, ServerConnection, SessionSettings, fit},
    statement::Plans,
    transaction::{NameCache, Targets, Transaction, UncheckedWrites, WriteSet},
};
use crate::error;
use atone_protocol::dyn_future;
use atone_proxy_branch::{Binding, ClientError, resource::Resource};
use atone_proxy_config::Isolation;
use atone_proxy_io::{
    activity::{Activity, Phase},
    boxed::boxed,
    net::duplex,
};
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// How long a killed session waits for a client that does not read its last error.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(100);

/// One client connection and its connection to the database.
pub struct Session {
    link: Link,
    txn: Transaction,
    /// The state of forwarding bytes.
    relay: Relay,
    /// The fences that close tables to global transactions while a statement of this session runs.
    fences: Fences,
    /// What the session needs to check its reads at `read_committed`.
    reads: Reads,
}

impl Session {
    pub fn new(
        resource: Arc<Resource>,
        cancels: &Arc<Cancels>,
        names: Arc<NameCache>,
        plans: Arc<Plans>,
        connected: Connected,
    ) -> Self {
        // `given` has the `atone` settings with which the session starts, from the server's configuration, ALTER ROLE or ALTER
        // DATABASE. It also has the server's `identity`, a text that tells it from the database's other servers. `key` is the
        // session's cancel key.
        let Connected { client, database, startup, parameters, key, status, given } = connected;
        let server = ServerConnection::new(database, key, cancels, given.identity);
        let account = startup.get("user").unwrap_or_default().to_owned();
        let isolation = given.isolation.unwrap_or(resource.rules.isolation);
        let txn = Transaction {
            binding: Binding::new(resource.clone(), server.id),
            writes: WriteSet::default(),
            reservations: resource.reservations(server.id),
            targets: Targets::new(&startup, names),
            unchecked: UncheckedWrites::default(),
            reads: ReadSettings::new(isolation, &given.level),
            snapshot_mark: Default::default(),
            snapshot_end: None,
        };
        txn.binding.activity().set_account(account.as_bytes());

        // `fit` says whether the session may enter global transactions. The configuration may require an xid for all writes of
        // this account, or for those to the `required` tables. Its local writes are then checked, even if those of other accounts
        // are not.
        let fit = fit(resource.backend.database(), &startup);
        let requires_xid = resource.rules.requires_xid(&account);
        let required = Vec::from_iter(resource.rules.tables_required_of(&account).map(str::to_owned));
        let mut settings = SessionSettings::new(
            fit,
            resource.checks_writes || requires_xid || !required.is_empty(),
            parameters,
        );
        settings.required_tables = required;
        (settings.account, settings.requires_xid, settings.lock_wait) =
            (account, requires_xid, given.lock_wait);
        let link =
            Link::new(resource, client, server, settings, status, txn.binding.write_log.clone(), plans);
        let reads = Reads::new(&startup, isolation == Isolation::ReadCommitted);
        Self { link, txn, relay: Relay::default(), fences: Fences::default(), reads }
    }

    /// What operators see of it.
    pub fn activity(&self) -> &Arc<Activity> {
        self.txn.binding.activity()
    }

    /// Serves the client until a side disconnects or an operator kills the session. `stop` begins the proxy's shutdown, which
    /// ends the session only between local transactions.
    #[dyn_future]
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
            // The session's server is no longer the primary.
            End::Stopping if self.txn.binding.is_stranded => {
                self.link.reply.bytes.extend(error::fatal_response(&ClientError::not_primary()));
            }
            End::Stopping => self.link.reply.bytes.extend(error::fatal_response(&error::stopping())),
            End::Broken(error) => {
                tracing::debug!(resource = %self.link.resource.backend.name(), %error, "session ended with an I/O error");
            }
        }

        // If the client has dropped its connection, report it as gone for the global transactions that it owns. That is skipped
        // while the proxy drains, because a load balancer may then cut the connections of live clients.
        if !stop.is_cancelled() {
            Box::pin(
                self.txn.binding.owners.session_ended(&mut self.link.client, &mut self.link.server.packets),
            )
            .await;
        }
        // The server rolls back an uncommitted branch when its connection closes.
        let _ = self.link.client.write(&self.link.reply.bytes).await;
        self.link.client.close().await;
        // A fenced statement keeps running without its client, so the fences must stand until the server has ended it.
        match self.fences.any() {
            true => self.link.server.packets.close_and_wait().await,
            false => self.link.server.packets.close().await,
        }
    }

    /// Ends a session that an operator has killed. A running statement is cancelled, because the server would notice the closed
    /// connection only after it. The client of a running statement may have received half a message, so only an idle client gets
    /// an error.
    async fn end_killed(mut self) {
        if self.txn.binding.activity().phase() != Phase::Active {
            let farewell = error::fatal_response(&ClientError::killed());
            // The connection closes anyway, whether or not the client gets the error.
            let _ = tokio::time::timeout(FAREWELL_TIMEOUT, self.link.client.write(&farewell)).await;
        } else if let Err(error) = self.link.server.cancellable.interrupt()().await {
            tracing::warn!(error, "cannot cancel the statement of a killed session");
        }

        // The statement may outlast the cancel request, as a procedure does that handles `query_canceled`. So its fences must
        // stand until the server has ended it.
        if self.fences.any() {
            drop(self.link.client);
            self.link.server.packets.close_and_wait().await;
        }
    }

    /// One turn of the session loop: a period of interception, or one event of the relay.
    async fn step(&mut self, stop: &CancellationToken) -> Result<(), End> {
        // A database that has not been used for a while is *dormant*. `wake` then reads its views and routines before any
        // statement runs.
        if self.link.resource.backend.note_activity() {
            Box::pin(self.link.resource.backend.wake()).await;
        }

        // Intercept if the next message needs it, and all bytes before it have been forwarded. `free` has the numbers of bytes
        // that the relay has approved and not forwarded yet, from the client and from the server.
        if self.scan_client()? && self.relay.free() == (0, 0) {
            self.drain_relay().await?;
            boxed(|| self.intercept(stop)).await?;

            // The proxy compares the row counters with the values that it read last. Relayed statements would change them
            // unnoticed, so those values are dropped.
            self.txn.writes.counters.forget();
            return Ok(());
        }

        // Otherwise relay until something happens. `waits` means that no request is under way, and `idle` that no transaction is
        // open either.
        let waits = self.relay.pending.is_empty() && self.relay.free() == (0, 0);
        let idle = waits && self.link.block.is_idle();
        if idle {
            // DDL that has waited for this session's local transaction may go on.
            self.txn.reservations.leave_tables();
        }
        self.txn.binding.show(if waits { Phase::idle(!idle) } else { Phase::Active });

        // NOTIFY messages are held back until their senders are decided, and may then be inserted between two messages of the
        // server. `duplex` reads or forwards bytes on either socket. After DDL, `report_before_reply` tells the coordinator
        // before the client gets the rest of its reply.
        let may_notify = !self.link.notifications.is_empty() && self.relay.is_between_server_messages();
        tokio::select! {
            event = duplex(&mut self.link.client, &mut self.link.server.packets, self.relay.free()) => {
                self.on_event(event?)?;
                self.report_before_reply().await
            }
            frame = self.link.notifications.next(), if may_notify => Ok(self.link.client.write(&frame).await?),
            () = self.txn.binding.may_close(stop), if idle => Err(End::Stopping),
        }
    }
}

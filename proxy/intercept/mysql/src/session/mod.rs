//! The session loop: reads each command, and hands it to the stages. Only this module knows them all.
//!
//! A session has two parts. `link` has both connections and what is known of the server's session. `tx` has the local transaction
//! and its *binding*, which is its link to an xid.
//!
//! `tags` lexes a command, once, which gives its tag and its plan. `dispatch` then takes three steps before the statement's
//! route, because they may change the state that the route depends on: `joining` binds the local transaction to a tag's xid, `xa`
//! begins or ends an XA transaction, and `read_committed` decides whether the reply is held back. `driver` follows the route, as
//! often as the statement must run.

mod before_images;
mod checked;
mod checked_read;
mod control_calls;
mod dispatch;
mod driver;
mod halt;
mod joining;
mod kill;
mod multi_statement;
mod prepare;
mod read_committed;
mod required_xid;
mod reset;
mod routing;
mod snapshot;
mod streaming;
mod tags;
mod views;
mod xa;

use crate::{
    handshake::Connected,
    link::{ControlResults, End, Link, STATEMENT_LIMIT, ServerConnection},
    local::{Large, classify_large, fence_large, relay_large},
    reserve::release_if_ended,
    shared::Frontend,
    transaction::Transaction,
};
use atone_protocol::dyn_future;
use atone_proxy_io::{
    activity::{Activity, Phase},
    net::{Packets, route::Origin},
    wire::mysql::{command, packet},
};
use read_committed::Reads;
use reset::Authenticated;
use std::sync::Arc;
use tags::{LargeCommand, Tags, blank_attributes, inspect_large, read_tags};
use tokio_util::sync::CancellationToken;

/// Outside a global transaction, a command of this many bytes or more may be *streamed*: passed on as it arrives, without being
/// buffered.
const WHOLE_COMMAND: usize = 1 << 20;

/// One client connection and its connection to the database.
pub struct Session {
    link: Link,
    tx: Transaction,
    /// The open local transaction has run a statement that may have written, so it cannot join any more.
    may_have_written: bool,
    /// What the running command carries, such as its xid.
    tags: Tags,
    /// The session's state for `read_committed`.
    reads: Reads,
    /// The replies to control statements such as `SELECT atone_create()`, kept for reuse.
    control_results: ControlResults,
    /// What COM_CHANGE_USER needs from the handshake.
    authenticated: Authenticated,
}

/// Whether the arriving command is COM_CHANGE_USER. It is never streamed, because its account must be checked.
async fn changes_user(client: &mut Packets) -> Result<bool, End> {
    client.fill_to(packet::HEADER + 1).await?;
    Ok(client.arrived()[packet::HEADER] == command::CHANGE_USER)
}

impl Session {
    pub fn new(frontend: Arc<Frontend>, connected: Connected, origin: Origin) -> Self {
        let Connected { client, database, answer, attributes, method, status, number } = connected;
        let tx = Transaction::new(&frontend.resource, number);
        let reads = Reads::new(frontend.resource.rules.isolation);
        // `answer.account` is a part of the client's handshake. Its first byte is the character set, and the user name follows.
        tx.binding.activity().set_account(answer.account.get(1..).unwrap_or_default());
        let server = ServerConnection::new(database, answer.capabilities, number, &frontend.resource);
        Self {
            tags: Tags::new(attributes, server.has_attributes()),
            link: Link::new(frontend, client, server, answer, status, tx.binding.write_log.clone()),
            tx,
            may_have_written: false,
            reads,
            control_results: ControlResults::default(),
            authenticated: Authenticated { origin, method },
        }
    }

    /// What operators see of it.
    pub fn activity(&self) -> &Arc<Activity> {
        self.tx.binding.activity()
    }

    /// Serves the client until a side disconnects, an operator kills it, or the proxy shuts down (`stop`). A shutdown ends the
    /// session only between local transactions.
    #[dyn_future]
    pub async fn run(mut self, stop: CancellationToken) {
        let activity = self.tx.binding.activity().clone();

        // The identity of the current primary server. After a failover, the session's connection id could be another session's,
        // so `interrupt` acts only on this server.
        let primary = self.link.resource.backend.primary_info().primary;
        let serve = async {
            loop {
                if let Err(end) = self.next(&stop).await {
                    break end;
                }
            }
        };

        // `None` means that an operator has killed the session.
        let Some(end) = activity.until_killed(Box::pin(serve)).await else {
            // The server would notice the closed connection only after the statement.
            if activity.phase() == Phase::Active
                && let Err(error) = self.link.mysql.interrupt(self.link.server.id(), &primary).await
            {
                tracing::warn!(error, "cannot interrupt the statement of a killed session");
            }

            // A *fence* keeps global transactions out of the tables that the statement may write. The statement may outlast the
            // interrupt, so its fence must stand until the server has ended it.
            if self.link.server.fence.is_some() {
                drop(self.link.client);
                self.link.server.packets.close_and_wait().await;
            }
            return;
        };
        match end {
            End::Done => {}
            End::Broken(error) => {
                tracing::debug!(resource = self.link.resource.backend.name(), %error, "session ended with an I/O error");

                // A broken connection may mean a failover, so the server is probed.
                self.link.resource.backend.request_probe();
            }
        }
        // If the session has announced an *owner*, the process that will decide some global transactions, its end may mean that
        // the owner has died. That does not hold while the proxy drains, because a load balancer may then cut its connections.
        if !stop.is_cancelled() {
            Box::pin(
                self.tx.binding.owners.session_ended(&mut self.link.client, &mut self.link.server.packets),
            )
            .await;
        }
        // The server rolls back an uncommitted branch when its connection closes.
        self.link.client.close().await;
        self.link.server.packets.close().await;
    }

    /// Waits for the client's next command, reads it, and runs it.
    async fn next(&mut self, stop: &CancellationToken) -> Result<(), End> {
        // `show` tells operators what the session is doing.
        self.tx.binding.show(Phase::idle(self.link.state.in_transaction() || self.tx.branch.is_some()));
        self.wait_for_command(stop).await?;
        self.tx.binding.show(Phase::Active);

        // `note_activity` returns true if the database was idle, so that the proxy's own work for it must resume.
        if self.link.resource.backend.note_activity() {
            Box::pin(self.link.resource.backend.wake()).await;
        }
        let Some((length, _)) = packet::header(self.link.client.arrived()) else { return Ok(()) };

        // A large command counts against the proxy's memory budget.
        if length >= WHOLE_COMMAND {
            Box::pin(self.link.charge_command()).await?;
        }

        // If the previous command may have changed the settings, they count as unknown from here on.
        self.link.settings.take_effect();

        // This command may name a prepared statement by a *handle*, an id of the proxy, which must become the server's id.
        self.link.resolve_handle(length).await?;

        // A large command of an unbound session is streamed, unless it has a tag or must be analysed. `limit` is the largest
        // command that may be buffered.
        let mut limit = STATEMENT_LIMIT;
        if length >= WHOLE_COMMAND
            && !self.tx.binding.is_bound()
            && !changes_user(&mut self.link.client).await?
        {
            // A BEGIN that the proxy has held back for `mode = "xa"` must precede the command.
            self.link.send_deferred_begin().await?;

            // The proxy may never look into this command, so it assumes the worst. The transaction may use any table. It may
            // also have run more than its BEGIN, so the proxy can no longer roll it back and begin it again unnoticed.
            self.link.transaction_start.forget();
            self.tx.used.uses_any();
            match Box::pin(inspect_large(&mut self.link, &self.tx.binding, &self.tags)).await? {
                LargeCommand::Refused => return Ok(()),
                // The command is buffered already, so the limit does not apply.
                LargeCommand::Inspected => limit = usize::MAX,
                LargeCommand::Untagged => {
                    if Box::pin(self.stream_large(length)).await? {
                        return Ok(());
                    }
                }
            }
        }
        let command = self.link.read_command(length, limit).await?;
        let (command, sql) = read_tags(&mut self.link, &mut self.tx.binding, &mut self.tags, command).await?;
        self.dispatch(command, sql).await
    }

    /// Runs a large untagged command without analysing it. Returns false if it must be analysed instead.
    async fn stream_large(&mut self, length: usize) -> Result<bool, End> {
        // `Held` means that the command must be analysed. Otherwise it is streamed without a check (`Passed`), or runs
        // while global transactions are kept out (`Fenced`).
        let large = classify_large(&mut self.link, length, self.reads.are_checked()).await?;
        let is_statement = self.link.client.arrived()[packet::HEADER] != command::STMT_SEND_LONG_DATA;
        if !matches!(large, Large::Held) {
            // Overwrite any query attributes that the server would not understand.
            blank_attributes(&mut self.link.client, &self.tags);
        }
        if is_statement && !matches!(large, Large::Held) {
            // The statement may take the snapshot, or end its transaction. The checks of later reads need a moment that precedes
            // that snapshot, which `note_mark` records.
            self.reads.note_mark(&self.link, &mut self.tx.snapshot_mark).await;
            self.tx.snapshot.may_begin(&self.link.resource.undecided);
            self.tx.snapshot.may_have_ended();
        }
        match large {
            Large::Passed => relay_large(&mut self.link, length).await?,
            Large::Fenced => fence_large(&mut self.link, &mut self.tx, length).await?,
            Large::Held => return Ok(false),
        }
        self.may_have_written |= is_statement && !self.link.state.autocommits();
        Ok(true)
    }

    /// Waits for the next command. Anything that the server sends meanwhile is a closing error, and goes to
    /// the client.
    async fn wait_for_command(&mut self, stop: &CancellationToken) -> Result<(), End> {
        while self.link.client.arrived().len() < packet::HEADER {
            // Release the reservations that the last statement has not kept, or all of them if the local transaction has ended.
            release_if_ended(&self.link, &mut self.tx);
            let idle = !self.link.state.in_transaction() && self.tx.branch.is_none();
            tokio::select! {
                // Nearly always the client's command ends the wait, and the other branches then need no further poll.
                biased;
                more = self.link.client.fill() => if !more? { return Err(End::Done) },
                more = self.link.server.packets.fill() => {
                    let last = !more?;
                    let arrived = self.link.server.packets.arrived().len();
                    self.link.server.packets.pass_on(arrived, &mut self.link.client).await?;
                    if last {
                        self.link.resource.backend.request_probe();
                        return Err(End::Done)
                    }
                }
                // Like a server that shuts down, close an idle connection without a message.
                () = self.tx.binding.may_close(stop), if idle => return Err(End::Done),
                // The global transaction has rolled back while the client is idle. Roll its branch back now, which frees the row
                // locks. The client gets the error with its next statement.
                () = self.tx.binding.rolled_back(), if !idle && self.tx.binding.is_bound() => {
                    self.tx.roll_back(&mut self.link).await?;
                    if let Some(failure) = self.tx.binding.acknowledge_rollback() {
                        self.link.state.transaction_aborted(failure);
                    }
                }
            }
        }
        Ok(())
    }
}

//! Handles the client's messages one by one: in a global transaction, and for control statements and local
//! writes.
//!
//! Messages are queued until the client waits for replies (Sync, Flush or Query), and then run in one round
//! trip with the proxy's own queries. A branch commits at the client's COMMIT, or at the Sync that ends an
//! implicit transaction.

use super::{
    End, Session,
    pipeline::{Expected, ReplyAction, RunResult},
    prepared::Prepared,
};
use crate::{
    activity::Phase,
    txn::ClientError,
    wire::postgres::{
        Bind, Parse,
        message::{HEADER, LIMIT, Message, Reader, parameter},
    },
};
use atone_undo_log::{Unsupported, control::Function, postgres::Class};
use tokio_util::sync::CancellationToken;

/// The size limit for a message in a global transaction.
const MESSAGE_LIMIT: usize = 64 << 20;
/// The queue is run at this size even if the client has not asked for replies.
const QUEUE_LIMIT: usize = 4 << 20;

impl Session {
    /// Intercepts messages until the session is outside a global transaction and nothing needs the proxy.
    pub async fn intercept(&mut self, stop: &CancellationToken) -> Result<(), End> {
        self.replay.forbid();
        loop {
            let message = match self.replay.queued.pop_front() {
                None => self.next_message(stop).await?,
                replayed => replayed,
            };
            let Some(message) = message else { continue };
            self.record_for_replay(&message);
            self.binding.show(Phase::Active);
            let (tag, ends) = (message.tag, matches!(message.tag, b'S' | b'Q' | b'F'));
            if !self.before_message(&message).await? {
                match self.binding.xid() {
                    Some(xid) => self.on_global_message(xid, message).await?,
                    None => self.on_message(message).await?,
                }
            }
            self.after_message(tag);
            self.state.begun = !ends || self.state.awaits_sync();
            if ends {
                self.lift_fences().await;
                self.refresh_catalog().await;
            }
            // The relay would execute the client's portals instead of the proxy's.
            let portals = self.state.block
                && self.captures()
                && (self.statements.has_open_portal() || self.statements.cursor_locks);
            let between = self.pipeline.is_empty()
                && !self.writes.may_have_written()
                && !self.state.skipping
                && self.state.due.is_none()
                && self.fences.standing.is_empty()
                && self.replay.queued.is_empty()
                && !portals;
            if ends && between && !self.binding.is_bound() {
                return Ok(());
            }
        }
    }

    /// The client's next message. `None`: another event was handled instead.
    async fn next_message(&mut self, stop: &CancellationToken) -> Result<Option<Message>, End> {
        if !self.reply.bytes.is_empty() && self.client.arrived().is_empty() {
            self.flush_reply().await?;
        }
        let open = self.state.block || self.writes.branch.is_some();
        let quiet = !open && self.pipeline.is_empty() && !self.state.skipping;
        if self.pipeline.is_empty() && !self.state.awaits_sync() {
            self.binding.show(Phase::idle(open));
        }
        let limit = if self.binding.is_bound() { MESSAGE_LIMIT } else { LIMIT };
        tokio::select! {
            biased;
            message = self.client.message(limit) => match message {
                Ok(message) => Ok(Some(message)),
                Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Err(End::Done),
                Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                    let told = ClientError::protocol(&error.to_string());
                    self.reply.bytes.extend(told.fatal_response());
                    Err(End::Done)
                }
                Err(error) => Err(error.into()),
            },
            more = self.server.packets.fill() => {
                if !more? {
                    let said = self.server.packets.arrived().len();
                    self.server.packets.pass_on(said, &mut self.client).await?;
                    return Err(End::Done);
                }
                self.forward_async_messages().await?;
                Ok(None)
            }
            () = stop.cancelled(), if quiet => Err(End::Stopping),
            () = self.binding.rolled_back(), if open && self.state.ended.is_none() => {
                self.abort_for_global_rollback().await?;
                Ok(None)
            }
        }
    }

    /// Forwards the server's asynchronous messages: notices, notifications, settings and closing errors.
    async fn forward_async_messages(&mut self) -> Result<(), End> {
        while let Some(head) = crate::wire::postgres::header(self.server.packets.arrived()) {
            let (tag, length) = head.map_err(super::invalid)?;
            if self.server.packets.arrived().len() < length {
                break;
            }
            let frame = self.server.packets.take(length);
            if tag == b'S' {
                let reported = parameter(&frame[HEADER..]);
                self.reported(reported);
            }
            self.client.write(&frame).await?;
        }
        Ok(())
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

    pub async fn on_message(&mut self, message: Message) -> Result<(), End> {
        if self.pipeline.size() > QUEUE_LIMIT {
            self.flush_speculation().await?;
        }
        if self.state.skipping && !matches!(message.tag, b'S' | b'X') {
            return Ok(());
        }
        if self.is_due(&message) {
            return self.on_due(message.tag).await;
        }
        if std::mem::take(&mut self.statements.lost) {
            self.writes.counters.forget_statement();
            self.statements.forget_own();
        }
        if self.raise_fences(&message).await? || self.inspect_settings(&message).await? {
            return Ok(());
        }
        self.state.queried &= !matches!(message.tag, b'P' | b'B' | b'D' | b'E' | b'Q' | b'F');
        if message.tag == b'Q' {
            // A simple Query destroys the unnamed portal.
            self.statements.close(b'P', b"");
        }
        for portal in self.statements.stale_portals() {
            self.pipeline.close(b'P', &portal);
        }
        match message.tag {
            b'P' => self.on_parse(&message).await,
            b'B' => {
                let Some(bind) = Bind::read(message.body()) else { return self.malformed().await };
                self.resolve_bound_side_effects(&bind.statement);
                self.count_planning(self.statements.statement(&bind.statement).as_deref());
                if !self.bind_locally(&bind) {
                    self.pipeline.pass(&message.frame, Expected::Bind);
                }
                self.statements.bind(bind, self.resource.marks.known());
                Ok(())
            }
            b'D' => {
                let ask = if message.body().first() == Some(&b'S') {
                    Expected::DescribeStatement
                } else {
                    Expected::DescribePortal
                };
                self.pipeline.pass(&message.frame, ask);
                Ok(())
            }
            b'C' => {
                let mut reader = Reader(message.body());
                let (Some(kind), Some(name)) = (reader.byte(), reader.text()) else {
                    return self.malformed().await;
                };
                if kind == b'P' {
                    self.statements.close(kind, name);
                }
                self.statements.close_sent((kind == b'S').then_some(name));
                self.pipeline.pass(&message.frame, Expected::Close);
                Ok(())
            }
            b'E' => {
                let mut reader = Reader(message.body());
                let (Some(portal), Some(most)) = (reader.text(), reader.int()) else {
                    return self.malformed().await;
                };
                let portal = portal.to_vec();
                self.on_execute(&portal, most, &message).await
            }
            b'H' => {
                // The client gets results before the Sync that commits them.
                self.open_branch(false);
                self.send().await?;
                self.flush_reply().await
            }
            b'S' => self.on_sync().await,
            b'Q' => self.on_query(&message).await,
            b'X' => {
                self.server.packets.write(&message.frame).await?;
                Err(End::Done)
            }
            // Data for a failed COPY. The server ignores it too.
            b'd' | b'c' | b'f' => Ok(()),
            // A FunctionCall after a write in a pipeline would commit it.
            b'F' if self.wants_committed().await? => {
                self.refuse(&super::isolation::read_committed::uncheckable("a fast-path function call"))
                    .await?;
                self.on_sync().await
            }
            b'F' if !self.captures()
                || self.checks_local_writes() && (self.state.block || !self.writes.may_have_written()) =>
            {
                self.relay(&message).await
            }
            tag => {
                let what = Unsupported::new(format!("protocol message '{}'", tag.escape_ascii()));
                self.refuse(&ClientError::unsupported(&what)).await?;
                if tag == b'F' { self.on_sync().await } else { Ok(()) }
            }
        }
    }

    pub async fn malformed(&mut self) -> Result<(), End> {
        self.reply.bytes.extend(ClientError::protocol("a malformed message").fatal_response());
        Err(End::Done)
    }

    async fn on_parse(&mut self, message: &Message) -> Result<(), End> {
        let Some(parse) = Parse::read(message.body()) else { return self.malformed().await };
        let name = String::from_utf8_lossy(&parse.name).into_owned();
        let strings = self.reading_of_strings();
        if self.state.unsynced {
            self.statements.behind.push(name.clone());
        }
        let prepared = self.statements.prepare(parse, strings);
        self.statements.parse_sent();
        let given = prepared.as_deref().map_or(&[][..], |p| &p.types);
        match prepared.as_deref().map(Prepared::class) {
            Some(Class::Control(control)) if control.function != Function::SetXid => {
                let (text, types) = super::control::placeholder(control, given);
                self.pipeline.parse(&name, &text, &types, ReplyAction::Pass);
            }
            Some(Class::Unsupported(what @ Unsupported::Control(_))) => {
                let failure = ClientError::unsupported(&what.clone());
                return self.refuse(&failure).await;
            }
            _ => self.pipeline.pass(&message.frame, Expected::Parse),
        }
        Ok(())
    }

    /// Sends an error, and makes the local transaction fail as a server error would.
    pub async fn refuse(&mut self, failure: &ClientError) -> Result<(), End> {
        self.send().await?;
        if self.state.skipping {
            // An earlier error takes precedence.
            return Ok(());
        }
        let xid = self.binding.xid().map(tracing::field::display);
        tracing::debug!(xid, resource = %self.resource.backend.name(), %failure, "refused");
        self.reply.error(failure);
        self.fail_locally().await
    }

    /// Makes the server's transaction fail, and skips the client's messages up to its Sync.
    pub async fn fail_locally(&mut self) -> Result<(), End> {
        self.pipeline.poison();
        let ran = self.run_internal().await?;
        (self.state.skipping, self.state.poisoned) = (true, true);
        self.writes.running.clear();
        debug_assert!(ran.error.is_some());
        Ok(())
    }

    /// Makes a global commit wait for the local transaction, if that `writes` next or has queued a write.
    pub fn open_branch(&mut self, writes: bool) {
        if let Some(xid) = self.binding.xid()
            && (writes || self.binding.open_branch.has_written || self.writes.may_have_changed_rows())
        {
            self.binding.open_branch.open(xid, &mut self.client, ClientError::fatal_response);
        }
    }

    /// Sends the queued messages and reads their replies.
    pub async fn run_pipeline(&mut self) -> std::io::Result<RunResult> {
        if self.state.block {
            self.open_branch(false);
        }
        self.pipeline.run(&mut self.server.packets, &mut self.client, &mut self.reply.bytes).await
    }

    /// Runs the queue and processes the results. An error sets `skipping`.
    pub async fn send(&mut self) -> Result<(), End> {
        if self.pipeline.is_empty() {
            return Ok(());
        }
        let ran = self.run_pipeline().await?;
        self.process_results(ran).await
    }
}

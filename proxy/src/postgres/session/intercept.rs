//! Handles the client's messages one by one: in a global transaction, and for control statements and local
//! writes.
//!
//! Messages are queued until the client waits for replies (Sync, Flush or Query), and then run in one round
//! trip with the proxy's own queries. A branch commits at the client's COMMIT, or at the Sync that ends an
//! implicit transaction.

use super::{
    Session,
    sync::{abort_for_global_rollback, is_due},
};
use crate::{
    activity::Phase,
    isolation::interrupt::InterruptGate,
    postgres::{
        Connection, End, Transaction,
        capture::{counting::count_planning, planning::WithheldBind},
        connection::Admission,
        control,
        control::bind_locally,
        isolation::{
            fenced::{lift_fences, raise_fences},
            read_committed::{inspect_settings, uncheckable, wants_committed},
            side_effects::{refresh_catalog, resolve_bound_side_effects},
        },
        joining::{join_by_tag, release_binding},
        prepared::Prepared,
        replay::record_for_replay,
        reply_action::{Expected, ReplyAction},
        reserve::ddl::await_ddl,
    },
    txn::{ClientError, xa::PreparedWait},
    wire::postgres::{
        Bind, Parse,
        message::{LIMIT, Message, Reader},
    },
};
use atone_protocol::Xid;
use atone_undo_log::{Unsupported, control::Function, postgres::Class};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The size limit for a message in a global transaction.
const MESSAGE_LIMIT: usize = 64 << 20;
/// The queue is run at this size even if the client has not asked for replies.
const QUEUE_LIMIT: usize = 4 << 20;

impl Session {
    /// Intercepts messages until the session is outside a global transaction and nothing needs the proxy.
    pub(super) async fn intercept(&mut self, stop: &CancellationToken) -> Result<(), End> {
        self.conn.replay.forbid();
        loop {
            let message = match self.conn.replay.queued.pop_front() {
                None => self.next_message(stop).await?,
                replayed => replayed,
            };
            let Some(message) = message else { continue };
            record_for_replay(&mut self.conn, &mut self.txn.binding, &message);
            self.txn.binding.show(Phase::Active);
            let (tag, ends) = (message.tag, matches!(message.tag, b'S' | b'Q' | b'F'));
            if self.txn.targets.speculative.is_some() && tag != b'S' {
                self.flush_speculation().await?;
            }
            let joined = join_by_tag(
                &mut self.conn,
                &mut self.txn,
                &mut self.joining,
                &self.relay,
                &self.reads,
                &message,
            )
            .await?;
            if self.admit(joined, tag).await? {
                match self.txn.binding.xid() {
                    Some(xid) => self.on_global_message(xid, message).await?,
                    None => self.on_message(message).await?,
                }
            }
            release_binding(&self.conn.state, &mut self.txn.binding, &mut self.joining, tag);
            self.conn.state.begun = !ends || self.conn.state.awaits_sync();
            if ends {
                lift_fences(&self.conn.state, &mut self.fences).await;
                refresh_catalog(&self.conn.resource, &mut self.txn.targets).await;
            }
            // The relay would execute the client's portals instead of the proxy's.
            let portals = self.conn.state.block
                && self.txn.captures(&self.conn.settings)
                && (self.conn.statements.has_open_portal() || self.conn.statements.cursor_locks);
            let between = self.conn.pipeline.is_empty()
                && !self.txn.writes.may_have_written()
                && !self.conn.state.skipping
                && self.conn.state.due.is_none()
                && self.fences.standing.is_empty()
                && self.conn.replay.queued.is_empty()
                && !portals;
            if ends && between && !self.txn.binding.is_bound() {
                return Ok(());
            }
        }
    }

    /// The client's next message. `None`: another event was handled instead.
    async fn next_message(&mut self, stop: &CancellationToken) -> Result<Option<Message>, End> {
        let Self { conn, txn, .. } = self;
        if !conn.reply.bytes.is_empty() && conn.client.arrived().is_empty() {
            conn.flush_reply().await?;
        }
        let open = conn.state.block || txn.writes.branch.is_some();
        let quiet = !open && conn.pipeline.is_empty() && !conn.state.skipping;
        if conn.pipeline.is_empty() && !conn.state.awaits_sync() {
            txn.binding.show(Phase::idle(open));
        }
        let limit = if txn.binding.is_bound() { MESSAGE_LIMIT } else { LIMIT };
        tokio::select! {
            biased;
            message = conn.client.message(limit) => match message {
                Ok(message) => Ok(Some(message)),
                Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Err(End::Done),
                Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                    let failure = ClientError::protocol(&error.to_string());
                    conn.reply.bytes.extend(failure.fatal_response());
                    Err(End::Done)
                }
                Err(error) => Err(error.into()),
            },
            more = conn.server.packets.fill() => {
                if !more? {
                    let length = conn.server.packets.arrived().len();
                    conn.server.packets.pass_on(length, &mut conn.client).await?;
                    return Err(End::Done);
                }
                conn.forward_async_messages().await?;
                Ok(None)
            }
            () = txn.binding.may_close(stop), if quiet => Err(End::Stopping),
            () = txn.binding.rolled_back(), if open && conn.state.ended.is_none() => {
                abort_for_global_rollback(conn, txn).await?;
                Ok(None)
            }
        }
    }

    /// Handles a message in a global transaction, under the deadlock monitor.
    async fn on_global_message(&mut self, xid: Xid, message: Message) -> Result<(), End> {
        let gate = Arc::new(InterruptGate::new(self.conn.server.cancellable.interrupt()));
        let resource = self.conn.resource.clone();
        let running = resource.monitor.begin(self.conn.server.id, xid, gate.clone());
        let wait = PreparedWait::new(&resource.backend, &gate);
        (self.conn.pipeline.gate, self.conn.pipeline.prepared_wait) = (Some(gate), wait.clone());
        let watch =
            PreparedWait::watch(wait, &resource.backend, (self.conn.server.id, xid), self.conn.lock_wait());
        tokio::select! {
            biased;
            done = async {
                self.on_message(message).await?;
                self.conn.close_gate().await;
                Ok::<_, End>(())
            } => done?,
            () = watch => {}
        }
        drop(running);
        Ok(())
    }

    async fn on_message(&mut self, message: Message) -> Result<(), End> {
        if self.conn.pipeline.size() > QUEUE_LIMIT {
            self.flush_speculation().await?;
        }
        if self.conn.state.skipping && !matches!(message.tag, b'S' | b'X') {
            return Ok(());
        }
        if is_due(&mut self.conn, &message) {
            return self.on_due(message.tag).await;
        }
        if std::mem::take(&mut self.conn.statements.lost) {
            self.txn.writes.counters.forget_statement();
            self.conn.statements.forget_own();
        }
        let queued = await_ddl(&mut self.conn, &mut self.txn, &message).await?;
        if !self.admit(queued, message.tag).await? {
            return Ok(());
        }
        let fenced =
            raise_fences(&mut self.conn, &mut self.txn, &mut self.fences, &self.reads, &message).await?;
        if !self.admit(fenced, message.tag).await? {
            return Ok(());
        }
        let inspected = inspect_settings(&mut self.conn, &self.txn, &mut self.reads, &message).await?;
        if !self.admit(inspected, message.tag).await? {
            return Ok(());
        }

        let Self { conn, txn, .. } = self;
        conn.state.queried &= !matches!(message.tag, b'P' | b'B' | b'D' | b'E' | b'Q' | b'F');
        if message.tag == b'Q' {
            // A simple Query destroys the unnamed portal.
            conn.statements.close(b'P', b"");
        }
        for portal in conn.statements.stale_portals() {
            conn.pipeline.close(b'P', &portal);
        }
        match message.tag {
            b'P' => on_parse(conn, txn, &message).await,
            b'B' => {
                let Some(bind) = Bind::read(message.body()) else { return conn.malformed().await };
                resolve_bound_side_effects(conn, txn, &bind.statement);
                let statement = conn.statements.statement(&bind.statement);
                count_planning(conn, txn, statement.as_deref());
                let withheld = statement.and_then(|statement| WithheldBind::of(conn, txn, &statement, &bind));
                if withheld.is_some() {
                    conn.pipeline.confirm_statement(&String::from_utf8_lossy(&bind.statement));
                } else if !bind_locally(conn, &txn.writes, &bind) {
                    conn.pipeline.pass(&message.frame, Expected::Bind);
                }
                conn.statements.bind(bind, conn.resource.marks.known(), withheld);
                Ok(())
            }
            b'D' if message.body() == b"P\0"
                && conn.statements.portal(b"").is_some_and(|portal| portal.withheld.is_some()) =>
            {
                Ok(())
            }
            b'D' => {
                let expected = if message.body().first() == Some(&b'S') {
                    Expected::DescribeStatement
                } else {
                    Expected::DescribePortal
                };
                conn.pipeline.pass(&message.frame, expected);
                Ok(())
            }
            b'C' => {
                let mut reader = Reader(message.body());
                let (Some(kind), Some(name)) = (reader.byte(), reader.text()) else {
                    return conn.malformed().await;
                };
                if kind == b'P' {
                    conn.statements.close(kind, name);
                }
                conn.statements.close_sent((kind == b'S').then_some(name));
                conn.pipeline.pass(&message.frame, Expected::Close);
                Ok(())
            }
            b'E' => {
                let mut reader = Reader(message.body());
                let (Some(portal), Some(most)) = (reader.text(), reader.int()) else {
                    return conn.malformed().await;
                };
                let portal = portal.to_vec();
                self.on_execute(&portal, most, &message).await
            }
            b'H' => {
                // The client gets results before the Sync that commits them.
                txn.announce_branch(&mut conn.client, false);
                txn.send(conn).await?;
                conn.flush_reply().await
            }
            b'S' => self.on_sync().await,
            b'Q' => self.on_query(&message).await,
            b'X' => {
                conn.server.packets.write(&message.frame).await?;
                Err(End::Done)
            }
            // Data for a failed COPY. The server ignores it too.
            b'd' | b'c' | b'f' => Ok(()),
            // A FunctionCall after a write in a pipeline would commit it.
            b'F' if wants_committed(conn, txn, &self.reads).await? => {
                txn.refuse(conn, &uncheckable("a fast-path function call")).await?;
                self.on_sync().await
            }
            b'F' if !txn.captures(&conn.settings)
                || txn.checks_local_writes(&conn.settings)
                    && (conn.state.block || !txn.writes.may_have_written()) =>
            {
                self.relay(&message).await
            }
            tag => {
                let what = Unsupported::new(format!("protocol message '{}'", tag.escape_ascii()));
                txn.refuse(conn, &ClientError::unsupported(&what)).await?;
                if tag == b'F' { self.on_sync().await } else { Ok(()) }
            }
        }
    }

    /// Whether the message runs. A refused Query or FunctionCall also gets its ReadyForQuery.
    async fn admit(&mut self, admission: Admission, tag: u8) -> Result<bool, End> {
        match admission {
            Admission::Run => Ok(true),
            Admission::Skip if tag == b'Q' && !self.conn.state.begun => self.on_sync().await.map(|()| false),
            Admission::Skip => Ok(false),
            Admission::Refuse(failure) => {
                self.txn.refuse(&mut self.conn, &failure).await?;
                if matches!(tag, b'Q' | b'F') {
                    self.on_sync().await?;
                }
                Ok(false)
            }
        }
    }
}

async fn on_parse(conn: &mut Connection, txn: &mut Transaction, message: &Message) -> Result<(), End> {
    let Some(parse) = Parse::read(message.body()) else { return conn.malformed().await };
    let name = String::from_utf8_lossy(&parse.name).into_owned();
    let strings = conn.string_syntax();
    if conn.state.unsynced {
        conn.statements.behind.push(name.clone());
    }
    let prepared = conn.statements.prepare(parse, strings);
    conn.statements.parse_sent();
    let given = prepared.as_deref().map_or(&[][..], |p| &p.types);
    match prepared.as_deref().map(Prepared::class) {
        Some(Class::Control(control)) if control.function != Function::SetXid => {
            let (text, types) = control::placeholder(control, given);
            conn.pipeline.parse(&name, &text, &types, ReplyAction::Pass);
        }
        Some(Class::Unsupported(what @ Unsupported::Control(_))) => {
            let failure = ClientError::unsupported(&what.clone());
            return txn.refuse(conn, &failure).await;
        }
        _ => conn.pipeline.pass(&message.frame, Expected::Parse),
    }
    Ok(())
}

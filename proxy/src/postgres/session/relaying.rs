//! Relays messages as bytes in both directions, and stops at the first one that the proxy must intercept.

use super::Session;
use crate::{
    net::{Event, duplex},
    postgres::{
        End, FAILED, IDLE, invalid,
        isolation::{
            ddl::note_ddl_end,
            side_effects::may_have_side_effects,
            unenlisted::{Passage, passage_of},
        },
        joining::{Relaying, relaying, writes_unchecked},
        scan, statements, trailing_tag,
    },
    wire::{
        postgres::{
            header,
            message::{HEADER, Message, parameter},
        },
        text::fields,
    },
};

/// Larger statements and parameters are intercepted, which buffers them.
const SCAN_LIMIT: usize = 1 << 20;

impl Session {
    pub(super) fn on_event(&mut self, event: Event) -> Result<(), End> {
        match event {
            Event::FirstReceived => Ok(()),
            Event::SecondReceived => self.scan_server(),
            Event::FirstPassed(bytes) => {
                self.relay.free.0 -= bytes;
                Ok(())
            }
            Event::SecondPassed(bytes) => {
                self.relay.free.1 -= bytes;
                Ok(())
            }
            Event::FirstEnded => Err(End::Done),
            Event::SecondEnded => {
                // Its last messages still go to the client.
                self.conn.reply.bytes.extend(self.conn.server.packets.arrived());
                Err(End::Done)
            }
        }
    }

    /// Releases the client's messages for forwarding. Returns true if the next one must be intercepted.
    pub(super) fn scan_client(&mut self) -> Result<bool, End> {
        let Self { conn, txn, .. } = self;
        conn.client.want(0);
        loop {
            if !self.relay.advance_client(conn.client.arrived().len()) {
                return Ok(false);
            }
            let arrived = &conn.client.arrived()[self.relay.free.0..];
            if txn.binding.is_bound() || self.reads.enabled {
                return Ok(!arrived.is_empty());
            }
            let Some(head) = header(arrived) else { return Ok(false) };
            let (tag, length) = head.map_err(invalid)?;
            if self.relay.pending.skipping() && !matches!(tag, b'S' | b'X') {
                self.relay.passing.0 = length;
                continue;
            }
            let follows = conn.settings.checks_writes || txn.binding.is_local();
            if follows && (tag == b'F' || tag == b'Q' && conn.query_continues_pipeline()) {
                return Ok(true);
            }
            if matches!(tag, b'Q' | b'P' | b'B') {
                if length > SCAN_LIMIT {
                    return Ok(true);
                }
                let Some(message) = arrived.get(..length) else {
                    conn.client.want(self.relay.free.0 + length);
                    return Ok(false);
                };
                let body = &message[HEADER..];
                let passage = match conn.settings.checks_writes {
                    true if conn.statements.may_write(tag, body) => {
                        passage_of(conn, txn, &self.reads, tag, body, &arrived[length..])
                    }
                    true if may_have_side_effects(conn, txn, tag, body) => Passage::Intercept,
                    // A tagged write later in the pipeline must know whether a block is open.
                    false if conn.statements.moves_block(tag, body) => Passage::Intercept,
                    true | false => Passage::Pass,
                };
                if matches!(passage, Passage::Intercept)
                    || tag == b'B' && trailing_tag::is_possible(conn, body, &arrived[length..])
                {
                    return Ok(true);
                }
                match relaying(conn, txn, &self.joining, &self.relay, tag, body) {
                    Relaying::Intercept => return Ok(true),
                    Relaying::Pass(Some(xid)) => txn.binding.record_tag(xid),
                    Relaying::Pass(None) => {}
                }
                if matches!(passage, Passage::Write(_)) || writes_unchecked(conn, txn, &self.relay, tag, body)
                {
                    self.joining.wrote(self.relay.pending.readies());
                }
                if let Passage::Write(admitted) = passage {
                    self.unchecked.add(admitted, self.relay.pending.readies());
                }
                let field = fields(body).nth(usize::from(tag == b'B')).unwrap_or_default();
                match tag {
                    b'Q' => conn.state.observe_statement(field),
                    b'B' => conn.state.observe_statement(conn.statements.text(field).unwrap_or_default()),
                    _ => {}
                }
                conn.statements.note(tag, body);
                if conn.statements.changes_names(tag, body) {
                    txn.targets.forget(body);
                }
                txn.targets.defines |= tag != b'B' && statements::may_define(body);
            }
            match tag {
                b'P' => conn.statements.parse_sent(),
                // No remembered statement has such a long name.
                b'C' if length > SCAN_LIMIT => conn.statements.close_sent(None),
                b'C' => {
                    let Some(message) = arrived.get(..length) else {
                        conn.client.want(self.relay.free.0 + length);
                        return Ok(false);
                    };
                    let name = message[HEADER..].strip_prefix(b"S").and_then(|name| name.strip_suffix(&[0]));
                    conn.statements.close_sent(name);
                }
                b'E' => {
                    conn.state.executed |= conn.state.status == IDLE && !self.relay.opening;
                    conn.state.unsynced = true;
                }
                b'B' => txn.skip_locked.bound_unseen = true,
                b'S' => {
                    (conn.state.executed, conn.state.queried, conn.state.unsynced) = (false, false, false);
                    txn.skip_locked.bound_unseen = false;
                }
                b'Q' => {
                    conn.state.unsynced &= conn.query_continues_pipeline();
                    let word = scan::first_word(&arrived[HEADER..]);
                    let opens =
                        [&b"BEGIN"[..], b"START"].iter().any(|opens| word.eq_ignore_ascii_case(opens));
                    self.relay.opening |= opens;
                }
                _ => {}
            }
            conn.state.begun = !matches!(tag, b'S' | b'Q' | b'F') || conn.state.awaits_sync();
            self.relay.pending.sent(tag);
            self.relay.passing.0 = length;
        }
    }

    /// Releases the server's messages for forwarding.
    fn scan_server(&mut self) -> Result<(), End> {
        let Self { conn, txn, .. } = self;
        conn.server.packets.want(0);
        loop {
            if !self.relay.advance_server(conn.server.packets.arrived().len()) {
                return Ok(());
            }
            let arrived = &conn.server.packets.arrived()[self.relay.free.1..];
            let Some(head) = header(arrived) else { return Ok(()) };
            let (tag, length) = head.map_err(invalid)?;
            if matches!(tag, b'Z' | b'S') {
                let Some(message) = arrived.get(..length) else {
                    conn.server.packets.want(self.relay.free.1 + length);
                    return Ok(());
                };
                let body = &message[HEADER..];
                if tag == b'Z' {
                    conn.state.status = body.first().copied().unwrap_or(IDLE);
                    note_ddl_end(conn, &mut txn.targets);
                    self.joining.ready(conn.state.status);
                    self.unchecked.ready();
                    if conn.state.status == FAILED {
                        // The error has freed row locks.
                        txn.writes.reserved = None;
                        txn.reservations.release();
                    }
                    if conn.state.status == IDLE {
                        txn.binding.forget_tag();
                        txn.targets.ended();
                        conn.statements.end_of_transaction();
                    }
                } else {
                    let reported = parameter(body);
                    conn.record_parameters(reported);
                }
            }
            let naming = if tag == b'E' { self.relay.pending.naming() } else { 0 };
            self.relay.pending.answered(tag);
            match tag {
                b'1' | b'3' => conn.statements.names_answered(1, false),
                b'E' => conn.statements.undo_skipped(naming - self.relay.pending.naming()),
                _ => {}
            }
            self.relay.opening &= !self.relay.pending.is_empty();
            self.relay.passing.1 = length;
        }
    }

    /// Waits for the replies to everything relayed, so that the proxy's messages follow in order.
    pub(super) async fn drain_relay(&mut self) -> Result<(), End> {
        // Statements without a Sync after them belong to a transaction that is still open.
        if !self.relay.pending.is_empty() {
            self.conn.state.unsynced = !self.relay.pending.ends_with_sync();
            let mut flush = Vec::new();
            crate::wire::postgres::build::flush(&mut flush);
            self.conn.server.packets.write(&flush).await?;
        }
        while self.relay.awaits_server() {
            let event = duplex(&mut self.conn.client, &mut self.conn.server.packets, self.relay.free).await?;
            self.on_event(event)?;
        }
        self.conn.state.block = self.conn.state.status != IDLE && !self.conn.query_continues_pipeline();
        self.conn.state.skipping |= self.relay.pending.give_up();
        Ok(())
    }

    /// Relays one intercepted message unchanged, and waits for its reply.
    pub(super) async fn relay(&mut self, message: &Message) -> Result<(), End> {
        self.txn.send(&mut self.conn).await?;
        self.conn.flush_reply().await?;
        let pipelined = (self.txn.writes.may_have_written() || self.conn.query_continues_pipeline())
            && !self.conn.state.block;
        if message.tag == b'Q' {
            self.conn.state.observe_statement(fields(message.body()).next().unwrap_or_default());
            self.conn.statements.note(message.tag, message.body());
            self.txn.targets.defines |= statements::may_define(message.body());
            if scan::changes_names(message.body()) {
                self.txn.targets.forget(message.body());
            }
        }
        self.conn.server.packets.write(&message.frame).await?;
        self.relay.pending.sent(message.tag);
        while self.relay.awaits_server() {
            if self.relay.pending.copying() {
                self.scan_client()?;
            }
            let event = duplex(&mut self.conn.client, &mut self.conn.server.packets, self.relay.free).await?;
            self.on_event(event)?;
        }
        self.conn.state.block = self.conn.state.status != IDLE && !pipelined;
        self.conn.state.executed &= self.conn.state.status != IDLE;
        self.conn.state.queried = message.tag == b'Q' && pipelined && self.conn.query_continues_pipeline();
        self.conn.state.has_queried |= self.conn.state.queried;
        Ok(())
    }
}

//! Relays messages as bytes in both directions, and stops at the first one that the proxy must intercept.

use super::{
    End, IDLE, Session, invalid, isolation::unenlisted::Passage, joining::Relaying, scan, statements,
};
use crate::{
    net::{Event, duplex},
    wire::postgres::{
        Pending, header,
        message::{HEADER, parameter},
    },
};

/// Larger statements and parameters are intercepted, which buffers them.
const SCAN_LIMIT: usize = 1 << 20;

/// Progress of the byte relay. Each pair is (client to server, server to client).
#[derive(Default)]
pub struct Relay {
    /// Relayed messages that await a reply.
    pub pending: Pending,
    /// Bytes of the current message that have not arrived yet.
    passing: (usize, usize),
    /// Bytes that have arrived and may be forwarded.
    pub free: (usize, usize),
    /// A simple Query that starts with BEGIN awaits its reply.
    opening: bool,
}

impl Relay {
    /// Whether replies are outstanding or not yet forwarded.
    pub fn awaits_server(&self) -> bool {
        !self.pending.is_empty() || self.passing.1 > 0 || self.free.1 > 0
    }

    /// Releases the current client message as far as it is among the `buffered` bytes. Returns true at a message boundary.
    fn advance_client(&mut self, buffered: usize) -> bool {
        advance(&mut self.passing.0, &mut self.free.0, buffered)
    }

    /// Like [`Self::advance_client`], for the server's messages.
    fn advance_server(&mut self, buffered: usize) -> bool {
        advance(&mut self.passing.1, &mut self.free.1, buffered)
    }
}

fn advance(missing: &mut usize, free: &mut usize, buffered: usize) -> bool {
    let arrived = (*missing).min(buffered - *free);
    *missing -= arrived;
    *free += arrived;
    *missing == 0
}

impl Session {
    pub fn on_event(&mut self, event: Event) -> Result<(), End> {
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
                self.reply.bytes.extend(self.server.packets.arrived());
                Err(End::Done)
            }
        }
    }

    /// Releases the client's messages for forwarding. Returns true if the next one must be intercepted.
    pub fn scan_client(&mut self) -> Result<bool, End> {
        self.client.want(0);
        loop {
            if !self.relay.advance_client(self.client.arrived().len()) {
                return Ok(false);
            }
            let arrived = &self.client.arrived()[self.relay.free.0..];
            if self.binding.is_bound() || self.reads.enabled {
                return Ok(!arrived.is_empty());
            }
            let Some(head) = header(arrived) else { return Ok(false) };
            let (tag, length) = head.map_err(invalid)?;
            if self.relay.pending.skipping() && !matches!(tag, b'S' | b'X') {
                self.relay.passing.0 = length;
                continue;
            }
            let follows = self.settings.checks_writes || self.binding.is_local();
            if follows && (tag == b'F' || tag == b'Q' && self.goes_on()) {
                return Ok(true);
            }
            if matches!(tag, b'Q' | b'P' | b'B') {
                if length > SCAN_LIMIT {
                    return Ok(true);
                }
                let Some(message) = arrived.get(..length) else {
                    self.client.want(self.relay.free.0 + length);
                    return Ok(false);
                };
                let body = &message[HEADER..];
                let passage = match self.settings.checks_writes {
                    true if self.statements.may_write(tag, body) => {
                        self.passage(tag, body, &arrived[length..])
                    }
                    true if self.may_have_side_effects(tag, body) => Passage::Intercept,
                    // A tagged write later in the pipeline must know whether a block is open.
                    false if self.statements.moves_block(tag, body) => Passage::Intercept,
                    true | false => Passage::Pass,
                };
                if matches!(passage, Passage::Intercept) {
                    return Ok(true);
                }
                match self.relaying(tag, body) {
                    Relaying::Intercept => return Ok(true),
                    Relaying::Pass(Some(xid)) => self.binding.record_tag(xid),
                    Relaying::Pass(None) => {}
                }
                if matches!(passage, Passage::Write(_)) || self.writes_unchecked(tag, body) {
                    self.joining.wrote(self.relay.pending.readies());
                }
                if let Passage::Write(admitted) = passage {
                    self.unchecked.add(admitted, self.relay.pending.readies());
                }
                self.statements.note(tag, body);
                if self.statements.changes_names(tag, body) {
                    self.targets.forget(body);
                }
                self.targets.defines |= tag != b'B' && statements::may_define(body);
            }
            match tag {
                b'P' => self.statements.parse_sent(),
                // No remembered statement has such a long name.
                b'C' if length > SCAN_LIMIT => self.statements.close_sent(None),
                b'C' => {
                    let Some(message) = arrived.get(..length) else {
                        self.client.want(self.relay.free.0 + length);
                        return Ok(false);
                    };
                    let name = message[HEADER..].strip_prefix(b"S").and_then(|name| name.strip_suffix(&[0]));
                    self.statements.close_sent(name);
                }
                b'E' => {
                    self.state.executed |= self.state.status == IDLE && !self.relay.opening;
                    self.state.unsynced = true;
                }
                b'B' => self.skip_locked.bound_unseen = true,
                b'S' => {
                    (self.state.executed, self.state.queried, self.state.unsynced) = (false, false, false);
                    self.skip_locked.bound_unseen = false;
                }
                b'Q' => {
                    self.state.unsynced &= self.goes_on();
                    let word = scan::first_word(&arrived[HEADER..]);
                    let opens =
                        [&b"BEGIN"[..], b"START"].iter().any(|opens| word.eq_ignore_ascii_case(opens));
                    self.relay.opening |= opens;
                }
                _ => {}
            }
            self.state.begun = !matches!(tag, b'S' | b'Q' | b'F') || self.state.awaits_sync();
            self.relay.pending.sent(tag);
            self.relay.passing.0 = length;
        }
    }

    /// Releases the server's messages for forwarding.
    fn scan_server(&mut self) -> Result<(), End> {
        self.server.packets.want(0);
        loop {
            if !self.relay.advance_server(self.server.packets.arrived().len()) {
                return Ok(());
            }
            let arrived = &self.server.packets.arrived()[self.relay.free.1..];
            let Some(head) = header(arrived) else { return Ok(()) };
            let (tag, length) = head.map_err(invalid)?;
            if matches!(tag, b'Z' | b'S') {
                let Some(message) = arrived.get(..length) else {
                    self.server.packets.want(self.relay.free.1 + length);
                    return Ok(());
                };
                let body = &message[HEADER..];
                if tag == b'Z' {
                    self.state.status = body.first().copied().unwrap_or(IDLE);
                    self.defined();
                    self.joining.ready(self.state.status);
                    self.unchecked.ready();
                    if self.state.status == IDLE {
                        self.binding.forget_tag();
                        self.targets.ended();
                        self.statements.end_of_transaction();
                    }
                } else {
                    let reported = parameter(body);
                    self.reported(reported);
                }
            }
            let naming = if tag == b'E' { self.relay.pending.naming() } else { 0 };
            self.relay.pending.answered(tag);
            match tag {
                b'1' | b'3' => self.statements.names_answered(1, false),
                b'E' => self.statements.undo_skipped(naming - self.relay.pending.naming()),
                _ => {}
            }
            self.relay.opening &= !self.relay.pending.is_empty();
            self.relay.passing.1 = length;
        }
    }

    /// Waits for the replies to everything relayed, so that the proxy's messages follow in order.
    pub async fn drain_relay(&mut self) -> Result<(), End> {
        // Statements without a Sync after them belong to a transaction that is still open.
        if !self.relay.pending.is_empty() {
            self.state.unsynced = !self.relay.pending.ends_with_sync();
            let mut flush = Vec::new();
            crate::wire::postgres::build::flush(&mut flush);
            self.server.packets.write(&flush).await?;
        }
        while self.relay.awaits_server() {
            let event = duplex(&mut self.client, &mut self.server.packets, self.relay.free).await?;
            self.on_event(event)?;
        }
        self.state.block = self.state.status != IDLE && !self.goes_on();
        self.state.skipping |= self.relay.pending.give_up();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_released_as_it_arrives_and_no_further() {
        let mut relay = Relay { passing: (0, 10), ..Relay::default() };
        assert!(!relay.advance_server(4));
        assert_eq!(relay.free, (0, 4));
        assert!(relay.advance_server(25));
        assert_eq!(relay.free, (0, 10));
        assert!(relay.awaits_server());
        relay.free.1 = 0;
        assert!(!relay.awaits_server());
    }
}

//! Tracks message boundaries and outstanding replies while bytes are relayed.

use crate::wire::postgres::Pending;

/// Progress of the byte relay. Each pair is (client to server, server to client).
#[derive(Default)]
pub struct Relay {
    /// Relayed messages that await a reply.
    pub pending: Pending,
    /// Bytes of the current message that have not arrived yet.
    pub passing: (usize, usize),
    /// Bytes that have arrived and may be forwarded.
    pub free: (usize, usize),
    /// A simple Query that starts with BEGIN awaits its reply.
    pub opening: bool,
}

impl Relay {
    /// Whether replies are outstanding or not yet forwarded.
    pub fn awaits_server(&self) -> bool {
        !self.pending.is_empty() || self.passing.1 > 0 || self.free.1 > 0
    }

    /// Releases the current client message as far as it is among the `buffered` bytes. Returns true at a message boundary.
    pub fn advance_client(&mut self, buffered: usize) -> bool {
        advance(&mut self.passing.0, &mut self.free.0, buffered)
    }

    /// Like [`Self::advance_client`], for the server's messages.
    pub fn advance_server(&mut self, buffered: usize) -> bool {
        advance(&mut self.passing.1, &mut self.free.1, buffered)
    }
}

fn advance(missing: &mut usize, free: &mut usize, buffered: usize) -> bool {
    let arrived = (*missing).min(buffered - *free);
    *missing -= arrived;
    *free += arrived;
    *missing == 0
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

//! Tracks message boundaries and outstanding replies while bytes are relayed.
//!
//! To *relay* a message is to pass it on unchanged. The session decides that from the message's header. The body is then
//! forwarded as it arrives, so a large row is never buffered. This file only counts the bytes, which stay in the connections'
//! buffers.

use atone_proxy_io::wire::postgres::Pending;

/// The progress of one direction. For example, if 30 bytes of a message of 100 have arrived, `advance` makes `free` 30 and
/// `missing` 70.
#[derive(Default)]
pub(crate) struct Flow {
    /// Bytes of the current message that have not arrived yet.
    missing: usize,
    /// Bytes that have arrived and may be forwarded.
    free: usize,
}

impl Flow {
    pub(crate) fn free(&self) -> usize {
        self.free
    }

    /// Counts the newly arrived bytes of the current message as free. `buffered` is the number of bytes in the buffer, including
    /// those that are free already. Returns true once the whole message has arrived.
    pub(crate) fn advance(&mut self, buffered: usize) -> bool {
        let arrived = self.missing.min(buffered - self.free);
        self.missing -= arrived;
        self.free += arrived;
        self.missing == 0
    }

    /// This many of the free bytes have been sent on.
    pub(crate) fn forwarded(&mut self, bytes: usize) {
        self.free -= bytes;
    }
}

/// The progress of both directions of one session.
#[derive(Default)]
pub(crate) struct Relay {
    /// Relayed messages that await a reply.
    pub pending: Pending,
    /// The bytes from the client to the server.
    pub client: Flow,
    /// The bytes from the server to the client.
    pub server: Flow,
    /// A simple Query that starts with BEGIN or START TRANSACTION awaits its reply.
    opening: bool,
}

impl Relay {
    /// The bytes that may be forwarded to the server and to the client.
    pub(crate) fn free(&self) -> (usize, usize) {
        (self.client.free, self.server.free)
    }

    /// Whether replies are outstanding or not yet forwarded.
    pub(crate) fn awaits_server(&self) -> bool {
        !self.pending.is_empty() || self.server.missing > 0 || self.server.free > 0
    }

    /// Whether the client has had all of the server's last message, so that another may be sent to it.
    pub(crate) fn is_between_server_messages(&self) -> bool {
        self.server.missing == 0 && self.server.free == 0
    }

    /// Whether a transaction block is being opened that the server has not reported yet.
    pub(crate) fn is_opening_block(&self) -> bool {
        self.opening
    }

    /// Starts to relay the client's next message. `tag` is its type byte, and `length` includes its header. `opens_block` says
    /// that it is a Query that starts with BEGIN or START TRANSACTION.
    pub(crate) fn client_sent(&mut self, tag: u8, length: usize, opens_block: bool) {
        self.pending.sent(tag);
        self.opening |= opens_block;
        self.client.missing = length;
    }

    /// Starts to relay the server's next message. Once all messages are answered, the server has reported any BEGIN among them.
    pub(crate) fn server_sent(&mut self, tag: u8, length: usize) {
        self.pending.answered(tag);
        self.opening &= !self.pending.is_empty();
        self.server.missing = length;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_released_as_it_arrives_and_no_further() {
        let mut relay = Relay::default();
        relay.server_sent(b'D', 10);
        for (buffered, is_complete, free) in [(4, false, (0, 4)), (25, true, (0, 10))] {
            assert_eq!((relay.server.advance(buffered), relay.free()), (is_complete, free));
        }
        assert!(relay.awaits_server());
        relay.server.forwarded(10);
        assert!(!relay.awaits_server());
    }
}

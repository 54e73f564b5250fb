//! Wraps any autocommit statement in a transaction, in the same round trip.
//!
//! The server runs a pipelined statement even if the BEGIN before it failed. On MariaDB a KILL QUERY can hit
//! the BEGIN. A killed BEGIN does not end an earlier one's transaction, so it is sent several times and all
//! would have to be hit.

use crate::{
    mysql::{
        Command, End, QueryResult, Session,
        relay::{self, Relayed},
    },
    net::Packet,
    wire::mysql::{
        capability::{DEPRECATE_EOF, IN_TRANS},
        reply::{Expect, OkPacket},
    },
};

/// At 10,000 kills a second, one BEGIN let 70 of 6,000 writes through, two let 4, and three none.
pub const BEGINS: [&str; 3] = [BEGIN; 3];
/// Not `BEGIN`, which starts a block under MariaDB's `sql_mode=ORACLE`.
pub const BEGIN: &str = "START TRANSACTION";

impl Session {
    /// Runs a command in a transaction and relays its reply except for the last packet. The flag is true if
    /// it autocommitted anyway. With `asks`, the settings are queried in the same round trip.
    pub async fn run_in_transaction(
        &mut self,
        command: &Command,
        asks: bool,
    ) -> Result<(Relayed, Packet, bool), End> {
        let begun = self.send_after(&BEGINS, asks, command).await?;
        self.relay_in_transaction(&begun).await
    }

    /// Like [`Self::run_in_transaction`], for a large command whose first frame has not been read yet.
    pub async fn run_large_in_transaction(&mut self, first: usize) -> Result<(Relayed, Packet, bool), End> {
        self.server.restore_multi_statements(relay::LARGE).await?;
        self.server.packets.write(&self.server.frames_of(&BEGINS)).await?;
        relay::pass_frames(&mut self.client, &mut self.server, first).await?;
        let begun = self.server.results(BEGINS.len()).await?;
        self.relay_in_transaction(&begun).await
    }

    pub async fn relay_in_transaction(
        &mut self,
        begun: &[QueryResult],
    ) -> Result<(Relayed, Packet, bool), End> {
        let begun = begun.iter().any(|result| matches!(result, QueryResult::Ok(..)));
        let run = relay::reply_but_end(&mut self.client, &mut self.server, Expect::Results, true).await;
        let (relayed, end) = run?;
        // A killed BEGIN may still have opened a transaction.
        let deprecate_eof = self.server.capabilities & DEPRECATE_EOF != 0;
        let passed = !begun
            && status_of(&end.payload, deprecate_eof)
                .is_some_and(|statement_text| statement_text & IN_TRANS == 0);
        if passed {
            self.log_unchecked_commit();
        }
        Ok((relayed, end, passed))
    }

    /// Logs that a write autocommitted before its lock check.
    pub fn log_unchecked_commit(&self) {
        tracing::error!(
            resource = self.resource.backend.name(),
            "a local write autocommitted without a lock check: KILL QUERY interrupted every \
                 statement that prevents this"
        );
    }
}

/// The status flags in a reply's last packet. An error has none.
fn status_of(end: &[u8], deprecate_eof: bool) -> Option<u16> {
    match end.first()? {
        0xff => None,
        0xfe if !deprecate_eof => end.get(3..5).map(|status| u16::from_le_bytes([status[0], status[1]])),
        _ => OkPacket::read(end).map(|ok| ok.status),
    }
}

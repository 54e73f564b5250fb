//! The BEGIN around what stood alone, in one message with it: whatever that is, and whatever it calls.
//!
//! A server runs what it was sent whatever became of the BEGIN before it. MySQL's never fails; on MariaDB a KILL QUERY can hit it.
//! It does not end what an earlier one has opened, so that it is said several times: each would have to be hit.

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

/// Under 10,000 kills a second, one let 70 of 6,000 writes pass, two let 4, and three none.
pub const BEGINS: [&str; 3] = [BEGIN; 3];
/// BEGIN alone begins a block in MariaDB's sql_mode ORACLE.
pub const BEGIN: &str = "START TRANSACTION";

impl Session {
    /// Runs a statement that stands alone, or several, and passes on all of the answer but the end. Did it
    /// commit by itself? In the same message the settings are asked for, if it `asks`.
    pub async fn run_in_transaction(
        &mut self,
        command: &Command,
        asks: bool,
    ) -> Result<(Relayed, Packet, bool), End> {
        let begun = self.send_after(&BEGINS, asks, command).await?;
        self.relay_in_transaction(&begun).await
    }

    /// The same of a large command whose first frame is announced but not read yet.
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
        // A BEGIN that was killed may have opened one all the same.
        let deprecate_eof = self.server.capabilities & DEPRECATE_EOF != 0;
        let passed = !begun
            && status_of(&end.payload, deprecate_eof)
                .is_some_and(|statement_text| statement_text & IN_TRANS == 0);
        if passed {
            self.log_unchecked_commit();
        }
        Ok((relayed, end, passed))
    }

    /// Says that a write could not be kept from committing by itself.
    pub fn log_unchecked_commit(&self) {
        tracing::error!(
            resource = self.resource.backend.name(),
            "a write was committed before it was known whether its rows are locked globally: KILL QUERY hit all that keeps it from \
             that"
        );
    }
}

/// What the last packet of an answer says of the session; an error says nothing.
fn status_of(end: &[u8], deprecate_eof: bool) -> Option<u16> {
    match end.first()? {
        0xff => None,
        0xfe if !deprecate_eof => end.get(3..5).map(|status| u16::from_le_bytes([status[0], status[1]])),
        _ => OkPacket::read(end).map(|ok| ok.status),
    }
}

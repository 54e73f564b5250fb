//! Local writes to a table or view with rules, in a simple Query.
//!
//! A rule may turn a write into a SELECT. The server returns those rows only in the simple protocol, so the statement
//! is sent as a Query. A block keeps it from committing before its lock check.

use super::{End, Session, pipeline::ReplyAction, prepared::Prepared};
use crate::wire::postgres::message::LIMIT;

/// Rows are forwarded when this much is buffered.
const BUFFER_LIMIT: usize = 1 << 20;

impl Session {
    pub async fn write_with_rules(&mut self, prepared: &Prepared) -> Result<(), End> {
        if !self.state.block && !self.state.text_block {
            self.end_block("BEGIN", ReplyAction::Drop);
            self.state.text_block = true;
        }
        self.rely_on_counts(false);
        self.send().await?;
        if self.state.skipping {
            return Ok(());
        }
        self.send_query(&format!("{}\0", prepared.text)).await?;
        loop {
            let message = self.server.packets.message(LIMIT).await?;
            match message.tag {
                b'Z' => return Ok(()),
                b'S' => {
                    self.observe_text(&message.frame);
                    continue;
                }
                b'C' => self.reply.complete = Some(self.reply.bytes.len()),
                b'E' => self.state.skipping = true,
                b'D' if self.reply.bytes.len() > BUFFER_LIMIT => self.flush_reply().await?,
                _ => {}
            }
            self.reply.bytes.extend(&message.frame);
        }
    }
}

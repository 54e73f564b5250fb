//! Multi-statement queries that need inspection. Each statement is dispatched by itself, and the replies are merged as the
//! server would send them.

use super::Session;
use crate::{
    error::SYNTAX,
    link::{End, Link, edit_statuses, syntax_error},
    plan::Parts,
    statement::Statement,
};
use atone_proxy_branch::ClientError;
use atone_proxy_io::wire::mysql::{
    capability::MORE_RESULTS,
    packet::{self, HEADER},
};

impl Session {
    /// Runs each statement separately, and sends their replies as one. `parts` has the statements' byte ranges.
    pub(super) async fn run_multi_statement(
        &mut self,
        statement: &Statement,
        parts: &Parts,
    ) -> Result<(), End> {
        let command = &statement.command;
        let text = statement.sql.text();
        if !self.link.server.multi_statements() && parts.ranges.len() > 1 {
            // The server rejects it with its own error.
            return self.link.relay(command).await.map(drop);
        }

        // The server answers a comment after the last semicolon with an OK of its own, as an empty statement. Without
        // multi-statements the comment is part of the one statement.
        let empty = parts.empty && self.link.server.multi_statements();
        let mut sequence = self.link.state.reply_sequence();
        for (at, part) in parts.ranges.iter().enumerate() {
            // The statement before it may have changed how this one is read.
            self.link.settings.take_effect();
            let query = command.with_text(text, &text[part.clone()]);
            let sql = self.link.sql_of(&query);

            // Each reply is held, so that its flags and sequence ids can be rewritten. A read's reply becomes an error if the
            // memory budget has no room for it (`buffer_up_to`). Any other reply is held whatever its size, because its statement
            // may have committed already.
            if sql.as_ref().is_some_and(|sql| sql.plan.is_read()) {
                self.link.client.buffer_up_to(usize::MAX);
            } else {
                self.link.client.hold();
            }
            let done = Box::pin(self.dispatch(query, sql)).await;
            let reply = self.link.client.release_whole();
            done?;
            let reply = reply.unwrap_or_else(|_| {
                packet::frames(&self.link.error_payload(&ClientError::out_of_memory()), 1).0
            });
            let more = at + 1 < parts.ranges.len() || empty;
            let Some(next) = send_part(&mut self.link, reply, &text[part.start..], sequence, more).await?
            else {
                return Ok(());
            };
            sequence = next;
        }
        if empty {
            let status = self.link.state.lasting_status();
            self.link.client.send(&packet::ok(0, 0, status), sequence).await?;
        }
        Ok(())
    }
}

/// Sends the reply to the first statement of `rest`, from this `sequence` id on. `more`: another result follows. Returns
/// the next sequence id, or `None` after an error.
async fn send_part(
    link: &mut Link,
    mut reply: Vec<u8>,
    rest: &[u8],
    mut sequence: u8,
    more: bool,
) -> Result<Option<u8>, End> {
    let flag = if more { MORE_RESULTS } else { 0 };
    let outcome =
        edit_statuses(&mut reply, link.server.capabilities(), |status| status | flag).ok_or(End::Done)?;
    if outcome.error == Some(SYNTAX) {
        // The server's message quotes the text after the error, up to the end of the query. It has seen only this statement, so
        // `syntax_error` gets the right message by preparing all of `rest` without running it.
        reply = syntax_error(&mut link.server, rest).await?.unwrap_or(reply);
    }

    // Renumber the frames, so that they continue the replies before them.
    let mut at = 0;
    while let Some((length, _)) = reply.get(at..).and_then(packet::header) {
        reply[at + HEADER - 1] = sequence;
        at += HEADER + length;
        sequence = sequence.wrapping_add(1);
    }
    link.client.write(&reply).await?;
    Ok(outcome.error.is_none().then_some(sequence))
}

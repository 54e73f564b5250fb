//! The syntax check of a multi-statement Query.
//!
//! The server parses the whole text before it runs any of it. The proxy runs the statements one by one, so it has the
//! server check them first. As the body of a CREATE FUNCTION that is never executed, they are parsed without looking up
//! a name, taking a snapshot or needing a privilege.

use super::{End, Session, pipeline::ReplyAction, scan::first_word};
use crate::wire::postgres::Fault;
use std::ops::Range;

/// First words that mean something else in a function body. Parsing such a statement by itself looks nothing up.
const NOT_IN_A_BODY: [&[u8]; 3] = [b"BEGIN", b"END", b"RETURN"];
/// The server function that rejects a Parse of several statements, once their syntax is known to be right.
const AFTER_PARSING: &str = "exec_parse_message";

impl Session {
    /// Whether the server can parse these `parts` of a query. If not, the client has been sent the server's error.
    pub async fn check_syntax(&mut self, query: &[u8], parts: &[Range<usize>]) -> Result<bool, End> {
        let (name, mut first_error) = (self.server.own_name(), None);
        // In a failed block every Parse fails, so only the kind of error tells.
        if !self.state.failed() {
            self.queue_syntax_check(&name, query, parts);
            let Some((error, _)) = self.run_internal().await?.error else { return Ok(true) };
            first_error = Some(error.frame.to_vec());
            self.pipeline.sync(ReplyAction::Drop);
        }
        // The original text gives the error with the right position. It never runs.
        self.pipeline.parse(&name, query, &[], ReplyAction::DropUnlessSaid);
        self.pipeline.close(b'S', &name);
        self.pipeline.sync(ReplyAction::Drop);
        let mut messages = Vec::new();
        let mut ran = self.pipeline.run(&mut self.server.packets, &mut self.client, &mut messages).await?;
        self.observe(&mut ran);
        if ran.error.is_none_or(|(error, _)| Fault::read(error.body()).routine == AFTER_PARSING) {
            self.forward_async(&messages);
            // A cancel request may have hit the first check.
            let Some(error) = first_error else { return Ok(true) };
            messages = error;
        }
        self.reply.bytes.extend(messages);
        self.state.skipping = true;
        Ok(false)
    }

    fn queue_syntax_check(&mut self, name: &str, query: &[u8], parts: &[Range<usize>]) {
        let mut parse = |sql: &[u8]| {
            self.pipeline.parse(name, sql, &[], ReplyAction::Drop);
            self.pipeline.close(b'S', name);
        };
        let mut function = b"CREATE FUNCTION f() BEGIN ATOMIC ".to_vec();
        for statement in parts.iter().map(|part| &query[part.clone()]) {
            if NOT_IN_A_BODY.iter().any(|word| first_word(statement).eq_ignore_ascii_case(word)) {
                parse(statement);
            } else {
                function.extend(statement);
                function.push(b';');
            }
        }
        function.extend(b" END");
        parse(&function);
    }
}

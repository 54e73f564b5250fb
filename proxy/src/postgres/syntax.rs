//! The syntax check of a multi-statement Query.
//!
//! The server parses the whole text before it runs any of it. The proxy runs the statements one by one, so it has the
//! server check them first. As the body of a CREATE FUNCTION that is never executed, they are parsed without looking up
//! a name, taking a snapshot or needing a privilege.

use super::{Connection, End, reply_action::ReplyAction, scan::first_word};
use crate::wire::postgres::Fault;
use std::ops::Range;

/// First words that mean something else in a function body. Parsing such a statement by itself looks nothing up.
const NOT_IN_A_BODY: [&[u8]; 3] = [b"BEGIN", b"END", b"RETURN"];
/// The server function that rejects a Parse of several statements, once their syntax is known to be right.
const AFTER_PARSING: &str = "exec_parse_message";

/// Whether the server can parse these `parts` of a query. If not, the client has been sent the server's error.
pub async fn check_syntax(conn: &mut Connection, query: &[u8], parts: &[Range<usize>]) -> Result<bool, End> {
    let (name, mut first_error) = (conn.server.own_name(), None);
    // In a failed block every Parse fails, so only the kind of error tells.
    if !conn.state.failed() {
        queue_syntax_check(conn, &name, query, parts);
        let Some((error, _)) = conn.run_internal().await?.error else { return Ok(true) };
        first_error = Some(error.frame.to_vec());
        conn.pipeline.sync(ReplyAction::Drop);
    }
    // The original text gives the error with the right position. It never runs.
    conn.pipeline.parse(&name, query, &[], ReplyAction::DropExceptDiagnostics);
    conn.pipeline.close(b'S', &name);
    conn.pipeline.sync(ReplyAction::Drop);
    let mut messages = Vec::new();
    let mut ran = conn.pipeline.run(&mut conn.server.packets, &mut conn.client, &mut messages).await?;
    conn.observe(&mut ran);
    if ran.error.is_none_or(|(error, _)| Fault::read(error.body()).routine == AFTER_PARSING) {
        conn.forward_async(&messages);
        // A cancel request may have hit the first check.
        let Some(error) = first_error else { return Ok(true) };
        messages = error;
    }
    conn.reply.bytes.extend(messages);
    conn.state.skipping = true;
    Ok(false)
}

fn queue_syntax_check(conn: &mut Connection, name: &str, query: &[u8], parts: &[Range<usize>]) {
    let mut parse = |sql: &[u8]| {
        conn.pipeline.parse(name, sql, &[], ReplyAction::Drop);
        conn.pipeline.close(b'S', name);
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

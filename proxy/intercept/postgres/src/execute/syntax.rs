//! The syntax check of a multi-statement Query.
//!
//! The server parses the whole text before it runs any of it, so a syntax error in the last statement keeps the first from
//! running. The proxy runs the statements one by one, so it has the server check them first. It sends a Parse of a CREATE
//! FUNCTION that has them as its body, and never executes that. The server then parses them without looking up a name, taking a
//! snapshot or needing a privilege.
//!
//! If that fails, a second Parse sends the client's own text, so that the error has the right position. A Parse takes only one
//! statement, so this one is expected to fail even if the syntax is right. The error names the server's C function that has
//! raised it, and that name tells the two cases apart.

use crate::{
    link::{End, FirstError, Link, ReplyAction, own_name},
    statement::Query,
};
use atone_proxy_io::wire::postgres::Fault;

/// First words that mean something else in a function body. Parsing such a statement by itself looks nothing up.
const NOT_IN_A_BODY: [&str; 3] = ["BEGIN", "END", "RETURN"];

/// The server's C function that rejects a Parse of several statements, or any Parse in a failed block. It does so only after the
/// text has been parsed, so its error means that the syntax is right.
const AFTER_PARSING: &str = "exec_parse_message";

/// Whether the server can parse the statements of a query. If not, the client has been sent the server's error.
pub(crate) async fn check_syntax(link: &mut Link, query: &Query) -> Result<bool, End> {
    let name = own_name();
    let mut first_error = None;

    // First check the statements as a function body. In a transaction block that has failed, that Parse would fail whatever the
    // syntax. So it is skipped there, and the second Parse alone decides.
    if !link.block.has_failed() {
        queue_syntax_check(link, &name, query);
        let Some(FirstError { message: error, .. }) = link.run_internal().await?.error else {
            return Ok(true);
        };
        first_error = Some(error.frame.to_vec());
        link.pipeline.sync();
    }

    // Parse the original text, which gives the error with the right position. It never runs. `messages` collects what the server
    // sends for the client, including that error.
    link.pipeline.parse(&name, query.raw(), &[], ReplyAction::DropExceptDiagnostics);
    link.pipeline.close(b'S', &name);
    link.pipeline.sync();
    let mut messages = Vec::new();
    let mut ran = link.pipeline.run(&mut link.server, &mut link.client, &mut messages).await?;

    // Record the settings in the replies, and which Parse and Close messages have succeeded.
    link.observe(&mut ran);

    // The syntax is right if the Parse has succeeded, or has failed only after parsing.
    if ran.error.is_none_or(|error| Fault::read(error.message.body()).routine == AFTER_PARSING) {
        // Drop the expected error. Only ParameterStatus and NotificationResponse messages go on to the client.
        link.reply.keep_async(&messages);

        // If the first check has failed although the syntax is right, it had another reason, such as a cancel request. The client
        // gets that error.
        let Some(error) = first_error else { return Ok(true) };
        messages = error;
    }
    link.fail(&messages);
    Ok(false)
}

/// Queues Parse messages that check the syntax of all statements, under the statement name `name`.
fn queue_syntax_check(link: &mut Link, name: &str, query: &Query) {
    let mut parse = |sql: &[u8]| {
        link.pipeline.parse(name, sql, &[], ReplyAction::Drop);
        link.pipeline.close(b'S', name);
    };
    let mut function = b"CREATE FUNCTION f() BEGIN ATOMIC ".to_vec();
    for (statement, text) in query.parts() {
        if statement.starts_with(&NOT_IN_A_BODY) {
            parse(text);
        } else {
            function.extend(text);
            function.push(b';');
        }
    }
    function.extend(b" END");
    parse(&function);
}

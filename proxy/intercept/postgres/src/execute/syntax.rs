//! The syntax check of a multi-statement Query.
//!
//! The server parses the whole text before it runs any of it. The proxy runs the statements one by one, so it has the
//! server check them first. As the body of a CREATE FUNCTION that is never executed, they are parsed without looking up
//! a name, taking a snapshot or needing a privilege.

use crate::{
    link::{End, FirstError, Link, ReplyAction, own_name},
    statement::Query,
};
use atone_proxy_io::wire::postgres::Fault;

/// First words that mean something else in a function body. Parsing such a statement by itself looks nothing up.
const NOT_IN_A_BODY: [&str; 3] = ["BEGIN", "END", "RETURN"];

/// The server function that rejects a Parse of several statements, once their syntax is known to be right.
const AFTER_PARSING: &str = "exec_parse_message";

/// Whether the server can parse the statements of a query. If not, the client has been sent the server's error.
pub(crate) async fn check_syntax(link: &mut Link, query: &Query) -> Result<bool, End> {
    let name = own_name();
    let mut first_error = None;

    // In a failed block every Parse fails, so this check is skipped. Only the kind of error that the next step gets tells there.
    if !link.block.has_failed() {
        queue_syntax_check(link, &name, query);
        let Some(FirstError { message: error, .. }) = link.run_internal().await?.error else {
            return Ok(true);
        };
        first_error = Some(error.frame.to_vec());
        link.pipeline.sync();
    }

    // Parse the original text, which gives the error with the right position. It never runs.
    link.pipeline.parse(&name, query.raw(), &[], ReplyAction::DropExceptDiagnostics);
    link.pipeline.close(b'S', &name);
    link.pipeline.sync();
    let mut messages = Vec::new();
    let mut ran = link.pipeline.run(&mut link.server, &mut link.client, &mut messages).await?;
    link.observe(&mut ran);

    // The syntax is right if the Parse has succeeded, or has failed only after parsing.
    if ran.error.is_none_or(|error| Fault::read(error.message.body()).routine == AFTER_PARSING) {
        link.reply.keep_async(&messages);

        // The first check has then failed for another reason, such as a cancel request. The client gets that error.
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

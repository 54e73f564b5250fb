//! The intercepted messages that name a prepared statement: Parse, Bind, Describe and Close.
//!
//! Statements that differ only in their xid tag can *share* one statement on the server. The client's name for it is then a
//! *handle*, which these functions translate.
//!
//! A Parse or Bind is *withheld* if the proxy does not forward it, because it will send a rewritten statement in its place at the
//! Execute. A plain read's Bind may be withheld too, for a copy of the read that stays prepared (`crate::stand_in`).
//!
//! To *queue* a message is to add it to `link.pipeline`, which sends it later. Its `ReplyAction` says whether the client gets the
//! reply. A *batch* is the client's messages up to a Sync.

use crate::{
    binding::{answer_bind, placeholder},
    capture::withhold_bind,
    isolation::resolve_bound_side_effects,
    link::{Delivery, End, Expected, Link, MALFORMED, NextExecute, ReplyAction},
    round_trip::{count_planning, report},
    stand_in::withhold_read,
    statement::{Parsed, Statement, Subject},
    transaction::Transaction,
};
use atone_proxy_branch::{ClientError, tag::Comments};
use atone_proxy_io::wire::{
    postgres::{Bind, BodyReader, Message, subject},
    text::fields,
};
use atone_sql::{Unsupported, control::Function, postgres::Class};
use std::sync::Arc;

/// Shares or withholds the statement if possible, and otherwise queues its Parse. The server has no `atone` functions, so for a
/// call of one it gets a *placeholder*: a query with the same parameters and one `text` column.
pub(crate) async fn on_parse(
    link: &mut Link,
    txn: &mut Transaction,
    message: &Message,
    parsed: &Parsed,
) -> Result<(), End> {
    let Parsed { name, statement, .. } = parsed;
    remove_handle(link, name);
    if let Some(comments) = shareable(link, parsed) {
        share(link, parsed, comments);
        return Ok(());
    }

    // `withhold_parse` saves the server from analysing a tagged text whose rewritten form is still prepared. The Parse then gets
    // its reply only with the Execute. So its Bind, its Execute and the Sync must have arrived with it, which shows that the
    // client is not waiting for that reply first.
    if NextExecute::ends_batch_after_parse(link.client.arrived()) && link.withhold_parse(parsed) {
        return Ok(());
    }

    // Record the statement, and queue its Parse. If it follows an Execute of the same batch, a failed commit drops its reply. The
    // client will then prepare it again, so the proxy must know to close it. A text that is not UTF-8 cannot be rewritten, and is
    // forwarded as it is.
    link.statements.parse_sent(name, statement, link.batch.has_executed());
    match statement.class() {
        _ if !statement.is_utf8() => link.pipeline.pass(&message.frame, Expected::Parse),
        // A SET of the xid needs no placeholder, because the server accepts it like any custom setting.
        Class::Control(control) if control.function != Function::SetXid => {
            let (text, types) = placeholder(control, &statement.types);
            link.pipeline.parse(&String::from_utf8_lossy(name), text.as_bytes(), &types, ReplyAction::Pass);
        }
        // This is a misuse of an `atone` function or of the xid.
        Class::Unsupported(what @ Unsupported::Control(_)) => {
            report(link, txn, ClientError::unsupported(what).into()).await?
        }
        _ => link.pipeline.pass(&message.frame, Expected::Parse),
    }
    Ok(())
}

/// Records the portal, and queues the Bind unless the proxy withholds it or answers it itself.
pub(crate) fn on_bind(link: &mut Link, txn: &mut Transaction, message: &Message) -> Result<(), End> {
    let mut bind = Bind::read(message.body()).ok_or_else(|| link.violated(MALFORMED))?;
    let is_handle = link.statements.is_handle(&bind.statement);
    if is_handle {
        bind.statement = link.statements.on_server(&bind.statement).to_vec();
    }
    let statement = link.statements.get(&bind.statement);

    // Find out whether the statement may write or lock through a view or function.
    resolve_bound_side_effects(link, txn, &bind.statement, statement.as_deref());

    // An *awaited* Parse is a withheld one whose reply the client has not got yet. It is always that of the unnamed statement.
    let is_parse_withheld = link.statements.has_awaited_parse() && bind.statement.is_empty();
    if !is_parse_withheld {
        // If a Parse is still withheld, it is for another statement. The client expects its reply first, so it is sent after all.
        link.send_awaited_parse();
    }

    // A plain read's Bind may be withheld for a stand-in, which queues all that it needs itself. Each portal is recorded with a
    // `mark`, which is the current moment in the history of undecided branches.
    if let Some(delivery) = statement.as_ref().and_then(|read| withhold_read(link, txn, read, &bind)) {
        link.portals.bound(bind, statement, delivery, link.resource.undecided.mark());
        return Ok(());
    }

    // Otherwise decide whether the server gets this Bind. The `Delivery` says what becomes of it.
    let delivery = statement.as_ref().and_then(|statement| {
        // A Bind plans the statement, which may run functions that write. So the server's counts of changed rows may have to be
        // read before it.
        count_planning(link, txn, statement);
        withhold_bind(link, txn, statement, &bind).or_else(|| answer_bind(link, txn, statement, &bind))
    });
    let delivery = delivery.unwrap_or(Delivery::Sent);
    match delivery {
        // A handle's Bind is built anew, with the server's name. Any other is forwarded, after `before_use_of` has queued a
        // withheld Parse that it needs.
        Delivery::Sent if is_handle => link.bind(&bind, ReplyAction::Pass),
        Delivery::Sent => {
            link.before_use_of(&bind.statement);
            link.pipeline.pass(&message.frame, Expected::Bind);
        }
        // The Parse is withheld too, and both are answered when the rewritten statement is queued.
        Delivery::Withheld { .. } if is_parse_withheld => {}
        Delivery::Withheld { .. } => {
            // The client must still learn if its statement is gone, or if its result has changed.
            link.before_use_of(&bind.statement);
            link.pipeline
                .describe_statement(&String::from_utf8_lossy(&bind.statement), ReplyAction::DropUnlessError)
        }
        // The proxy has answered the Bind of a control statement itself.
        Delivery::Answered => {}
    }
    link.portals.bound(bind, statement, delivery, link.resource.undecided.mark());
    Ok(())
}

/// Queues the Close of a portal (`P`) or statement (`S`).
pub(crate) fn on_close(link: &mut Link, message: &Message) -> Result<(), End> {
    let mut reader = BodyReader(message.body());
    let (kind, name) = reader.byte().zip(reader.text()).ok_or_else(|| link.violated(MALFORMED))?;
    if kind == b'P' {
        link.portals.closed(name);
    } else {
        // The server does not know a handle's name, but confirms its Close all the same.
        remove_handle(link, name);
    }
    link.statements.close_sent((kind == b'S').then_some(name));
    link.pipeline.pass(&message.frame, Expected::Close);
    Ok(())
}

/// Queues the Describe of a statement, under the server's name for it.
pub(crate) fn on_describe_statement(link: &mut Link, message: &Message) {
    let name = named(message.body());
    if let Some(name) = name {
        link.before_use_of(name);
    }
    match name.filter(|name| link.statements.is_handle(name)) {
        Some(name) => link
            .pipeline
            .describe_statement(&String::from_utf8_lossy(link.statements.on_server(name)), ReplyAction::Pass),
        None => link.pipeline.pass(&message.frame, Expected::DescribeStatement),
    }
}

/// The statement that a Describe or Close names.
fn named(body: &[u8]) -> Option<&[u8]> {
    fields(body.strip_prefix(b"S")?).next()
}

/// Whether a message needs the functions here, and cannot be forwarded as it is. That is so if its statement can be shared, or if
/// the server lacks its statement under the client's name.
pub(crate) fn needs_translation(link: &Link, about: &Subject, body: &[u8]) -> bool {
    let is_handle = |name: &[u8]| link.statements.is_handle(name);
    let is_unknown_to_server = |name: &[u8]| is_handle(name) || link.statements.is_withheld(name);
    let names_handle = |statement: &Arc<Statement>| {
        statement.plan.session.named_statements.iter().any(|named| is_handle(&named.name))
    };
    match about {
        Subject::Parse(parsed) if is_handle(&parsed.name) || shareable(link, parsed).is_some() => true,
        Subject::Parse(_) | Subject::Query(_) => about.statements().iter().any(names_handle),
        Subject::Bind(_) => is_unknown_to_server(subject(b'B', body)),
        Subject::Nothing => named(body).is_some_and(is_unknown_to_server),
    }
}

/// `Some` if the statement can be shared. It has what the handle must keep of the statement's comments: the xid tag, and the
/// `traceparent` of distributed tracing, if there is one. Nothing is shared after an error in the batch or transaction
/// (`can_run`).
fn shareable(link: &Link, parsed: &Parsed) -> Option<Comments> {
    let statement = &parsed.statement;
    if !link.statements.may_share(&parsed.name) || !link.can_run() || !statement.has_removable_tag() {
        return None;
    }
    Comments::of(statement.text.as_bytes(), statement.carried())
}

/// Makes the client's name a handle, and queues the Parse of the statement without its tag, under a name of the proxy. A Describe
/// follows. Its reply will show whether an older shared statement can take the new one's place.
fn share(link: &mut Link, parsed: &Parsed, comments: Comments) {
    let statement = Arc::new(parsed.statement.without_tag());
    let name = link.statements.share(&parsed.name, &statement, comments, link.batch.has_executed());
    link.close_stale_statements();
    link.pipeline.parse(&name, statement.sent(), &statement.types, ReplyAction::Pass);
    link.pipeline.describe_statement(&name, ReplyAction::KeepDescription);
}

/// Forgets a handle, and closes its shared statement if no other handle uses that.
fn remove_handle(link: &mut Link, name: &[u8]) {
    if let Some(shared) = link.statements.remove_handle(name) {
        link.pipeline.close(b'S', &shared);
    }
}

/// SQL's EXECUTE and DEALLOCATE use the client's name on the server. So each handle that the statement `naming` mentions gets a
/// statement of its own under that name. For a DEALLOCATE an empty one suffices.
pub(crate) fn unshare_named(link: &mut Link, naming: &Statement) {
    for named in &naming.plan.session.named_statements {
        let name = &named.name;
        if !link.statements.is_handle(name) {
            continue;
        }
        let statement = link.statements.get(name).filter(|_| named.is_executed && link.can_run());
        let (text, types) = statement.as_ref().map(|one| (one.sent(), &one.types[..])).unwrap_or_default();
        remove_handle(link, name);
        link.pipeline.parse(&String::from_utf8_lossy(name), text, types, ReplyAction::DropUnlessError);
        if let Some(statement) = statement {
            link.statements.remember(name.clone(), statement);
        }
    }
}

//! The intercepted messages that name a prepared statement: Parse, Bind, Describe and Close.

use crate::postgres::{
    binding::{answer_bind, placeholder},
    capture::withhold_bind,
    isolation::resolve_bound_side_effects,
    link::{Delivery, End, Expected, Link, MALFORMED, Prepared, ReplyAction, own_name},
    round_trip::{count_planning, report},
    transaction::Transaction,
};
use crate::{
    txn::{ClientError, tag::Comments},
    wire::{
        postgres::{Bind, Message, Parse, Reader, subject},
        text::{fields, may_carry_xid, mentions},
    },
};
use atone_undo_log::{
    Unsupported,
    control::Function,
    postgres::{Class, stream},
};

pub async fn on_parse(link: &mut Link, txn: &mut Transaction, message: &Message) -> Result<(), End> {
    let parse = Parse::read(message.body()).ok_or_else(|| link.violated(MALFORMED))?;
    remove_handle(link, &parse.name);
    if let Some((text, comments)) = shareable(link, &parse.name, &parse.text) {
        share(link, Parse { text, ..parse }, comments);
        return Ok(());
    }
    let (name, strings) = (String::from_utf8_lossy(&parse.name).into_owned(), link.string_syntax());
    let statement = link.statements.parse_sent(parse, strings, link.batch.has_executed());
    match statement.as_deref().map(|statement| (statement.class(), &statement.types)) {
        Some((Class::Control(control), types)) if control.function != Function::SetXid => {
            let (text, types) = placeholder(control, types);
            link.pipeline.parse(&name, text.as_bytes(), &types, ReplyAction::Pass);
        }
        Some((Class::Unsupported(what @ Unsupported::Control(_)), _)) => {
            report(link, txn, ClientError::unsupported(what).into()).await?
        }
        _ => link.pipeline.pass(&message.frame, Expected::Parse),
    }
    Ok(())
}

pub fn on_bind(link: &mut Link, txn: &mut Transaction, message: &Message) -> Result<(), End> {
    let mut bind = Bind::read(message.body()).ok_or_else(|| link.violated(MALFORMED))?;
    let is_handle = link.statements.is_handle(&bind.statement);
    if is_handle {
        bind.statement = link.statements.on_server(&bind.statement).to_vec();
    }
    resolve_bound_side_effects(link, txn, &bind.statement);
    let statement = link.statements.get(&bind.statement);
    let delivery = statement.as_ref().and_then(|statement| {
        count_planning(link, txn, statement);
        withhold_bind(link, txn, statement, &bind).or_else(|| answer_bind(link, txn, statement, &bind))
    });
    let delivery = delivery.unwrap_or(Delivery::Sent);
    match delivery {
        Delivery::Sent if is_handle => link.pipeline.bind(&bind, ReplyAction::Pass),
        Delivery::Sent => link.pipeline.pass(&message.frame, Expected::Bind),
        Delivery::Withheld { .. } => {
            link.pipeline.confirm_statement(&String::from_utf8_lossy(&bind.statement))
        }
        Delivery::Answered => {}
    }
    link.portals.bound(bind, statement, delivery, link.resource.marks.known());
    Ok(())
}

pub fn on_close(link: &mut Link, message: &Message) -> Result<(), End> {
    let mut reader = Reader(message.body());
    let (kind, name) = reader.byte().zip(reader.text()).ok_or_else(|| link.violated(MALFORMED))?;
    if kind == b'P' {
        link.portals.closed(name);
    } else {
        // The server confirms the Close of a name that it does not know.
        remove_handle(link, name);
    }
    link.statements.close_sent((kind == b'S').then_some(name));
    link.pipeline.pass(&message.frame, Expected::Close);
    Ok(())
}

pub fn on_describe_statement(link: &mut Link, message: &Message) {
    match named(message.body()).filter(|name| link.statements.is_handle(name)) {
        Some(name) => {
            link.pipeline.describe_statement(&String::from_utf8_lossy(link.statements.on_server(name)))
        }
        None => link.pipeline.pass(&message.frame, Expected::DescribeStatement),
    }
}

/// The statement that a Describe or Close names.
fn named(body: &[u8]) -> Option<&[u8]> {
    fields(body.strip_prefix(b"S")?).next()
}

/// Whether the relay must leave a message to the functions here, because it makes or names a handle.
pub fn concerns_handle(link: &Link, tag: u8, body: &[u8]) -> bool {
    let (name, is_handle) = (fields(body).next().unwrap_or_default(), |name| link.statements.is_handle(name));
    match tag {
        b'P' if is_handle(name) || shareable(link, name, subject(tag, body)).is_some() => true,
        b'P' | b'Q' => !named_in_sql(link, subject(tag, body)).is_empty(),
        b'B' => is_handle(subject(tag, body)),
        _ => named(body).is_some_and(is_handle),
    }
}

/// The text without its tag, if the statement can be shared. Spaces replace a leading tag, so that error positions stay.
fn shareable(link: &Link, name: &[u8], text: &[u8]) -> Option<(Vec<u8>, Comments)> {
    if !link.statements.may_share(name)
        || !may_carry_xid(text)
        || !link.can_run()
        || std::str::from_utf8(text).is_err()
    {
        return None;
    }
    let comments = Comments::of(text, &link.settings.carried_by(text))?;
    let tokens = stream(text, true).collect::<Result<Vec<_>, _>>().ok()?;
    let (start, end) = (tokens.first()?.start, tokens.last()?.end);
    let mut bare = text[..end].to_vec();
    // A hint for the planner must stay.
    if may_carry_xid(&text[..start]) && !mentions(&text[..start], b"/*+") {
        bare[..start].fill(b' ');
    }
    (!may_carry_xid(&bare)).then_some((bare, comments))
}

/// Queues the Parse of a shared statement or, if the server has it, one that only yields the client's reply.
fn share(link: &mut Link, parse: Parse, comments: Comments) {
    let (text, types) = (parse.text.clone(), parse.types.clone());
    match link.statements.share(parse, comments, link.batch.has_executed()) {
        Prepared::NotYet(name) => link.pipeline.parse(&name, &text, &types, ReplyAction::Pass),
        Prepared::Already => {
            let empty = own_name();
            link.pipeline.parse(&empty, b"", &[], ReplyAction::Pass);
            link.pipeline.close(b'S', &empty);
        }
    }
}

fn remove_handle(link: &mut Link, name: &[u8]) {
    if let Some(shared) = link.statements.remove_handle(name) {
        link.pipeline.close(b'S', &shared);
    }
}

/// The handles that SQL's EXECUTE or DEALLOCATE name in a text, each with whether it is executed.
fn named_in_sql(link: &Link, text: &[u8]) -> Vec<(Vec<u8>, bool)> {
    if !link.statements.has_handles() || !mentions(text, b"EXECUTE") && !mentions(text, b"DEALLOCATE") {
        return Vec::new();
    }
    let tokens: Vec<_> =
        stream(text, true).map_while(Result::ok).filter(|token| !token.is_word(text, "PREPARE")).collect();
    let uses = tokens
        .windows(2)
        .filter(|two| ["EXECUTE", "DEALLOCATE"].iter().any(|word| two[0].is_word(text, word)));
    let names = uses.map(|two| {
        let name = two[1].text(text);
        let quoted = name.strip_prefix(b"\"").and_then(|name| name.strip_suffix(b"\""));
        (quoted.map_or_else(|| name.to_ascii_lowercase(), <[u8]>::to_vec), two[0].is_word(text, "EXECUTE"))
    });
    names.filter(|(name, _)| link.statements.is_handle(name)).collect()
}

/// Gives the handles that a text names in SQL statements of their own, under their names.
pub fn unshare_named(link: &mut Link, text: &[u8]) {
    for (name, is_executed) in named_in_sql(link, text) {
        let statement = link.statements.get(&name).filter(|_| is_executed && link.can_run());
        let (text, types) =
            statement.as_ref().map(|one| (one.sent().to_vec(), one.types.clone())).unwrap_or_default();
        remove_handle(link, &name);
        link.pipeline.parse(&String::from_utf8_lossy(&name), &text, &types, ReplyAction::DropUnlessError);
        statement.into_iter().for_each(|statement| link.statements.remember(name.clone(), statement));
    }
}

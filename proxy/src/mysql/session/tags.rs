//! Reads the xid tags of a command: its comments and its query attributes.

use super::required_xid::{Required, required};
use crate::{
    mysql::link::{Command, End, Link, STATEMENT_LIMIT, await_whole},
    net::Packets,
    txn::{Binding, ClientError, tag},
    wire::{
        mysql::{
            attributes, command,
            packet::{self, HEADER, MAX_PAYLOAD},
            scan::may_be_multi_statement,
        },
        text::{may_carry_xid, mentions_atone},
    },
};
use atone_undo_log::{
    carrier::{self, Carried},
    mysql::{
        analyze::split,
        sql::{SqlMode, is_unconditional},
    },
};

/// No tag's key is longer, so this much around a frame boundary shows one that is split.
const SEAM: usize = 16;

/// What the running command carries. The statements of a multi-statement share it.
pub struct Tags {
    /// The client sends query attributes.
    client_attributes: bool,
    /// The server has none, so they are removed.
    removes_attributes: bool,
    pub xid: Result<Option<tag::Tag>, ClientError>,
    /// Its text mentions `atone` outside comments, so it may be a control statement.
    pub names_atone: bool,
}

/// How a large command is handled.
pub enum LargeCommand {
    /// It has nothing to do with a global transaction.
    Untagged,
    /// It is buffered and inspected.
    Inspected,
    /// It was consumed, and the client has an error.
    Refused,
}

impl Tags {
    pub fn new(client_attributes: bool, server_attributes: bool) -> Self {
        let removes_attributes = client_attributes && !server_attributes;
        Self { client_attributes, removes_attributes, xid: Ok(None), names_atone: false }
    }
}

/// Reads the tags of a new command, and returns the command for the server.
pub async fn read_tags(
    link: &mut Link,
    binding: &Binding,
    tags: &mut Tags,
    command: Command,
) -> Result<Command, End> {
    let (payload, code) = (command.payload.clone(), command.code());
    let (mut sent, mut plain, mut carried) = (Some(Vec::new()), None, Carried::default());
    match code {
        command::QUERY => {
            let found = match tags.client_attributes {
                true => attributes::of_query(&payload),
                false => Some((Vec::new(), 1)),
            };
            let at = found.as_ref().map_or(payload.len(), |(_, at)| *at);
            // The server reports malformed attributes itself, if it knows them.
            sent = found.map(|(sent, _)| sent).or((!tags.removes_attributes).then(Vec::new));
            plain = tags.removes_attributes.then(|| attributes::query_without(&payload, at));
            carried = carried_by(link, &payload[at..]).await?;
        }
        command::STMT_EXECUTE | command::STMT_BULK_EXECUTE => {
            carried = link.statements.carried(&payload);
            let reads = tags.removes_attributes || tags.client_attributes && mentions_atone(&payload);
            if reads && code == command::STMT_EXECUTE {
                let unknown = || vec![false; attributes::value_count(&payload)];
                let long = link.statements.long_parameters(&payload).unwrap_or_else(unknown);
                sent = attributes::of_execution(&payload, &long);
                if tags.removes_attributes {
                    plain = attributes::execution_without(&payload, &long);
                    // The server would misread a command that cannot be converted.
                    sent = sent.filter(|_| plain.is_some());
                }
            }
        }
        _ => {}
    }
    tags.names_atone = carried.names_atone;
    carried.traceparent.iter().for_each(|value| binding.activity().note_trace(value));
    tags.xid = match sent {
        Some(sent) => {
            let traces = sent.iter().filter(|(name, _)| name.eq_ignore_ascii_case(b"traceparent"));
            traces.for_each(|(_, value)| binding.activity().note_trace(value));
            carried.explicit |= sent.iter().any(|(name, _)| carrier::is_explicit(name));
            carried
                .tags
                .extend(sent.into_iter().flat_map(|(name, value)| carrier::in_attribute(name, value)));
            tag::read(&carried, &[])
        }
        None => Err(ClientError::misuse("the statement's query attributes are malformed")),
    };
    let command = plain.map_or(command, Command::new);
    let is_tagged = command.is_query() && matches!(tags.xid, Ok(Some(_)));
    Ok(is_tagged.then(|| without_terminator(link, &command)).flatten().unwrap_or(command))
}

/// What a text carries. The session's settings are queried only if they may decide where a string ends.
pub async fn carried_by(link: &mut Link, text: &[u8]) -> Result<Carried, End> {
    if !mentions_atone(text) {
        return Ok(Carried::default());
    }
    let carried = carrier::in_mysql(text, link.settings.mode());
    let other = SqlMode { no_backslash_escapes: true, ..SqlMode::default() };
    if link.settings.current().is_some()
        || !text.contains(&b'\\')
        || carried == carrier::in_mysql(text, other)
            && !text.windows(2).any(|pair| !pair[0].is_ascii() && pair[1] == b'\\')
    {
        return Ok(carried);
    }
    Ok(carrier::in_mysql(text, link.settings().await?.mode))
}

/// Looks for tags in a large command. A tag may be at its very end, so a statement is buffered first.
pub async fn inspect_large(link: &mut Link, binding: &Binding, tags: &Tags) -> Result<LargeCommand, End> {
    let code = link.client.arrived()[HEADER];
    let executes = matches!(code, command::STMT_EXECUTE | command::STMT_BULK_EXECUTE);
    if !executes && !matches!(code, command::QUERY | command::STMT_PREPARE) {
        return Ok(LargeCommand::Untagged);
    }
    let (size, _) = await_whole(&mut link.client).await?;
    let frames = &link.client.arrived()[..size];
    let seam =
        |at: usize| [&frames[at - SEAM..at], &frames[at + HEADER..size.min(at + HEADER + SEAM)]].concat();
    let mut boundaries = (0..size).step_by(HEADER + MAX_PAYLOAD).skip(1);
    let tagged = may_carry_xid(frames)
        || boundaries.any(|at| may_carry_xid(&seam(at)))
        || executes && !link.statements.carried(&frames[HEADER..]).tags.is_empty();
    if tagged || binding.joined().is_some() || !matches!(required(link).await?, Required::Nothing) {
        if size <= STATEMENT_LIMIT {
            return Ok(LargeCommand::Inspected);
        }
        let failure = ClientError::too_large("a statement that has or needs an xid is limited to 64 MiB");
        return link.refuse_large(&failure).await.map(|()| LargeCommand::Refused);
    }
    if tags.removes_attributes && code == command::STMT_EXECUTE {
        return Ok(LargeCommand::Inspected);
    }
    Ok(LargeCommand::Untagged)
}

/// Overwrites the attributes of a large query that will be streamed, if the server would not understand them.
pub fn blank_attributes(client: &mut Packets, tags: &Tags) {
    let arrived = client.arrived();
    let length = packet::header(arrived).map_or(0, |(length, _)| length);
    if tags.removes_attributes
        && arrived[HEADER] == command::QUERY
        && let Some((_, at)) = attributes::of_query(&arrived[HEADER..HEADER + length])
    {
        client.overwrite(HEADER + 1..HEADER + at, b' ');
    }
}

/// The query without the semicolon between its statement and its tag, which would make it a multi-statement.
fn without_terminator(link: &Link, command: &Command) -> Option<Command> {
    let (text, mode) =
        (link.text_of(command).filter(|text| may_be_multi_statement(text))?, link.settings.mode());
    let [one] = &split(&text, mode).ok().filter(|_| is_unconditional(&text, mode))?[..] else { return None };
    let (statement, rest) = text.split_at(one.end);
    let comments = rest.trim_ascii_start().strip_prefix(b";")?;
    Some(command.with_text(&text, &[statement, b" ", comments].concat()))
}

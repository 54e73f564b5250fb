//! Reads the xid tags of a command: its comments and its query attributes.
//!
//! A *tag* is an xid that makes the statement's local transaction a branch, as in `/*atone_xid='XID'*/`. Whoever has a whole xid
//! can join or roll back its transaction, and the server shows statements in its logs and its process list. So the xid's last
//! characters, its *secret*, are masked before the server gets the command.
//!
//! *Query attributes* are named values that MySQL's protocol sends beside a statement. The proxy accepts them even if the server
//! has none, and then removes them. A *traceparent* is a W3C trace context. The proxy's HTTP gateway puts a prefix of the xid
//! into it. By that prefix the proxy recognizes a write that has lost its tag.
//!
//! `Carried` has what a statement's text holds for Atone: the `tags` in its comments, its `traceparent`, and whether the word
//! `atone` occurs outside the comments (`names_atone`).
//!
//! A command is *large* from 1 MiB on. Unless the session is bound to a global transaction, such a command is streamed to the
//! server if `inspect_large` finds no reason to inspect it.

use super::required_xid::{Required, required};
use crate::{
    link::{Command, End, Link, STATEMENT_LIMIT, await_whole},
    plan::Sql,
};
use atone_protocol::XidPrefix;
use atone_proxy_branch::{Binding, ClientError, tag};
use atone_proxy_branch::{Tag, lost_tags::gateway_trace};
use atone_proxy_io::{
    net::Packets,
    wire::{
        mysql::{
            attributes::{self, Attribute},
            command,
            packet::{self, HEADER, MAX_PAYLOAD},
        },
        text::{may_carry_xid, mentions_atone},
    },
};
use atone_sql::{
    carrier::{self, Carried},
    mysql::sql::SqlMode,
    secret::{self, Secrets},
};

/// The bytes on each side of a frame header that are searched for a tag which the header splits. No tag's key, such as
/// `atone_xid`, is longer.
const SEAM: usize = 16;

/// What the running command carries. The statements of a multi-statement share it.
pub(crate) struct Tags {
    /// The client sends query attributes.
    client_attributes: bool,
    /// The client sends query attributes and the server does not support them, so they are removed.
    removes_attributes: bool,
    /// The command's tag, or the error for an invalid one.
    pub xid: Result<Option<Tag>, ClientError>,
    /// The xid prefix that the gateway has put into the command's traceparent, if any.
    pub gateway_trace: Option<XidPrefix>,
}

/// How a large command is handled.
pub(crate) enum LargeCommand {
    /// The command has nothing to do with a global transaction, and is streamed.
    Untagged,
    /// The command is buffered and inspected.
    Inspected,
    /// The command was consumed, and the client has an error.
    Refused,
}

impl Tags {
    pub(crate) fn new(client_attributes: bool, server_attributes: bool) -> Self {
        let removes_attributes = client_attributes && !server_attributes;
        Self { client_attributes, removes_attributes, xid: Ok(None), gateway_trace: None }
    }
}

/// Lexes a new command and reads its tags. Returns the command for the server, and its SQL if the proxy has that.
pub(crate) async fn read_tags(
    link: &mut Link,
    binding: &mut Binding,
    tags: &mut Tags,
    command: Command,
) -> Result<(Command, Option<Sql>), End> {
    let payload = command.payload.clone();
    let code = command.code();
    let Attributes { sent, without_attributes } = find_attributes(link, tags, code, &payload);

    // If the attributes stay, the secrets of their xids are masked.
    let masked = || without_secrets_in_attributes(&payload, sent.as_deref()?);
    let mut command = without_attributes.or_else(masked).map_or(command, Command::new);

    // Read its comments. Those of a prepared statement were read when it was prepared.
    let mut sql = link.sql_of(&command);
    let carried = match (code, &mut sql) {
        (command::QUERY, Some(sql)) => carried_by(link, sql).await?,
        (command::STMT_EXECUTE | command::STMT_BULK_EXECUTE, _) => link.statements.carried(&payload),
        _ => Carried::default(),
    };

    // Mask the secrets of the xids in its comments. Only comments change, so a statement with a template need not be lexed again.
    if command.is_query()
        && let Some(masked) = sql.as_ref().and_then(|sql| sql.masked_text(&carried.tags))
        && let Some(original) = sql.take()
    {
        command = command.with_text(original.text(), &masked);
        sql = original.with_other_comments(masked.into()).or_else(|| link.sql_of(&command));
    }

    note_traces(binding, tags, &carried, sent.as_deref().unwrap_or_default());
    tags.xid = combine_tags(binding, &command, carried, sent);

    // Remove a semicolon between a statement and its tag.
    let is_tagged = command.is_query() && matches!(tags.xid, Ok(Some(_)));
    if is_tagged
        && let Some(sql) = &sql
        && let Some(command) = without_terminator(&command, sql)
    {
        let sql = link.sql_of(&command);
        return Ok((command, sql));
    }
    Ok((command, sql))
}

/// A command's query attributes.
struct Attributes<'a> {
    /// The name and value of each. `None` if they are malformed, and the proxy must report that.
    sent: Option<Vec<Attribute<'a>>>,
    /// The payload without them, if the server does not support them.
    without_attributes: Option<Vec<u8>>,
}

/// Finds the query attributes in the `payload` of a command with this `code`.
fn find_attributes<'a>(link: &Link, tags: &Tags, code: u8, payload: &'a [u8]) -> Attributes<'a> {
    match code {
        command::QUERY if tags.client_attributes => {
            let found = attributes::of_query(payload);
            let sql_start = found.as_ref().map_or(payload.len(), |(_, sql_start)| *sql_start);
            let sent = found.map(|(sent, _)| sent);
            if tags.removes_attributes {
                Attributes { sent, without_attributes: Some(attributes::query_without(payload, sql_start)) }
            } else {
                // A server that supports attributes reports malformed ones itself, so they count as none here.
                Attributes { sent: Some(sent.unwrap_or_default()), without_attributes: None }
            }
        }
        command::STMT_EXECUTE
            if tags.removes_attributes || (tags.client_attributes && mentions_atone(payload)) =>
        {
            // `is_long_data` says of each parameter whether it was sent ahead as long data, and so has no value in this command.
            let unknown = || vec![false; attributes::value_count(payload)];
            let is_long_data = link.statements.long_parameters(payload).unwrap_or_else(unknown);
            let sent = attributes::of_execution(payload, &is_long_data);
            if !tags.removes_attributes {
                return Attributes { sent, without_attributes: None };
            }
            match attributes::execution_without(payload, &is_long_data) {
                Some(converted) => Attributes { sent, without_attributes: Some(converted) },
                // The server would misread a command that cannot be converted.
                None => Attributes { sent: None, without_attributes: None },
            }
        }
        _ => Attributes { sent: Some(Vec::new()), without_attributes: None },
    }
}

/// Notes the traceparents of a command: for operators as the trace of the local transaction, and in `tags` for the gateway's xid
/// prefix. One in an attribute overrides one in a comment.
fn note_traces(binding: &mut Binding, tags: &mut Tags, carried: &Carried, sent: &[Attribute<'_>]) {
    let concerns_atone = !carried.tags.is_empty() || carried.names_atone || binding.joined().is_some();
    if concerns_atone && let Some(trace) = &carried.traceparent {
        binding.activity().note_trace(trace);
    }
    tags.gateway_trace = carried.traceparent.as_deref().and_then(gateway_trace);

    for (_, trace) in sent.iter().filter(|(name, _)| name.eq_ignore_ascii_case(b"traceparent")) {
        binding.activity().note_trace(trace);
        tags.gateway_trace = gateway_trace(trace);
    }
}

/// The one tag that a command's comments (`carried`) and its attributes (`sent`) give together, if any.
fn combine_tags(
    binding: &mut Binding,
    command: &Command,
    mut carried: Carried,
    sent: Option<Vec<Attribute<'_>>>,
) -> Result<Option<Tag>, ClientError> {
    let prepared_tags = if command.is_query() { 0 } else { carried.tags.len() };
    let tag = match sent {
        Some(sent) => {
            // A tag is *explicit* if it is given as `atone_xid`. Any other has come with a trace, which background work may
            // inherit. If the transaction of such a tag has already committed, the write runs outside it and does not fail.
            carried.explicit |= sent.iter().any(|(name, _)| carrier::is_explicit(name));
            carried
                .tags
                .extend(sent.into_iter().flat_map(|(name, value)| carrier::in_attribute(name, value)));

            // The empty list is for assignments to `atone.xid`, which only PostgreSQL has.
            tag::read(&carried, &[])
        }
        None => Err(ClientError::misuse("the statement's query attributes are malformed")),
    };

    // `tag_history` remembers the last tag that the client has sent, in order to notice a later write that has lost its xid. It
    // has already got the tags in a prepared statement's text, at the prepare. So an execution is reported to it only if its
    // attributes add a tag.
    if carried.tags.len() > prepared_tags {
        binding.tag_history.text_arrived(&carried);
    }
    tag
}

/// The payload with the secret of each xid masked that these of its attributes carry, if they carry any.
fn without_secrets_in_attributes(payload: &[u8], attributes: &[(&[u8], &[u8])]) -> Option<Vec<u8>> {
    let mut secrets = Secrets::new();
    for (name, value) in attributes {
        for xid in carrier::in_attribute(name, value) {
            // The value is a slice of the payload, so their addresses give its offset.
            let start = value.as_ptr().addr().checked_sub(payload.as_ptr().addr())?;
            secrets.extend(secret::within(payload, start..start + value.len(), &xid));
        }
    }
    (!secrets.is_empty()).then(|| secret::masked(payload, &secrets))
}

/// What a text carries. If the session's settings decide where a string ends and thus what is a comment, they are queried, and
/// the text is read again.
pub(crate) async fn carried_by(link: &mut Link, sql: &mut Sql) -> Result<Carried, End> {
    let text = sql.text();
    if sql.is_guessed() && mentions_atone(text) {
        // The settings matter only if a backslash may or may not be an escape: under NO_BACKSLASH_ESCAPES, or as the second byte
        // of a character.
        let without_escapes = SqlMode { no_backslash_escapes: true, ..SqlMode::default() };
        let may_be_double_byte = text.windows(2).any(|pair| !pair[0].is_ascii() && pair[1] == b'\\');
        let may_differ = text.contains(&b'\\')
            && (may_be_double_byte
                || carrier::in_mysql(text, SqlMode::default()) != carrier::in_mysql(text, without_escapes));
        // A statement that names the reserved schema `atone` is refused. Under the real settings that name may be in a string,
        // so they are needed for this too.
        if may_differ || sql.plan.mentions().is_some_and(|mentions| mentions.names_schema) {
            *sql = Box::pin(link.settings()).await.map(|settings| link.sql_under(sql, &settings))?;
        }
    }
    Ok(sql.carried())
}

/// Looks for tags in a large command. A tag may be at its very end, so a statement is buffered first.
pub(crate) async fn inspect_large(
    link: &mut Link,
    binding: &Binding,
    tags: &Tags,
) -> Result<LargeCommand, End> {
    let code = link.client.arrived()[HEADER];
    let executes = matches!(code, command::STMT_EXECUTE | command::STMT_BULK_EXECUTE);
    if code == command::STMT_SEND_LONG_DATA {
        // The value of a parameter is kept if its statement will run in a global transaction. The statement's id follows the
        // command byte. `await_whole` buffers all frames, and returns their size. This command has no reply, so a value that is
        // too large is refused only at the execution.
        link.client.fill_to(HEADER + 1 + size_of::<u32>()).await?;
        let is_tagged = !link.statements.carried(&link.client.arrived()[HEADER..]).tags.is_empty();
        if is_tagged || binding.joined().is_some() {
            let (size, _) = await_whole(&mut link.client).await?;
            if size <= STATEMENT_LIMIT {
                return Ok(LargeCommand::Inspected);
            }
        }
    }
    if !executes && !matches!(code, command::QUERY | command::STMT_PREPARE) {
        return Ok(LargeCommand::Untagged);
    }
    let (size, _) = await_whole(&mut link.client).await?;
    let frames = &link.client.arrived()[..size];

    let was_prepared_with_tag = || executes && !link.statements.carried(&frames[HEADER..]).tags.is_empty();
    let tagged = frames_may_carry_xid(frames) || was_prepared_with_tag();

    // A statement that has an xid must be analysed, and so must one that may need an xid. The setting `require_xid` lists the
    // accounts and tables whose writes are refused without one.
    if tagged || binding.joined().is_some() || !matches!(required(link).await?, Required::Nothing) {
        if size <= STATEMENT_LIMIT {
            return Ok(LargeCommand::Inspected);
        }
        let failure = ClientError::too_large("a statement that has or needs an xid is limited to 64 MiB");
        return link.refuse_large(&failure).await.map(|()| LargeCommand::Refused);
    }

    // The attributes of an execution can be removed only from the whole command.
    if tags.removes_attributes && code == command::STMT_EXECUTE {
        return Ok(LargeCommand::Inspected);
    }
    Ok(LargeCommand::Untagged)
}

/// Whether the frames of a command may have a tag. A frame header may split the tag, so the bytes around each header are searched
/// again without it.
fn frames_may_carry_xid(frames: &[u8]) -> bool {
    let around_header = |at: usize| {
        let before = &frames[at - SEAM..at];
        let after = &frames[at + HEADER..frames.len().min(at + HEADER + SEAM)];
        [before, after].concat()
    };
    let mut later_headers = (0..frames.len()).step_by(HEADER + MAX_PAYLOAD).skip(1);
    may_carry_xid(frames) || later_headers.any(|at| may_carry_xid(&around_header(at)))
}

/// Overwrites the attributes of a large query that will be streamed, if the server would not understand them.
///
/// They become spaces before the SQL, so the frame keeps its length.
pub(crate) fn blank_attributes(client: &mut Packets, tags: &Tags) {
    let arrived = client.arrived();
    let length = packet::header(arrived).map_or(0, |(length, _)| length);
    if tags.removes_attributes
        && arrived[HEADER] == command::QUERY
        && let Some((_, at)) = attributes::of_query(&arrived[HEADER..HEADER + length])
    {
        client.overwrite(HEADER + 1..HEADER + at, b' ');
    }
}

/// The query without the semicolon in `UPDATE …; /*atone_xid='XID'*/`, which would make it a multi-statement. `None` if it has no
/// such semicolon.
fn without_terminator(command: &Command, sql: &Sql) -> Option<Command> {
    if !sql.plan.may_be_multi_statement() || !sql.plan.is_one_statement() {
        return None;
    }
    let (statement, rest) = sql.text().split_at(sql.body().end);
    let comments = rest.trim_ascii_start().strip_prefix(b";")?;
    Some(command.with_text(sql.text(), &[statement, b" ", comments].concat()))
}

//! Reads the xid tags of a command: its comments and its query attributes.

use super::{Command, End, STATEMENT_LIMIT, Session};
use crate::{
    txn::{ClientError, tag},
    wire::{
        mysql::{
            attributes, command,
            packet::{self, HEADER, MAX_PAYLOAD},
        },
        text::{may_carry_xid, mentions_atone},
    },
};
use atone_protocol::Xid;
use atone_undo_log::{
    carrier::{self, Carried},
    mysql::sql::SqlMode,
};

/// No tag's key is longer, so this much around a frame boundary shows one that is split.
const SEAM: usize = 16;

/// What the running command carries. The statements of a multi-statement share it.
pub struct Tags {
    /// The client sends query attributes.
    client_attributes: bool,
    /// The server has none, so they are removed.
    removes_attributes: bool,
    pub xid: Result<Option<Xid>, ClientError>,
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

impl Session {
    /// Reads the tags of a new command, and returns the command for the server.
    pub async fn read_tags(&mut self, command: Command) -> Result<Command, End> {
        let (payload, code) = (command.payload.clone(), command.code());
        let (mut sent, mut plain, mut carried) = (Some(Vec::new()), None, Carried::default());
        match code {
            command::QUERY => {
                let found = match self.tags.client_attributes {
                    true => attributes::of_query(&payload),
                    false => Some((Vec::new(), 1)),
                };
                let at = found.as_ref().map_or(payload.len(), |(_, at)| *at);
                // The server reports malformed attributes itself, if it knows them.
                sent = found.map(|(sent, _)| sent).or((!self.tags.removes_attributes).then(Vec::new));
                plain = self.tags.removes_attributes.then(|| attributes::query_without(&payload, at));
                carried = self.carried_by(&payload[at..]).await?;
            }
            command::STMT_EXECUTE | command::STMT_BULK_EXECUTE => {
                carried = self.statements.carried(&payload);
                let reads =
                    self.tags.removes_attributes || self.tags.client_attributes && mentions_atone(&payload);
                if reads && code == command::STMT_EXECUTE {
                    let unknown = || vec![false; attributes::value_count(&payload)];
                    let long = self.statements.long_parameters(&payload).unwrap_or_else(unknown);
                    sent = attributes::of_execution(&payload, &long);
                    if self.tags.removes_attributes {
                        plain = attributes::execution_without(&payload, &long);
                        // The server would misread a command that cannot be converted.
                        sent = sent.filter(|_| plain.is_some());
                    }
                }
            }
            _ => {}
        }
        self.tags.names_atone = carried.names_atone;
        carried.traceparent.iter().for_each(|value| self.binding.activity().note_trace(value));
        self.tags.xid = match sent {
            Some(sent) => {
                let traces = sent.iter().filter(|(name, _)| name.eq_ignore_ascii_case(b"traceparent"));
                traces.for_each(|(_, value)| self.binding.activity().note_trace(value));
                carried
                    .tags
                    .extend(sent.into_iter().flat_map(|(name, value)| carrier::in_attribute(name, value)));
                tag::resolve(&carried.tags)
            }
            None => Err(ClientError::misuse("the statement's query attributes are malformed")),
        };
        Ok(plain.map_or(command, Command::new))
    }

    /// What a text carries. The session's settings are queried only if they may decide where a string ends.
    pub async fn carried_by(&mut self, text: &[u8]) -> Result<Carried, End> {
        if !mentions_atone(text) {
            return Ok(Carried::default());
        }
        let carried = carrier::in_mysql(text, self.settings.mode());
        let other = SqlMode { no_backslash_escapes: true, ..SqlMode::default() };
        if self.settings.current.is_some()
            || !text.contains(&b'\\')
            || carried == carrier::in_mysql(text, other)
                && !text.windows(2).any(|pair| !pair[0].is_ascii() && pair[1] == b'\\')
        {
            return Ok(carried);
        }
        Ok(carrier::in_mysql(text, self.settings().await?.mode))
    }

    /// Looks for tags in a large command. A tag may be at its very end, so a statement is buffered first.
    pub async fn inspect_large(&mut self) -> Result<LargeCommand, End> {
        let code = self.client.arrived()[HEADER];
        let executes = matches!(code, command::STMT_EXECUTE | command::STMT_BULK_EXECUTE);
        if !executes && !matches!(code, command::QUERY | command::STMT_PREPARE) {
            return Ok(LargeCommand::Untagged);
        }
        let (size, sequence) = self.await_whole().await?;
        let frames = &self.client.arrived()[..size];
        let seam =
            |at: usize| [&frames[at - SEAM..at], &frames[at + HEADER..size.min(at + HEADER + SEAM)]].concat();
        let mut boundaries = (0..size).step_by(HEADER + MAX_PAYLOAD).skip(1);
        let tagged = may_carry_xid(frames)
            || boundaries.any(|at| may_carry_xid(&seam(at)))
            || executes && !self.statements.carried(&frames[HEADER..]).tags.is_empty();
        if tagged || self.binding.joined().is_some() || self.requires_xid().await? {
            if size <= STATEMENT_LIMIT {
                return Ok(LargeCommand::Inspected);
            }
            self.client.take(size);
            self.state.reply_sequence = sequence.wrapping_add(1);
            let failure = ClientError::too_large("a statement that has or needs an xid is limited to 64 MiB");
            return self.fail(&failure).await.map(|()| LargeCommand::Refused);
        }
        if self.tags.removes_attributes && code == command::STMT_EXECUTE {
            return Ok(LargeCommand::Inspected);
        }
        Ok(LargeCommand::Untagged)
    }

    /// Overwrites the attributes of a large query that will be streamed, if the server would not understand them.
    pub fn blank_attributes(&mut self) {
        let arrived = self.client.arrived();
        let length = packet::header(arrived).map_or(0, |(length, _)| length);
        if self.tags.removes_attributes
            && arrived[HEADER] == command::QUERY
            && let Some((_, at)) = attributes::of_query(&arrived[HEADER..HEADER + length])
        {
            self.client.overwrite(HEADER + 1..HEADER + at, b' ');
        }
    }
}

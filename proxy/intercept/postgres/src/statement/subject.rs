//! The statements that one of the client's messages is about.
//!
//! The *relay*, which forwards the messages that need nothing, reads a message once to decide whether to intercept it. The
//! intercepting loop then reuses that `Subject`, if `was_read_from` confirms that it is of the same message.
//!
//! A part of each xid is *secret*. It is *masked*, or overwritten, in the text that the server gets, so that the server's logs do
//! not show it.

use super::{
    plan::{BlockRole, Plans},
    query::Query,
    text::{Statement, Syntax},
};
use atone_proxy_io::wire::postgres::Parse;
use atone_sql::{
    carrier::Carried,
    secret::{self, Secrets, masked},
};
use std::sync::Arc;

/// The statements of a Query or Parse, or the one that a Bind names.
pub(crate) enum Subject {
    Query(Query),
    Parse(Parsed),
    /// The statement that a Bind names. `None`: it was prepared in SQL, or the proxy does not know it.
    Bind(Option<Arc<Statement>>),
    /// The message is of another type, or malformed.
    Nothing,
}

/// The statement of a Parse.
pub(crate) struct Parsed {
    /// The statement's name, which is empty for the unnamed statement.
    pub name: Vec<u8>,
    pub statement: Arc<Statement>,
    /// The session settings under which its text was lexed, such as `standard_conforming_strings`.
    syntax: Syntax,
}

impl Subject {
    /// Reads the text in the body of a Query (`Q`) or Parse (`P`).
    pub(crate) fn read(message_type: u8, body: &[u8], syntax: Syntax, plans: &Plans) -> Self {
        if message_type == b'Q' {
            return Self::Query(Query::read(query_text(body), syntax, plans));
        }
        let Some(Parse { name, text, types }) = Parse::read(body) else { return Self::Nothing };
        let statement = Arc::new(Statement::read(text, types, syntax, plans));
        Self::Parse(Parsed { name: name.to_vec(), statement, syntax })
    }

    /// Whether [`Self::read`] would give the same for this message.
    pub(crate) fn was_read_from(&self, message_type: u8, body: &[u8], syntax: Syntax) -> bool {
        match (self, message_type) {
            (Self::Query(query), b'Q') => query.syntax == syntax && self.has_text(query_text(body)),
            (Self::Parse(parsed), b'P') => {
                let Parsed { name, statement, .. } = parsed;
                let is_same = |parse: Parse<'_>| {
                    parse.name == name && self.has_text(parse.text) && parse.types == statement.types
                };
                parsed.syntax == syntax && Parse::read(body).is_some_and(is_same)
            }
            (Self::Query(_) | Self::Parse(_) | Self::Bind(_) | Self::Nothing, _) => false,
        }
    }

    /// The text for the server, and its offset in the body of the message.
    fn sent(&self) -> Option<(usize, &[u8])> {
        match self {
            Self::Query(query) => Some((0, query.raw())),
            Self::Parse(parsed) => Some((parsed.name.len() + 1, parsed.statement.sent())),
            Self::Bind(_) | Self::Nothing => None,
        }
    }

    /// Like [`Self::sent`], if the message may have a secret that the server must not get.
    pub(crate) fn masked_text(&self) -> Option<(usize, &[u8])> {
        let carried = self.carried()?;
        self.sent().filter(|_| !carried.tags.is_empty() || !carried.settings.is_empty())
    }

    /// Whether this subject was read from `text`. The subject keeps only its masked text, so `text` is masked too and then
    /// compared.
    ///
    /// A wrong `false` is harmless, because the caller then reads the text again. It occurs if the text assigns an xid to
    /// `atone.xid`, or has its tag's xid as data too. The masking here is simpler than that of `sent`, and differs there.
    fn has_text(&self, text: &[u8]) -> bool {
        let Some(((_, sent), carried)) = self.sent().zip(self.carried()) else { return false };
        let tags = carried.tags.iter();
        let secrets = tags.flat_map(|xid| secret::within(text, 0..text.len(), xid)).collect::<Secrets>();

        // If `text` has none of the subject's xids, it can be the same only if the subject has no tag. Otherwise a text that
        // merely looks like the masked one would get the subject's xid.
        if secrets.is_empty() {
            sent == text && carried.tags.is_empty()
        } else {
            sent == masked(text, &secrets)
        }
    }

    pub(crate) fn statements(&self) -> &[Arc<Statement>] {
        match self {
            Self::Query(query) => &query.statements,
            Self::Parse(parsed) => std::slice::from_ref(&parsed.statement),
            Self::Bind(statement) => statement.as_slice(),
            Self::Nothing => &[],
        }
    }

    /// The statements whose text is in the message itself. A Bind has none.
    pub(crate) fn new_statements(&self) -> &[Arc<Statement>] {
        match self {
            Self::Query(_) | Self::Parse(_) => self.statements(),
            Self::Bind(_) | Self::Nothing => &[],
        }
    }

    /// The xids that the message's own text carries: `tags` in its comments, and `settings`, its assignments that may be to
    /// `atone.xid`.
    pub(crate) fn carried(&self) -> Option<&Carried> {
        match self {
            Self::Query(query) => Some(query.carried()),
            Self::Parse(parsed) => Some(parsed.statement.carried()),
            Self::Bind(_) | Self::Nothing => None,
        }
    }

    /// Whether its first statement begins or ends a transaction block, as BEGIN, COMMIT and ROLLBACK do.
    pub(crate) fn moves_block(&self) -> bool {
        self.statements().first().is_some_and(|statement| statement.plan.traits.moves_block)
    }

    /// What the message means for the start of a block: it begins one, sets its isolation level, has several statements, or is
    /// anything else. The session follows that to know when a block takes its snapshot. Unlike `moves_block`, it ignores a
    /// block's end.
    pub(crate) fn block_role(&self) -> BlockRole {
        match self.statements() {
            [] => BlockRole::Other,
            [one] => one.plan.traits.block_role,
            _ => BlockRole::Several,
        }
    }
}

fn query_text(body: &[u8]) -> &[u8] {
    body.strip_suffix(&[0]).unwrap_or(body)
}

//! [`Statement`]: the SQL that a command runs, and all that lexing it shows.

use super::{
    control::Mentions,
    kind::{Kind, kind_of},
    parts::sole_statement,
    read_kind::{ReadKind, read_kind_of},
    words::may_lock,
};
use crate::mysql::link::Command;
use atone_undo_log::{
    control::Control,
    mysql::{
        analyze::{Class, Locks, classify, classify_tokens, locks, names_in},
        sql::{SqlMode, tokens},
    },
};
use bytes::Bytes;
use std::{borrow::Cow, sync::OnceLock};

/// What the proxy has of a command's SQL.
pub enum Body {
    Text,
    /// It executes a prepared control statement.
    Control(Control),
    /// It may execute a prepared statement that was too large to keep.
    Oversized,
    /// It has no SQL, malformed attributes, or an id that the server does not know either.
    Missing,
}

/// A command and its SQL. This is the value that the stages get.
pub struct Statement {
    pub command: Command,
    pub body: Body,
    /// Empty if the proxy does not have it.
    pub text: Bytes,
    /// It is a query that mentions `atone` outside comments.
    names_atone: bool,
    facts: OnceLock<(SqlMode, Facts)>,
}

/// What one pass of the lexer shows.
#[derive(Clone)]
pub struct Facts {
    pub class: Class,
    pub kind: Kind,
    pub returns: ReadKind,
    /// It is no write, and has FOR UPDATE or FOR SHARE.
    pub locks_rows: bool,
    pub mentions: Mentions,
}

impl Statement {
    pub fn new(command: Command, body: Body, text: Bytes, names_atone: bool) -> Self {
        Self { names_atone: names_atone && command.is_query(), command, body, text, facts: OnceLock::new() }
    }

    /// A statement that the proxy has derived from the client's.
    pub fn with_text(command: Command, text: Bytes) -> Self {
        Self::new(command, Body::Text, text, false)
    }

    #[cfg(test)]
    pub fn query(text: Bytes) -> Self {
        Self::with_text(Command::new([&[3], &text[..]].concat()), text)
    }

    /// It without a trailing semicolon or comment, which would make the server send two results. `None` if it has neither.
    pub fn trimmed(&self, mode: SqlMode) -> Option<Self> {
        let sole = self.command.is_query().then(|| sole_statement(&self.text, mode))?;
        (sole.len() < self.text.len())
            .then(|| Self::with_text(self.command.with_text(&self.text, &sole), sole))
    }

    /// Lexes the text on the first call. Only a step that runs before the session's settings are known may have assumed
    /// another mode.
    pub fn facts(&self, mode: SqlMode) -> Cow<'_, Facts> {
        let (assumed, facts) = self.facts.get_or_init(|| (mode, self.lex(mode)));
        if *assumed == mode { Cow::Borrowed(facts) } else { Cow::Owned(self.lex(mode)) }
    }

    /// Whether the proxy itself executes or refuses it, because it addresses Atone.
    pub fn is_for_proxy(&self, mode: SqlMode) -> bool {
        matches!(self.body, Body::Control(_)) || self.names_atone && self.facts(mode).mentions.any()
    }

    fn lex(&self, mode: SqlMode) -> Facts {
        let mentions = if self.names_atone { Mentions::of(&self.text, mode) } else { Mentions::default() };
        Facts { mentions, ..Facts::of(&self.text, mode) }
    }
}

impl Facts {
    /// Those of any text, such as a part of a multi-statement. They have no mentions.
    pub fn of(text: &[u8], mode: SqlMode) -> Self {
        let mentions = Mentions::default();
        let Ok(all) = tokens(text, mode) else {
            // The server either rejects it too, or lexes it differently.
            let returns = ReadKind::Uncheckable("a statement that the proxy cannot parse");
            return Facts {
                class: classify(text, mode),
                kind: Kind::Unparsed,
                returns,
                locks_rows: false,
                mentions,
            };
        };
        let class = classify_tokens(text, mode, &all);
        let locks_rows = class != Class::Write && may_lock(text) && locks(text, mode) != Locks::None;
        let (kind, returns) =
            (kind_of(text, &all, &class, mode), read_kind_of(text, &all, &class, locks_rows));
        Facts { class, kind, returns, locks_rows, mentions }
    }
}

/// Whether it is one read without function calls.
pub fn is_plain_read(text: &[u8], mode: SqlMode) -> bool {
    Facts::of(text, mode).kind == Kind::Read
        && names_in(text, mode).is_some_and(|names| names.called.is_empty())
}

//! Reads what a statement assigns to the settings that decide what a table's name means.
//!
//! A value is known only if the statement gives it as a literal or a parameter, and assigns it unconditionally.

use atone_undo_log::{
    postgres::{may_choose_names, tokens},
    token::{Kind, Token},
};
use std::hash::{DefaultHasher, Hash, Hasher};

/// A part of a session's state on which cached names depend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setting {
    SearchPath,
    Role,
    Authorization,
    /// The session's temporary tables and other DDL.
    Definitions,
    /// `atone.lock_wait` changes no name, but the lookup of a name reads it.
    LockWait,
}

impl Setting {
    pub(crate) const ALL: [Self; 5] =
        [Self::SearchPath, Self::Role, Self::Authorization, Self::Definitions, Self::LockWait];

    fn named(name: &[u8]) -> Option<Self> {
        match &name.to_ascii_lowercase()[..] {
            b"search_path" | b"schema" => Some(Self::SearchPath),
            b"role" => Some(Self::Role),
            b"session_authorization" | b"authorization" => Some(Self::Authorization),
            b"atone.lock_wait" => Some(Self::LockWait),
            _ => None,
        }
    }
}

/// The new value of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Value {
    /// The value with which the session has started.
    Initial,
    /// The hash of a value that the statement gives.
    Given(u64),
    /// Only the server knows the value.
    Unknown,
}

/// How long a new value lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lifetime {
    Transaction,
    Connection,
}

/// One assignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Change {
    pub setting: Setting,
    pub value: Value,
    pub lifetime: Lifetime,
}

/// The values of a statement's parameters.
pub(crate) type Parameters = [Option<Vec<u8>>];

pub(crate) fn hashed(what: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}

fn for_session(settings: &[Setting], value: Value) -> Vec<Change> {
    settings.iter().map(|&setting| Change { setting, value, lifetime: Lifetime::Connection }).collect()
}

/// The changes of a statement that may assign anything.
pub(crate) fn unknown_changes() -> Vec<Change> {
    for_session(&Setting::ALL, Value::Unknown)
}

/// The changes that a statement's own text makes. `standard` is `standard_conforming_strings`.
pub(crate) fn changes_in(text: &str, standard: bool, parameters: &Parameters) -> Vec<Change> {
    let sql = text.as_bytes();
    let Ok(mut all) = tokens(sql, standard) else { return unknown_changes() };
    while all.pop_if(|last| last.is_punct(sql, b';')).is_some() {}
    // The proxy could not split this text into its statements.
    if all.iter().any(|token| token.is_punct(sql, b';')) {
        return unknown_changes();
    }
    let words = Words { sql, tokens: &all, parameters };
    if words.is(0, "DISCARD") && words.is(1, "ALL") {
        for_session(&Setting::ALL, Value::Initial)
    } else if words.is(0, "RESET") && words.is(1, "ALL") {
        // The server keeps the role.
        for_session(&[Setting::SearchPath, Setting::LockWait], Value::Initial)
    } else if words.is(0, "DISCARD") && words.is(1, "TEMP TEMPORARY") {
        for_session(&[Setting::Definitions], Value::Initial)
    } else if words.is(0, "SET RESET") {
        words.assignment().unwrap_or_else(unknown_changes)
    } else if words.is(0, "CREATE ALTER DROP GRANT REVOKE") {
        for_session(&[Setting::Definitions], Value::Unknown)
    } else if words.is(0, "DO") && may_choose_names(text) {
        unknown_changes()
    } else {
        words.calls().unwrap_or_else(unknown_changes)
    }
}

struct Words<'a> {
    sql: &'a [u8],
    tokens: &'a [Token],
    parameters: &'a Parameters,
}

impl Words<'_> {
    /// Whether the token is one of these words.
    fn is(&self, at: usize, words: &str) -> bool {
        self.tokens.get(at).is_some_and(|token| words.split(' ').any(|word| token.is_word(self.sql, word)))
    }

    fn is_punct(&self, at: usize, sign: u8) -> bool {
        self.tokens.get(at).is_some_and(|token| token.is_punct(self.sql, sign))
    }

    /// The changes of a SET or RESET. `None` if the setting's name cannot be read.
    fn assignment(&self) -> Option<Vec<Change>> {
        let at = (1..self.tokens.len()).find(|at| !self.is(*at, "LOCAL SESSION"))?;
        let last = if self.is_punct(at + 1, b'.') { at + 2 } else { at };
        let mut name = self.sql[self.tokens[at].start..self.tokens.get(last)?.end].to_vec();
        name.retain(|byte| *byte != b'"');
        // `U&"…"` may spell any name.
        if name.contains(&b'&') {
            return None;
        }
        let Some(setting) = Setting::named(&name) else { return Some(Vec::new()) };
        let value = if self.is(0, "RESET") {
            Value::Initial
        } else if self.is(last + 1, "FROM") {
            Value::Unknown
        } else {
            Value::Given(hashed(("SET", &self.sql[self.tokens[last].end..self.tokens.last()?.end])))
        };
        let lifetime = if self.is(1, "LOCAL") { Lifetime::Transaction } else { Lifetime::Connection };
        Some(vec![Change { setting, value, lifetime }])
    }

    /// The changes of the calls of `set_config`. `None` if the name of a setting cannot be read.
    fn calls(&self) -> Option<Vec<Change>> {
        let is_list = self.is_list_of_calls();
        let mut changes = Vec::new();
        let mut depth = 0;
        for (at, token) in self.tokens.iter().enumerate() {
            depth += self.nesting(token);
            if !self.is(at, "set_config") && token.text(self.sql) != b"\"set_config\"" {
                continue;
            }
            if !self.is_punct(at + 1, b'(') {
                continue;
            }
            let [name, value, is_local] = self.arguments(at + 1)?;
            let Some(setting) = Setting::named(self.constant(name)?) else { continue };
            let lifetime = self.lifetime(is_local);
            let value = match self.constant(value) {
                Some(value) if is_list && depth == 0 && lifetime.is_some() => Value::Given(hashed(value)),
                Some(_) | None => Value::Unknown,
            };
            changes.push(Change { setting, value, lifetime: lifetime.unwrap_or(Lifetime::Connection) });
        }
        Some(changes)
    }

    /// Whether the statement selects nothing but calls of `set_config`, so that each runs exactly once.
    fn is_list_of_calls(&self) -> bool {
        let mut depth = 0;
        self.is(0, "SELECT")
            && self.tokens.iter().enumerate().skip(1).all(|(at, token)| {
                depth += self.nesting(token);
                depth > 0
                    || b"),.".iter().any(|sign| self.is_punct(at, *sign))
                    || self.is(at, "set_config pg_catalog AS")
                    || self.is(at - 1, "AS")
            })
    }

    fn nesting(&self, token: &Token) -> i32 {
        i32::from(token.is_punct(self.sql, b'(')) - i32::from(token.is_punct(self.sql, b')'))
    }

    /// The three arguments in the parenthesis that opens at this token.
    fn arguments(&self, open: usize) -> Option<[&[Token]; 3]> {
        let mut depth = 0;
        let mut arguments = self.tokens[open + 1..].split(|token| {
            depth += self.nesting(token);
            depth < 0 || depth == 0 && token.is_punct(self.sql, b',')
        });
        Some([arguments.next()?, arguments.next()?, arguments.next()?])
    }

    /// The value of an argument that is a plain string or a parameter.
    fn constant(&self, argument: &[Token]) -> Option<&[u8]> {
        let (token, cast) = argument.split_first()?;
        let keeps_value = |token: &Token| {
            token.is_punct(self.sql, b':')
                || ["text", "varchar", "bool", "boolean"].iter().any(|name| token.is_word(self.sql, name))
        };
        if !cast.iter().all(keeps_value) {
            return None;
        }
        let text = token.text(self.sql);
        match token.kind {
            Kind::String => {
                let content = text.strip_prefix(b"'")?.strip_suffix(b"'")?;
                (!content.contains(&b'\'') && !content.contains(&b'\\')).then_some(content)
            }
            Kind::Param => {
                let number: usize = std::str::from_utf8(&text[1..]).ok()?.parse().ok()?;
                self.parameters.get(number.checked_sub(1)?)?.as_deref()
            }
            Kind::Word | Kind::Quoted | Kind::Number | Kind::Variable | Kind::Punct => None,
        }
    }

    /// Reads the third argument of `set_config`.
    fn lifetime(&self, is_local: &[Token]) -> Option<Lifetime> {
        match is_local {
            [word] if word.is_word(self.sql, "TRUE") => Some(Lifetime::Transaction),
            [word] if word.is_word(self.sql, "FALSE") => Some(Lifetime::Connection),
            _ => match self.constant(is_local)? {
                [1 | b'1' | b't' | b'T', ..] => Some(Lifetime::Transaction),
                [0 | b'0' | b'f' | b'F', ..] => Some(Lifetime::Connection),
                _ => None,
            },
        }
    }
}

//! What the body of a trigger or stored function does, from its tokens. The result over-approximates.

use super::{Names, TableName, functions::listed, names, names_in};
use crate::mysql::sql::{SqlMode, tokens};
use crate::token::{Kind, Token};
use std::collections::BTreeSet;

/// The effects of one body.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CodeEffects {
    /// The tables that its INSERT, UPDATE and DELETE statements name.
    pub written: Vec<TableName>,
    /// The columns of `NEW` that it may assign, in lower case.
    pub new_columns: BTreeSet<String>,
    /// It may raise an error of its own, by SIGNAL.
    pub may_signal: bool,
    /// It may lock rows, take a named lock, or use a user variable or sequence. A second call may then differ from the first.
    pub has_state: bool,
    /// All its names, among which are the functions and views that it uses.
    pub names: Names,
}

impl CodeEffects {
    /// Reads a body as `information_schema` shows it. The error says why its writes cannot be known, and can follow "it".
    pub fn of(body: &str) -> Result<Self, &'static str> {
        // The `sql_mode` at its creation decides where its strings end, so every possible reading counts.
        let mut readings = Vec::new();
        for (ansi_quotes, no_backslash_escapes) in
            [(false, false), (true, false), (false, true), (true, true)]
        {
            let mode = SqlMode { ansi_quotes, no_backslash_escapes, double_byte: None };
            if let (Ok(tokens), Some(names)) =
                (tokens(body.as_bytes(), mode), names_in(body.as_bytes(), mode))
            {
                readings.push(Self { names, ..Body { sql: body.as_bytes(), tokens: &tokens }.effects()? });
            }
        }
        let all = readings.into_iter().reduce(Self::joined).filter(|_| !body.is_empty());
        all.ok_or("has a definition that the service account cannot read")
    }

    fn joined(mut self, other: Self) -> Self {
        if self != other {
            self.written.extend(other.written);
            self.new_columns.extend(other.new_columns);
            self.may_signal |= other.may_signal;
            self.has_state |= other.has_state;
            self.names.called.extend(other.names.called);
            self.names.qualifiers.extend(other.names.qualifiers);
            self.names.all.extend(other.names.all);
        }
        self
    }
}

pub(super) struct Body<'a> {
    pub sql: &'a [u8],
    pub tokens: &'a [Token],
}

impl Body<'_> {
    fn effects(&self) -> Result<CodeEffects, &'static str> {
        let mut effects = CodeEffects::default();
        for at in 0..self.tokens.len() {
            let follows = |words| at > 0 && self.is(at - 1, words);
            if self.is(at, "CALL") {
                return Err("calls a procedure");
            } else if self.is(at, "CREATE DROP LOAD EXECUTE") {
                return Err("creates or drops a table");
            }
            if self.starts_write(at) {
                effects.written.push(self.target(at).ok_or("has a write that names several tables")?);
            }
            effects.new_columns.extend(self.assigned_new_column(at));
            effects.may_signal |= self.is(at, "SIGNAL RESIGNAL");
            effects.has_state |= self.is(at, "UPDATE SHARE VALUE") && follows("FOR IN NEXT")
                || self.is(at, "GET_LOCK RELEASE_LOCK RELEASE_ALL_LOCKS LAST_INSERT_ID NEXTVAL SETVAL")
                || self.tokens[at].kind == Kind::Variable;
        }
        Ok(effects)
    }

    pub fn starts_write(&self, at: usize) -> bool {
        // INSERT() and REPLACE() are string functions. UPDATE may be part of a locking read or an upsert.
        self.is(at, "INSERT REPLACE") && !self.is_punct(at + 1, b'(')
            || self.is(at, "UPDATE") && (at == 0 || !self.is(at - 1, "FOR KEY"))
            || self.is(at, "DELETE")
    }

    /// The name that starts at this token, with its schema if it has one, and the index of its last token.
    pub fn qualified_name(&self, at: usize) -> Option<(TableName, usize)> {
        let first = self.name(at)?;
        if !self.is_punct(at + 1, b'.') {
            return Some((TableName { schema: None, name: first }, at));
        }
        Some((TableName { schema: Some(first), name: self.name(at + 2)? }, at + 2))
    }

    /// The table of the write that begins at this token. `None` if it may write others too.
    pub fn target(&self, verb: usize) -> Option<TableName> {
        let mut at = verb + 1;
        while self.is(at, "LOW_PRIORITY DELAYED HIGH_PRIORITY QUICK IGNORE INTO") {
            at += 1;
        }
        if self.is(verb, "DELETE") {
            self.is(at, "FROM").then_some(())?;
            at += 1;
        }
        let (table, at) = self.qualified_name(at)?;
        // Only an alias may stand between the table and the next clause.
        let mut before_clause = (at + 1..self.tokens.len())
            .take_while(|next| !self.is(*next, "SET WHERE ORDER LIMIT") && !self.is_punct(*next, b';'));
        let is_alone = self.is(verb, "INSERT REPLACE")
            || before_clause
                .all(|next| self.name(next).is_some() && !self.is(next, "JOIN STRAIGHT_JOIN USING"));
        is_alone.then_some(table)
    }

    /// The column, if `NEW.column` starts at this token and may be the target of an assignment.
    fn assigned_new_column(&self, at: usize) -> Option<String> {
        if at == 0 || !self.name(at)?.eq_ignore_ascii_case("NEW") || !self.is_punct(at + 1, b'.') {
            return None;
        }
        let starts_item = self.is(at - 1, "SET") || self.is_punct(at - 1, b',');
        let is_target = starts_item && self.is_punct(at + 3, b'=')
            || self.is_punct(at + 3, b':')
            || self.is(at - 1, "INTO");
        Some(self.name(at + 2).filter(|_| is_target)?.to_lowercase())
    }

    /// Whether the token is one of these keywords. A qualified name never is.
    pub fn is(&self, at: usize, words: &str) -> bool {
        let is_word = self.tokens.get(at).is_some_and(|token| token.kind == Kind::Word);
        let is_qualified = at > 0 && self.is_punct(at - 1, b'.');
        is_word && !is_qualified && self.name(at).is_some_and(|word| listed(words, &word))
    }

    pub fn is_punct(&self, at: usize, sign: u8) -> bool {
        self.tokens.get(at).is_some_and(|token| token.is_punct(self.sql, sign))
    }

    pub fn name(&self, at: usize) -> Option<String> {
        names::name(self.sql, self.tokens.get(at)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_and_assignments_are_found() {
        let body = "BEGIN IF NEW.a = 1 THEN SET NEW.b = REPLACE(NEW.c, 'UPDATE x', ''), `NEW`.`D` := 2; END IF; \
            INSERT IGNORE INTO log.h VALUES (1) ON DUPLICATE KEY UPDATE n = 1; UPDATE t AS u SET n = 0; DELETE FROM v WHERE 1; END";
        let effects = CodeEffects::of(body).unwrap();
        assert_eq!(Vec::from_iter(effects.written.iter().map(ToString::to_string)), ["log.h", "t", "v"]);
        assert_eq!(Vec::from_iter(effects.new_columns), ["b", "d"]);
        assert!(!effects.may_signal && !effects.has_state);
    }

    #[test]
    fn unknown_writes_are_an_error() {
        for body in [
            "CALL p()",
            "UPDATE a, b SET n = 1",
            "UPDATE a JOIN b SET n = 1",
            "DELETE a FROM a",
            "DELETE FROM a USING a, b",
            "",
        ] {
            assert!(CodeEffects::of(body).is_err(), "{body}");
        }
    }
}

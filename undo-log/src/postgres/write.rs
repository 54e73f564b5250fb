//! Finds the table, the assigned columns and the RETURNING clause of an INSERT, UPDATE or DELETE.

use super::analyze::{Tokens, Verb, Write};

impl Tokens<'_> {
    /// None if the position of RETURNING is uncertain, or if it would miss some written rows.
    pub(super) fn write(&self, first: usize) -> Option<Write> {
        if self.writes_inside() {
            return None;
        }
        let mut at = first + 1;
        let verb = match () {
            () if self.is(first, "INSERT") => Verb::Insert,
            () if self.is(first, "UPDATE") => Verb::Update,
            () => Verb::Delete,
        };
        let keyword = match verb {
            Verb::Insert => Some("INTO"),
            Verb::Update => None,
            Verb::Delete => Some("FROM"),
        };
        if let Some(keyword) = keyword {
            if !self.is(at, keyword) {
                return None;
            }
            at += 1;
        }
        // `ONLY` is reserved; `ONLY (name)` is rare.
        at += usize::from(verb != Verb::Insert && self.is(at, "ONLY"));
        let start = at;
        let mut last = at;
        loop {
            self.name(last)?;
            if !self.is_punct(last + 1, b'.') {
                break;
            }
            last += 2;
        }
        let table = self.tokens[start].start..self.tokens[last].end;
        if self.sql[table.clone()].windows(7).any(|w| w == b"$atone$") {
            return None;
        }
        let mut reference = self.tokens[last].span();
        at = last + 1;
        at += usize::from(verb != Verb::Insert && self.is_punct(at, b'*'));
        let aliased = self.is(at, "AS");
        let followers: &[&str] = match verb {
            Verb::Insert => &["OVERRIDING", "DEFAULT", "VALUES", "SELECT", "WITH", "TABLE"],
            Verb::Update => &["SET"],
            Verb::Delete => &["USING", "WHERE", "RETURNING"],
        };
        let follows =
            at == self.tokens.len() || self.is_punct(at, b'(') || followers.iter().any(|w| self.is(at, w));
        if aliased || !follows {
            at += usize::from(aliased);
            if self.name(at).is_none() || (verb == Verb::Insert && !aliased) {
                return None;
            }
            reference = self.tokens[at].span();
            at += 1;
        }
        let (assigned, returning) = self.clauses(at)?;
        let calls = self.may_call_writer_beside(&table);
        Some(Write {
            verb,
            calls,
            contained: if first == 0 && !calls { self.column_names(&table, &reference) } else { None },
            table,
            reference,
            assigned,
            returning,
            end: self.tokens[self.tokens.len() - 1].end,
            values: self.has("VALUES"),
        })
    }

    /// The columns after SET, and whether there is a RETURNING, both outside parentheses.
    fn clauses(&self, from: usize) -> Option<(Vec<String>, bool)> {
        let (mut assigned, mut returning, mut setting, mut target, mut depth) =
            (Vec::new(), false, false, false, 0_i32);
        let mut at = from;
        while at < self.tokens.len() {
            let outside = depth == 0;
            match self.tokens[at].text(self.sql) {
                b"(" if setting && target => {
                    // (a, b) = …
                    at += 1;
                    while at < self.tokens.len() && !self.is_punct(at, b')') {
                        assigned.extend(self.name(at));
                        at += 1;
                    }
                    target = false;
                }
                b"(" | b"[" => depth += 1,
                b")" | b"]" => depth -= 1,
                b"," if outside && setting => target = true,
                _ if !outside => {}
                _ if self.is(at, "RETURNING") => (returning, setting) = (true, false),
                _ if self.is(at, "SET") && !returning => (setting, target) = (true, true),
                // `a IS DISTINCT FROM b` does not end the SET list.
                _ if self.is(at, "FROM") && self.is(at - 1, "DISTINCT") => {}
                _ if self.is(at, "FROM") || self.is(at, "WHERE") => setting = false,
                _ if setting && target => {
                    assigned.push(self.name(at)?);
                    target = false;
                }
                _ => {}
            }
            at += 1;
        }
        (depth == 0).then_some((assigned, returning))
    }
}

//! A cursor over the tokens of a write, with the pieces of grammar that all writes share.

use super::{
    names::{self, TableName},
    rows::{Value, ValueKind},
};
use crate::{
    Unsupported,
    token::{Kind, Token},
};
use std::ops::Range;

pub(super) struct Reader<'a> {
    pub sql: &'a [u8],
    pub tokens: &'a [Token],
    pub at: usize,
}

impl Reader<'_> {
    /// Whether the token at this index is the keyword. After a dot, a word is a name.
    pub(super) fn is_at(&self, at: usize, word: &str) -> bool {
        self.tokens.get(at).is_some_and(|t| t.is_word(self.sql, word))
            && !(at > 0 && self.tokens[at - 1].is_punct(self.sql, b'.'))
    }

    pub(super) fn is(&self, word: &str) -> bool {
        self.is_at(self.at, word)
    }

    pub(super) fn is_any(&self, words: &[&str]) -> bool {
        words.iter().any(|word| self.is(word))
    }

    pub(super) fn is_done(&self) -> bool {
        self.at >= self.tokens.len()
    }

    /// The bytes from the token at this index up to the cursor.
    pub(super) fn since(&self, from: usize) -> Range<usize> {
        let start = self.tokens.get(from).map_or(self.sql.len(), |token| token.start);
        start..self.tokens[from..self.at].last().map_or(start, |token| token.end)
    }

    /// Whether a query begins here, perhaps in parentheses.
    pub(super) fn is_query(&self) -> bool {
        let open = self.tokens[self.at..].iter().take_while(|t| t.is_punct(self.sql, b'(')).count();
        let begins = |word: &str| self.is_at(self.at + open, word);
        begins("SELECT") || begins("WITH") || begins("TABLE") || open > 0 && begins("VALUES")
    }

    /// Skips one token, or a parenthesis with its contents.
    pub(super) fn skip(&mut self) {
        let mut depth = 0_i32;
        while !self.is_done() {
            depth += i32::from(self.is_punct(b'(')) - i32::from(self.is_punct(b')'));
            self.at += 1;
            if depth <= 0 {
                break;
            }
        }
    }

    pub(super) fn is_punct(&self, sign: u8) -> bool {
        self.tokens.get(self.at).is_some_and(|t| t.is_punct(self.sql, sign))
    }

    pub(super) fn take(&mut self, word: &str) -> bool {
        let found = self.is(word);
        self.at += usize::from(found);
        found
    }

    pub(super) fn take_punct(&mut self, sign: u8) -> bool {
        let found = self.is_punct(sign);
        self.at += usize::from(found);
        found
    }

    pub(super) fn rest(&self) -> String {
        match self.tokens.get(self.at) {
            Some(t) => String::from_utf8_lossy(t.text(self.sql)).chars().take(40).collect(),
            None => "the end".into(),
        }
    }

    pub(super) fn name(&mut self) -> Option<String> {
        let name = names::name(self.sql, self.tokens.get(self.at)?)?;
        self.at += 1;
        Some(name)
    }

    pub(super) fn table(&mut self, verb: &str) -> Result<TableName, Unsupported> {
        let wrong =
            |r: &Self| Unsupported::new(format!("{verb} of something other than a table, at '{}'", r.rest()));
        let first = self.name().ok_or_else(|| wrong(self))?;
        if !self.take_punct(b'.') {
            return Ok(TableName { schema: None, name: first });
        }
        let name = self.name().ok_or_else(|| wrong(self))?;
        Ok(TableName { schema: Some(first), name })
    }

    /// `[[schema.]table.]column =`: the table's name or alias, if given, and the column.
    pub(super) fn assignment_target(&mut self) -> Result<(Option<String>, String), Unsupported> {
        let wrong = |r: &Self| {
            Unsupported::new(format!("an assignment that is not column = value, at '{}'", r.rest()))
        };
        let (mut table, mut column) = (None, self.name().ok_or_else(|| wrong(self))?);
        while self.take_punct(b'.') {
            table = Some(std::mem::replace(&mut column, self.name().ok_or_else(|| wrong(self))?));
        }
        self.take_punct(b':');
        if self.take_punct(b'=') { Ok((table, column)) } else { Err(wrong(self)) }
    }

    /// Skips an expression, up to a comma or one of these keywords outside parentheses.
    pub(super) fn skip_expression(&mut self, until: &[&str]) {
        let mut depth = 0_i32;
        while let Some(token) = self.tokens.get(self.at) {
            let text = token.text(self.sql);
            let stops = text == b"," || text == b")" || until.iter().any(|w| self.is(w));
            match text {
                _ if depth == 0 && stops => return,
                b"(" => depth += 1,
                b")" => depth -= 1,
                _ => {}
            }
            self.at += 1;
        }
    }

    pub(super) fn params_before(&self) -> usize {
        self.tokens[..self.at].iter().filter(|t| t.kind == Kind::Param).count()
    }

    pub(super) fn value(&self, from: usize, params: &mut usize) -> Result<Value, Unsupported> {
        let found = &self.tokens[from..self.at];
        let (Some(first), Some(last)) = (found.first(), found.last()) else {
            return Err(Unsupported::new(format!("an empty value, at '{}'", self.rest())));
        };
        let kind = match found {
            [one] => match one.kind {
                Kind::Number => ValueKind::Number,
                Kind::String => ValueKind::Text,
                Kind::Param => ValueKind::Param(*params),
                Kind::Word if one.is_word(self.sql, "NULL") => ValueKind::Null,
                Kind::Word if one.is_word(self.sql, "DEFAULT") => ValueKind::Default,
                Kind::Word | Kind::Quoted | Kind::Variable | Kind::Punct => ValueKind::Expression,
            },
            [sign, number] if number.kind == Kind::Number && matches!(sign.text(self.sql), b"-" | b"+") => {
                ValueKind::Number
            }
            _ => ValueKind::Expression,
        };
        *params += found.iter().filter(|t| t.kind == Kind::Param).count();
        Ok(Value { span: first.start..last.end, kind })
    }
}

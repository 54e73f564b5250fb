//! Splits a statement into what an application repeats and what it varies, in one pass of the lexer.
//!
//! An application sends a few hundred statements again and again, with other values and other comments. The **template** of
//! a statement is its text without comments, and with a **marker** in place of each value:
//!
//! | | MySQL | PostgreSQL |
//! |---|---|---|
//! | text | `/*tag*/ UPDATE t SET n = n - 1 WHERE id = 'a'` | the same |
//! | prepared | `UPDATE t SET n = n - 1 WHERE id = ?` | `UPDATE t SET n = n - 1 WHERE id = $1` |
//! | template of both | `UPDATE t SET n = n - ? WHERE id = ?` | `UPDATE t SET n = n - $1 WHERE id = $2` |
//!
//! A template reads like a prepared statement, so the analysis runs on it once, and holds for every statement that has this
//! template. The [`Value`]s say where one such statement has the values for the markers.
//!
//! # Which literals become markers
//!
//! Only those that are certainly operands. Any other literal stays in the template, and so selects another one: the position
//! in `ORDER BY 2`, the length in `CHAR(10)`, the path in `doc->'$.a'`, or an alias. Keeping a literal is always correct, and
//! only costs a second analysis when it changes.
//!
//! # Statements without a template
//!
//! A text has no template if it cannot be lexed, has several statements or a version comment, or is very large. Neither has a
//! statement other than a query or write, such as SET or DDL, if it has a string: that may be a password. The caller
//! analyses such a text as it is.

mod operands;

pub use crate::token::Dialect;
use crate::token::{Kind, LexError, Token, parameter_index};
use operands::{Operands, Position};
use smallvec::SmallVec;
use std::ops::Range;

/// The longest template, in bytes. The values do not count.
pub const MAX_LENGTH: usize = 16 << 10;
/// The most values of a statement with a template. Each length of a list has a template of its own, so this limit keeps bulk
/// inserts and long IN lists out of the caches.
pub const MAX_VALUES: usize = 256;

/// What one pass of the lexer shows of a statement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lexed {
    /// The statement's template. `None`: it has none, and `values` is empty.
    pub template: Option<Vec<u8>>,
    /// The value for each marker of the template, in order.
    pub values: Vec<Value>,
    /// The gaps between tokens that hold a comment, in order.
    pub comments: SmallVec<[Comment; 1]>,
    /// The bytes of the text from its first token to its last, without semicolons at the end.
    pub body: Range<usize>,
    /// Why the lexer stopped before the end of the text, if it did.
    pub error: Option<LexError>,
}

/// The value that a statement has for one marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// Whether it is a literal, and of what kind.
    pub kind: ValueKind,
    /// Its bytes in the statement's text, with the quotes of a string and the sign of a number.
    pub source: Range<usize>,
    /// The bytes of its marker in the template.
    pub marker: Range<usize>,
}

/// What stands in a statement's text where its template has a marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueKind {
    /// A number, or a hexadecimal or bit literal of MySQL.
    Number,
    /// A string literal.
    String,
    /// The keyword NULL.
    Null,
    /// The parameter of a prepared statement with this index, from 0.
    Parameter(usize),
}

/// One or more comments, with the whitespace around them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comment {
    /// Its bytes in the statement's text.
    pub source: Range<usize>,
    /// The bytes of the template that stand in its place. Between tokens they are whitespace, or an optimizer hint as it is. At
    /// either end of the text there are none, except for an empty comment after a final semicolon.
    replacement: Range<usize>,
}

impl Lexed {
    /// Reads a statement. `tokens` is the dialect's lexer on `sql`.
    pub fn of(sql: &[u8], tokens: impl Iterator<Item = Result<Token, LexError>>, dialect: Dialect) -> Self {
        let mut builder = Builder::new(sql, dialect);
        for token in tokens {
            match token {
                Ok(token) => builder.push(token),
                Err(error) => return builder.fail(error),
            }
        }
        builder.finish()
    }

    /// Drops the template, for a caller that cannot be sure where the text's strings end.
    pub fn without_template(self) -> Self {
        Self { template: None, values: Vec::new(), ..self }
    }

    /// The bytes of the statement's text that correspond to these of its template. The range must begin and end at tokens.
    pub fn source_of(&self, range: Range<usize>) -> Range<usize> {
        if self.template.is_none() {
            return range;
        }
        let end = self.source_offset(range.end, Side::End);
        let start = if range.is_empty() { end } else { self.source_offset(range.start, Side::Start) };
        start..end
    }

    /// Maps an offset by the last replacement before it. Between two replacements the template is a copy of the text. For
    /// example, if `100` has become `?`, each later offset is 2 higher in the text.
    fn source_offset(&self, offset: usize, side: Side) -> usize {
        // Each replacement gives a pair of offsets at which it ends: in the template, and in the text.
        let values = self.values.iter().map(|value| (value.marker.end, value.source.end));
        // A comment at the end has no replacement. It lies after the end of the last token, although their offsets are equal.
        let is_before = |comment: &&Comment| side == Side::Start || comment.replacement.start < offset;
        let comments = self.comments.iter().filter(is_before);
        let comments = comments.map(|comment| (comment.replacement.end, comment.source.end));
        let before = values.chain(comments).filter(|(in_template, _)| *in_template <= offset);
        let (in_template, in_source) = before.max().unwrap_or((0, self.body.start));
        in_source + (offset - in_template)
    }
}

/// Which end of a range an offset is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Start,
    End,
}

/// Where the lexer is in the statement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// No token has been read.
    Start,
    /// The last token was no semicolon.
    Within,
    /// The last token was a semicolon. Any further token but a semicolon begins a second statement.
    AfterSemicolon,
}

/// Builds the template while the lexer runs.
///
/// The text between two replacements is copied in one piece, so most tokens cost no more than a look at their first byte.
struct Builder<'a> {
    sql: &'a [u8],
    dialect: Dialect,
    lexed: Lexed,
    /// Sees every token, and decides which literals become markers.
    operands: Operands,
    /// The text up to this offset is in the template already.
    copied: usize,
    /// The end of the last token.
    end: usize,
    place: Place,
    /// The number of `?` so far.
    parameters: usize,
}

impl<'a> Builder<'a> {
    fn new(sql: &'a [u8], dialect: Dialect) -> Self {
        let template = Vec::with_capacity(sql.len().min(MAX_LENGTH) + 16);
        Self {
            sql,
            dialect,
            lexed: Lexed { template: Some(template), ..Lexed::default() },
            operands: Operands::new(dialect),
            copied: 0,
            end: 0,
            place: Place::Start,
            parameters: 0,
        }
    }

    /// Takes the statement's next token.
    #[inline(always)]
    fn push(&mut self, token: Token) {
        // Most tokens follow the last one after one space or none. Such a gap is too short for a comment, and needs no look.
        let is_semicolon = token.is_punct(self.sql, b';');
        if token.start > self.end + 1 || self.place != Place::Within {
            self.cross_gap(token.start, is_semicolon);
        }

        // The token is in one of MySQL's version comments (`/*! … */`), which the server may or may not run.
        if token.conditional {
            self.give_up();
        }
        if is_semicolon {
            self.place = Place::AfterSemicolon;
        } else {
            self.lexed.body.end = token.end;
        }
        self.end = token.end;

        // Replace the token if it is a value.
        if self.lexed.template.is_some() {
            match self.operands.position_of(self.sql, token) {
                Position::Kept => {}
                Position::Operand { start, kind } => self.replace_value(start..token.end, kind),
                Position::Parameter => self.replace_parameter(token),
                Position::Unsuitable => self.give_up(),
            }
        }
    }

    /// Handles what lies between the last token and the one that begins at `start`.
    fn cross_gap(&mut self, start: usize, is_semicolon: bool) {
        if self.place == Place::Start {
            self.begin_at(start);
        } else if self.holds_comment(self.end..start) {
            self.replace_comment(self.end..start);
        }
        if self.place == Place::AfterSemicolon && !is_semicolon {
            self.give_up();
        }
        self.place = Place::Within;
    }

    /// The first token begins here. The template omits what precedes it.
    fn begin_at(&mut self, start: usize) {
        if self.holds_comment(0..start) {
            self.lexed.comments.push(Comment { source: 0..start, replacement: 0..0 });
        }
        self.copied = start;
        self.lexed.body = start..start;
    }

    #[inline]
    fn holds_comment(&self, gap: Range<usize>) -> bool {
        // Most gaps are one space or none.
        gap.len() > 1 && !self.sql[gap].iter().all(u8::is_ascii_whitespace)
    }

    /// Handles a comment between two tokens.
    fn replace_comment(&mut self, source: Range<usize>) {
        let gap = &self.sql[source.clone()];
        let replacement: &[u8] = if gap.windows(3).any(|three| three == b"/*+") {
            // An optimizer hint can change settings for the statement, so the analysis must see it.
            gap
        } else if gap.iter().any(|byte| matches!(byte, b'\n' | b'\r')) {
            // PostgreSQL joins two strings only across a line break.
            b"\n"
        } else {
            b" "
        };
        let replacement = self.replace(source.clone(), replacement);
        self.lexed.comments.push(Comment { source, replacement });
    }

    /// Replaces a client's parameter by a marker. PostgreSQL's `$2` has its own number, and MySQL's `?` is counted.
    fn replace_parameter(&mut self, token: Token) {
        let is_numbered = self.dialect == Dialect::Postgres;
        let index = if is_numbered { parameter_index(token.text(self.sql)) } else { Some(self.parameters) };
        self.parameters += 1;
        match index {
            Some(index) => self.replace_value(token.span(), ValueKind::Parameter(index)),
            None => self.give_up(),
        }
    }

    /// Puts the next marker in place of these bytes of the text, and records the value.
    fn replace_value(&mut self, source: Range<usize>, kind: ValueKind) {
        let number = self.lexed.values.len() + 1;
        let start = self.replace(source.clone(), b"").start;
        let Some(template) = self.lexed.template.as_mut().filter(|_| number <= MAX_VALUES) else {
            return self.give_up();
        };
        if self.dialect == Dialect::Postgres {
            template.push(b'$');
            template.extend(itoa::Buffer::new().format(number).bytes());
        } else {
            template.push(b'?');
        }

        // A statement without values allocates no list. Any other starts with room for a typical number of them.
        if number == 1 {
            self.lexed.values = Vec::with_capacity(12);
        }
        self.lexed.values.push(Value { kind, source, marker: start..template.len() });
    }

    /// Copies the text up to `source` into the template, and then `replacement` in its place. Returns where that lies.
    #[inline(always)]
    fn replace(&mut self, source: Range<usize>, replacement: &[u8]) -> Range<usize> {
        let Some(template) = &mut self.lexed.template else { return 0..0 };
        let unchanged = &self.sql[self.copied..source.start];
        if template.len() + unchanged.len() + replacement.len() > MAX_LENGTH {
            self.give_up();
            return 0..0;
        }
        template.extend_from_slice(unchanged);
        let start = template.len();
        template.extend_from_slice(replacement);
        self.copied = source.end;
        start..template.len()
    }

    /// The statement gets no template. The pass goes on, because a later comment may have the statement's xid.
    fn give_up(&mut self) {
        self.lexed.template = None;
        self.lexed.values = Vec::new();
    }

    fn fail(mut self, error: LexError) -> Lexed {
        self.give_up();
        Lexed { error: Some(error), ..self.lexed }
    }

    /// Copies the rest of the statement into the template, without the whitespace and comments after it.
    fn finish(mut self) -> Lexed {
        let rest = self.end..self.sql.len();
        let has_comment = self.holds_comment(rest.clone());
        // MySQL takes a comment after the semicolon for a second, empty statement, so the template keeps one.
        let follows_semicolon = self.place == Place::AfterSemicolon;
        let kept: &[u8] = if has_comment && follows_semicolon { b" /**/" } else { b"" };
        let replacement = self.replace(rest.clone(), kept);
        if has_comment {
            self.lexed.comments.push(Comment { source: rest, replacement });
        }
        self.lexed
    }
}

/// The kind of value that a token would be, if it is a literal.
#[inline(always)]
fn literal_kind(sql: &[u8], token: Token) -> Option<ValueKind> {
    match token.kind {
        Kind::Number => Some(ValueKind::Number),
        Kind::String => Some(ValueKind::String),
        Kind::Word if token.is_word(sql, "NULL") => Some(ValueKind::Null),
        Kind::Word | Kind::Quoted | Kind::Param | Kind::Variable | Kind::Punct => None,
    }
}

#[cfg(test)]
mod tests;

//! Tokens, as the lexers of both dialects produce them.

use std::ops::Range;

/// What a token is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An unquoted word: keyword or identifier.
    Word,
    /// A quoted identifier, quotes included.
    Quoted,
    /// A string literal, quotes included.
    String,
    /// A number, also `0x…`, `0b…`, `x'…'`, `b'…'`.
    Number,
    /// `?`
    Param,
    /// `@x`, `@'x'`, `@@x`, `@@session.x`.
    Variable,
    /// Any other single byte.
    Punct,
}

/// A token and where it stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    /// What it is.
    pub kind: Kind,
    /// First byte.
    pub start: usize,
    /// One past the last byte.
    pub end: usize,
    /// It stands inside a version comment.
    pub conditional: bool,
}

impl Token {
    /// Where it stands.
    pub fn span(&self) -> Range<usize> {
        self.start..self.end
    }

    /// Its bytes.
    pub fn text<'a>(&self, sql: &'a [u8]) -> &'a [u8] {
        &sql[self.start..self.end]
    }

    /// Is it this unquoted word, in any case?
    pub fn is_word(&self, sql: &[u8], word: &str) -> bool {
        self.kind == Kind::Word && self.text(sql).eq_ignore_ascii_case(word.as_bytes())
    }

    /// Is it this one-byte sign?
    pub fn is_punct(&self, sql: &[u8], sign: u8) -> bool {
        self.kind == Kind::Punct && sql[self.start] == sign
    }
}

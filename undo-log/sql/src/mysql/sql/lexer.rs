//! The MySQL and MariaDB lexer. It produces tokens with byte offsets, following the server's rules.
//!
//! It works on bytes, honours `sql_mode` and drops comments. The contents of version comments (`/*! … */`, `/*M! … */`) are
//! lexed, and their tokens are marked as `conditional`. Whether they run depends on the server version. So a statement that the
//! proxy protects with global locks and an undo must have no such token.

use super::DoubleByte;
use crate::{
    outline::Outline,
    token::{
        Dialect, Kind, LexError, Token, TokenList, collect, common_token, count_lexer_pass, is_word_byte,
    },
};

/// The parts of the session's `sql_mode` and character set that change how text is read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct SqlMode {
    /// `"x"` is an identifier, not a string.
    pub ansi_quotes: bool,
    /// A backslash in a string is just a backslash.
    pub no_backslash_escapes: bool,
    /// The client's character set, if the second byte of a character may look like a backslash or a back quote. Only strings and
    /// comments may then have non-ASCII characters.
    pub double_byte: Option<DoubleByte>,
}

/// The tokens of one statement. A long list in it, such as the rows of an INSERT, is abridged: after the first
/// [`crate::token::LISTED`] elements, those that differ from an earlier one only in their literals are left out.
pub fn tokens(sql: &[u8], mode: SqlMode) -> Result<Vec<Token>, LexError> {
    collect(sql, stream(sql, mode))
}

/// Like [`tokens`], as a list for a [`crate::token::Cursor`].
pub fn token_list<'a>(
    sql: impl AsRef<[u8]> + Send + Sync + 'a,
    mode: SqlMode,
) -> Result<TokenList<'a>, LexError> {
    tokens(sql.as_ref(), mode).map(|all| TokenList::new(sql, all, Dialect::MySql))
}

/// Lexes a text, and gives its outline: its query blocks, tables, conditions and clauses.
pub fn outline<'a>(sql: impl AsRef<[u8]> + Send + Sync + 'a, mode: SqlMode) -> Result<Outline<'a>, LexError> {
    token_list(sql, mode).map(Outline::new)
}

/// Every token, one at a time, for a text of any size. It ends after an error.
pub fn stream(sql: &[u8], mode: SqlMode) -> impl Iterator<Item = Result<Token, LexError>> {
    count_lexer_pass();
    Lexer { sql, mode, at: 0, conditional: false, last: None }
}

/// Whether the text can be lexed and has no version comment.
pub fn is_unconditional(sql: &[u8], mode: SqlMode) -> bool {
    stream(sql, mode).all(|token| token.is_ok_and(|token| !token.conditional))
}

struct Lexer<'a> {
    sql: &'a [u8],
    mode: SqlMode,
    /// The offset of the next byte.
    at: usize,
    /// The lexer is inside a version comment.
    conditional: bool,
    /// The previous token.
    last: Option<Token>,
}

impl Iterator for Lexer<'_> {
    type Item = Result<Token, LexError>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        // The fast path reads the plain words, integers and signs that both dialects share.
        if !self.conditional
            && self.mode.double_byte.is_none()
            && let Some(token) = common_token(self.sql, self.at)
        {
            self.at = token.end;
            self.last = Some(token);
            return Some(Ok(token));
        }
        let next = self.advance();
        if next.is_err() {
            // Nothing follows an error.
            self.at = self.sql.len();
            self.conditional = false;
        }
        next.transpose()
    }
}

impl Lexer<'_> {
    /// The byte this far ahead, or 0 beyond the end.
    fn peek(&self, ahead: usize) -> u8 {
        self.sql.get(self.at + ahead).copied().unwrap_or(0)
    }

    /// Skips whitespace and comments. False at the end of the text.
    fn skip_blank(&mut self) -> Result<bool, LexError> {
        // Most tokens follow one space, and begin with a byte that can start no comment.
        self.at += usize::from(self.peek(0) == b' ');
        if !matches!(self.peek(0), 0..=b' ' | b'#' | b'-' | b'/' | b'*') {
            return Ok(true);
        }
        while self.at < self.sql.len() {
            // A server that skips a version comment may end it elsewhere if it contains another comment.
            let comment = matches!((self.peek(0), self.peek(1)), (b'#', _) | (b'-', b'-') | (b'/', b'*'));
            if self.conditional && comment {
                return Err(LexError::Malformed { what: "nested version comment", at: self.at });
            }
            match (self.peek(0), self.peek(1)) {
                (b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c, _) => self.at += 1,
                (b'#', _) => self.skip_line(),
                // `--` starts a comment only before whitespace, a control character or the end of the text.
                (b'-', b'-')
                    if self.at + 2 >= self.sql.len() || self.peek(2) <= b' ' || self.peek(2) == 0x7f =>
                {
                    self.skip_line();
                }
                // Some character sets have non-ASCII whitespace and control characters.
                (b'-', b'-') if !self.peek(2).is_ascii() => {
                    return Err(LexError::Malformed { what: "comment", at: self.at });
                }
                (b'/', b'*') if self.peek(2) == b'!' => self.enter_version_comment(3),
                (b'/', b'*') if self.peek(2) == b'M' && self.peek(3) == b'!' => self.enter_version_comment(4),
                (b'/', b'*') => self.skip_comment()?,
                (b'*', b'/') if self.conditional => {
                    if !self.last.is_some_and(|token| token.conditional) {
                        // An empty version comment has no `conditional` token, so callers would not notice it. But some server
                        // versions read its digits as a number.
                        return Err(LexError::Malformed { what: "empty version comment", at: self.at });
                    }
                    self.conditional = false;
                    self.at += 2;
                }
                _ => return Ok(true),
            }
        }
        Ok(false)
    }

    fn skip_line(&mut self) {
        let rest = &self.sql[self.at..];
        self.at += rest.iter().position(|b| *b == b'\n').map_or(rest.len(), |p| p + 1);
    }

    fn skip_comment(&mut self) -> Result<(), LexError> {
        let from = self.at + 2;
        let end = memchr::memchr_iter(b'*', &self.sql[from..])
            .find(|at| self.sql.get(from + at + 1) == Some(&b'/'));
        self.at = from + end.ok_or(LexError::Malformed { what: "comment", at: self.at })? + 2;
        Ok(())
    }

    /// Skips the `opening` bytes of a version comment, and its version number.
    fn enter_version_comment(&mut self, opening: usize) {
        self.at += opening;
        // A version has five or six digits. Other digits are a number.
        let digits = self.sql[self.at..].iter().take_while(|b| b.is_ascii_digit()).count();
        self.at += if digits < 5 { 0 } else { digits.min(6) };
        self.conditional = true;
    }

    /// Reads the next token by the full rules. `None` at the end of the text.
    fn advance(&mut self) -> Result<Option<Token>, LexError> {
        match self.skip_blank()? {
            true => self.last = Some(self.token()?),
            false if self.conditional => {
                return Err(LexError::Malformed { what: "version comment", at: self.sql.len() });
            }
            false => self.last = None,
        }
        Ok(self.last)
    }

    fn token(&mut self) -> Result<Token, LexError> {
        let start = self.at;
        let kind = match self.peek(0) {
            b'\'' => self.quoted(b'\'', Kind::String)?,
            b'"' if self.mode.ansi_quotes => self.quoted(b'"', Kind::Quoted)?,
            b'"' => self.quoted(b'"', Kind::String)?,
            b'`' => self.quoted(b'`', Kind::Quoted)?,
            b'?' => self.parameter(),
            b'@' => self.variable()?,
            // What follows a dot is a name, even if it begins like a number or a literal, as in `t.1a`.
            byte if is_word_byte(byte) && self.behind_dot() => self.word(),
            b'x' | b'X' | b'b' | b'B' if self.peek(1) == b'\'' => self.digits()?,
            b'n' | b'N' if self.peek(1) == b'\'' => {
                self.at += 1;
                self.quoted(b'\'', Kind::String)?
            }
            b'0'..=b'9' => self.number()?,
            b'.' if self.peek(1).is_ascii_digit() && !self.after_name() => self.number()?,
            byte if is_word_byte(byte) => self.word(),
            _ => self.one(Kind::Punct),
        };
        if self.mode.double_byte.is_some() && kind != Kind::String && !self.sql[start..self.at].is_ascii() {
            return Err(LexError::Malformed { what: "non-ASCII name (use utf8mb4)", at: start });
        }
        Ok(Token { kind, start, end: self.at, conditional: self.conditional })
    }

    /// Whether a name ends right here. `t.1a` names a column, whereas ` .5` is a number.
    fn after_name(&self) -> bool {
        self.last.is_some_and(|t| t.end == self.at && matches!(t.kind, Kind::Word | Kind::Quoted))
    }

    /// Whether a dot ends right here.
    fn behind_dot(&self) -> bool {
        self.last.is_some_and(|t| t.end == self.at && t.is_punct(self.sql, b'.'))
    }

    /// Reads a token of one byte.
    fn one(&mut self, kind: Kind) -> Kind {
        self.at += 1;
        kind
    }

    /// Reads `?`, or a numbered marker such as `?12`. The proxy writes those in its own copies of a statement, to tell its values
    /// apart. No server accepts them. In `?1a` the digit begins a name, so it is no part of the marker.
    fn parameter(&mut self) -> Kind {
        self.at += 1;
        let digits = self.sql[self.at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        if !is_word_byte(self.peek(digits)) {
            self.at += digits;
        }
        Kind::Param
    }

    fn word(&mut self) -> Kind {
        self.at += self.sql[self.at..].iter().take_while(|byte| is_word_byte(**byte)).count();
        Kind::Word
    }

    /// A number ends where the server ends it, or it is a name that begins with a digit (`1st`).
    fn number(&mut self) -> Result<Kind, LexError> {
        let start = self.at;
        // `0x1f` and `0b01` are numbers, unless further letters make them a name.
        let digits = |byte: u8| match byte {
            b'x' => Some(u8::is_ascii_hexdigit as fn(&u8) -> bool),
            b'b' => Some((|b| matches!(b, b'0' | b'1')) as fn(&u8) -> bool),
            _ => None,
        };
        if let (b'0', Some(digit)) = (self.peek(0), digits(self.peek(1))) {
            self.at += 2;
            self.skip(digit);
            let whole = self.at > start + 2 && !is_word_byte(self.peek(0));
            return Ok(if whole { Kind::Number } else { self.word() });
        }
        self.skip(u8::is_ascii_digit);
        // Without a decimal point, a letter after the digits begins an exponent or continues a name.
        let real = self.peek(0) == b'.';
        if !real && is_word_byte(self.peek(0)) {
            return Ok(if self.exponent() { Kind::Number } else { self.word() });
        }
        if real {
            self.at += 1;
            self.skip(u8::is_ascii_digit);
            if matches!(self.peek(0), b'e' | b'E') && !self.exponent() {
                // Server versions differ on this.
                return Err(LexError::Malformed { what: "exponent", at: start });
            }
        }
        Ok(Kind::Number)
    }

    fn skip(&mut self, these: fn(&u8) -> bool) {
        while self.sql.get(self.at).is_some_and(these) {
            self.at += 1;
        }
    }

    /// Skips `e12` or `e+12`. False if there is no exponent.
    fn exponent(&mut self) -> bool {
        let sign = usize::from(matches!(self.peek(1), b'+' | b'-'));
        let is = matches!(self.peek(0), b'e' | b'E') && self.peek(1 + sign).is_ascii_digit();
        if is {
            self.at += 1 + sign;
            self.skip(u8::is_ascii_digit);
        }
        is
    }

    /// Reads `x'0f'` or `b'01'`. Unlike a string it has no escapes, so a doubled quote is refused, like any byte that is no
    /// digit.
    fn digits(&mut self) -> Result<Kind, LexError> {
        let start = self.at;
        let digit =
            if matches!(self.peek(0), b'x' | b'X') { u8::is_ascii_hexdigit } else { u8::is_ascii_digit };
        self.at += 2;
        self.skip(digit);
        if self.peek(0) != b'\'' || self.peek(1) == b'\'' {
            return Err(LexError::Malformed { what: "hexadecimal or bit literal", at: start });
        }
        self.at += 1;
        Ok(Kind::Number)
    }

    /// Reads `@name`, `@'name'` or `@@scope.name` as one token.
    fn variable(&mut self) -> Result<Kind, LexError> {
        self.at += 1;
        if self.peek(0) == b'@' {
            self.at += 1;
        }
        match self.peek(0) {
            // The server lexes `@`, and then the quoted text by the usual rules.
            quote @ (b'\'' | b'"') if quote == b'\'' || !self.mode.ansi_quotes => {
                self.quoted(quote, Kind::String)?;
            }
            quote @ (b'"' | b'`') => {
                self.quoted(quote, Kind::Quoted)?;
            }
            _ => {
                while is_word_byte(self.peek(0)) || self.peek(0) == b'.' {
                    self.at += 1;
                }
            }
        }
        Ok(Kind::Variable)
    }

    /// Reads a string or a quoted name, up to its closing `quote`.
    fn quoted(&mut self, quote: u8, kind: Kind) -> Result<Kind, LexError> {
        let opening = self.at;
        let escapes = kind == Kind::String && !self.mode.no_backslash_escapes;
        self.at += 1;
        while self.at < self.sql.len() {
            if self.mode.double_byte.is_none() {
                let rest = &self.sql[self.at..];
                self.at += memchr::memchr2(quote, b'\\', rest).unwrap_or(rest.len());
            }
            match self.peek(0) {
                b'\\' if escapes => self.at += 2,
                // Pass both bytes of a character, because the second may look like a backslash or a quote.
                0x80.. if self.mode.double_byte.is_some_and(|set| set.begins(&self.sql[self.at..])) => {
                    self.at += 2
                }
                byte if byte == quote && self.peek(1) == quote => self.at += 2,
                byte if byte == quote => {
                    self.at += 1;
                    return Ok(kind);
                }
                _ => self.at += 1,
            }
        }
        let what = if kind == Kind::Quoted { "quoted name" } else { "string" };
        Err(LexError::Malformed { what, at: opening })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn texts(sql: &str, mode: SqlMode) -> Vec<String> {
        let found = tokens(sql.as_bytes(), mode).unwrap();
        found.iter().map(|t| String::from_utf8_lossy(t.text(sql.as_bytes())).into_owned()).collect()
    }

    #[test]
    fn quoted_variables_end_where_strings_do() {
        let plain = SqlMode::default();
        assert_eq!(texts(r"SELECT @'a\' ', f() -- '", plain), ["SELECT", r"@'a\' '", ",", "f", "(", ")"]);
        assert_eq!(texts(r#"SELECT @"a\" ""#, plain), ["SELECT", r#"@"a\" ""#]);
        let ansi = SqlMode { ansi_quotes: true, ..plain };
        assert_eq!(texts(r#"SELECT @"a\" , 1"#, ansi), ["SELECT", r#"@"a\""#, ",", "1"]);
        let bare = SqlMode { no_backslash_escapes: true, ..plain };
        assert_eq!(texts(r"SELECT @'a\', 1", bare), ["SELECT", r"@'a\'", ",", "1"]);
        assert_eq!(texts(r"SELECT @`a\`, 1", plain), ["SELECT", r"@`a\`", ",", "1"]);
    }

    #[test]
    fn dashes_begin_a_comment_before_any_control_character() {
        let plain = SqlMode::default();
        assert_eq!(texts("SELECT 1 --\x7f'\n, 2", plain), ["SELECT", "1", ",", "2"]);
        assert!(tokens("SELECT 1 --\u{a0}'".as_bytes(), plain).is_err());
    }

    #[test]
    fn comments_vanish_as_the_server_reads_them() {
        let plain = SqlMode::default();
        assert_eq!(texts("a--b\n-- c\nd#e\nf/*g*/h", plain), ["a", "-", "-", "b", "d", "f", "h"]);
        assert_eq!(texts("--", plain), [""; 0]);
        let inside = tokens(b"SELECT /*!99999 x */ y", plain).unwrap();
        assert_eq!(inside.iter().map(|t| t.conditional).collect::<Vec<_>>(), [false, true, false]);
    }

    #[test]
    fn strings_follow_sql_mode() {
        let plain = SqlMode::default();
        let ansi = SqlMode { ansi_quotes: true, no_backslash_escapes: true, double_byte: None };
        assert_eq!(texts(r"'a\'b' c", plain), [r"'a\'b'", "c"]);
        assert_eq!(texts(r"'a\' b", ansi), [r"'a\'", "b"]);
        assert_eq!(texts("'it''s' `a``b`", plain), ["'it''s'", "`a``b`"]);
        assert_eq!(tokens(b"\"c\"", ansi).unwrap()[0].kind, Kind::Quoted);
        assert_eq!(tokens(b"\"c\"", plain).unwrap()[0].kind, Kind::String);
        assert!(tokens(b"'open", plain).is_err() && tokens(b"/* open", plain).is_err());
    }

    #[test]
    fn numbers_names_and_variables_are_whole() {
        let plain = SqlMode::default();
        assert_eq!(
            texts("-1.5e+3,.5,x'0f',0xff", plain),
            ["-", "1.5e+3", ",", ".5", ",", "x'0f'", ",", "0xff"]
        );
        assert_eq!(
            texts("2fa.f 1.FOR 0xe+2 1e5x 0x 0b12 12.e3 t.0x1 o.b'x'", plain),
            [
                "2fa", ".", "f", "1.", "FOR", "0xe", "+", "2", "1e5", "x", "0x", "0b12", "12.e3", "t", ".",
                "0x1", "o", ".", "b", "'x'"
            ]
        );
        for text in ["x'41''\\''", "b'2''", "f 1.e()", "/*!*/ 1", "/*!50000 # */ 1", "/*!500001*/1"] {
            assert!(tokens(text.as_bytes(), plain).is_err(), "{text}");
        }
        assert!(tokens(b"(/*!1*/+3003)", plain).unwrap()[1].conditional);
        assert_eq!(
            texts("t.1a @@session.x @`a b` @y:=1", plain),
            ["t", ".", "1a", "@@session.x", "@`a b`", "@y", ":", "=", "1"]
        );
    }

    proptest! {
        #[test]
        fn lexing_is_total_and_spans_are_ordered(text in prop::collection::vec(any::<u8>(), 0..200), a: bool, b: bool) {
            if let Ok(found) = tokens(&text, SqlMode { ansi_quotes: a, no_backslash_escapes: b, double_byte: None }) {
                let mut last = 0;
                for token in found {
                    prop_assert!(last <= token.start && token.start < token.end && token.end <= text.len());
                    last = token.end;
                }
            }
        }
    }
}

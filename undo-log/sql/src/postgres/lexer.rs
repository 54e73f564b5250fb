//! The PostgreSQL lexer. It produces tokens with byte offsets, following the server's rules.
//!
//! Source: PostgreSQL's documentation, "Lexical Structure", and `scan.l`.

use crate::{
    outline::Outline,
    token::{
        Dialect, Kind, LexError, Token, TokenList, collect, common_token, count_lexer_pass, is_word_byte,
    },
};
use std::borrow::Cow;

/// The error of the lexer's steps: the name of an unterminated construct, such as "string".
type Unterminated = &'static str;

/// The tokens of one statement. A list in the SQL with over [`crate::token::LISTED`] elements, as in a bulk INSERT, is abridged:
/// it may lack elements that differ from earlier ones only in their literals.
///
/// `standard` is `standard_conforming_strings`. Leading semicolons are dropped, as the server drops empty statements.
pub fn tokens(sql: &[u8], standard: bool) -> Result<Vec<Token>, LexError> {
    collect(sql, stream(sql, standard))
}

/// Like [`tokens`], as a list for a [`crate::token::Cursor`].
pub fn token_list<'a>(
    sql: impl AsRef<[u8]> + Send + Sync + 'a,
    standard: bool,
) -> Result<TokenList<'a>, LexError> {
    tokens(sql.as_ref(), standard).map(|all| TokenList::new(sql, all, Dialect::Postgres))
}

/// Lexes a text, and gives its outline: its query blocks, tables, conditions and clauses.
pub fn outline<'a>(
    sql: impl AsRef<[u8]> + Send + Sync + 'a,
    standard: bool,
) -> Result<Outline<'a>, LexError> {
    token_list(sql, standard).map(Outline::new)
}

/// Every token, one at a time, for a text of any size. It ends after an error.
pub fn stream(sql: &[u8], standard: bool) -> impl Iterator<Item = Result<Token, LexError>> {
    count_lexer_pass();
    Lexer { sql, standard, at: 0, start: 0, begun: false }
}

/// Whether a byte can continue an identifier.
pub fn word_bytes(byte: u8) -> bool {
    is_word_byte(byte)
}

struct Lexer<'a> {
    sql: &'a [u8],
    /// The session's `standard_conforming_strings`. Without it, a backslash escapes in ordinary strings too.
    standard: bool,
    at: usize,
    /// Where the current token or comment begins.
    start: usize,
    /// A token has been read. Until then, semicolons are skipped.
    begun: bool,
}

impl Iterator for Lexer<'_> {
    type Item = Result<Token, LexError>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        // The fast path reads the plain words, integers and signs that both dialects share.
        let Some(token) = common_token(self.sql, self.at) else { return self.advance() };
        self.at = token.end;
        self.begun = true;
        Some(Ok(token))
    }
}

impl Lexer<'_> {
    /// Reads the next token by the full rules. `None` at the end of the text.
    fn advance(&mut self) -> Option<Result<Token, LexError>> {
        let next =
            self.skip_blank().and_then(|has_more| if has_more { self.token().map(Some) } else { Ok(None) });
        if next.is_err() {
            // Nothing follows an error.
            self.at = self.sql.len();
        }
        next.map_err(|what| LexError::Malformed { what, at: self.start }).transpose()
    }

    /// The byte this far after the current one, or 0 beyond the end.
    fn peek(&self, ahead: usize) -> u8 {
        self.sql.get(self.at + ahead).copied().unwrap_or(0)
    }

    /// Skips whitespace and comments. False at the end of the text.
    #[inline]
    fn skip_blank(&mut self) -> Result<bool, Unterminated> {
        while self.at < self.sql.len() {
            self.start = self.at;
            match (self.peek(0), self.peek(1)) {
                (b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c, _) => self.at += 1,
                (b';', _) if !self.begun => self.at += 1,
                (b'-', b'-') => {
                    let rest = &self.sql[self.at..];
                    self.at += rest.iter().position(|b| matches!(b, b'\n' | b'\r')).unwrap_or(rest.len());
                }
                (b'/', b'*') => self.skip_comment()?,
                _ => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Skips a block comment, with those nested in it.
    fn skip_comment(&mut self) -> Result<(), Unterminated> {
        let mut depth = 0_usize;
        while self.skip_to(b'/', b'*') {
            match (self.peek(0), self.peek(1)) {
                (b'/', b'*') => {
                    depth += 1;
                    self.at += 2;
                }
                (b'*', b'/') => {
                    depth -= 1;
                    self.at += 2;
                    if depth == 0 {
                        return Ok(());
                    }
                }
                _ => self.at += 1,
            }
        }
        Err("comment")
    }

    /// Reads the token that begins at the current byte.
    fn token(&mut self) -> Result<Token, Unterminated> {
        self.begun = true;

        // A string's prefix decides whether a backslash escapes the next byte, which is the argument of `string`. It always does
        // in `E'…'`, and never in `B'…'`, `X'…'` or `U&'…'`. In `'…'` and `N'…'` it depends on the session.
        let kind = match (self.peek(0), self.peek(1)) {
            (b'\'', _) => self.string(!self.standard)?,
            (b'e' | b'E', b'\'') => {
                self.at += 1;
                self.string(true)?
            }
            (b'b' | b'B' | b'x' | b'X', b'\'') => {
                self.at += 1;
                self.string(false)?
            }
            (b'n' | b'N', b'\'') => {
                self.at += 1;
                self.string(!self.standard)?
            }
            (b'u' | b'U', b'&') if self.peek(2) == b'\'' => {
                self.at += 2;
                self.string(false)?
            }
            (b'u' | b'U', b'&') if self.peek(2) == b'"' => {
                self.at += 2;
                self.quoted()?
            }
            (b'"', _) => self.quoted()?,
            (b'$', b'0'..=b'9') => {
                self.at += 1;
                self.skip_while(|b| b.is_ascii_digit());
                Kind::Param
            }
            (b'$', _) => self.dollar()?,
            (b'0'..=b'9', _) | (b'.', b'0'..=b'9') => self.number(),
            (byte, _) if byte.is_ascii_alphabetic() || byte == b'_' || byte >= 0x80 => {
                self.skip_while(word_bytes);
                Kind::Word
            }
            _ => {
                self.at += 1;
                Kind::Punct
            }
        };

        // `conditional` marks a token in one of MySQL's version comments, which PostgreSQL does not have.
        Ok(Token { kind, start: self.start, end: self.at, conditional: false })
    }

    /// Moves to the next of these two bytes. False if there is none.
    fn skip_to(&mut self, one: u8, other: u8) -> bool {
        let found = self.sql.get(self.at..).and_then(|rest| memchr::memchr2(one, other, rest));
        self.at += found.unwrap_or(0);
        found.is_some()
    }

    fn skip_while(&mut self, goes_on: impl Fn(u8) -> bool) {
        while self.at < self.sql.len() && goes_on(self.sql[self.at]) {
            self.at += 1;
        }
    }

    /// Reads digits, a point and an exponent. It also takes 0x, 0o, 0b and underscores between digits.
    fn number(&mut self) -> Kind {
        while self.at < self.sql.len() {
            let exponent = matches!(self.peek(0), b'e' | b'E') && matches!(self.peek(1), b'+' | b'-');
            if exponent && self.peek(2).is_ascii_digit() {
                self.at += 2;
            } else if self.peek(0) == b'.' && self.peek(1) == b'.' {
                // A number ends before `..`, as in PL/pgSQL's `1..10`.
                break;
            } else if self.peek(0).is_ascii_alphanumeric() || matches!(self.peek(0), b'.' | b'_') {
                self.at += 1;
            } else {
                break;
            }
        }
        Kind::Number
    }

    /// Reads a string from its opening quote on. With `escapes`, a backslash escapes the next byte.
    fn string(&mut self, escapes: bool) -> Result<Kind, Unterminated> {
        self.at += 1;
        while self.skip_to(b'\'', b'\\') {
            match self.peek(0) {
                b'\\' if escapes => self.at += 2,
                b'\'' if self.peek(1) == b'\'' => self.at += 2,
                b'\'' => {
                    self.at += 1;

                    // Only a string with escapes must be followed into its next part. Without them, that part is read correctly
                    // as a string of its own.
                    match self.next_line_of_string().filter(|_| escapes) {
                        Some(next) => self.at = next + 1,
                        None => return Ok(Kind::String),
                    }
                }
                _ => self.at += 1,
            }
        }
        Err("string")
    }

    /// The offset of the quote at which the string that has just ended continues. PostgreSQL joins two quoted parts if only
    /// whitespace with a newline stands between them, and reads the second with the escape rules of the first.
    fn next_line_of_string(&self) -> Option<usize> {
        let mut at = self.at;
        let mut has_newline = false;
        loop {
            match self.sql.get(at)? {
                b'\n' | b'\r' => {
                    at += 1;
                    has_newline = true;
                }
                b' ' | b'\t' | 0x0b | 0x0c => at += 1,
                b'-' if self.sql.get(at + 1) == Some(&b'-') => {
                    at += self.sql[at..].iter().position(|b| matches!(b, b'\n' | b'\r'))?;
                }
                b'\'' if has_newline => return Some(at),
                _ => return None,
            }
        }
    }

    /// Reads a name in double quotes, from its opening quote on.
    fn quoted(&mut self) -> Result<Kind, Unterminated> {
        self.at += 1;
        while self.at < self.sql.len() {
            match self.peek(0) {
                b'"' if self.peek(1) == b'"' => self.at += 2,
                b'"' => {
                    self.at += 1;
                    return Ok(Kind::Quoted);
                }
                _ => self.at += 1,
            }
        }
        Err("quoted identifier")
    }

    /// `$tag$ … $tag$`, or a lone dollar sign.
    fn dollar(&mut self) -> Result<Kind, Unterminated> {
        let rest = &self.sql[self.at + 1..];
        let length = rest.iter().take_while(|b| word_bytes(**b) && **b != b'$').count();
        if rest.get(length) != Some(&b'$') {
            self.at += 1;
            return Ok(Kind::Punct);
        }
        let tag = &self.sql[self.at..self.at + length + 2];
        let inside = self.at + tag.len();
        // This search takes linear time even for a long tag. A tag has no dollar sign inside, so each comparison ends at the
        // text's next dollar sign at the latest.
        let closes = |rest: &[u8]| rest.len() >= tag.len() && rest.iter().zip(tag).all(|(a, b)| a == b);
        let end = (0..self.sql.len() - inside).find(|at| closes(&self.sql[inside + at..]));
        self.at = inside + end.ok_or("dollar-quoted string")? + tag.len();
        Ok(Kind::String)
    }
}

/// A name in double quotes.
pub fn quote(name: &str) -> String {
    let escaped: Cow<'_, str> =
        if name.contains('"') { name.replace('"', "\"\"").into() } else { name.into() };
    ["\"", &escaped, "\""].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token::{LISTED, MAX_DEPTH, MAX_TOKENS};

    fn texts(sql: &str) -> Vec<&str> {
        tokens(sql.as_bytes(), true).unwrap().iter().map(|token| &sql[token.span()]).collect()
    }

    #[test]
    fn a_long_list_keeps_its_ends_and_every_name_and_parameter() {
        let rows = "(1, 'a'), (-2, NULL), ".repeat(200_000);
        let sql = format!(
            "INSERT INTO t VALUES {rows} (f(3), 'b'), {rows} ($1, 'c'), ($1, 'c'), (4, 'z') RETURNING id"
        );
        let found = texts(&sql);
        assert!(found.len() < 7 * LISTED, "{}", found.len());
        let count = |text: &str| found.iter().filter(|found| **found == text).count();
        assert_eq!((count("f"), count("$1"), count("("), count("'z'")), (1, 2, count(")"), 1));
        assert_eq!(found[found.len() - 2..], ["RETURNING", "id"]);
    }

    #[test]
    fn a_list_of_usual_length_is_complete() {
        let sql = format!("SELECT {}1", "1, ".repeat(LISTED));
        assert_eq!(texts(&sql).len(), 2 + 2 * LISTED);
    }

    #[test]
    fn other_large_statements_meet_a_limit() {
        let long = format!("SELECT 1{}", "+0".repeat(MAX_TOKENS / 2));
        assert_eq!(tokens(long.as_bytes(), true), Err(LexError::TooLong));
        let deep = format!("SELECT {}1", "(".repeat(MAX_DEPTH + 1));
        assert_eq!(tokens(deep.as_bytes(), true), Err(LexError::TooDeep));
    }
}

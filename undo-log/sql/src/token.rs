//! Tokens, as the lexers of both dialects produce them.

mod cursor;
mod list;

pub use cursor::{Cursor, Span, TokenList};
pub(crate) use list::collect;
pub use list::{LISTED, MAX_DEPTH, MAX_TOKENS};

use std::{
    ops::Range,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

/// PostgreSQL truncates identifiers to this many bytes.
pub const LONGEST_POSTGRES_NAME: usize = 63;

static LEXER_PASSES: AtomicU64 = AtomicU64::new(0);

/// How often a lexer of either dialect has started on a text, in this process. A statement whose plan is cached needs only one
/// pass.
pub fn lexer_passes() -> u64 {
    LEXER_PASSES.load(Relaxed)
}

/// Counts that a lexer starts on a text.
pub(crate) fn count_lexer_pass() {
    LEXER_PASSES.fetch_add(1, Relaxed);
}

/// For each byte, whether it can continue an unquoted name. That is the same in both dialects.
static IS_WORD_BYTE: [bool; 256] = {
    let mut table = [false; 256];
    let mut at = 0;
    while at < table.len() {
        let byte = at as u8;
        table[at] = byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'$' || !byte.is_ascii();
        at += 1;
    }
    table
};

/// Whether a byte can continue an unquoted name.
#[inline]
pub(crate) fn is_word_byte(byte: u8) -> bool {
    IS_WORD_BYTE[usize::from(byte)]
}

/// The lexers' fast path. It skips at most one space at this offset, and returns the next token if it is one that both dialects
/// read alike under all settings: an ordinary word, a decimal integer, or a sign such as a comma. Nine tokens in ten are of those
/// kinds. `None` leaves the text to the dialect's own rules.
#[inline(always)]
pub(crate) fn common_token(sql: &[u8], at: usize) -> Option<Token> {
    let start = at + usize::from(*sql.get(at)? == b' ');
    let (first, rest) = sql.get(start..)?.split_first()?;
    let (kind, further_bytes) = match first {
        b',' | b'(' | b')' | b'=' | b'<' | b'>' | b'+' => (Kind::Punct, 0),
        b'a'..=b'z' | b'A'..=b'Z' => {
            let length = rest.iter().position(|byte| !is_word_byte(*byte)).unwrap_or(rest.len());
            // One letter may be the prefix of a literal, as in `x'0f'` or `U&'a'`.
            if length == 0 && matches!(rest.first(), Some(b'\'' | b'&')) {
                return None;
            }
            (Kind::Word, length)
        }
        b'0'..=b'9' => {
            let length = rest.iter().position(|byte| !byte.is_ascii_digit()).unwrap_or(rest.len());
            // After a dot, digits may be a name. Before a dot or a letter, they are only the start of a token.
            let follows_dot = sql[..start].last() == Some(&b'.');
            if follows_dot || rest.get(length).is_some_and(|next| *next == b'.' || is_word_byte(*next)) {
                return None;
            }
            (Kind::Number, length)
        }
        _ => return None,
    };
    Some(Token { kind, start, end: start + 1 + further_bytes, conditional: false })
}

/// The index, from 0, of a PostgreSQL parameter such as `$12`.
pub fn parameter_index(parameter: &[u8]) -> Option<usize> {
    std::str::from_utf8(parameter.strip_prefix(b"$")?).ok()?.parse::<usize>().ok()?.checked_sub(1)
}

/// A dialect of SQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// MySQL and MariaDB.
    MySql,
    /// PostgreSQL.
    Postgres,
}

impl Dialect {
    /// Another name for [`Self::MySql`].
    pub const MYSQL: Self = Self::MySql;
    /// Another name for [`Self::Postgres`].
    pub const POSTGRES: Self = Self::Postgres;

    /// Whether a column wins over a routine's variable of the same name, as in PostgreSQL's SQL functions.
    pub(crate) fn may_prefer_columns(self) -> bool {
        self == Self::Postgres
    }

    /// Whether a table's name stands for its whole row, so that `t.f` may call `f(t)`.
    pub(crate) fn has_row_values(self) -> bool {
        self == Self::Postgres
    }

    /// Whether a constant still compares in the same way when it comes from a derived table, as in `(SELECT 'a' AS id) s`. The
    /// analysis may then treat `s.id` as that constant. On MySQL it has a collation of its own there.
    pub(crate) fn keeps_listed_constants(self) -> bool {
        self == Self::Postgres
    }

    /// Whether an insert that skips a duplicate locks the existing row.
    pub(crate) fn locks_duplicates(self) -> bool {
        self == Self::MySql
    }

    /// The name of a column or variable, without its quotes, in the form in which the server compares it.
    pub(crate) fn folded(self, name: &str) -> String {
        if self == Self::MySql { name.to_lowercase() } else { name.to_owned() }
    }

    /// Whether two names, without their quotes, mean the same column or alias.
    pub(crate) fn is_same_name(self, one: &str, other: &str) -> bool {
        one == other || self == Self::MySql && one.eq_ignore_ascii_case(other)
    }
}

/// Why a text has no token list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LexError {
    /// A string, quoted name, number or comment is not valid.
    #[error("a statement with an unterminated or malformed {what} at byte {at}")]
    Malformed {
        /// The construct.
        what: &'static str,
        /// Where it begins.
        at: usize,
    },
    /// It exceeds [`MAX_TOKENS`].
    #[error("a statement with over {MAX_TOKENS} tokens")]
    TooLong,
    /// It exceeds [`MAX_DEPTH`].
    #[error("a statement with over {MAX_DEPTH} levels of parentheses")]
    TooDeep,
}

impl LexError {
    /// Whether the text exceeds a limit of the analysis. Unlike a malformed one, the server may well run it.
    pub fn is_limit(&self) -> bool {
        matches!(self, Self::TooLong | Self::TooDeep)
    }
}

/// The kind of a token.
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
    /// A parameter: `?` or `$1`.
    Param,
    /// `@x`, `@'x'`, `@@x`, `@@session.x`.
    Variable,
    /// Any other single byte.
    Punct,
}

/// A token and its position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    /// Its kind.
    pub kind: Kind,
    /// First byte.
    pub start: usize,
    /// One past the last byte.
    pub end: usize,
    /// It is inside a version comment of MySQL, such as `/*!80000 … */`, whose text only some servers run.
    pub conditional: bool,
}

impl Token {
    /// Its byte range.
    pub fn span(&self) -> Range<usize> {
        self.start..self.end
    }

    /// Its bytes.
    #[inline]
    pub fn text<'a>(&self, sql: &'a [u8]) -> &'a [u8] {
        &sql[self.start..self.end]
    }

    /// The name that the token spells, without its quotes. See [`Cursor::name`].
    pub fn name(&self, sql: &[u8], dialect: Dialect) -> Option<String> {
        if !matches!(self.kind, Kind::Word | Kind::Quoted) {
            return None;
        }
        let text = std::str::from_utf8(self.text(sql)).ok()?;
        let mut name = match self.kind {
            Kind::Word if dialect == Dialect::Postgres => text.to_ascii_lowercase(),
            Kind::Word => text.to_owned(),
            Kind::Quoted if text.starts_with('"') => text.get(1..text.len() - 1)?.replace("\"\"", "\""),
            Kind::Quoted if text.starts_with('`') => text.get(1..text.len() - 1)?.replace("``", "`"),
            _ => return None,
        };
        while dialect == Dialect::Postgres && name.len() > LONGEST_POSTGRES_NAME {
            name.pop();
        }
        Some(name)
    }

    /// Whether it is this unquoted word, in any case.
    #[inline(always)]
    pub fn is_word(&self, sql: &[u8], word: &str) -> bool {
        self.kind == Kind::Word && self.text(sql).eq_ignore_ascii_case(word.as_bytes())
    }

    /// Whether it is this punctuation byte.
    #[inline]
    pub fn is_punct(&self, sql: &[u8], sign: u8) -> bool {
        self.kind == Kind::Punct && sql[self.start] == sign
    }
}

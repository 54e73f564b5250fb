//! Decides which literals of a statement are left out of its template.
//!
//! A *template* is a statement's text with a *marker*, such as `?`, in place of each value (see the parent module). A marker may
//! replace only an *operand*, which is a literal that is just a value, like the `5` in `WHERE n = 5`. The `2` in `ORDER BY 2` is
//! none, since it decides what the statement means.
//!
//! There is no parse. The decision rests on the tokens before the literal, and errs on one side: in doubt, a literal is kept.

use super::{Dialect, ValueKind, literal_kind};
use crate::token::{Kind, Token};

/// The first words of the statements whose literals may be replaced.
const VERBS: [&str; 7] = ["SELECT", "INSERT", "UPDATE", "DELETE", "REPLACE", "WITH", "MERGE"];
/// The keywords that an operand may follow.
const OPERATORS: [&str; 11] =
    ["AND", "OR", "NOT", "BETWEEN", "LIKE", "ILIKE", "WHEN", "THEN", "ELSE", "LIMIT", "OFFSET"];
/// MySQL: the keywords that give the literal after them a type. So does a character set, as in `_binary'…'`.
const INTRODUCERS: [&str; 4] = ["DATE", "TIME", "TIMESTAMP", "INTERVAL"];
/// The types that take a length or precision in parentheses.
const SIZED_TYPES: [&str; 19] = [
    "BINARY",
    "BIT",
    "CHAR",
    "CHARACTER",
    "DATETIME",
    "DEC",
    "DECIMAL",
    "DOUBLE",
    "FLOAT",
    "INTERVAL",
    "NCHAR",
    "NUMERIC",
    "TIME",
    "TIMESTAMP",
    "TIMESTAMPTZ",
    "TIMETZ",
    "VARBINARY",
    "VARCHAR",
    "VARYING",
];
/// Literals inside more parentheses than this are kept.
const MAX_DEPTH: usize = 32;

/// What a token becomes in the template. `Unsuitable` concerns the whole statement.
pub(super) enum Position {
    /// The token stays as it is.
    Kept,
    /// The token is a literal, which a marker replaces. `start` is its own offset, or that of its sign.
    Operand { start: usize, kind: ValueKind },
    /// The token is the client's own placeholder, such as `?` or `$1`.
    Parameter,
    /// The statement must not have a template.
    Unsuitable,
}

/// What the items of the comma-separated list around a token are.
#[derive(Clone, Copy, PartialEq, Eq)]
enum List {
    /// Operands, as in a row of VALUES, an IN list, a call or LIMIT.
    Operands,
    /// Items whose literals may mean more than their value: a string in a select list names its column, and a number in
    /// ORDER BY is a position.
    Columns,
    /// The length or precision of a type.
    TypeSize,
}

/// What kind of statement is being read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verb {
    /// The first word has not been read yet.
    Unknown,
    /// INSERT or REPLACE. A literal in its select list is an operand, since the names of the selected columns do not matter.
    Insert,
    /// Any other of [`VERBS`], so also UPDATE, DELETE and MERGE.
    Query,
    /// A statement that keeps all its literals.
    Other,
}

/// Follows the tokens of one statement.
pub(super) struct Operands {
    dialect: Dialect,
    verb: Verb,
    /// The list at each depth of parentheses, up to `depth`.
    lists: [List; MAX_DEPTH],
    depth: usize,
    /// The last token, and the one before it.
    previous: [Option<Token>; 2],
}

impl Operands {
    pub(super) fn new(dialect: Dialect) -> Self {
        Self {
            dialect,
            verb: Verb::Unknown,
            lists: [List::Columns; MAX_DEPTH],
            depth: 0,
            previous: [None; 2],
        }
    }

    /// Takes the next token, and says what it becomes.
    #[inline(always)]
    pub(super) fn position_of(&mut self, sql: &[u8], token: Token) -> Position {
        let position = match literal_kind(sql, token) {
            Some(kind) => self.literal(sql, token, kind),
            None if token.kind == Kind::Param && self.verb != Verb::Other => Position::Parameter,
            // In other statements a parameter may belong to something else, as in PREPARE or CREATE FUNCTION.
            None if token.kind == Kind::Param => Position::Unsuitable,
            None => {
                self.follow(sql, token);
                Position::Kept
            }
        };
        self.previous = [Some(token), self.previous[0]];
        position
    }

    /// Keeps track of the verb, and of the list that the next token is in.
    #[inline(always)]
    fn follow(&mut self, sql: &[u8], token: Token) {
        if token.kind == Kind::Punct {
            match sql[token.start] {
                b'(' | b'[' => {
                    let list = if self.follows_type(sql) { List::TypeSize } else { List::Operands };
                    self.depth += 1;
                    self.enter(list);
                }
                b')' | b']' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            return;
        }
        if self.verb == Verb::Unknown {
            self.verb = if is_any(sql, token, &["INSERT", "REPLACE"]) {
                Verb::Insert
            } else if is_any(sql, token, &VERBS) {
                Verb::Query
            } else {
                Verb::Other
            };
        }
        if token.is_word(sql, "SELECT") {
            self.enter(if self.verb == Verb::Insert { List::Operands } else { List::Columns });
        } else if token.is_word(sql, "BY") || token.is_word(sql, "RETURNING") {
            self.enter(List::Columns);
        } else if token.is_word(sql, "LIMIT") {
            self.enter(List::Operands);
        }
    }

    /// Sets the kind of the list at the current depth.
    fn enter(&mut self, list: List) {
        if let Some(current) = self.lists.get_mut(self.depth) {
            *current = list;
        }
    }

    /// Whether the last token names a type: a known one, or any after `::`.
    fn follows_type(&self, sql: &[u8]) -> bool {
        let [Some(name), before] = self.previous else { return false };
        name.kind == Kind::Word
            && (is_any(sql, name, &SIZED_TYPES) || before.is_some_and(|before| before.is_punct(sql, b':')))
    }

    /// Decides what a literal becomes.
    #[inline(always)]
    fn literal(&self, sql: &[u8], token: Token, kind: ValueKind) -> Position {
        // `previous` is the token before the literal, and `before` the one before that. A text that begins with a literal gets no
        // template.
        let [Some(previous), before] = self.previous else { return Position::Unsuitable };
        if matches!(self.verb, Verb::Unknown | Verb::Other) {
            // In a command such as SET or CREATE USER, a string may be a password, which must not stay in a cached template.
            return if kind == ValueKind::String { Position::Unsuitable } else { Position::Kept };
        }
        if kind == ValueKind::String {
            // Adjacent strings are one literal, of which the first part may be replaced already.
            if previous.kind == Kind::String {
                return Position::Unsuitable;
            }
            if may_address_atone(token.text(sql)) {
                return Position::Kept;
            }
        }

        // A sign belongs to its number, so that one marker replaces `-1` in `n = -1`. In `n - 1` the minus is an operator, and
        // stays.
        let follows_plus_or_minus = previous.is_punct(sql, b'-') || previous.is_punct(sql, b'+');
        let is_sign =
            follows_plus_or_minus && before.is_some_and(|before| self.precedes_operand(sql, before, kind));
        let is_operand = if is_sign {
            // The marker can include the sign only if that touches its number.
            kind == ValueKind::Number && previous.end == token.start
        } else if follows_plus_or_minus {
            // The plus or minus stays in the template, and only the literal is replaced, so `n - 1` becomes `n - ?`. That also
            // happens to a sign after a keyword that is not known here: `ORDER BY -1` becomes `ORDER BY -?`. After a comma the
            // literal is kept. Its list is then not one of operands, or `is_sign` would be true.
            kind != ValueKind::Null && before.is_some_and(|before| !before.is_punct(sql, b','))
        } else {
            self.precedes_operand(sql, previous, kind)
        };
        // `LIKE$1` would be one word.
        let touches_word =
            self.dialect == Dialect::Postgres && previous.kind == Kind::Word && previous.end == token.start;
        if is_operand && !touches_word {
            Position::Operand { start: if is_sign { previous.start } else { token.start }, kind }
        } else {
            Position::Kept
        }
    }

    /// Whether a literal of this kind is an operand if it follows this token.
    fn precedes_operand(&self, sql: &[u8], previous: Token, kind: ValueKind) -> bool {
        // A literal is kept beyond `MAX_DEPTH`, and in the size of a type.
        let Some(&list) = self.lists.get(self.depth).filter(|list| **list != List::TypeSize) else {
            return false;
        };
        match (previous.kind, sql[previous.start]) {
            (Kind::Punct, b'=' | b'(' | b'[') => true,
            (Kind::Punct, b',') => list == List::Operands,
            // After other tokens NULL is often a keyword, as in IS NOT NULL.
            _ if kind == ValueKind::Null => false,
            // `->`, `->>` and `#>` precede a JSON path.
            (Kind::Punct, b'>') => !matches!(sql[..previous.start].last(), Some(b'-' | b'>' | b'#')),
            (Kind::Punct, b'<' | b'+' | b'-' | b'*' | b'/' | b'%' | b'|') => true,
            (Kind::Word, _) if previous.is_word(sql, "SELECT") => list == List::Operands,
            (Kind::Word, first) => {
                let is_introducer = first == b'_' || is_any(sql, previous, &INTRODUCERS);
                is_any(sql, previous, &OPERATORS) || self.dialect == Dialect::MySql && is_introducer
            }
            _ => false,
        }
    }
}

#[inline(always)]
fn is_any(sql: &[u8], token: Token, words: &[&str]) -> bool {
    let text = token.text(sql);
    token.kind == Kind::Word && words.iter().any(|word| text.eq_ignore_ascii_case(word.as_bytes()))
}

/// Whether a string may name Atone's schema, its undo table or one of its settings. The analysis must see such a string.
fn may_address_atone(string: &[u8]) -> bool {
    let has = |word: &[u8]| {
        let mut starts = memchr::memchr2_iter(word[0], word[0].to_ascii_uppercase(), string);
        starts.any(|at| string.get(at..at + word.len()).is_some_and(|here| here.eq_ignore_ascii_case(word)))
    };
    has(b"atone") || has(b"undo_log")
}

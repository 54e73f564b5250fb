//! The cursor through which all analysis reads tokens.
//!
//! A [`TokenList`] has a text's tokens, and knows which parentheses belong together. A [`Cursor`] is a view of some consecutive
//! tokens of such a list. It is cheap to copy, and is narrowed instead of moved:
//!
//! ```text
//! let call = list.cursor();             // f ( a , g ( b , c ) )
//! let arguments = call.inside(1)?;      //     a , g ( b , c )
//! let items = arguments.items();        //     a   g ( b , c )
//! ```
//!
//! An index counts from the cursor's first token. One beyond its end is no error: there is simply no such token.

use super::{Dialect, Kind, Token};
use std::{fmt, ops::Range, sync::Arc};

/// Some consecutive tokens, as indexes into a whole [`TokenList`].
pub type Span = Range<usize>;

/// A text and its tokens.
#[derive(Clone)]
pub struct TokenList<'a> {
    sql: Arc<dyn AsRef<[u8]> + Send + Sync + 'a>,
    tokens: Vec<Token>,
    /// For a parenthesis or bracket, the index of the one that closes or opens it. For any other token, its own index.
    partners: Vec<u32>,
    /// Each parenthesis and bracket has a partner.
    pub(crate) is_balanced: bool,
    dialect: Dialect,
}

impl<'a> TokenList<'a> {
    /// `tokens` are those that the dialect's lexer has found in `sql`.
    pub fn new(sql: impl AsRef<[u8]> + Send + Sync + 'a, tokens: Vec<Token>, dialect: Dialect) -> Self {
        let text = sql.as_ref();
        let mut partners = Vec::from_iter(0..tokens.len() as u32);
        let mut open = Vec::new();
        let mut is_balanced = true;
        for (at, token) in tokens.iter().enumerate().filter(|(_, token)| token.kind == Kind::Punct) {
            match text[token.start] {
                b'(' | b'[' => open.push(at),
                b')' | b']' => match open.pop() {
                    Some(opening) => partners.swap(opening, at),
                    None => is_balanced = false,
                },
                _ => {}
            }
        }
        is_balanced &= open.is_empty();
        // A parenthesis that is never closed reaches to the end.
        for opening in open {
            partners[opening] = tokens.len() as u32;
        }
        Self { sql: Arc::new(sql), tokens, partners, is_balanced, dialect }
    }

    /// A cursor on all tokens.
    pub fn cursor(&self) -> Cursor<'_> {
        Cursor { sql: (*self.sql).as_ref(), list: self, start: 0, end: self.tokens.len() }
    }
}

impl fmt::Debug for TokenList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        String::from_utf8_lossy(self.cursor().sql).fmt(f)
    }
}

impl PartialEq for TokenList<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cursor().sql == other.cursor().sql && self.tokens == other.tokens
    }
}

impl Eq for TokenList<'_> {}

/// A view of some consecutive tokens.
#[derive(Clone, Copy)]
pub struct Cursor<'a> {
    sql: &'a [u8],
    list: &'a TokenList<'a>,
    start: usize,
    end: usize,
}

/// Where the tokens are.
impl<'a> Cursor<'a> {
    /// The number of tokens.
    pub fn len(self) -> usize {
        self.end - self.start
    }

    /// Whether there is no token.
    pub fn is_empty(self) -> bool {
        self.start == self.end
    }

    /// The index of each token.
    pub fn indexes(self) -> Range<usize> {
        0..self.len()
    }

    /// The tokens.
    pub fn tokens(self) -> &'a [Token] {
        &self.list.tokens[self.start..self.end]
    }

    /// The whole text, to which the offsets of the tokens refer.
    pub fn sql(self) -> &'a [u8] {
        self.sql
    }

    /// The dialect of the text.
    pub fn dialect(self) -> Dialect {
        self.list.dialect
    }

    /// The place of these tokens in the whole list.
    pub fn span(self) -> Span {
        self.start..self.end
    }

    /// The bytes from the first token to the last. Without a token, the empty range at the end of the token before.
    pub fn bytes(self) -> Range<usize> {
        let end = self.end.checked_sub(1).map_or(0, |last| self.list.tokens[last].end);
        self.tokens().first().map_or(end, |first| first.start)..end
    }

    /// The text from the first token to the last. The caller must know that it is UTF-8.
    pub fn text(self) -> &'a str {
        std::str::from_utf8(&self.sql[self.bytes()]).unwrap_or_default()
    }

    /// The tokens with these indexes.
    pub fn part(self, range: Range<usize>) -> Self {
        let end = self.start + range.end.min(self.len());
        Self { start: (self.start + range.start.min(self.len())).min(end), end, ..self }
    }

    /// The tokens with this span, which need not be among these.
    pub fn at(self, span: &Span) -> Self {
        self.list.cursor().part(span.clone())
    }

    /// The token with this index.
    pub fn one(self, at: usize) -> Self {
        self.part(at..at + 1)
    }

    /// The tokens before this index.
    pub fn before(self, end: usize) -> Self {
        self.part(0..end)
    }

    /// The tokens from this index on.
    pub fn skip(self, count: usize) -> Self {
        self.part(count..self.len())
    }

    /// The tokens after any of these keywords at their start.
    pub fn after(self, words: &str) -> Self {
        self.skip(self.indexes().take_while(|at| self.is(*at, words)).count())
    }

    /// Like [`Self::text`], with these of the whole text's byte ranges replaced. They must not overlap.
    pub fn edited(self, mut edits: Vec<(Range<usize>, String)>) -> String {
        edits.sort_by_key(|(range, _)| range.start);
        let mut text = Vec::new();
        let mut copied = self.bytes().start;
        for (range, replacement) in &edits {
            text.extend(self.sql[copied..range.start].iter().chain(replacement.as_bytes()));
            copied = range.end;
        }
        text.extend(&self.sql[copied..self.bytes().end]);
        String::from_utf8_lossy(&text).into_owned()
    }

    /// The tokens without the semicolons at their end.
    pub fn without_semicolons(self) -> Self {
        self.before(self.indexes().rfind(|at| !self.is_punct(*at, b';')).map_or(0, |last| last + 1))
    }

    /// A list of its own with these tokens. Their offsets stay as they are.
    pub fn to_list(self) -> TokenList<'a> {
        TokenList::new(self.sql, self.tokens().to_vec(), self.dialect())
    }
}

/// What a token is. A list of `words` is separated by spaces, and is compared in any case.
impl<'a> Cursor<'a> {
    #[inline]
    fn token(self, at: usize) -> Option<&'a Token> {
        self.tokens().get(at)
    }

    /// The kind of a token.
    pub fn kind(self, at: usize) -> Option<Kind> {
        self.token(at).map(|token| token.kind)
    }

    /// The bytes of a token, with its quotes.
    pub fn spelling(self, at: usize) -> &'a [u8] {
        self.token(at).map_or(&[], |token| token.text(self.sql))
    }

    /// Whether a token is one of these unquoted words, be it a keyword or a name.
    pub fn spells(self, at: usize, words: &str) -> bool {
        let Some(token) = self.token(at).filter(|token| token.kind == Kind::Word) else { return false };
        let text = token.text(self.sql);
        words.as_bytes().split(|byte| *byte == b' ').any(|word| text.eq_ignore_ascii_case(word))
    }

    /// Whether a token is one of these keywords. A word after a dot is a name.
    pub fn is(self, at: usize, words: &str) -> bool {
        self.spells(at, words) && !self.follows_punct(at, b'.')
    }

    /// Whether these keywords follow each other from this token on. A bar separates alternatives, as in `FOR UPDATE|SHARE`.
    pub fn is_phrase(self, at: usize, phrase: &str) -> bool {
        // Most tokens of a long statement are values and signs, for which the phrase is not taken apart.
        self.kind(at) == Some(Kind::Word)
            && (at..).zip(phrase.split(' ')).all(|(at, words)| words.split('|').any(|word| self.is(at, word)))
    }

    /// Whether this phrase stands anywhere. See [`Self::is_phrase`].
    pub fn has_phrase(self, phrase: &str) -> bool {
        self.indexes().any(|at| self.is_phrase(at, phrase))
    }

    /// Whether the token before this one is one of these keywords.
    pub fn follows(self, at: usize, words: &str) -> bool {
        at > 0 && self.is(at - 1, words)
    }

    /// Whether any token is one of these keywords.
    pub fn has(self, words: &str) -> bool {
        self.indexes().any(|at| self.is(at, words))
    }

    /// Whether a token is this sign.
    #[inline]
    pub fn is_punct(self, at: usize, sign: u8) -> bool {
        self.token(at).is_some_and(|token| token.is_punct(self.sql, sign))
    }

    /// Whether a token is one of these signs.
    pub fn is_any_punct(self, at: usize, signs: &[u8]) -> bool {
        signs.iter().any(|sign| self.is_punct(at, *sign))
    }

    /// Whether the token before this one is this sign.
    pub fn follows_punct(self, at: usize, sign: u8) -> bool {
        at > 0 && self.is_punct(at - 1, sign)
    }

    /// Whether an operator of two signs, such as `:=`, begins at this token.
    pub fn is_operator(self, at: usize, [first, second]: &[u8; 2]) -> bool {
        self.is_punct(at, *first)
            && self.is_punct(at + 1, *second)
            && self.tokens()[at].end == self.tokens()[at + 1].start
    }

    /// Whether a token is a word or a quoted name.
    pub fn is_name(self, at: usize) -> bool {
        matches!(self.kind(at), Some(Kind::Word | Kind::Quoted))
    }

    /// Whether a token is a number, a string or a parameter.
    pub fn is_value(self, at: usize) -> bool {
        matches!(self.kind(at), Some(Kind::Number | Kind::String | Kind::Param))
    }

    /// Whether a token is a name before a parenthesis. Only such a name can be a function's.
    pub fn is_call(self, at: usize) -> bool {
        self.is_name(at) && self.is_punct(at + 1, b'(')
    }

    /// The name that a token spells, without its quotes. On PostgreSQL it is folded and truncated as the server does.
    ///
    /// `None` if it is no name, or cannot be read, as `U&"…"` or bytes that are not UTF-8.
    pub fn name(self, at: usize) -> Option<String> {
        self.token(at)?.name(self.sql, self.dialect())
    }

    /// Like [`Self::name`], in lower case.
    pub fn lower_name(self, at: usize) -> Option<String> {
        Some(self.name(at)?.to_lowercase())
    }

    /// The last token of the dotted name that starts here.
    pub fn end_of_name(self, mut at: usize) -> usize {
        while self.is_punct(at + 1, b'.') && self.is_name(at + 2) {
            at += 2;
        }
        at
    }

    /// The dotted name that starts here, or else this one token.
    pub fn dotted_name(self, at: usize) -> Self {
        self.part(at..self.end_of_name(at) + 1)
    }

    /// Whether the tokens are one name, perhaps with qualifiers.
    pub fn is_dotted_name(self) -> bool {
        self.is_name(0) && self.end_of_name(0) + 1 == self.len()
    }

    /// The last part of a dotted name.
    pub fn last_name(self) -> Option<String> {
        self.name(self.len().checked_sub(1)?)
    }

    /// The part of a dotted name before its last one, as `t` in `s.t.c`.
    pub fn qualifier(self) -> Option<String> {
        self.name(self.len().checked_sub(3)?)
    }
}

/// How the tokens nest. The *top level* is what is not inside parentheses or brackets.
impl Cursor<'_> {
    /// The token after this one, or after its closing parenthesis or bracket.
    #[inline]
    pub fn next(self, at: usize) -> usize {
        if at >= self.len() {
            return at + 1;
        }

        // Only an opening parenthesis has a later partner. From any other token, go on by one.
        let partner = self.list.partners[self.start + at] as usize;
        (partner.max(self.start + at) - self.start + 1).min(self.len())
    }

    /// The parenthesis that the one at this index closes.
    pub fn opening(self, close: usize) -> Option<usize> {
        let partner = self.is_punct(close, b')').then(|| self.list.partners[self.start + close] as usize)?;
        partner.checked_sub(self.start).filter(|open| *open < close)
    }

    /// The indexes of the top level. Of a pair of parentheses, only the opening one is among them.
    pub fn top_level(self) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(0), move |at| Some(self.next(*at))).take_while(move |at| *at < self.len())
    }

    /// Like [`Self::top_level`], without what is inside a CASE expression.
    pub fn outside_cases(self) -> impl Iterator<Item = usize> {
        let mut cases = 0_usize;
        self.top_level().filter(move |at| {
            let is_outside = cases == 0;
            if self.is(*at, "CASE") {
                cases += 1;
            } else if self.is(*at, "END") {
                cases = cases.saturating_sub(1);
            }
            is_outside
        })
    }

    /// The first of these keywords at the top level.
    pub fn find(self, words: &str) -> Option<usize> {
        self.top_level().find(|at| self.is(*at, words))
    }

    /// The parts between the separators with these indexes. There is always at least one part.
    pub fn split(self, separators: impl Iterator<Item = usize>) -> Vec<Self> {
        let mut start = 0;
        separators
            .chain([self.len()])
            .map(|end| self.part(std::mem::replace(&mut start, end + 1)..end))
            .collect()
    }

    /// The items of a comma-separated list. An empty list has one empty item.
    pub fn items(self) -> Vec<Self> {
        self.split(self.top_level().filter(|at| self.is_punct(*at, b',')))
    }

    /// The parts between semicolons, also between those inside parentheses.
    pub fn statements(self) -> Vec<Self> {
        self.split(self.indexes().filter(|at| self.is_punct(*at, b';')))
    }

    /// The tokens before the first semicolon.
    pub fn first_statement(self) -> Self {
        self.before(self.indexes().find(|at| self.is_punct(*at, b';')).unwrap_or(self.len()))
    }

    /// What is inside the parenthesis that opens at this index. `None` if none opens there, or if it is not closed.
    pub fn inside(self, open: usize) -> Option<Self> {
        let close =
            self.is_punct(open, b'(').then(|| self.list.partners[self.start + open])? as usize - self.start;
        (close < self.len()).then(|| self.part(open + 1..close))
    }

    /// What is inside the parentheses, if one pair encloses all tokens.
    pub fn enclosed(self) -> Option<Self> {
        self.inside(0).filter(|inner| inner.len() + 2 == self.len())
    }

    /// The tokens without any parentheses around all of them.
    pub fn unwrapped(mut self) -> Self {
        while let Some(inner) = self.enclosed() {
            self = inner;
        }
        self
    }

    /// The items, if the tokens are one list in parentheses.
    pub fn tuple(self) -> Option<Vec<Self>> {
        self.enclosed().map(Self::items)
    }

    /// The arguments, if the tokens are one call of one of these functions.
    pub fn arguments_of(self, functions: &str) -> Option<Vec<Self>> {
        self.skip(1).tuple().filter(|_| self.is(0, functions))
    }
}

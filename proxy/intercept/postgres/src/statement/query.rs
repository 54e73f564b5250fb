//! Splits a simple Query into statements, as the server would.
//!
//! A multi-statement text is split only if each part reads as it did in the whole. The server parses all of it under the initial
//! `standard_conforming_strings` and `client_encoding`. It also runs the statements in one implicit transaction block. Where a
//! statement depends on that block, the proxy adds its own `BEGIN`.
//!
//! A *tag* is the comment that carries an xid. Whoever has a whole xid can roll its transaction back. So a part of it is
//! *secret*, and is masked in the text that the server gets and may log.

use super::{
    plan::{ENCODING, Plans, STRINGS, Strings, has_inner_semicolon},
    text::{Statement, Syntax},
};
use atone_sql::{
    Unsupported,
    carrier::{self, Carried},
    postgres::{Splitter, split, stream},
    secret::{self, masked},
    template::{Dialect, Lexed},
};
use std::{ops::Range, sync::Arc};

/// The most padding that is sent to keep error positions right in a multi-statement query.
const PADDING_LIMIT: usize = 1 << 20;

/// Why a query string cannot be split into statements.
#[derive(PartialEq)]
pub(crate) enum SplitError {
    /// The split depends on settings that the string itself may change.
    Ambiguous,
    /// The lexer rejects it.
    Syntax(Unsupported),
}

/// The statements of a simple Query.
pub(crate) struct Query {
    /// The `standard_conforming_strings` and `client_encoding` under which it was read.
    pub syntax: Syntax,
    /// There is always at least one. A text that is empty or cannot be split counts as one.
    pub statements: Vec<Arc<Statement>>,
    /// Set if there are several statements.
    whole: Option<Box<Whole>>,
    /// Why the text was left whole, if it could not be split.
    error: Option<SplitError>,
}

/// The text of a query with several statements.
struct Whole {
    /// The client's bytes, with the secrets of its tags masked.
    raw: Vec<u8>,
    /// Where each statement lies in them.
    parts: Vec<Range<usize>>,
    /// The xids in the text's comments, and its assignments to `atone.xid`. A comment anywhere in the text tags all statements.
    carried: Carried,
}

impl Query {
    /// Reads the text of a Query. One pass of the lexer finds its tags, where its statements end and, if there is only one, that
    /// statement's template. Each of several statements is then read by itself.
    pub(crate) fn read(raw: &[u8], syntax: Syntax, plans: &Plans) -> Self {
        // `text` is `raw` with the bytes masked that would mislead the lexer. In some client encodings, a multibyte character may
        // contain an ASCII byte, such as a backslash.
        let text = syntax.legible(raw);
        let mut splitter = has_inner_semicolon(&text).then(|| Splitter::new(&text));
        let tokens = stream(&text, syntax.is_standard()).inspect(|token| {
            if let (Some(splitter), Ok(token)) = (&mut splitter, token) {
                splitter.push(*token);
            }
        });
        let lexed = Lexed::of(&text, tokens, Dialect::POSTGRES);
        let parts = splitter.map(Splitter::finish).unwrap_or_default();

        // A text with one statement, or one that cannot be split, stays whole.
        let error = if syntax.strings == Strings::Unknown && split_depends_on_strings(&text) {
            Some(SplitError::Ambiguous)
        } else {
            lexed.error.as_ref().map(|error| SplitError::Syntax(Unsupported::new(error.to_string())))
        };
        if parts.len() < 2 || error.is_some() {
            let statement = match std::str::from_utf8(raw) {
                Ok(utf8) if *text == *raw => Statement::from_lexed(utf8.into(), lexed, syntax.strings, plans),
                // The text must be converted, which changes its offsets, so it is lexed again. A Query has no parameter types.
                Ok(_) | Err(_) => Statement::read(raw, Vec::new(), syntax, plans),
            };
            return Self { syntax, statements: vec![Arc::new(statement)], whole: None, error };
        }

        // Error positions count from the start of the query, so blanks stand in for the text before each statement. That grows
        // with the square of the size, and is left out beyond a limit.
        let is_padded = parts.len() * text.len() <= PADDING_LIMIT;
        let mut carried = carrier::tags_of(&text, &lexed);
        let mut sent = masked(raw, &secret::in_comments(&text, &lexed, &carried.tags));
        let mut statements = Vec::with_capacity(parts.len());
        for part in &parts {
            let padding = if is_padded { characters(&text[..part.start]) } else { 0 };
            let mut padded = vec![b' '; padding];
            padded.extend_from_slice(&raw[part.clone()]);
            let statement = Statement::read(&padded, Vec::new(), syntax, plans);

            // The statement has masked the xid in its `SET atone.xid`. Copy that into the whole text.
            if !statement.carried().settings.is_empty() {
                sent[part.clone()].copy_from_slice(&statement.sent()[padding..]);
            }
            carried.names_atone |= statement.carried().names_atone;
            carried.settings.extend_from_slice(&statement.carried().settings);
            statements.push(Arc::new(statement));
        }
        let whole = Whole { raw: sent, parts, carried };
        Self { syntax, statements, whole: Some(Box::new(whole)), error: None }
    }

    /// The client's bytes, with the secrets of its tags masked.
    pub(crate) fn raw(&self) -> &[u8] {
        self.whole.as_ref().map_or_else(|| self.statements[0].sent(), |whole| &whole.raw)
    }

    /// Each of several statements, with its bytes in the query. It is empty if there is only one.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (&Statement, &[u8])> {
        let texts =
            self.whole.iter().flat_map(|whole| whole.parts.iter().map(|part| &whole.raw[part.clone()]));
        self.statements.iter().map(Arc::as_ref).zip(texts)
    }

    /// The xid tags and settings in its text.
    pub(crate) fn carried(&self) -> &Carried {
        self.whole.as_ref().map_or_else(|| self.statements[0].carried(), |whole| &whole.carried)
    }

    /// Whether it may write or lock rows, so that the session must not just forward it. A query of several statements always
    /// counts.
    pub(crate) fn may_write(&self) -> bool {
        // An ambiguous text may have statements that the proxy does not see.
        let may_hide_more = self.error.is_some() && has_inner_semicolon(self.raw());
        self.whole.is_some() || may_hide_more || self.statements[0].may_write()
    }

    /// Why its statements cannot run one by one. The server parses all of them before it runs the first, so none may change how
    /// a later one is lexed. `current` gives the value of a setting.
    pub(crate) fn split_error<'s>(&self, current: impl Fn(&str) -> &'s str) -> Option<&SplitError> {
        let Some(whole) = &self.whole else { return self.error.as_ref() };
        let changes = || self.statements.iter().map(|statement| &statement.plan.session);
        let text = self.syntax.legible(&whole.raw);

        // A change of the settings matters only to a text with a backslash, or with characters beyond ASCII. `keeps` says that a
        // statement leaves the setting at its current value.
        let keeps_strings =
            !text.contains(&b'\\') || changes().all(|one| one.strings.keeps(current(STRINGS)));
        let keeps_encoding = text.is_ascii() || changes().all(|one| one.encoding.keeps(current(ENCODING)));
        if keeps_strings && keeps_encoding { None } else { Some(&SplitError::Ambiguous) }
    }
}

/// Whether the two values of `standard_conforming_strings` give different statements.
fn split_depends_on_strings(text: &[u8]) -> bool {
    if !text.contains(&b'\\') {
        return false;
    }
    let standard = split(text, true);
    let escaped = split(text, false);
    standard != escaped && (standard.is_ok() || escaped.is_ok())
}

/// The length in characters, which error positions count. Text that is not UTF-8 counts in bytes.
fn characters(text: &[u8]) -> usize {
    std::str::from_utf8(text).map_or(text.len(), |text| text.chars().count())
}

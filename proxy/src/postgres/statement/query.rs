//! Splits a simple Query into statements, as the server would.

use super::{
    facts::{Statement, Strings},
    settings::{ENCODING, STRINGS, keeps},
};
use atone_undo_log::{
    Unsupported,
    postgres::{Multibyte, split},
};
use std::{ops::Range, sync::Arc};

/// The most padding that is sent to keep error positions right in a multi-statement query.
const PADDING_LIMIT: usize = 1 << 20;

/// Why a query string cannot be split into statements.
#[derive(PartialEq)]
pub enum SplitError {
    /// The split depends on settings that the string itself may change.
    Ambiguous,
    /// The lexer rejects it.
    Syntax(Unsupported),
}

/// The statements of a simple Query.
pub struct Query {
    /// The client's bytes.
    pub raw: Vec<u8>,
    /// The same, with the bytes masked that would mislead the lexer.
    masked: Option<Vec<u8>>,
    pub strings: Strings,
    /// Where each statement lies. If the text cannot be split, it counts as one.
    pub parts: Vec<Range<usize>>,
    /// There is always one, although an empty text has no parts.
    pub statements: Vec<Arc<Statement>>,
    error: Option<SplitError>,
}

impl Query {
    /// `wide`: the client encoding, if its multibyte characters may contain ASCII bytes.
    pub fn read(body: &[u8], wide: Option<Multibyte>, strings: Strings) -> Self {
        let raw = body.strip_suffix(&[0]).unwrap_or(body);
        let masked = wide.map(|wide| wide.masked(raw));
        let text = masked.as_deref().unwrap_or(raw);
        let (parts, error) = match split_at_semicolons(text, strings) {
            Ok(parts) => (parts, None),
            Err(error) => (std::iter::once(0..text.len()).collect(), Some(error)),
        };
        let statement = |part: &Range<usize>| {
            // Error positions count from the start of the query.
            let is_padded = parts.len() * text.len() <= PADDING_LIMIT;
            let blanks = vec![b' '; if is_padded { characters(&text[..part.start]) } else { 0 }];
            let of = |all: &[u8]| [&blanks, &all[part.clone()]].concat();
            Arc::new(Statement::read(&of(text), of(raw), strings))
        };
        let statements = match parts.as_slice() {
            [] | [_] => vec![Arc::new(Statement::read(text, raw.to_vec(), strings))],
            many => many.iter().map(statement).collect(),
        };
        Self { raw: raw.to_vec(), masked, strings, parts, statements, error }
    }

    /// The text in the form that the lexer can read.
    pub fn text(&self) -> &[u8] {
        self.masked.as_deref().unwrap_or(&self.raw)
    }

    /// Why its statements cannot run one by one. The server parses all of them before it runs the first, so none may change how
    /// a later one is lexed. `current` gives the value of a setting.
    pub fn split_error<'s>(&self, current: impl Fn(&str) -> &'s str) -> Option<&SplitError> {
        let text = self.text();
        let kept =
            |setting| self.parts.iter().all(|part| keeps(&text[part.clone()], setting, current(setting)));
        let same = self.parts.len() < 2
            || (!text.contains(&b'\\') || kept(STRINGS)) && (text.is_ascii() || kept(ENCODING));
        if same { self.error.as_ref() } else { Some(&SplitError::Ambiguous) }
    }
}

fn split_at_semicolons(text: &[u8], strings: Strings) -> Result<Vec<Range<usize>>, SplitError> {
    let parts = split(text, strings != Strings::Escaped);
    if strings == Strings::Unknown {
        let escaped = split(text, false);
        if parts != escaped && (parts.is_ok() || escaped.is_ok()) {
            return Err(SplitError::Ambiguous);
        }
    }
    parts.map_err(SplitError::Syntax)
}

/// The length in characters, which error positions count. Text that is not UTF-8 counts in bytes.
fn characters(text: &[u8]) -> usize {
    std::str::from_utf8(text).map_or(text.len(), |text| text.chars().count())
}

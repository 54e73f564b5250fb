//! Splits a simple Query into statements, as the server would.

use super::{
    prepared::{Prepared, Strings},
    scan,
    settings::SessionSettings,
    statements::{ENCODING, STRINGS, keeps},
};
use crate::wire::text::mentions;
use atone_undo_log::{
    Unsupported,
    postgres::{Class, Counted, split},
};
use std::ops::Range;

/// The name under which the current statement is prepared. It is closed before each use.
pub const QUERY: &str = "atone query";

/// Why a query string cannot be split into statements.
#[derive(PartialEq)]
pub enum SplitError {
    /// The split depends on settings that the string itself may change.
    Ambiguous,
    /// The lexer rejects it.
    Syntax(Unsupported),
}

/// The server parses all statements before it runs the first. Checks that parsing them one by one gives
/// the same result.
pub fn check_split(
    settings: &SessionSettings,
    text: &[u8],
    parts: Vec<Range<usize>>,
) -> Result<Vec<Range<usize>>, SplitError> {
    let now = |setting: &str| settings.parameters.get(setting).map_or("", String::as_str);
    let kept = |setting: &str| parts.iter().all(|part| keeps(&text[part.clone()], setting, now(setting)));
    let same =
        parts.len() < 2 || (!text.contains(&b'\\') || kept(STRINGS)) && (text.is_ascii() || kept(ENCODING));
    if same { Ok(parts) } else { Err(SplitError::Ambiguous) }
}

/// Whether the server runs it completely before describing its rows, so that an error has no RowDescription.
/// That holds for all but plain reads.
pub fn runs_first(prepared: &Prepared) -> bool {
    let text = prepared.text.as_bytes();
    let word = scan::first_word(text);
    let is = |words: &[&[u8]]| words.iter().any(|w| word.eq_ignore_ascii_case(w));
    let says = |word: &&[u8]| mentions(text, word);
    match prepared.class() {
        Class::Read | Class::Locking(_) => !is(&[b"SELECT", b"VALUES", b"TABLE", b"WITH", b""]),
        // This class covers reads that call functions, and writes inside WITH.
        Class::Counted(Counted::Plain) if is(&[b"WITH"]) => {
            [&b"INSERT"[..], b"UPDATE", b"DELETE", b"MERGE"].iter().any(says)
        }
        Class::Counted(Counted::Plain) => !is(&[b"SELECT", b"VALUES", b"TABLE", b""]),
        _ => true,
    }
}

/// Splits a query into statements.
pub fn parts(text: &[u8], strings: Strings) -> Result<Vec<Range<usize>>, SplitError> {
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
pub fn characters(text: &[u8]) -> usize {
    std::str::from_utf8(text).map_or(text.len(), |text| text.chars().count())
}

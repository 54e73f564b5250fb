//! What the tokens of a read say about its rows and its cursor.

use crate::statement::first_word::starts_with;
use atone_undo_log::{postgres::tokens, token::Token};

/// Whether a text returns table rows and has no write in it.
pub(crate) fn returns_table_rows(text: &[u8]) -> bool {
    if starts_with(text, "SELECT VALUES TABLE FETCH COPY") {
        return true;
    }
    let Ok(all) = tokens(text, true) else { return true };
    let first = all.iter().find(|t| !t.is_punct(text, b'('));
    let first = first.map_or(&b""[..], |t| t.text(text)).to_ascii_uppercase();
    let says = |words: &[&str]| all.iter().any(|t| words.iter().any(|word| t.is_word(text, word)));
    let updates = |pair: &[Token]| {
        pair[1].is_word(text, "UPDATE") && !["FOR", "KEY"].iter().any(|word| pair[0].is_word(text, word))
    };
    let writes = || says(&["INSERT", "DELETE", "MERGE"]) || all.windows(2).any(updates);
    match first.as_slice() {
        b"SELECT" | b"VALUES" | b"TABLE" | b"FETCH" | b"COPY" => true,
        b"WITH" => !writes(),
        b"EXPLAIN" => says(&["ANALYZE", "ANALYSE"]) && !writes(),
        _ => false,
    }
}

/// Whether a locking read also returns rows of tables that it does not lock.
pub(crate) fn reads_unlocked_tables(text: &[u8]) -> bool {
    let all = tokens(text, true).unwrap_or_default();
    let count = |word| all.iter().filter(|t| t.is_word(text, word)).count();
    count("SELECT") != 1 || count("OF") > 0
}

/// The cursor that a DECLARE or FETCH names.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub name: String,
    /// The DECLARE makes it binary.
    pub(crate) is_binary: bool,
}

pub(crate) fn cursor_of(text: &[u8]) -> Option<Cursor> {
    if !starts_with(text, "DECLARE FETCH") {
        return None;
    }
    let all = tokens(text, true).ok()?;
    let declares = all.first()?.is_word(text, "DECLARE");
    let name = match declares {
        true => all.get(1)?,
        false => all.iter().rfind(|t| !t.is_punct(text, b';'))?,
    };
    let name = std::str::from_utf8(name.text(text)).ok()?;
    let folded = match name.strip_prefix('"').and_then(|name| name.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => name.to_ascii_lowercase(),
    };
    let is_binary = declares && all.iter().skip(2).take(3).any(|t| t.is_word(text, "BINARY"));
    Some(Cursor { name: folded, is_binary })
}

//! What the tokens of a read say about its rows and its cursor.
//!
//! `starts_with(text, "A B")` and `has("A B")` accept any one of the words. `is(0, "A")` tests the first token.
//! `outline.cursor()` is a view of the tokens, and no SQL cursor.

use crate::statement::first_word::starts_with;
use atone_sql::outline::{Outline, StatementKind};

/// Whether a text may return table rows. `outline` is its parsed structure, or `None` if it cannot be lexed. Such a text counts
/// as a query, so that it is checked.
///
/// Most texts are judged by their first word alone, so every COPY and SELECT counts. Others, such as a WITH or an EXPLAIN
/// ANALYZE, count only if they have no write in them.
pub(crate) fn returns_table_rows(text: &[u8], outline: Option<&Outline<'_>>) -> bool {
    if starts_with(text, "SELECT VALUES TABLE FETCH COPY") {
        return true;
    }
    let Some(outline) = outline else { return true };
    let all = outline.cursor();
    let is_query = outline.statements().first().is_some_and(|first| first.kind == StatementKind::Query);
    // A statement that cannot be read is checked as a query.
    let writes = outline.blocks().is_ok_and(|blocks| blocks.iter().any(|block| block.verb.writes()));
    (is_query || all.is(0, "EXPLAIN") && all.has("ANALYZE ANALYSE")) && !writes
}

/// The cursor that a DECLARE or FETCH names.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub name: String,
    /// The DECLARE makes it binary. It is false for a FETCH, whose cursor the session looks up by name among the declared ones.
    pub(crate) is_binary: bool,
}

pub(crate) fn cursor_of(outline: &Outline<'_>) -> Option<Cursor> {
    let all = outline.cursor().without_semicolons();
    if all.is(0, "DECLARE") {
        // `BINARY` is among the up to three options after the name.
        Some(Cursor { name: all.name(1)?, is_binary: all.part(2..5).has("BINARY") })
    } else if all.is(0, "FETCH") {
        Some(Cursor { name: all.last_name()?, is_binary: false })
    } else {
        None
    }
}

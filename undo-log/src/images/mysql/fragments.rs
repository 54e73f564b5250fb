//! Queries that are derived from a statement once, and get its values for each run.
//!
//! The builders in this folder copy parts of a statement, and put a literal in place of each `?`. A statement's plan needs a
//! query for all its runs, so it gives the builders the *numbered markers* `?0`, `?1` and so on as those literals. The result is
//! cut at the markers:
//!
//! | step | text |
//! |---|---|
//! | template | `UPDATE t SET n = ? WHERE id = ?` |
//! | built once | `SELECT … FROM t WHERE id = ?1 FOR UPDATE` |
//! | filled for a run | `SELECT … FROM t WHERE id = 7 FOR UPDATE` |

use atone_sql::{
    mysql::sql::{SqlMode, stream},
    token::Kind,
};
use std::borrow::Cow;

/// The SQL of one of a statement's values, such as `42` or `'abc'`. Most are short, and are stored without an allocation.
pub type Literal = compact_str::CompactString;

/// The numbered markers for a statement with this many values.
pub fn numbered_markers(count: usize) -> Vec<Literal> {
    (0..count).map(|number| format!("?{number}").into()).collect()
}

/// The number of a numbered marker.
pub(super) fn marker_number(token: &[u8]) -> Option<usize> {
    std::str::from_utf8(token.strip_prefix(b"?")?).ok()?.parse().ok()
}

/// SQL with holes for the values of a statement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fragments {
    /// The SQL without its markers.
    text: String,
    holes: Vec<Hole>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Hole {
    /// Its offset in the text.
    at: usize,
    /// The index of the value that fills it.
    value: usize,
    /// A character set precedes it, as in `_binary ?0`. The value must then not get one of its own.
    is_introduced: bool,
}

impl Fragments {
    /// Cuts SQL at its numbered markers. The lexer finds them, so a string that looks like one stays as it is.
    pub fn of(sql: String, mode: SqlMode) -> Self {
        if !sql.contains('?') {
            return Self { text: sql, holes: Vec::new() };
        }
        let mut fragments = Self::default();
        let mut copied = 0;
        let mut is_introduced = false;
        // After a lexer error the markers stay in the text, and the server rejects the query.
        for token in stream(sql.as_bytes(), mode).map_while(Result::ok) {
            let text = token.text(sql.as_bytes());
            if let Some(value) = marker_number(text).filter(|_| token.kind == Kind::Param) {
                fragments.text.push_str(&sql[copied..token.start]);
                fragments.holes.push(Hole { at: fragments.text.len(), value, is_introduced });
                copied = token.end;
            }
            is_introduced = token.kind == Kind::Word && text.starts_with(b"_");
        }
        fragments.text.push_str(&sql[copied..]);
        fragments
    }

    /// The SQL for a run with these values, given as literals.
    pub fn fill(&self, literals: &[Literal]) -> String {
        // Without its value the hole keeps a marker, and the server rejects the query.
        let literal = |value: usize, _| Some(Cow::Borrowed(literals.get(value).map_or("?", Literal::as_str)));
        self.fill_with(literal).unwrap_or_default()
    }

    /// The index of the value for each hole, in the order of the holes.
    pub fn values(&self) -> impl Iterator<Item = usize> {
        self.holes.iter().map(|hole| hole.value)
    }

    /// Like [`Self::fill`], but `literal` gives the text for each hole. It gets the index of a value, and whether a character set
    /// precedes the hole. The result is `None` if it returns `None` for any hole.
    pub(super) fn fill_with<'a>(
        &self,
        literal: impl Fn(usize, bool) -> Option<Cow<'a, str>>,
    ) -> Option<String> {
        let mut sql = String::with_capacity(self.text.len() + 16 * self.holes.len());
        let mut copied = 0;
        for hole in &self.holes {
            sql.push_str(&self.text[copied..hole.at]);
            sql.push_str(&literal(hole.value, hole.is_introduced)?);
            copied = hole.at;
        }
        sql.push_str(&self.text[copied..]);
        Some(sql)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_markers_are_filled() {
        let fragments =
            Fragments::of("SELECT '?0', `?1` FROM t WHERE a = ?1 OR b IN (?0,?1)".into(), SqlMode::default());
        let filled = fragments.fill(&["'?1'".into(), "-7".into()]);
        assert_eq!(filled, "SELECT '?0', `?1` FROM t WHERE a = -7 OR b IN ('?1',-7)");
    }
}

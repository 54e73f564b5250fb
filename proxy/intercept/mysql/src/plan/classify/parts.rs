//! Splits a query into its statements.
//!
//! The proxy then runs the parts one by one. A *version comment*, such as `/*!80000 … */`, is SQL for some servers and a comment
//! for others.

use atone_sql::{
    mysql::{
        analyze::split,
        sql::{SqlMode, is_unconditional, tokens},
    },
    token::Kind as TokenKind,
};
use std::ops::Range;

/// Objects whose definition may contain several statements.
pub(crate) const ROUTINES: [&str; 5] = ["PROCEDURE", "FUNCTION", "TRIGGER", "EVENT", "PACKAGE"];

/// First words of statements that contain semicolons or request a file.
const COMPOUND: [&str; 9] = ["BEGIN", "IF", "CASE", "LOOP", "WHILE", "REPEAT", "FOR", "DECLARE", "LOAD"];

/// The statements of one query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Parts {
    /// The statements' byte ranges.
    pub(crate) ranges: Vec<Range<usize>>,
    /// A semicolon and a comment follow the last one. The server treats that as an empty statement.
    pub(crate) empty: bool,
}

/// Splits a query, if the server definitely splits it at the same places. `None` if that is not certain, or if the query is a
/// single statement.
pub(crate) fn parts(text: &[u8], mode: SqlMode) -> Option<Parts> {
    // The meaning of a version comment depends on the server.
    if !is_unconditional(text, mode) {
        return None;
    }

    // Exactly one semicolon must lie between two statements (`apart`), and at most one behind the last. `ends` has the tokens
    // after the last statement, which are semicolons. `behind` is what follows the first of them, such as a comment.
    let ranges = split(text, mode).ok()?;
    let end = text.get(ranges.last()?.end..)?;
    let signs = |gap: &[u8]| gap.iter().filter(|b| **b == b';').count();
    let apart = ranges.windows(2).all(|pair| signs(&text[pair[0].end..pair[1].start]) == 1);
    let ends = tokens(end, mode).ok()?;
    let behind = ends.first().map_or(&[][..], |sign| end[sign.end..].trim_ascii());
    let empty = !behind.is_empty();

    // No part may be a piece of a compound statement or of a routine's definition. A BEGIN of fewer than three tokens, as in
    // BEGIN WORK, only opens a transaction.
    let whole = |part: &Range<usize>| {
        let part = &text[part.clone()];
        let all = tokens(part, mode).unwrap_or_default();
        let begins = |word: &&str| all.first().is_some_and(|t| t.is_word(part, word));
        let has = |word: &&str| all.iter().any(|t| t.is_word(part, word));
        let compound = COMPOUND.iter().any(begins) && !(begins(&"BEGIN") && all.len() < 3);
        let defines = ["CREATE", "ALTER"].iter().any(begins) && ROUTINES.iter().any(has);
        all.first().is_some_and(|t| t.kind == TokenKind::Word) && !compound && !defines
    };
    let is_multi_statement = ranges.len() > 1 || empty;
    (is_multi_statement && apart && ends.len() <= 1 && ranges.iter().all(whole))
        .then_some(Parts { ranges, empty })
}

#[cfg(test)]
mod tests {
    use super::parts;
    use atone_sql::mysql::sql::SqlMode;

    #[test]
    fn only_unambiguous_queries_are_split() {
        let cut = |sql: &str| parts(sql.as_bytes(), SqlMode::default()).map(|p| (p.ranges.len(), p.empty));
        assert_eq!(cut("UPDATE t SET v = ';'; SELECT 1;"), Some((2, false)));
        assert_eq!(cut("BEGIN; UPDATE t SET v = 1; COMMIT"), Some((3, false)));
        assert_eq!(cut("UPDATE t SET v = 1; SELECT 1; -- end"), Some((2, true)));
        assert_eq!(cut("UPDATE t SET v = 1; # end"), Some((1, true)));
        for sql in [
            "UPDATE t SET v = 1;",
            "UPDATE t SET v = 1;; SELECT 1",
            "CREATE PROCEDURE p() BEGIN UPDATE t SET v = 1; END",
            "BEGIN NOT ATOMIC UPDATE t SET v = 1; END",
            "SELECT 1; LOAD DATA LOCAL INFILE 'x' INTO TABLE t",
            "IF 1 THEN UPDATE t SET v = 1; END IF",
            "/*!99999 DELETE FROM t */; SELECT 1",
            "CREATE TABLE c (a INT) /*!50100 PARTITION BY HASH (a) */; SELECT 1",
        ] {
            assert_eq!(cut(sql), None, "{sql}");
        }
    }
}

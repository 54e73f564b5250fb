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

    let ranges = split(text, mode).ok()?;

    // At most one semicolon may follow the last statement. The only tokens there are semicolons.
    let tail = text.get(ranges.last()?.end..)?;
    let has_comment_after_semicolon = match tokens(tail, mode).ok()?.as_slice() {
        [] => false,
        [semicolon] => !tail[semicolon.end..].trim_ascii().is_empty(),
        _ => return None,
    };
    let is_multi_statement = ranges.len() > 1 || has_comment_after_semicolon;
    if !is_multi_statement {
        return None;
    }

    // Exactly one semicolon must lie between two statements. A second one may end an empty statement, which the server would
    // never see if the proxy sent only the parts.
    for pair in ranges.windows(2) {
        let gap = &text[pair[0].end..pair[1].start];
        if gap.iter().filter(|byte| **byte == b';').count() != 1 {
            return None;
        }
    }
    if !ranges.iter().all(|range| is_whole_statement(&text[range.clone()], mode)) {
        return None;
    }
    Some(Parts { ranges, empty: has_comment_after_semicolon })
}

/// Whether `part` starts with a word, and cannot be a piece of a compound statement or of a routine's definition.
fn is_whole_statement(part: &[u8], mode: SqlMode) -> bool {
    let tokens = tokens(part, mode).unwrap_or_default();
    let Some(first) = tokens.first() else { return false };
    let starts_with_one_of = |words: &[&str]| words.iter().any(|word| first.is_word(part, word));
    let has_word = |word: &str| tokens.iter().any(|token| token.is_word(part, word));

    // A BEGIN of fewer than three tokens, as in BEGIN WORK, only opens a transaction.
    let opens_transaction = first.is_word(part, "BEGIN") && tokens.len() < 3;
    let is_compound = starts_with_one_of(&COMPOUND) && !opens_transaction;
    let defines_routine =
        starts_with_one_of(&["CREATE", "ALTER"]) && ROUTINES.iter().any(|word| has_word(word));
    first.kind == TokenKind::Word && !is_compound && !defines_routine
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

//! Bounds the input of sqlparser, whose syntax tree takes hundreds of bytes per token and is dropped recursively.
//!
//! The cross-check compares only names and clauses. So of a large or deeply nested write, sqlparser gets an outline:
//! every expression is a `0`, and an INSERT has only its first row.

use super::write::Write;
use crate::{Unsupported, token::Token};
use std::ops::Range;

/// A statement within these bounds is parsed whole.
const WHOLE_TOKENS: usize = 2_000;
const WHOLE_DEPTH: i32 = 12;
/// The most tokens outside expressions. They are flat lists of names.
const OUTLINE_TOKENS: usize = 40_000;

/// Keywords that are valid after the WHERE of an image query, but not in a write.
const CLAUSES: [&str; 10] =
    ["UNION", "EXCEPT", "INTERSECT", "INTO", "GROUP", "HAVING", "WINDOW", "PROCEDURE", "FOR", "LOCK"];

/// A part of the statement, and the text that replaces it.
pub(super) type Omission = (Range<usize>, &'static str);

/// Whether sqlparser may parse the whole statement.
pub(super) fn is_small(sql: &[u8], tokens: &[Token]) -> bool {
    let mut depth = 0;
    let mut shallow = |token: &Token| {
        depth += i32::from(token.is_punct(sql, b'(') || token.is_word(sql, "CASE"));
        depth -= i32::from(depth > 0 && (token.is_punct(sql, b')') || token.is_word(sql, "END")));
        depth <= WHOLE_DEPTH
    };
    tokens.len() <= WHOLE_TOKENS && tokens.iter().all(&mut shallow)
}

/// The parts to leave out, in order. None for a small statement.
pub(super) fn omissions(sql: &[u8], tokens: &[Token], write: &Write) -> Result<Vec<Omission>, Unsupported> {
    if is_small(sql, tokens) {
        return Ok(Vec::new());
    }
    let index = |offset: usize| tokens.partition_point(|token| token.start < offset);
    let values = write.values.iter().chain(write.rows.kept.first().into_iter().flatten());
    let mut omitted: Vec<Omission> = values.map(|value| (value.span.clone(), "0")).collect();
    if let Some(rows) = &write.rows.span {
        let mut rest = outermost(sql, &tokens[index(rows.start)..index(rows.end)]);
        omitted.extend(rest.find(|token| token.is_punct(sql, b',')).map(|comma| (comma.start..rows.end, "")));
    }
    if let Some(tail) = &write.tail {
        refuse_query_clauses(sql, tokens, write)?;
        omitted.push((tail.clone(), "WHERE 0"));
    }
    if write.returning {
        let after = omitted.last().map_or(0, |(part, _)| part.end);
        let word = tokens[index(after)..].iter().find(|token| token.is_word(sql, "RETURNING"));
        omitted.extend(word.map(|word| (word.end..sql.len(), "0")));
    }
    let left_out: usize = omitted.iter().map(|(part, _)| index(part.end) - index(part.start)).sum();
    if tokens.len() - left_out > OUTLINE_TOKENS {
        return Err(Unsupported::new(format!(
            "a write with over {OUTLINE_TOKENS} tokens outside its expressions"
        )));
    }
    Ok(omitted)
}

/// Refuses a tail that would give an image query another meaning.
pub(super) fn refuse_query_clauses(sql: &[u8], tokens: &[Token], write: &Write) -> Result<(), Unsupported> {
    let Some(tail) = &write.tail else { return Ok(()) };
    let clause =
        |token: &&Token| sql[token.start - 1] != b'.' && CLAUSES.iter().any(|word| token.is_word(sql, word));
    let tail = &tokens[tokens.partition_point(|token| token.start < tail.start)..];
    let Some(token) = outermost(sql, tail).find(clause) else { return Ok(()) };
    let word = String::from_utf8_lossy(token.text(sql)).to_ascii_uppercase();
    Err(Unsupported::new(format!("a write with {word} after its WHERE clause")))
}

/// The tokens outside parentheses.
fn outermost<'t>(sql: &'t [u8], tokens: &'t [Token]) -> impl Iterator<Item = &'t Token> {
    let mut depth = 0;
    tokens.iter().filter(move |token| {
        depth += i32::from(token.is_punct(sql, b'(')) - i32::from(token.is_punct(sql, b')'));
        depth == 0
    })
}

#[cfg(test)]
mod tests {
    use crate::mysql::{
        analyze::{analyze_write, may_be_syntax_error},
        sql::SqlMode,
    };

    #[test]
    fn long_and_deep_expressions_are_analyzed() {
        let (sum, ors) = ("+0".repeat(40_000), " OR a = 1".repeat(40_000));
        let (deep, cases) = ("(".repeat(5_000) + "1" + &")".repeat(5_000), "CASE WHEN 1 THEN ".repeat(500));
        for sql in [
            format!("UPDATE t SET n = 1{sum}, m = 2 WHERE id = 1"),
            format!("DELETE FROM t WHERE a = 0{ors} ORDER BY a LIMIT 3"),
            format!("UPDATE t SET n = {deep}"),
            format!("UPDATE t SET n = {cases} 1 {}", "END ".repeat(500)),
            format!("INSERT INTO t SET a = 1{sum}, b = 2 RETURNING a{sum}"),
            format!("INSERT INTO t (a, b) VALUES (1, 2{sum}), (3{sum}, 4) RETURNING a{sum}"),
            format!("DELETE FROM t WHERE id IN ({}0)", "7, ".repeat(2_000_000)),
        ] {
            let analyzed = analyze_write(sql.as_bytes(), SqlMode::default());
            assert_eq!(analyzed.map(|write| write.table.name), Ok("t".to_owned()), "{}", &sql[..40]);
            assert!(!may_be_syntax_error(sql.as_bytes(), SqlMode::default()));
        }
    }

    #[test]
    fn an_outline_hides_no_clause_and_has_a_limit() {
        for (sql, why) in [
            (format!("DELETE FROM t WHERE 1{} UNION SELECT 1", "+0".repeat(5_000)), "UNION"),
            (format!("UPDATE t SET {}a = 1", "a.".repeat(50_000)), "40000 tokens"),
        ] {
            let refusal = analyze_write(sql.as_bytes(), SqlMode::default()).unwrap_err();
            assert!(refusal.to_string().contains(why), "{refusal}");
        }
    }
}

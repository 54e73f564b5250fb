//! Splits a multi-statement query at its semicolons.

use super::lexer::tokens;
use crate::{Unsupported, token::Token};
use std::ops::Range;

/// The statements of a query. Semicolons in an SQL-standard function body (`BEGIN ATOMIC … END`) do not
/// split.
pub fn split(sql: &[u8], standard: bool) -> Result<Vec<Range<usize>>, Unsupported> {
    let all = tokens(sql, standard).map_err(Unsupported::new)?;
    let mut statements = Vec::new();
    let mut first = 0;
    let (mut depth, mut within) = (0_i32, 0_i32);
    for (at, token) in all.iter().enumerate() {
        let says = |word: &str| token.is_word(sql, word);
        let opens = all.get(at + 1).is_some_and(|next| says("BEGIN") && next.is_word(sql, "ATOMIC"));
        match token.text(sql) {
            b"(" => depth += 1,
            b")" => depth -= 1,
            _ if opens && defines(sql, &all[first..at]) || within > 0 && says("CASE") => within += 1,
            _ if within > 0 && says("END") => within -= 1,
            b";" if token.is_punct(sql, b';') && depth <= 0 && within == 0 => {
                if at > first {
                    statements.push(all[first].start..all[at - 1].end);
                }
                first = at + 1;
            }
            _ => {}
        }
    }
    if let (Some(start), Some(end)) = (all.get(first), all.last()) {
        statements.push(start.start..end.end);
    }
    Ok(statements)
}

/// CREATE [OR REPLACE] FUNCTION or PROCEDURE.
fn defines(sql: &[u8], statement: &[Token]) -> bool {
    let is = |at: usize, words: &[&str]| {
        statement.get(at).is_some_and(|token| words.iter().any(|word| token.is_word(sql, word)))
    };
    let kinds = ["FUNCTION", "PROCEDURE"];
    is(0, &["CREATE"]) && (is(1, &kinds) || is(1, &["OR"]) && is(3, &kinds))
}

//! Splits a multi-statement query at its semicolons.

use super::lexer::stream;
use crate::{Unsupported, token::Token};
use std::ops::Range;

/// The statements of a query. Semicolons in an SQL-standard function body (`BEGIN ATOMIC … END`) do not
/// split.
pub fn split(sql: &[u8], standard: bool) -> Result<Vec<Range<usize>>, Unsupported> {
    let (mut statements, mut tokens) = (Vec::new(), stream(sql, standard).peekable());
    // The first tokens of the current statement, and where its last one ends.
    let (mut head, mut end) = (Vec::<Token>::new(), 0);
    let (mut depth, mut within) = (0_i32, 0_i32);
    while let Some(token) = tokens.next() {
        let token = token.map_err(|error| Unsupported::new(error.to_string()))?;
        let says = |word: &str| token.is_word(sql, word);
        let opens = says("BEGIN") && matches!(tokens.peek(), Some(Ok(next)) if next.is_word(sql, "ATOMIC"));
        match token.text(sql) {
            b"(" => depth += 1,
            b")" => depth -= 1,
            _ if opens && defines(sql, &head) || within > 0 && says("CASE") => within += 1,
            _ if within > 0 && says("END") => within -= 1,
            b";" if depth <= 0 && within == 0 => {
                statements.extend(head.first().map(|first| first.start..end));
                head.clear();
                continue;
            }
            _ => {}
        }
        if head.len() < 4 {
            head.push(token);
        }
        end = token.end;
    }
    statements.extend(head.first().map(|first| first.start..end));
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

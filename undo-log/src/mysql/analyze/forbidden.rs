//! Constructs that are not allowed inside a captured write.

use super::Write;
use crate::{Unsupported, token::Token};

/// The image query that runs first would change what these functions return.
pub(super) fn refuse_session_counters(sql: &[u8], tokens: &[Token]) -> Result<(), Unsupported> {
    for name in ["ROW_COUNT", "FOUND_ROWS"] {
        if tokens.windows(2).any(|w| w[0].is_word(sql, name) && w[1].is_punct(sql, b'(')) {
            return Err(Unsupported::new(format!(
                "{name}() inside a write (select it into a variable first)"
            )));
        }
    }
    Ok(())
}

/// The rows that a subquery locks are unknown. A subquery on the target table is allowed: job queues use one
/// to pick the rows to write.
pub(super) fn refuse_locking_subquery(
    sql: &[u8],
    tokens: &[Token],
    write: &Write,
) -> Result<(), Unsupported> {
    let clauses = [("FOR", "UPDATE"), ("FOR", "SHARE"), ("LOCK", "IN")];
    let locks = |w: &[Token]| clauses.iter().any(|(a, b)| w[0].is_word(sql, a) && w[1].is_word(sql, b));
    let own = |t: &Token| String::from_utf8_lossy(t.text(sql)).trim_matches(['`', '"']) == write.table.name;
    let reads_own =
        |w: &[Token]| w[0].is_word(sql, "FROM") && own(&w[if w[2].is_punct(sql, b'.') { 3 } else { 1 }]);
    // Skip the FROM of a DELETE.
    if tokens.windows(2).any(locks) && !tokens.windows(4).skip(2).any(reads_own) {
        return Err(Unsupported::new(
            "a locking subquery on another table inside a write (lock its rows with a SELECT first)",
        ));
    }
    Ok(())
}

//! The skeleton of a write, which sqlparser gets if it cannot take the whole statement: every expression is a `0`, and an INSERT has
//! only its first row.
//!
//! sqlparser does not know all expressions of MySQL. Its syntax tree also takes hundreds of bytes per token, and is dropped
//! recursively. The cross-check (`super::cross_check`) uses that third-party parser as a second opinion on a write's table and
//! columns. It compares only names and clauses, which the skeleton keeps.
//!
//! For example, `INSERT INTO t (a, b) VALUES (1 + 2, f(x)), (3, 4)` becomes `INSERT INTO t (a, b) VALUES (0, 0)`.

use crate::{
    outline::{Block, ClauseKind, InsertedRows, Outline},
    token::{Cursor, Span},
    unsupported::Unsupported,
};

/// A statement within these bounds is parsed whole.
const WHOLE_TOKENS: usize = 2_000;
const WHOLE_DEPTH: i32 = 12;
/// The most tokens outside expressions. They are flat lists of names.
const SKELETON_TOKENS: usize = 40_000;

/// A part of the statement, and the text that replaces it.
pub(super) type Omission = (Span, &'static str);

/// Whether sqlparser may parse the whole statement.
pub(super) fn is_small(tokens: Cursor<'_>) -> bool {
    let mut depth = 0;
    let is_shallow = |at: usize| {
        depth += i32::from(tokens.is_punct(at, b'(') || tokens.is(at, "CASE"));
        depth -= i32::from(depth > 0 && (tokens.is_punct(at, b')') || tokens.is(at, "END")));
        depth <= WHOLE_DEPTH
    };
    tokens.len() <= WHOLE_TOKENS && tokens.indexes().all(is_shallow)
}

/// The parts of a write that its skeleton leaves out, in order. `block` is the write's INSERT, UPDATE or DELETE in the `outline`.
pub(super) fn omissions(outline: &Outline<'_>, block: &Block) -> Result<Vec<Omission>, Unsupported> {
    // Each assigned value and each value of the first row becomes `0`. The further rows become nothing.
    let mut values = Vec::from_iter(block.assignments.iter().map(|assignment| assignment.value.clone()));
    let mut further_rows = None;
    match block.insert.as_ref().map(|insert| &insert.rows) {
        Some(InsertedRows::Assigned(list)) => values.extend(list.iter().map(|one| one.value.clone())),
        Some(InsertedRows::Values(rows)) => {
            let rows = outline.part(rows);
            values.extend(rows.inside(0).into_iter().flat_map(Cursor::items).map(Cursor::span));
            further_rows = Some((rows.skip(rows.next(0)).span(), ""));
        }
        Some(InsertedRows::Query(_) | InsertedRows::Defaults) | None => {}
    }
    // The body of WHERE, ORDER BY, LIMIT and RETURNING becomes `0` too. SET and FROM hold the names that are compared.
    let expressions =
        block.clauses.iter().filter(|clause| !matches!(clause.kind, ClauseKind::Set | ClauseKind::From));
    let mut omitted = Vec::from_iter(values.into_iter().map(|value| (value, "0")).chain(further_rows));
    omitted.extend(expressions.map(|clause| (clause.body.clone(), "0")));
    omitted.retain(|(part, _)| !part.is_empty());

    let left_out: usize = omitted.iter().map(|(part, _)| part.len()).sum();
    if block.span.len() - left_out > SKELETON_TOKENS {
        return Err(Unsupported::new(format!(
            "a write with over {SKELETON_TOKENS} tokens outside its expressions"
        )));
    }
    Ok(omitted)
}

#[cfg(test)]
mod tests {
    use crate::mysql::{
        analyze::{analyze_write, may_be_syntax_error},
        sql::SqlMode,
    };

    #[test]
    fn long_and_deep_expressions_are_analyzed() {
        let sum = "+0".repeat(40_000);
        let ors = " OR a = 1".repeat(40_000);
        let deep = "(".repeat(5_000) + "1" + &")".repeat(5_000);
        let cases = "CASE WHEN 1 THEN ".repeat(500);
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
    fn a_skeleton_hides_no_clause_and_has_a_limit() {
        for (sql, why) in [
            (format!("DELETE FROM t WHERE 1{} UNION SELECT 1", "+0".repeat(5_000)), "UNION"),
            (format!("UPDATE t SET {}a = 1", "a.".repeat(50_000)), "40000 tokens"),
        ] {
            let refusal = analyze_write(sql.as_bytes(), SqlMode::default()).unwrap_err();
            assert!(refusal.to_string().contains(why), "{refusal}");
        }
    }
}

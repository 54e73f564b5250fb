//! Splits a condition at its AND operators, and reads the conjuncts that compare a column with something.
//!
//! When in doubt, a condition stays in one piece, and a conjunct is not taken for a comparison. Both are safe, because they only
//! make a caller assume that more rows may match.
//!
//! A *conjunct* is one of the parts that AND joins. An operator is *loose* if it binds no more tightly than `=`.

use super::{Comparison, Conjunct, Operator};
use crate::token::{Cursor, Dialect, Span};

/// The operators that bind no more tightly than `=`, as far as they are words.
const LOOSE_WORDS: &str =
    "OR XOR AND NOT IS ISNULL NOTNULL IN BETWEEN LIKE ILIKE SIMILAR REGEXP RLIKE SOUNDS ALL ANY SOME";
/// Words that are values, and no columns.
const VALUE_WORDS: &str = "NULL TRUE FALSE DEFAULT CURRENT_DATE CURRENT_TIME CURRENT_TIMESTAMP CURRENT_USER LOCALTIME LOCALTIMESTAMP";

/// The operands of a condition's AND operators, also of those in parentheses.
pub(crate) fn conjuncts(condition: Cursor<'_>) -> Vec<Conjunct> {
    let mut pending = vec![condition];
    let mut found = Vec::new();
    while let Some(mut part) = pending.pop() {
        // Remove the parentheses around a part, unless they are those of a subquery.
        let is_condition = |inner: &Cursor<'_>| !inner.is_empty() && !inner.is(0, "SELECT WITH VALUES TABLE");
        while let Some(inner) = part.enclosed().filter(is_condition) {
            part = inner;
        }
        match and_operators(part).filter(|operators| !operators.is_empty()) {
            Some(operators) => pending.extend(part.split(operators.into_iter()).into_iter().rev()),
            None => found.push(Conjunct { span: part.span(), comparison: comparison(part) }),
        }
    }
    found
}

/// The operands of the OR operators at the top level of a condition.
pub(crate) fn disjuncts(condition: Cursor<'_>) -> Vec<Cursor<'_>> {
    if has_unclear_cases(condition) {
        return vec![condition];
    }
    condition.split(condition.outside_cases().filter(|at| condition.is(*at, "OR")))
}

/// Whether CASE and END do not pair up. On MySQL a column may be named `end`, which would seem to close a CASE.
fn has_unclear_cases(condition: Cursor<'_>) -> bool {
    let count = |word: &str| condition.top_level().filter(|at| condition.is(*at, word)).count();
    let cases = count("CASE");
    cases > 0 && cases != count("END")
}

/// The AND operators at the top level of a condition. `None` if it may have an operator that binds less tightly.
fn and_operators(condition: Cursor<'_>) -> Option<Vec<usize>> {
    if has_unclear_cases(condition) {
        return None;
    }
    let is_mysql = condition.dialect() == Dialect::MySql;
    let mut operators = Vec::new();
    let mut open_betweens = 0;
    for at in condition.outside_cases() {
        // On MySQL, `||` may mean OR.
        let is_loose_sign = condition.is_operator(at, b"||") || condition.is_operator(at, b":=");
        let is_looser_on_mysql = is_mysql && (condition.is(at, "XOR") || is_loose_sign);
        if condition.is(at, "OR UNION") || is_looser_on_mysql {
            return None;
        } else if condition.is(at, "BETWEEN") {
            // The next AND belongs to this BETWEEN.
            open_betweens += 1;
        } else if condition.is(at, "AND") && open_betweens > 0 {
            open_betweens -= 1;
        } else if condition.is(at, "AND") {
            operators.push(at);
        }
    }
    Some(operators)
}

/// Reads a conjunct that has a column, or a row of columns, on one side of its only loose operator.
fn comparison(conjunct: Cursor<'_>) -> Option<Comparison> {
    let start = first_loose_operator(conjunct)?;
    // Each sign is a token of its own, so `<=` has two. `length` is the number of tokens in the operator.
    let signs = (start..).take_while(|at| conjunct.is_any_punct(*at, b"<=>")).count();
    let (operator, length) = match signs {
        0 if conjunct.is(start, "IN") => (Operator::In, 1),
        0 => return None,
        1 if conjunct.is_punct(start, b'=') && conjunct.is(start + 1, "ANY SOME") => (Operator::EqualsAny, 2),
        1 if conjunct.is_punct(start, b'=') => (Operator::Equal, 1),
        _ => (Operator::Other, signs),
    };
    let left = conjunct.before(start);
    let right = conjunct.skip(start + length);

    // A second loose operator, as in `a = b IS NULL`, may apply to the comparison's result.
    let lacks_list = matches!(operator, Operator::In | Operator::EqualsAny) && right.enclosed().is_none();
    if left.is_empty() || right.is_empty() || first_loose_operator(right).is_some() || lacks_list {
        return None;
    }
    if let Some(columns) = column_names(left) {
        return Some(Comparison { columns, operator, value: right.span() });
    }
    // Try `value = column`. That is no equality if the `=` is the end of another operator, as in `a := b`.
    let is_reversible = operator == Operator::Equal && !left.is_any_punct(left.len() - 1, b":~@#&^?*/%+-");
    if !is_reversible {
        return None;
    }
    Some(Comparison { columns: column_names(right)?, operator, value: left.span() })
}

/// The first operator at the top level that may bind as loosely as `=`, or more so.
pub(crate) fn first_loose_operator(tokens: Cursor<'_>) -> Option<usize> {
    tokens.top_level().find(|at| {
        tokens.is_any_punct(*at, b"<=>!|") || tokens.is_operator(*at, b"&&") || tokens.is(*at, LOOSE_WORDS)
    })
}

/// The dotted names, if an operand is one column or a row of columns.
fn column_names(operand: Cursor<'_>) -> Option<Vec<Span>> {
    let column = |name: Cursor<'_>| (name.is_dotted_name() && !name.is(0, VALUE_WORDS)).then(|| name.span());
    operand.tuple().unwrap_or_else(|| vec![operand]).into_iter().map(column).collect()
}

//! Recognizes an UPDATE that only adds to columns, in either dialect.
//!
//! An example is `UPDATE stock SET sold = sold + 1`. Such additions can be undone in any order. So they need no exclusive global
//! lock if the configuration declares the column as a *counter*.
//!
//! The analysis has two steps. `set_items` reads the SET list once for a statement. `SetItem::assignment` then adds the
//! parameters of one run, and gives the direction in which each column moves. A sign is an `Ordering` against zero, so `Greater`
//! is positive.
//!
//! A `Cursor` is a range of the statement's tokens. `before(n)` is its first `n` tokens, `skip(n)` is the rest, and `one(n)` is a
//! single token. A list of words, as in `is(at, "A B")`, means any one of them.

use crate::{
    outline::{self, ClauseKind, Outline, Verb},
    token::{Cursor, Kind, parameter_index},
};
use std::cmp::Ordering;

/// The words of a cast to a number.
const CAST_WORDS: &str = "AS SIGNED UNSIGNED INTEGER INT INT2 INT4 INT8 SMALLINT BIGINT NUMERIC DECIMAL";

/// One item of a SET list in one run of its statement, when the parameters are known.
#[derive(Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The column, without quotes or table.
    pub column: String,
    /// For `c = c ± value` and `c = COALESCE(c, 0) ± value`, how the new value compares with the old. `None` for any other
    /// expression, and if the sign of the value is unknown.
    pub direction: Option<Ordering>,
}

/// The sign of a number in text, which may be quoted.
pub fn sign_of(text: &[u8]) -> Option<Ordering> {
    let number: f64 = std::str::from_utf8(text).ok()?.trim_matches(['\'', ' ', '(', ')']).parse().ok()?;
    number.partial_cmp(&0.0).filter(|_| number.is_finite())
}

/// One item of a SET list, as far as it is known without the statement's parameters.
#[derive(Debug, PartialEq, Eq)]
pub struct SetItem {
    column: String,
    /// `None` unless the item is `c = c ± value` or `c = COALESCE(c, value) ± value`.
    addition: Option<Addition>,
}

/// What an item `c = c ± amount` adds to its column.
#[derive(Debug, PartialEq, Eq)]
struct Addition {
    amount: Operand,
    /// The amount is subtracted.
    is_negated: bool,
    /// What COALESCE puts in place of NULL. It must be 0.
    instead_of_null: Option<Operand>,
}

/// A number in an addition. Only its sign matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operand {
    /// A literal with this sign.
    Literal(Ordering),
    /// The parameter with this index.
    Parameter(usize),
}

impl SetItem {
    /// The item for one run of its statement. `parameter` gives the sign of the parameter with an index.
    pub fn assignment(&self, parameter: &dyn Fn(usize) -> Option<Ordering>) -> Assignment {
        let sign = |operand: Operand| match operand {
            Operand::Literal(sign) => Some(sign),
            Operand::Parameter(index) => parameter(index),
        };
        let direction = |addition: &Addition| {
            // `COALESCE(c, 5) + 1` would add 6 to a row that has no value, so only a default of 0 makes a plain addition.
            if addition.instead_of_null.is_some_and(|operand| sign(operand) != Some(Ordering::Equal)) {
                return None;
            }
            let amount = sign(addition.amount)?;
            Some(if addition.is_negated { amount.reverse() } else { amount })
        };
        Assignment { column: self.column.clone(), direction: self.addition.as_ref().and_then(direction) }
    }
}

/// The SET list of an UPDATE without WITH or FROM, if each of its items assigns one whole column.
pub fn set_items(outline: &Outline<'_>) -> Option<Vec<SetItem>> {
    let update = outline.sole_block().filter(|block| block.verb == Verb::Update)?;

    // MySQL may or may not run the text in a version comment (`/*! … */`), so the list is not certain then.
    if update.clause(ClauseKind::From).is_some() || outline.has_version_comment() {
        return None;
    }
    let parameters = outline.parameters();
    let item = |assignment: &outline::Assignment| {
        let column = column(outline.part(&assignment.target))?;
        let value = outline.part(&assignment.value);
        let addition = addition(&column, value, &parameters);
        Some(SetItem { column, addition })
    };
    update.assignments.iter().map(item).collect()
}

/// The last part of a dotted name. Without quotes it is in lower case.
fn column(name: Cursor<'_>) -> Option<String> {
    let last = name.last_name().filter(|_| name.is_dotted_name())?;
    Some(if name.kind(name.len() - 1) == Some(Kind::Word) { last.to_ascii_lowercase() } else { last })
}

/// Reads `column ± amount`, where the column is the `assigned` one and may stand in COALESCE or IFNULL. `parameters` has the byte
/// offset of each parameter of the statement.
fn addition(assigned: &str, value: Cursor<'_>, parameters: &[usize]) -> Option<Addition> {
    // Skip opening parentheses, and read the left summand: one call or one dotted name. `next(1)` is the index after the call's
    // closing parenthesis. `read` becomes the column in that summand.
    let value = value.skip(value.indexes().find(|at| !value.is_punct(*at, b'('))?);
    let summand = value.before(if value.is_call(0) { value.next(1) } else { value.end_of_name(0) + 1 });
    let (read, instead_of_null) = match summand.arguments_of("COALESCE IFNULL").as_deref() {
        Some([read, default]) if default.len() == 1 => (*read, Some(operand(*default, parameters)?)),
        Some(_) => return None,
        None => (summand, None),
    };

    // The amount is one token. It may have signs, parentheses and a cast around it, as in `- CAST(? AS DECIMAL(10, 2))` or
    // `+ $1::int`. Any other token after it, such as a further operator, means that this is no plain addition.
    let rest = value.skip(summand.len());
    let amount = rest.indexes().find(|at| !rest.is_any_punct(*at, b"+-(") && !rest.is(*at, "CAST"))?;
    let is_suffix = |at: usize| {
        rest.is_any_punct(at, b"():,") || rest.kind(at) == Some(Kind::Number) || rest.is(at, CAST_WORDS)
    };
    if column(read)? != assigned || !rest.is_any_punct(0, b"+-") || !(amount + 1..rest.len()).all(is_suffix) {
        return None;
    }
    let is_negated = (0..amount).filter(|at| rest.is_punct(*at, b'-')).count() % 2 == 1;
    Some(Addition { amount: operand(rest.one(amount), parameters)?, is_negated, instead_of_null })
}

/// Reads one literal or parameter.
fn operand(token: Cursor<'_>, parameters: &[usize]) -> Option<Operand> {
    match token.kind(0)? {
        Kind::Number | Kind::String => sign_of(token.spelling(0)).map(Operand::Literal),
        Kind::Param if token.text().starts_with('$') => {
            parameter_index(token.spelling(0)).map(Operand::Parameter)
        }
        // A `?` has no number, so its index is its rank among the statement's parameters.
        Kind::Param => parameters.binary_search(&token.bytes().start).ok().map(Operand::Parameter),
        Kind::Word | Kind::Quoted | Kind::Variable | Kind::Punct => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        mysql::sql::{self, SqlMode},
        postgres,
    };
    use Ordering::{Equal, Greater, Less};

    /// The first parameter is positive, and the second negative.
    fn last_direction(list: &str) -> Option<Ordering> {
        let text = format!("UPDATE stock s SET {list} WHERE id = 1").into_bytes();
        let outline = if list.contains(['?', '`']) {
            sql::outline(text, SqlMode::default())
        } else {
            postgres::outline(text, true)
        };
        set_items(&outline.unwrap())?.pop()?.assignment(&|at| [Greater, Less].get(at).copied()).direction
    }

    #[test]
    fn additions_are_recognized_as_frameworks_write_them() {
        for (list, direction) in [
            ("n = n - 1", Less),
            ("`n` = (`stock`.`n` + -2)", Less),
            (r#""n" = ("stock"."n" - $1)"#, Less),
            ("n=(s.n-cast(? as decimal(10,2)))", Less),
            ("at = f(?, 1), s.n = N + ?", Less),
            ("n = n - ('-1.5'::numeric)", Greater),
            ("n = n + 0", Equal),
            (r#""n" = COALESCE("stock"."n", 0) + $1"#, Greater),
            ("`n` = (ifnull(`n`, 0) - 1)", Less),
        ] {
            assert_eq!(last_direction(list), Some(direction), "{list}");
        }
    }

    #[test]
    fn other_assignments_have_no_direction() {
        for list in [
            "n = 7",
            "n = n",
            "n = m - 1",
            "n = n - m",
            "n = n - 1 + 2",
            "n = (n - 1) * 2",
            "n = n * 2",
            "n = n - NULL",
            "n = n - 'NaN'",
            "n = n - $3",
            "n = n(-1)",
            "n = greatest(n - 1, 0)",
            "n = greatest(n, 0) - 1",
            "n = coalesce(n, 5) - 1",
            "n = coalesce(m, 0) - 1",
            "n = o.n - 1 FROM o",
            "(n) = (n - 1)",
            "n = n - (SELECT 1)",
        ] {
            assert_eq!(last_direction(list), None, "{list}");
        }
    }
}

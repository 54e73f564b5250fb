//! Lists the values among which an expression of a trigger chooses, and tells whether it may be NULL.
//!
//! For example, `IF(NEW.n > OLD.n, 'more', OLD.note)` gives the string `'more'` or the value of `note`. The trigger may store
//! that in a *history*, an excluded table to which it only appends. The undo fires the trigger too, and may then choose the other
//! value. So the proxy checks in advance that the history's column accepts every choice, since the undo would otherwise fail.
//!
//! Each function here takes the parts of a `Term` (`super::row_changes`), whose words are in lower case.

use super::row_changes::{Part, Term};

/// The functions that return the current date and time.
const CLOCKS: &str =
    "now current_timestamp localtime localtimestamp sysdate utc_timestamp current_date curdate";

/// The functions that return a name of the session, or a new UUID.
const SESSION_TEXTS: &str = "user current_user session_user system_user uuid";

/// The functions that give a value even if every argument is NULL.
const NEVER_NULL: &str = "json_object json_array quote";

/// One of the values that an expression may give, other than NULL.
#[derive(Debug, Clone, PartialEq)]
pub enum Choice<'a> {
    /// The value of this column of the trigger's row.
    Column(&'a str),
    /// A number. A condition gives 0 or 1.
    Number(f64),
    /// A string, as it stands between its quotes.
    Text(&'a str),
    /// The current date, or date and time.
    Clock,
    /// A user's name or a UUID.
    SessionText,
    /// Any other value.
    Unlisted,
}

/// How an expression picks one of its operands.
enum Selection<'a> {
    /// It gives the first that is not NULL, as IFNULL and COALESCE do.
    FirstValue(Vec<&'a [Part]>),
    /// A condition picks one, as in IF and CASE. It may also give NULL if `or_null` is set, as a CASE without ELSE does.
    ByCondition { operands: Vec<&'a [Part]>, or_null: bool },
}

impl Term {
    /// The values that a term of the form `Computation::Chosen` may give.
    pub fn choices(&self) -> Vec<Choice<'_>> {
        choices(&self.0)
    }

    /// Whether a term may be NULL. The answer holds only for the forms that `Term::computation` knows, and not for
    /// `Computation::Unlisted`. `is_nullable` says that of a column.
    pub fn may_be_null(&self, is_nullable: &dyn Fn(&str) -> bool) -> bool {
        may_be_null(&self.0, is_nullable)
    }
}

fn choices(parts: &[Part]) -> Vec<Choice<'_>> {
    if let Some(Selection::FirstValue(operands) | Selection::ByCondition { operands, .. }) = selection(parts)
    {
        return operands.into_iter().flat_map(choices).collect();
    }
    let number = |text: &str, sign: f64| {
        text.parse().map_or(Choice::Unlisted, |number: f64| Choice::Number(sign * number))
    };
    let choice = match parts {
        _ if is_condition(parts) => return vec![Choice::Number(0.0), Choice::Number(1.0)],
        [only] if only.is_among("null") => return Vec::new(),
        [Part::Column(_, name)] => Choice::Column(name),
        [Part::Other(text)] if text.starts_with(['\'', '"']) => Choice::Text(&text[1..text.len() - 1]),
        [first, ..] if first.is_among(CLOCKS) => Choice::Clock,
        [first, ..] if first.is_among(SESSION_TEXTS) => Choice::SessionText,
        [Part::Other(text)] => number(text, 1.0),
        [sign, Part::Other(text)] if sign.is_among("-") => number(text, -1.0),
        _ => Choice::Unlisted,
    };
    vec![choice]
}

fn may_be_null(parts: &[Part], is_nullable: &dyn Fn(&str) -> bool) -> bool {
    let is_null = |operand: &&[Part]| may_be_null(operand, is_nullable);
    match selection(parts) {
        Some(Selection::FirstValue(operands)) => return operands.iter().all(is_null),
        Some(Selection::ByCondition { operands, or_null }) => return or_null || operands.iter().any(is_null),
        None => {}
    }
    match call(parts) {
        Some((function, _)) if function.is_among(NEVER_NULL) => false,
        // CONCAT_WS skips the NULLs after its separator.
        Some((function, arguments)) if function.is_among("concat_ws") => {
            arguments.first().is_none_or(is_null)
        }
        Some((_, arguments)) => arguments.iter().any(is_null),
        // A single value, a difference or a condition. A test with IS is never NULL.
        None => (0..parts.len()).any(|at| may_bring_null(parts, at, is_nullable)),
    }
}

/// Whether the part at this index may make its expression NULL.
fn may_bring_null(parts: &[Part], at: usize, is_nullable: &dyn Fn(&str) -> bool) -> bool {
    match &parts[at] {
        Part::Column(_, name) => {
            let is_tested = parts.get(at + 1).is_some_and(|next| next.is_among("is"));
            is_nullable(name) && !is_tested
        }
        word if word.is_among("null") => {
            let ends_test = at > 0 && parts[at - 1].is_among("is not");
            !ends_test
        }
        // These can give NULL even if no operand is NULL.
        word => word.is_among("nullif case"),
    }
}

/// How the expression picks an operand, if it is one that does. Parentheses pick their content.
fn selection(parts: &[Part]) -> Option<Selection<'_>> {
    let one_of = |operands| Some(Selection::ByCondition { operands, or_null: false });
    if let Some(inner) = enclosed(parts, "(") {
        return one_of(vec![inner]);
    }
    if let Some(inner) = enclosed(parts, "case") {
        // Each result follows a THEN or the ELSE, and ends at the next keyword.
        let keywords = Vec::from_iter(top_level(inner).filter(|at| inner[*at].is_among("when then else")));
        let pieces = keywords.iter().zip(split(inner, "when then else").into_iter().skip(1));
        let operands =
            pieces.filter(|(at, _)| !inner[**at].is_among("when")).map(|(_, result)| result).collect();
        let has_else = keywords.iter().any(|at| inner[*at].is_among("else"));
        return Some(Selection::ByCondition { operands, or_null: !has_else });
    }
    let (function, arguments) = call(parts)?;
    match arguments[..] {
        _ if function.is_among("ifnull coalesce") => Some(Selection::FirstValue(arguments)),
        [_, then, otherwise] if function.is_among("if") => one_of(vec![then, otherwise]),
        [value, _] if function.is_among("nullif") => {
            Some(Selection::ByCondition { operands: vec![value], or_null: true })
        }
        _ => None,
    }
}

/// Whether the expression is a truth value, a comparison or a logical operation.
fn is_condition(parts: &[Part]) -> bool {
    top_level(parts).any(|at| parts[at].is_among("true false = < > ! is in not and or"))
}

/// The function and its arguments, if the whole expression is one call.
fn call(parts: &[Part]) -> Option<(&Part, Vec<&[Part]>)> {
    let (function, rest) = parts.split_first()?;
    Some((function, split(enclosed(rest, "(")?, ",")))
}

/// What stands inside, if the whole expression is one pair of parentheses or one CASE. `opener` is `(` or `case`.
fn enclosed<'a>(parts: &'a [Part], opener: &str) -> Option<&'a [Part]> {
    let [first, inner @ .., _] = parts else { return None };
    (first.is_among(opener) && top_level(parts).count() == 1).then_some(inner)
}

/// The pieces between those of the `separators` that stand at the top level.
fn split<'a>(parts: &'a [Part], separators: &str) -> Vec<&'a [Part]> {
    let mut pieces = Vec::new();
    let mut start = 0;
    for at in top_level(parts).filter(|at| parts[*at].is_among(separators)) {
        pieces.push(&parts[start..at]);
        start = at + 1;
    }
    pieces.push(&parts[start..]);
    pieces
}

/// The indexes of the parts outside all parentheses and CASE expressions. The `(` or CASE that opens one counts as outside.
fn top_level(parts: &[Part]) -> impl Iterator<Item = usize> {
    let mut depth = 0_usize;
    (0..parts.len()).filter(move |at| {
        let is_outside = depth == 0;
        if parts[*at].is_among("( case") {
            depth += 1;
        } else if parts[*at].is_among(") end") {
            depth = depth.saturating_sub(1);
        }
        is_outside
    })
}

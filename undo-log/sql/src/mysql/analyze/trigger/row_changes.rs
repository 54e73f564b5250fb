//! What each write of a trigger does to the rows of another table, in a form in which two triggers can be compared.
//!
//! An undo fires triggers too, and the one that it fires must take back what the write's trigger has done. For example,
//! `UPDATE total SET n = n + NEW.qty` on INSERT is taken back by `UPDATE total SET n = n - OLD.qty` on DELETE: the two add the
//! same term with opposite signs, once `NEW` and `OLD` are exchanged.
//!
//! The *guard* of a write is the set of IF and CASE conditions around it in the trigger's body. `NEW.c` and `OLD.c` are three
//! tokens each. A list of words, as in `is(at, "A B")`, means any one of them.

use super::super::{TableName, stability::is_clock};
use super::expression::{OF_ENVIRONMENT, column_of, reads_only_its_row};
use crate::outline::{Assignment, ClauseKind, Insert, Outline, Verb};
use crate::token::{Cursor, Kind};
use std::collections::BTreeSet;

/// An expression without its spacing, and with its names in lower case.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term(pub(super) Vec<Part>);

/// One element of a `Term`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    /// `OLD.column` or `NEW.column`.
    Column(RowVersion, String),
    /// Any other token.
    Other(String),
}

impl Part {
    /// Whether this part is one of the space-separated keywords or operators in `list`.
    pub(super) fn is_among(&self, list: &str) -> bool {
        matches!(self, Self::Other(text) if list.split_whitespace().any(|word| word == text))
    }
}

/// One of the two versions of a trigger's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowVersion {
    /// `OLD`.
    Old,
    /// `NEW`.
    New,
}

/// One write.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RowChange {
    /// The table written.
    pub table: TableName,
    /// The conditions under which it runs, without those that only ask whether a column has changed. Each is followed by the part
    /// `true` or `false`, which says whether it must hold. The term is meant to be compared, and is not valid SQL.
    pub guard: Term,
    /// The condition of an UPDATE or DELETE.
    pub condition: Term,
    /// The row of an INSERT or REPLACE. A value has its column, if the statement names that.
    pub values: Vec<(Option<String>, Term)>,
    /// The assignments of an UPDATE or upsert.
    pub assignments: Vec<(String, Assigned)>,
    /// What it does.
    pub action: Action,
    /// The write or its guard reads a variable, the time or the like, so that a second run may do something else.
    pub(super) is_variable: bool,
}

/// The kind of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// An INSERT of one row.
    Insert,
    /// A REPLACE or upsert of one row.
    Overwrite,
    /// An UPDATE.
    Update,
    /// A DELETE.
    Delete,
    /// Another form, such as `INSERT … SELECT`.
    Unknown,
}

/// The value of an assignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Assigned {
    /// The column itself plus these terms, each with the sign 1 or -1.
    Sum(Vec<(i32, Term)>),
    /// The result of a subquery.
    Query(Term),
    /// An expression of the trigger's row.
    Value(Term),
    /// Anything else, such as `GREATEST(highest, NEW.price)`.
    Unknown,
}

impl Term {
    fn of(code: Cursor<'_>) -> Self {
        // `unwrapped` removes any parentheses around the whole expression.
        let code = code.unwrapped();
        let mut parts = Vec::new();
        let mut at = 0;
        while at < code.len() {
            let of_row = |name, version| Some(Part::Column(version, column_of(code, name, at)?));
            let column = of_row("old", RowVersion::Old).or_else(|| of_row("new", RowVersion::New));
            if let Some(column) = column {
                // It has three tokens, as in `NEW . c`.
                parts.push(column);
                at += 3;
            } else {
                let text = code.lower_name(at).unwrap_or_else(|| code.one(at).text().to_owned());
                parts.push(Part::Other(text));
                at += 1;
            }
        }
        Self(parts)
    }

    /// The columns of the trigger's row that it reads.
    pub fn columns(&self) -> impl Iterator<Item = (RowVersion, &String)> {
        self.0.iter().filter_map(|part| match part {
            Part::Column(version, name) => Some((*version, name)),
            Part::Other(_) => None,
        })
    }

    /// Whether it starts with a call of one of these functions, which are in lower case.
    pub fn calls(&self, functions: &[&str]) -> bool {
        matches!(self.0.first(), Some(Part::Other(name)) if functions.contains(&&**name))
    }

    /// Whether it has one of these functions anywhere.
    pub fn uses(&self, functions: &[&str]) -> bool {
        self.0.iter().any(|part| matches!(part, Part::Other(name) if functions.contains(&&**name)))
    }

    /// The expression with other versions of the row.
    pub fn with_versions(&self, version_for: impl Fn(RowVersion) -> RowVersion) -> Self {
        let replaced = |part: &Part| match part {
            Part::Column(version, name) => Part::Column(version_for(*version), name.clone()),
            Part::Other(_) => part.clone(),
        };
        Self(self.0.iter().map(replaced).collect())
    }

    /// Whether it only asks if columns have changed, as `OLD.a <> NEW.a OR NOT (OLD.b <=> NEW.b)` does. It then has the same result
    /// for an UPDATE and for its undo.
    fn is_symmetric(&self) -> bool {
        // Cut the condition at its parentheses and logical operators. Each piece must compare a column with the same column. An
        // operator has one part for each of its characters.
        self.0.split(|part| part.is_among("( ) or and not")).all(|comparison| match comparison {
            [] => true,
            [Part::Column(_, left), signs @ .., Part::Column(_, right)] => {
                let is_spelled = |operator: &str| {
                    signs.iter().cloned().eq(operator.chars().map(|sign| Part::Other(sign.into())))
                };
                left == right && ["<>", "!=", "=", "<=>"].into_iter().any(is_spelled)
            }
            _ => false,
        })
    }
}

impl RowChange {
    /// Whether the statement reads a variable, the time or the like, so that a second run may do something else.
    pub fn is_variable(&self) -> bool {
        self.is_variable
    }

    /// Reads a write. `tests` are the expressions of the IF and CASE statements around it. Each comes with `true` if the write is
    /// in that test's branch, and `false` if it is in a later one. `variables` are the trigger's local variables.
    pub(super) fn read(
        table: TableName,
        outline: &Outline<'_>,
        tests: &[(Cursor<'_>, bool)],
        variables: &BTreeSet<String>,
    ) -> Self {
        // Join the conditions around the write into its guard.
        let mut guard = Term::default();
        for (test, holds) in tests {
            let test = Term::of(*test);
            if !test.is_symmetric() {
                guard.0.extend(test.0.into_iter().chain([Part::Other(holds.to_string())]));
            }
        }
        let write = outline.cursor();
        let mut codes = tests.iter().map(|(test, _)| *test).chain([write]);
        let is_variable = codes.any(|code| is_variable(code, variables));
        let mut change = Self {
            table,
            guard,
            condition: Term::default(),
            values: Vec::new(),
            assignments: Vec::new(),
            action: Action::Unknown,
            is_variable,
        };

        // Read what it does. An UPDATE with ORDER BY or LIMIT but no WHERE, and any form not listed here, keeps the action
        // `Unknown`.
        let Some(block) = outline.sole_block() else { return change };
        let tail = write.skip(block.start_of(&[ClauseKind::Where, ClauseKind::OrderBy, ClauseKind::Limit]));
        change.condition = Term::of(tail.after("WHERE"));
        if block.verb == Verb::Delete {
            change.action = Action::Delete;
        } else if block.verb == Verb::Update && (tail.is_empty() || tail.is(0, "WHERE")) {
            change.action = Action::Update;
        } else if let Some(values) = block.insert.as_ref().and_then(|insert| inserted_row(outline, insert)) {
            // The assignments of an INSERT are those of its ON DUPLICATE KEY UPDATE.
            let overwrites = block.verb == Verb::Replace || !block.assignments.is_empty();
            change.action = if overwrites { Action::Overwrite } else { Action::Insert };
            change.values = values;
        } else {
            return change;
        }
        change.assignments = block.assignments.iter().map(|one| assignment(outline, one)).collect();
        change
    }
}

/// Whether code reads a variable, the time, or another value that does not come from the rows.
fn is_variable(code: Cursor<'_>, variables: &BTreeSet<String>) -> bool {
    code.indexes().filter(|at| !code.follows_punct(*at, b'.')).any(|at| {
        let is_session_variable = code.tokens()[at].kind == Kind::Variable;
        let is_local_variable = code.lower_name(at).is_some_and(|name| variables.contains(&name));

        // CURRENT_USER is the only one of these functions that needs no parentheses.
        let is_called = code.is_punct(at + 1, b'(') || code.is(at, "CURRENT_USER");
        let reads_environment = code.is(at, OF_ENVIRONMENT) && is_called;
        is_session_variable || is_local_variable || reads_environment || is_clock(code, at)
    })
}

/// The values of an INSERT or REPLACE of exactly one row.
fn inserted_row(outline: &Outline<'_>, insert: &Insert) -> Option<Vec<(Option<String>, Term)>> {
    let [row] = &outline.inserted_values(insert)?[..] else { return None };
    let mut columns = outline.inserted_columns(insert)?.into_iter().map(|name| name.to_lowercase());
    Some(row.iter().map(|value| (columns.next(), Term::of(*value))).collect())
}

/// The column of one item of a SET list, and the form of its value.
fn assignment(outline: &Outline<'_>, item: &Assignment) -> (String, Assigned) {
    let column = outline.cursor().lower_name(item.columns[0]).unwrap_or_default();
    let value = outline.part(&item.value).unwrapped();

    // Whether the tokens are the assigned column itself, as `c` or `t.c`.
    let is_own = |code: Cursor<'_>| {
        Term::of(code).0.last() == Some(&Part::Other(column.clone()))
            && (code.len() == 1 || code.len() == 3 && code.is_punct(1, b'.'))
    };
    // Split the value at `+` and `-`, and take out the term that is the column itself. `reads_only_its_row` accepts only
    // constants, and deterministic built-in functions of `NEW` and `OLD`.
    let mut terms = terms_of(value);
    let own_term = terms.iter().position(|(sign, term)| *sign == 1 && is_own(*term));
    if let Some(at) = own_term {
        terms.remove(at);
    }
    let is_sum = own_term.is_some() && terms.iter().all(|(_, term)| reads_only_its_row(*term));

    // The four tokens `VALUES ( c )` stand for the value that an upsert was to insert.
    let is_inserted_value = value.is(0, "VALUES VALUE") && value.len() == 4;

    // A query is `(SELECT …)` or `IFNULL((SELECT …), …)`.
    let is_query = value.is(0, "SELECT") || (value.is(0, "IFNULL COALESCE") && value.is(3, "SELECT"));
    let assigned = if is_sum {
        Assigned::Sum(terms.into_iter().map(|(sign, term)| (sign, Term::of(term))).collect())
    } else if reads_only_its_row(value) || is_inserted_value {
        Assigned::Value(Term::of(value))
    } else if own_term.is_none() && is_query {
        Assigned::Query(Term::of(value))
    } else {
        Assigned::Unknown
    };
    (column, assigned)
}

/// Splits a sum into its terms, each with the sign 1 or -1. `a - (b - c)` gives `a`, `-b` and `c`.
fn terms_of(sum: Cursor<'_>) -> Vec<(i32, Cursor<'_>)> {
    let mut terms = Vec::new();

    // `open` is a stack of the parts that may still be sums. Each is split at its last `+` or `-`.
    let mut open = vec![(1, sum)];
    while let Some((sign, sum)) = open.pop() {
        let sum = sum.unwrapped();
        // A sign after another operator belongs to its operand.
        let follows_operand = |at: usize| at > 0 && !is_arithmetic_operator(sum, at - 1);
        let signs = sum.outside_cases().filter(|at| sum.is_any_punct(*at, b"+-") && follows_operand(*at));
        match signs.last().filter(|_| is_arithmetic(sum)) {
            Some(at) => {
                let right_sign = if sum.is_punct(at, b'-') { -sign } else { sign };
                open.push((right_sign, sum.skip(at + 1)));
                open.push((sign, sum.before(at)));
            }
            None => terms.push((sign, sum)),
        }
    }
    terms
}

fn is_arithmetic_operator(code: Cursor<'_>, at: usize) -> bool {
    code.is_any_punct(at, b"+-*/%") || code.is(at, "DIV MOD")
}

/// Whether only arithmetic operators join the operands of an expression. Any other may bind more weakly than `+`, and the expression
/// is then no sum: `n + NEW.q & 255` means `(n + NEW.q) & 255`.
fn is_arithmetic(code: Cursor<'_>) -> bool {
    let mut expects_operand = true;
    for at in code.outside_cases() {
        if is_arithmetic_operator(code, at) || code.is_punct(at, b'.') {
            expects_operand = true;
            continue;
        }

        // A parenthesis begins an operand, or has the arguments of a call. A keyword such as AND stands where no operand can.
        let is_parenthesis = code.is_punct(at, b'(');
        let is_word_or_value = code.tokens()[at].kind != Kind::Punct && !code.is(at, "NOT");
        let is_operand = expects_operand && (is_parenthesis || is_word_or_value);
        let has_arguments = is_parenthesis && at > 0 && code.is_call(at - 1);
        if !is_operand && !has_arguments {
            return false;
        }
        expects_operand = false;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::terms_of;
    use crate::mysql::sql::{SqlMode, outline};

    fn signs_of(sum: &str) -> Vec<i32> {
        let outline = outline(sum.as_bytes(), SqlMode::default()).unwrap();
        terms_of(outline.cursor()).into_iter().map(|(sign, _)| sign).collect()
    }

    #[test]
    fn an_operator_that_binds_more_weakly_makes_no_sum() {
        let weaker =
            ["& 255", "| 1", "<< 2", "> 0", "= 1", "AND 1", "OR (1)", "IS NULL", "IN (1)", "BETWEEN 1 AND 2"];
        for rest in weaker {
            assert_eq!(signs_of(&format!("n - NEW.q {rest}")), [1], "{rest}");
            assert_eq!(signs_of(&format!("n - (NEW.q + 1 {rest})")), [1, -1], "{rest}");
        }
        assert_eq!(signs_of("NOT (NEW.q) + n"), [1]);
        for term in
            ["NEW.q * -2", "NEW.q DIV -2", "IFNULL(NEW.q, 0) % 3", "CASE WHEN NEW.q > 1 THEN 1 END", "`q`"]
        {
            assert_eq!(signs_of(&format!("t.n - {term}")), [1, -1], "{term}");
        }
    }
}

//! Reads a condition as a [`Predicate`], which is a tree of AND and OR over comparisons of one table's columns with constants.
//!
//! These comparisons are understood: `=`, `<`, `<=`, `>`, `>=`, `<>`, `BETWEEN`, `IN`, `= ANY`, `IS [NOT] NULL`, `IS TRUE`,
//! `IS FALSE`, and a boolean column alone or after NOT. A row of columns may stand before `=` or `IN`. Anything else becomes
//! `Predicate::Unknown`, which may be true for any row. A `None` from the functions here ends up as that.
//!
//! A `Cursor` is a range of tokens. An operator is *loose* if it binds no more tightly than `=`, so the first loose one ends the
//! left side of a comparison. A list of `LISTED` or more items may be *abridged*: the lexer then leaves some of its items out of
//! the tokens (`crate::token`).

use super::{Comparator, Operand, Predicate, Test};
use crate::{
    outline::{conjuncts, disjuncts, first_loose_operator, is_subquery},
    token::{Cursor, LISTED},
};

/// The deepest nesting of AND and OR that is read.
const MAX_DEPTH: usize = 200;

/// Reads conditions for one use of a table.
pub(super) struct ComparisonReader<'f> {
    /// Returns the name of the table's column, if a dotted name certainly means one.
    pub column: &'f dyn Fn(Cursor<'_>) -> Option<String>,
    /// Returns the constants that an expression may be equal to. Usually that is the expression itself. A column of a derived
    /// table such as `(VALUES (1), (2)) s (id)` has several.
    pub values: &'f dyn Fn(Cursor<'_>) -> Option<Vec<Operand>>,
}

impl ComparisonReader<'_> {
    pub(super) fn read(&self, condition: Cursor<'_>) -> Predicate {
        self.tree(condition, MAX_DEPTH)
    }

    /// Splits a condition at OR, then at AND, and reads the parts. `depth` is the nesting that is still allowed.
    fn tree(&self, mut condition: Cursor<'_>, depth: usize) -> Predicate {
        while let Some(inner) = condition.enclosed().filter(|inner| !is_subquery(*inner)) {
            condition = inner;
        }
        if depth == 0 || condition.is_empty() {
            return Predicate::Unknown;
        }
        let alternatives = disjuncts(condition);
        if alternatives.len() > 1 {
            return Predicate::any(alternatives.into_iter().map(|one| self.tree(one, depth - 1)));
        }
        let parts = conjuncts(condition);
        if parts.len() > 1 {
            return Predicate::all(parts.iter().map(|one| self.tree(condition.at(&one.span), depth - 1)));
        }
        self.comparison(condition).unwrap_or_default()
    }

    /// Reads tokens without AND and OR at their top level.
    fn comparison(&self, tokens: Cursor<'_>) -> Option<Predicate> {
        let false_value = || Operand::constant("FALSE");

        // A column alone means `column <> FALSE`, and `NOT column` means `column = FALSE`.
        let Some(at) = first_loose_operator(tokens) else {
            return Some(Predicate::Column(
                self.column(tokens)?,
                Test::Compare(Comparator::NotEqual, false_value()),
            ));
        };
        if at == 0 {
            let column = self.column(tokens.skip(1)).filter(|_| tokens.is(0, "NOT"))?;
            return Some(Predicate::Column(column, Test::In(vec![false_value()])));
        }

        // Otherwise the operator has a row of columns, one column or a constant on its left.
        let left = tokens.before(at);
        let rest = tokens.skip(at);
        if let Some(columns) = left.tuple().filter(|columns| columns.len() > 1) {
            return self.row_comparison(&columns, rest);
        }
        let Some(column) = self.column(left) else { return self.reversed(left, rest) };
        let is = |phrase: &str| rest.is_phrase(0, phrase) && rest.len() == phrase.split(' ').count();
        let test = if is("IS NULL") {
            Test::IsNull
        } else if is("IS NOT NULL") {
            Test::IsNotNull
        } else if is("IS TRUE") {
            Test::Compare(Comparator::NotEqual, false_value())
        } else if is("IS FALSE") {
            Test::In(vec![false_value()])
        } else if rest.is(0, "BETWEEN") {
            let and = rest.find("AND")?;
            Test::Between(self.value(rest.part(1..and))?, self.value(rest.skip(and + 1))?)
        } else if rest.is(0, "IN") {
            self.list(rest.skip(1).enclosed()?)?
        } else if rest.is_punct(0, b'=') && rest.is(1, "ANY SOME") {
            self.array(rest.skip(2).enclosed()?)?
        } else {
            let (sign, right) = split_sign(rest);
            self.operator_test(&sign, right)?
        };
        Some(Predicate::Column(column, test))
    }

    /// Reads `constant < column` and the like.
    fn reversed(&self, left: Cursor<'_>, rest: Cursor<'_>) -> Option<Predicate> {
        let (sign, right) = split_sign(rest);
        let mirrored = match &sign[..] {
            b"<" => b">".as_slice(),
            b"<=" => b">=",
            b">" => b"<",
            b">=" => b"<=",
            symmetric => symmetric,
        };
        Some(Predicate::Column(self.column(right)?, self.operator_test(mirrored, left)?))
    }

    /// The test for a comparison operator, such as `<=`, and its right side. `sign` is the operator.
    fn operator_test(&self, sign: &[u8], value: Cursor<'_>) -> Option<Test> {
        let comparator = match sign {
            b"=" => return Some(Test::In((self.values)(value)?)),
            b"<" => Comparator::Less,
            b"<=" => Comparator::LessOrEqual,
            b">" => Comparator::Greater,
            b">=" => Comparator::GreaterOrEqual,
            b"<>" | b"!=" => Comparator::NotEqual,
            _ => return None,
        };
        Some(Test::Compare(comparator, self.value(value)?))
    }

    /// Reads `(a, b) = (1, 2)` or `(a, b) IN ((1, 2), …)` as one list for each column.
    ///
    /// `(a, b) IN ((1, 2), (3, 4))` becomes `a IN (1, 3) AND b IN (2, 4)`. That admits more rows than the original, which is
    /// safe.
    fn row_comparison(&self, columns: &[Cursor<'_>], rest: Cursor<'_>) -> Option<Predicate> {
        let rows = match rest.skip(1) {
            row if rest.is_punct(0, b'=') => vec![row],
            list if rest.is(0, "IN") => list.tuple().filter(|rows| rows.len() < LISTED)?,
            _ => return None,
        };
        let is_row = |row: &Cursor<'_>| row.enclosed().is_some_and(|inner| !is_subquery(inner));
        let rows: Vec<_> =
            rows.into_iter().map(|row| Some(row).filter(is_row)?.tuple()).collect::<Option<_>>()?;
        let of_column = |at: usize| {
            let values = rows.iter().map(|row| self.value(*row.get(at)?)).collect::<Option<_>>()?;
            Some(Predicate::Column(self.column(columns[at])?, Test::In(values)))
        };
        Some(Predicate::all((0..columns.len()).map(|at| of_column(at).unwrap_or_default())))
    }

    /// Reads the inside of `= ANY (…)`. `ARRAY[1, 2]` is read as a list of its items, and any other array as one operand.
    fn array(&self, array: Cursor<'_>) -> Option<Test> {
        if is_subquery(array) {
            return None;
        }
        if array.is(0, "ARRAY") && array.is_punct(1, b'[') && array.next(1) == array.len() {
            return self.list(array.part(2..array.len() - 1));
        }
        Some(Test::InArray(self.value(array)?))
    }

    /// Reads the items of an IN list or of an array.
    fn list(&self, list: Cursor<'_>) -> Option<Test> {
        if is_subquery(list) {
            return None;
        }
        let kept: Vec<Operand> =
            list.items().into_iter().map(|item| self.value(item)).collect::<Option<_>>()?;
        if kept.len() < LISTED {
            return Some(Test::In(kept));
        }
        // The list may be abridged, so its text is kept instead of its items. An omitted item differs from a kept one only in its
        // literals, so it is a constant if all kept ones are.
        let are_constants = kept.iter().all(|item| matches!(item, Operand::Constant { .. }));
        // With a backslash or another character set, the session's settings decide where a string ends.
        let text = list.text();
        let is_plain = !text.is_empty() && text.is_ascii() && !text.contains('\\');
        (are_constants && is_plain).then(|| Test::InLongList(text.to_owned()))
    }

    /// The table's column that these tokens name, if they do.
    fn column(&self, name: Cursor<'_>) -> Option<String> {
        let name = name.unwrapped();
        // These words look like names, but are values.
        let is_value = name.is(0, "NULL TRUE FALSE USER CURRENT_USER CURRENT_DATE");
        if name.is_dotted_name() && !is_value { (self.column)(name) } else { None }
    }

    /// The one constant that these tokens are, if they are.
    fn value(&self, tokens: Cursor<'_>) -> Option<Operand> {
        (self.values)(tokens).filter(|values| values.len() == 1)?.pop()
    }
}

/// The operator with which these tokens begin, and what follows it.
fn split_sign(tokens: Cursor<'_>) -> (Vec<u8>, Cursor<'_>) {
    let length = tokens.indexes().take_while(|at| tokens.is_any_punct(*at, b"<=>!")).count();
    (tokens.sql()[tokens.before(length).bytes()].to_vec(), tokens.skip(length))
}

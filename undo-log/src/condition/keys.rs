//! Whether a statement names the rows of a table by a key, as in `WHERE id = 1` or `WHERE (shop, nr) IN ((1, 2), (1, 3))`.

use super::{Conditions, TableUse, Words};
use crate::table::{Key, Table};
use std::ops::Range;

/// The deepest nesting of OR that is searched for keys.
const MAX_DEPTH: usize = 16;

/// How a condition names rows by a primary or unique key, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Naming {
    /// The condition does not fix a whole key.
    #[default]
    Search,
    /// The condition gives a list of keys.
    Rows,
    /// The condition gives one key.
    OneRow,
}

impl Words<'_> {
    /// For a conjunct that compares columns with values by `=` or IN: the last token of each column's name, and how many values it has.
    pub(super) fn compared_columns(&self, conjunct: Range<usize>) -> Option<(Vec<usize>, Naming)> {
        let sign =
            self.top_level(conjunct.clone()).find(|at| self.is_punct(*at, b'=') || self.is(*at, "IN"))?;
        let left = conjunct.start..sign;
        let right = sign + 1..conjunct.end;
        if self.is(sign, "IN") || self.is(sign + 1, "ANY SOME") {
            return self
                .column_names(left)
                .filter(|_| self.is_value(right))
                .map(|names| (names, Naming::Rows));
        }
        let names = if self.is_value(right.clone()) {
            self.column_names(left)
        } else {
            self.column_names(right).filter(|_| self.is_value(left))
        };
        Some((names?, Naming::OneRow))
    }

    /// The last token of each name, if an operand is one column or a row of columns.
    fn column_names(&self, mut operand: Range<usize>) -> Option<Vec<usize>> {
        if self.is_punct(operand.start, b'(') && self.next(operand.start) == operand.end {
            operand = operand.start + 1..operand.end - 1;
        }
        let mut names = Vec::new();
        while self.is_name(operand.start) {
            let last = self.end_of_name(operand.start);
            names.push(last);
            if last + 1 == operand.end {
                return Some(names);
            }
            if last + 1 > operand.end || !self.is_punct(last + 1, b',') {
                break;
            }
            operand.start = last + 2;
        }
        None
    }

    /// Whether an operand is the same for all rows, and has no operator that binds less tightly than `=`.
    fn is_value(&self, operand: Range<usize>) -> bool {
        let is_loose = |at| {
            self.is(at, "OR XOR AND NOT IS ISNULL NOTNULL IN BETWEEN LIKE ALL")
                || b"<>=!|".iter().any(|sign| self.is_punct(at, *sign))
        };
        let is_column = |at| {
            let is_type = self.follows(at, b':') || self.is(at - 1, "AS COLLATE");
            self.is_name(at)
                && !is_type
                && !self.is_punct(self.end_of_name(at) + 1, b'(')
                && !self.is_keyword(at)
        };
        !operand.is_empty()
            && !self.top_level(operand.clone()).any(is_loose)
            && !operand.into_iter().any(|at| self.is(at, "SELECT") || is_column(at))
    }

    /// The operands of a condition's OR operators.
    fn disjuncts(&self, condition: Range<usize>) -> Vec<Range<usize>> {
        let mut start = condition.start;
        let ends = self.top_level(condition.clone()).filter(|at| self.is(*at, "OR")).chain([condition.end]);
        ends.map(|end| std::mem::replace(&mut start, end + 1)..end).collect()
    }
}

impl Conditions {
    /// Whether the statement begins with SELECT.
    pub fn is_query(&self) -> bool {
        self.words().is(0, "SELECT")
    }
}

impl TableUse<'_> {
    /// How the statement names the rows of this table.
    pub fn naming(&self, table: &Table) -> Naming {
        self.naming_by(&self.own_conjuncts(), Vec::new(), table, MAX_DEPTH)
    }

    /// The columns to which the statement's condition gives one value, or a list of values.
    pub fn fixed_columns(&self, table: &Table) -> Vec<usize> {
        self.fixed_by(&self.own_conjuncts(), table).into_iter().map(|(column, _)| column).collect()
    }

    /// Whether a locking clause of its query block applies to this table.
    pub fn is_locked(&self) -> bool {
        let conditions = self.conditions;
        self.block.locking.iter().any(|clause| {
            match clause.clone().find(|at| conditions.words().is(*at, "OF")) {
                Some(of) => (of + 1..clause.end)
                    .any(|at| conditions.name(at) == conditions.name(self.source.reference)),
                None => true,
            }
        })
    }

    fn own_conjuncts(&self) -> Vec<Range<usize>> {
        self.block
            .conditions_on(self.source)
            .flat_map(|condition| self.conditions.words().conjuncts(condition))
            .collect()
    }

    fn fixed_by(&self, conjuncts: &[Range<usize>], table: &Table) -> Vec<(usize, Naming)> {
        let conditions = self.conditions;
        let words = conditions.words();
        let is_own = |name: &usize| {
            !words.follows(*name, b'.') || conditions.name(name - 2) == conditions.name(self.source.reference)
        };
        let mut fixed = Vec::new();
        for (names, naming) in
            conjuncts.iter().filter_map(|conjunct| words.compared_columns(conjunct.clone()))
        {
            fixed.extend(
                names
                    .into_iter()
                    .filter(is_own)
                    .filter_map(|name| Some((conditions.column(name, table)?, naming))),
            );
        }
        fixed
    }

    /// `fixed` are the columns that the enclosing conditions fix.
    fn naming_by(
        &self,
        conjuncts: &[Range<usize>],
        mut fixed: Vec<(usize, Naming)>,
        table: &Table,
        depth: usize,
    ) -> Naming {
        fixed.extend(self.fixed_by(conjuncts, table));
        let of_column = |column| {
            fixed
                .iter()
                .filter(|(one, _)| *one == column)
                .map(|(_, naming)| *naming)
                .max()
                .unwrap_or_default()
        };
        let of_key = |key: &Key| key.parts.iter().map(|part| of_column(part.column)).min();
        let keys = table.uniques.iter().chain((!table.is_keyless()).then_some(&table.key));
        let naming = keys.filter_map(of_key).max().unwrap_or_default();
        if naming != Naming::Search || depth == 0 {
            return naming;
        }

        // An OR names rows if each of its operands does.
        let words = self.conditions.words();
        let names_rows = |operand| {
            self.naming_by(&words.conjuncts(operand), fixed.clone(), table, depth - 1) != Naming::Search
        };
        let mut lists = conjuncts.iter().map(|conjunct| words.disjuncts(conjunct.clone()));
        if lists.any(|operands| operands.len() > 1 && operands.into_iter().all(names_rows)) {
            Naming::Rows
        } else {
            Naming::Search
        }
    }
}

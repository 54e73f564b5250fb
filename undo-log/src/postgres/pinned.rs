//! Bounds the rows that an UPDATE or DELETE can match, by the key values in its condition.

use super::{
    analyze::{Tokens, Write},
    fragment::{Filled, Fragment, Values},
    lexer::tokens,
};
use crate::{
    table::{Key, Table},
    token::{Kind, LISTED, Token},
};
use std::{collections::BTreeMap, ops::Range};

/// The most conditions that are examined.
const MAX_CONDITIONS: usize = 64;

/// The conjuncts of a write's WHERE clause that compare a column of its table with constants.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Comparisons {
    /// For each column with `=` or IN, the number of values that it may have.
    pinned: BTreeMap<String, u64>,
    /// Each conjunct, with its column.
    conjuncts: Vec<(String, Fragment)>,
}

impl Comparisons {
    /// Finds those of a write. A WHERE clause that is not understood has none.
    pub fn of(sql: &str, standard: bool, write: &Write) -> Self {
        let text = &sql.as_bytes()[..write.end];
        let Some(all) = tokens(text, standard).ok().filter(|all| all.len() < LISTED) else {
            return Self::default();
        };
        let words = Tokens { sql: text, tokens: &all };
        let mut found = Self::default();
        for range in words.column_conditions(&write.reference).unwrap_or_default() {
            found.pinned.extend(words.equality(range.clone()));
            // The first use of a parameter decides its type, and so how the client encodes it.
            let reused = |token: &Token| {
                token.kind == Kind::Param
                    && all[..range.start].iter().any(|earlier| earlier.text(text) == token.text(text))
            };
            if words.is_comparison(range.clone()) && !all[range.clone()].iter().any(reused) {
                found.conjuncts.extend(words.name(range.start).zip(Fragment::of(sql, &all[range])));
            }
        }
        found
    }

    /// The most rows that the write can match, if its WHERE clause lists the values of a unique key.
    pub fn max_matches(&self, table: &Table) -> Option<u64> {
        let combinations = |key: &Key| {
            key.parts.iter().try_fold(1_u64, |all, part| {
                all.checked_mul(*self.pinned.get(&table.columns[part.column].name)?)
            })
        };
        let key = Some(&table.key).filter(|_| !table.is_keyless());
        key.into_iter().chain(&table.uniques).filter_map(combinations).min()
    }

    /// The part of the WHERE clause that concerns these columns.
    pub fn condition_on(&self, values: Values<'_>, columns: &[&str]) -> Option<Filled> {
        let mut parts = Vec::new();
        let mut params = Vec::new();
        for (column, conjunct) in &self.conjuncts {
            if columns.contains(&column.as_str()) && !conjunct.repeats_parameter(values) {
                parts.push(conjunct.fill(values, &mut params)?);
            }
        }
        (!parts.is_empty()).then(|| Filled { sql: parts.join(" AND "), params })
    }
}

impl Tokens<'_> {
    /// The conjuncts of the WHERE clause that may start with a column of the written table, without its qualifier.
    pub(super) fn column_conditions(&self, reference: &Range<usize>) -> Option<Vec<Range<usize>>> {
        let reference = self.name(self.tokens.iter().position(|token| token.span() == *reference)?)?;
        let clause = |word| self.top_level(0..self.tokens.len()).find(|at| self.is(*at, word));
        let end =
            ["RETURNING", "ORDER", "LIMIT", "OFFSET", "FETCH", "FOR"].into_iter().filter_map(clause).min();
        let condition = clause("WHERE")? + 1..end.unwrap_or(self.tokens.len());
        let (mut found, mut open) = (Vec::new(), vec![condition]);
        for _ in 0..MAX_CONDITIONS {
            let Some(range) = open.pop() else { break };
            if self.top_level(range.clone()).any(|at| self.is(at, "OR") || self.is(at, "CASE")) {
                continue;
            }
            for part in self.separated(range, |at| self.is(at, "AND")) {
                match self.tuple(part.clone()) {
                    Some(_) if self.is(part.start + 1, "SELECT") || self.is(part.start + 1, "WITH") => {}
                    Some(inner) => open.extend(inner),
                    None => found.extend(self.unqualified(part, &reference)),
                }
            }
        }
        Some(found)
    }

    fn unqualified(&self, range: Range<usize>, reference: &str) -> Option<Range<usize>> {
        let mut at = range.start;
        while self.is_punct(at + 1, b'.') {
            at += 2;
        }
        (at == range.start || self.name(at - 2)? == reference).then_some(at..range.end)
    }

    /// Whether only a comparison operator and constants follow the column.
    fn is_comparison(&self, range: Range<usize>) -> bool {
        let operator = |at: usize| {
            b"<=>".iter().any(|sign| self.is_punct(at, *sign)) || self.is(at, "IN") || self.is(at, "ANY")
        };
        let values = (range.start + 1..range.end).find(|at| !operator(*at));
        values.is_some_and(|at| at > range.start + 1 && self.is_constant(at..range.end))
    }

    /// Reads `column = constant` or `column IN (constants)`: the column, and the number of constants.
    fn equality(&self, range: Range<usize>) -> Option<(String, u64)> {
        let at = range.start;
        let values = at + 2..range.end;
        let count = match self.is_punct(at + 1, b'=') {
            true => 1,
            false => self.tuple(values.clone()).filter(|_| self.is(at + 1, "IN"))?.len(),
        };
        self.is_constant(values).then_some((self.name(at)?, count as u64))
    }
}

//! Bounds the rows that an UPDATE or DELETE can match, by the key values in its condition.

use super::{
    analyze::{Tokens, Write},
    lexer::tokens,
    on_conflict::renumbered,
};
use crate::{
    table::{Key, Table},
    token::{Kind, LISTED, Token},
};
use std::{collections::BTreeMap, ops::Range};

/// The most conditions that are examined.
const MAX_CONDITIONS: usize = 64;

impl Write {
    /// The most rows that it can match, if its WHERE clause lists the values of a unique key.
    pub fn max_matches(&self, sql: &str, standard: bool, table: &Table) -> Option<u64> {
        let sql = &sql.as_bytes()[..self.end];
        let all = tokens(sql, standard).ok().filter(|all| all.len() < LISTED)?;
        let words = Tokens { sql, tokens: &all };
        let pinned: BTreeMap<String, u64> = words
            .column_conditions(&self.reference)?
            .into_iter()
            .filter_map(|range| words.equality(range))
            .collect();
        let combinations = |key: &Key| {
            key.parts
                .iter()
                .try_fold(1_u64, |all, part| all.checked_mul(*pinned.get(&table.columns[part.column].name)?))
        };
        let key = Some(&table.key).filter(|_| !table.is_keyless());
        key.into_iter().chain(&table.uniques).filter_map(combinations).min()
    }

    /// The part of its WHERE clause that compares these columns with constants, and the indexes of the parameters in it.
    pub fn condition_on(&self, sql: &str, standard: bool, columns: &[&str]) -> Option<(String, Vec<usize>)> {
        let text = &sql.as_bytes()[..self.end];
        let all = tokens(text, standard).ok().filter(|all| all.len() < LISTED)?;
        let words = Tokens { sql: text, tokens: &all };
        let (mut parts, mut params) = (Vec::new(), Vec::new());
        for range in words.column_conditions(&self.reference)? {
            // The first use of a parameter decides its type, and so how the client encodes it.
            let reused = |token: &Token| {
                token.kind == Kind::Param
                    && all[..range.start].iter().any(|earlier| earlier.text(text) == token.text(text))
            };
            if words.name(range.start).is_some_and(|name| columns.contains(&name.as_str()))
                && words.is_comparison(range.clone())
                && !all[range.clone()].iter().any(reused)
            {
                parts.push(renumbered(sql, &all[range], &mut params)?);
            }
        }
        (!parts.is_empty()).then(|| (parts.join(" AND "), params))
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

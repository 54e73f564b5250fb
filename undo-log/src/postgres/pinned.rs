//! Bounds the rows that an UPDATE or DELETE can match, by the key values in its condition.

use super::{
    analyze::{Tokens, Write},
    lexer::tokens,
};
use crate::{
    table::{Key, Table},
    token::LISTED,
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
        let reference = words.name(all.iter().position(|token| token.span() == self.reference)?)?;
        let clause = |word| words.top_level(0..all.len()).find(|at| words.is(*at, word));
        let pinned = words.pinned(clause("WHERE")? + 1..clause("RETURNING").unwrap_or(all.len()), &reference);
        let combinations = |key: &Key| {
            key.parts
                .iter()
                .try_fold(1_u64, |all, part| all.checked_mul(*pinned.get(&table.columns[part.column].name)?))
        };
        let key = Some(&table.key).filter(|_| !table.is_keyless());
        key.into_iter().chain(&table.uniques).filter_map(combinations).min()
    }
}

impl Tokens<'_> {
    /// The columns that a condition restricts to constants, with the number of those.
    fn pinned(&self, condition: Range<usize>, reference: &str) -> BTreeMap<String, u64> {
        let (mut pinned, mut open) = (BTreeMap::new(), vec![condition]);
        for _ in 0..MAX_CONDITIONS {
            let Some(range) = open.pop() else { break };
            if self.top_level(range.clone()).any(|at| self.is(at, "OR") || self.is(at, "CASE")) {
                continue;
            }
            for part in self.separated(range, |at| self.is(at, "AND")) {
                match self.tuple(part.clone()) {
                    Some(_) if self.is(part.start + 1, "SELECT") || self.is(part.start + 1, "WITH") => {}
                    Some(inner) => open.extend(inner),
                    None => pinned.extend(self.equality(part, reference)),
                }
            }
        }
        pinned
    }

    /// Reads `column = constant` or `column IN (constants)`.
    fn equality(&self, range: Range<usize>, reference: &str) -> Option<(String, u64)> {
        let mut at = range.start;
        while self.is_punct(at + 1, b'.') {
            at += 2;
        }
        if at > range.start && self.name(at - 2)? != reference {
            return None;
        }
        let values = at + 2..range.end;
        let count = match self.is_punct(at + 1, b'=') {
            true => 1,
            false => self.tuple(values.clone()).filter(|_| self.is(at + 1, "IN"))?.len(),
        };
        self.is_constant(values).then_some((self.name(at)?, count as u64))
    }
}

//! Finds the relations that a DDL statement names.

use super::tokens;
use crate::{
    alter::{Redefinition, additive},
    token::Kind,
};

/// A TRUNCATE, ALTER TABLE, DROP of tables or indexes, or CREATE of a trigger or unique index.
#[derive(Debug, PartialEq, Eq)]
pub struct Ddl<'s> {
    /// Its tables or indexes, as written.
    pub relations: Vec<&'s str>,
    /// The table that it alters or adds something to, without its schema and as the catalog spells it.
    pub altered: Option<String>,
    /// The result of [`additive`].
    pub redefined: Option<Vec<Redefinition>>,
}

impl<'s> Ddl<'s> {
    /// `None` for any other statement.
    pub fn read(text: &'s str) -> Option<Self> {
        let sql = text.as_bytes();
        let all = tokens(sql, true).or_else(|_| tokens(sql, false)).ok()?;
        let is = |at: usize, word: &str| all.get(at).is_some_and(|token| token.is_word(sql, word));
        let is_sign = |at: usize, sign| all.get(at).is_some_and(|token| token.is_punct(sql, sign));
        let (mut at, is_list) = match () {
            () if is(0, "TRUNCATE") => (1, true),
            () if is(0, "DROP") && (is(1, "TABLE") || is(1, "INDEX")) => (2, true),
            () if is(0, "ALTER") && is(1, "TABLE") => (2, false),
            () if is(0, "CREATE")
                && (1..5).any(|at| is(at, "TRIGGER") || is(at, "INDEX") && is(at - 1, "UNIQUE")) =>
            {
                (1 + (2..all.len()).find(|at| is(*at, "ON"))?, false)
            }
            () => return None,
        };
        let mut relations = Vec::new();
        let name = loop {
            while ["TABLE", "IF", "EXISTS", "ONLY"].iter().any(|word| is(at, word)) {
                at += 1;
            }
            let start = all.get(at)?.start;
            while is_sign(at + 1, b'.') {
                at += 2;
            }
            let last = all.get(at).filter(|token| matches!(token.kind, Kind::Word | Kind::Quoted))?;
            relations.push(text.get(start..last.end)?);
            if !is_list || !is_sign(at + 1, b',') {
                break text.get(last.span())?;
            }
            at += 2;
        };
        let altered = (!is_list).then(|| match name.strip_prefix('"') {
            Some(quoted) => quoted.trim_end_matches('"').replace("\"\"", "\""),
            None => name.to_ascii_lowercase(),
        });
        Some(Self { relations, altered, redefined: additive(sql, &all[at + 1..]).filter(|_| is(0, "ALTER")) })
    }
}

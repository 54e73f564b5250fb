//! Finds the columns that CHECK constraints relate to each other.
//!
//! It reads SHOW CREATE TABLE, where the server puts each expression in parentheses and each column in back quotes.

use atone_undo_log::{
    mysql::sql::{SqlMode, identifier, tokens},
    table::Table,
    token::{Kind, Token},
};
use std::collections::{BTreeMap, BTreeSet};

/// The stored columns that a CHECK reads together with another one, directly or through generated columns.
pub(super) fn related(table: &Table, created: &str) -> Vec<String> {
    let stored = || table.columns.iter().map(|column| column.name.clone());
    if !created.contains(" CHECK (") {
        return Vec::new();
    }
    let sql = created.as_bytes();
    let Ok(tokens) = tokens(sql, SqlMode::default()) else { return stored().collect() };
    let (mut checks, mut generated, mut item) = (Vec::new(), BTreeMap::new(), "");
    for (at, token) in tokens.iter().enumerate() {
        if created[..token.start].ends_with("\n  ") {
            item = &created[token.span()];
        } else if token.is_word(sql, "CHECK") {
            checks.push(names(created, &tokens[at + 1..]));
        } else if token.is_word(sql, "AS") {
            generated.entry(item.to_lowercase()).or_insert_with(|| names(created, &tokens[at + 1..]));
        }
    }
    let read_by = |mut pending: Vec<String>| {
        let mut read = BTreeSet::new();
        while let Some(name) = pending.pop() {
            if read.insert(name.clone()) {
                pending.extend(generated.get(&name).into_iter().flatten().cloned());
            }
        }
        Vec::from_iter(stored().filter(|name| read.contains(&identifier(name).to_lowercase())))
    };
    checks.into_iter().map(read_by).filter(|columns| columns.len() > 1).flatten().collect()
}

/// The quoted names, in lower case, inside the parentheses that `tokens` start with.
fn names(created: &str, tokens: &[Token]) -> Vec<String> {
    let (sql, mut depth) = (created.as_bytes(), 0);
    let inside = tokens.iter().take_while(|token| {
        depth += i32::from(token.is_punct(sql, b'(')) - i32::from(token.is_punct(sql, b')'));
        depth > 0
    });
    inside
        .filter(|token| token.kind == Kind::Quoted)
        .map(|name| created[name.span()].to_lowercase())
        .collect()
}

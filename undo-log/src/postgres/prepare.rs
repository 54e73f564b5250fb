//! Analysis of the SQL command PREPARE.

use super::{
    analyze::{Class, Tokens, classify},
    lexer::tokens,
};
use crate::token::Kind;

/// Whether this PREPARE certainly prepares a read.
pub fn prepares_read(sql: &[u8]) -> bool {
    [true, false].into_iter().all(|standard| {
        let Ok(all) = tokens(sql, standard) else { return false };
        let words = Tokens { sql, tokens: &all };
        // The body follows the name and the parameter types.
        let body = all.iter().skip(2).find(|t| t.is_word(sql, "AS"));
        words.is(0, "PREPARE") && body.is_some_and(|word| classify(&sql[word.end..], standard) == Class::Read)
    })
}

/// The names that this SQL may prepare, anywhere in it. None if it may prepare any name.
pub fn prepared_names(sql: &[u8]) -> Option<Vec<String>> {
    let mut names = Vec::new();
    for standard in [true, false] {
        let all = match tokens(sql, standard) {
            Err(error) if error.is_limit() => return None,
            // The server does not run SQL that cannot be lexed.
            lexed => lexed.unwrap_or_default(),
        };
        let words = Tokens { sql, tokens: &all };
        let kind = |at: usize| all.get(at).map(|token| token.kind);
        for at in 0..all.len() {
            if words.is(at, "PREPARE") && matches!(kind(at + 1), Some(Kind::Word | Kind::Quoted)) {
                names.push(words.name(at + 1)?);
            }
            if words.is(at, "DO") && (kind(at + 1) == Some(Kind::String) || words.is(at + 1, "LANGUAGE")) {
                return None;
            }
        }
    }
    Some(names)
}

//! Analysis of the SQL command PREPARE.
//!
//! A client can create a prepared statement with SQL, as in `PREPARE q AS SELECT …`, and not only with a Parse message. The proxy
//! must then learn which names the server may have prepared, and whether running them can write.

use super::{
    analyze::{Class, classify},
    lexer::token_list,
};
use crate::token::Kind;

/// Whether this PREPARE certainly prepares a read.
pub fn prepares_read(sql: &[u8]) -> bool {
    // The session's `standard_conforming_strings` is unknown, so both readings must agree.
    [true, false].into_iter().all(|standard| {
        let Ok(list) = token_list(sql, standard) else { return false };
        // The body follows the name and the parameter types.
        let head = list.cursor().skip(2);
        let body = head.find("AS").map(|word| &sql[head.one(word).bytes().end..]);
        list.cursor().is(0, "PREPARE") && body.is_some_and(|body| classify(body, standard) == Class::Read)
    })
}

/// The names that this SQL may prepare, anywhere in it. None if it may prepare any name.
pub fn prepared_names(sql: &[u8]) -> Option<Vec<String>> {
    let mut names = Vec::new();
    // Collect the names under both values of `standard_conforming_strings`. The body of a DO may prepare any name. That command
    // is followed by a string or by LANGUAGE, unlike the DO of `ON CONFLICT`.
    for standard in [true, false] {
        let list = match token_list(sql, standard) {
            Ok(list) => list,
            // The text is too long or too deeply nested for the proxy, but the server may run it.
            Err(error) if error.is_limit() => return None,
            // The server does not run SQL that cannot be lexed.
            Err(_) => continue,
        };
        let all = list.cursor();
        for at in all.indexes() {
            if all.is(at, "PREPARE") && all.is_name(at + 1) {
                names.push(all.name(at + 1)?);
            } else if all.is(at, "DO")
                && (all.kind(at + 1) == Some(Kind::String) || all.is(at + 1, "LANGUAGE"))
            {
                return None;
            }
        }
    }
    Some(names)
}

//! Reads [stored code](crate::stored_code) by PostgreSQL's rules.
//!
//! *Stored code* is the body of a routine, trigger or view. A `Code` says in which tables such a body chooses rows, and by which
//! conditions. `Code::unreadable()` stands for a body about which nothing is known.

use super::lexer::token_list;
use crate::{
    outline::Outline,
    stored_code::Code,
    token::{Cursor, Kind, TokenList},
};

/// The body of a routine in SQL or PL/pgSQL, with the names of all its parameters.
pub fn code_of_body(body: &str, parameters: &[String]) -> Code {
    let Some(list) = tokens_in_any_session(body.to_owned()) else { return Code::unreadable() };

    // The closure lexes the content of a string in the body, which may be dynamic SQL.
    Code::of_body(list.cursor(), parameters.iter().map(String::as_str), &|string| {
        tokens_in_any_session(content(string)?)
    })
}

/// The client's statement. For a DO, that is its body.
pub fn code_of_statement(outline: &Outline<'_>) -> Code {
    let all = outline.cursor();
    if !all.is(0, "DO") {
        return Code::of_statement(outline);
    }

    // A DO can be read only if it is in PL/pgSQL, and its only string is the body.
    let has_other_language = all.indexes().any(|at| all.follows(at, "LANGUAGE") && !all.is(at, "PLPGSQL"));
    let strings = Vec::from_iter(all.indexes().filter(|at| all.kind(*at) == Some(Kind::String)));
    match strings[..] {
        [at] if !has_other_language => {
            content(all.one(at)).map_or_else(Code::unreadable, |body| code_of_body(&body, &[]))
        }
        _ => Code::unreadable(),
    }
}

/// The tokens of a text. `None` if they depend on `standard_conforming_strings`, which the calling session sets.
fn tokens_in_any_session(text: String) -> Option<TokenList<'static>> {
    let escaped = text.contains('\\').then(|| token_list(text.clone(), false).ok()).flatten();
    token_list(text, true).ok().filter(|standard| escaped.is_none_or(|escaped| escaped == *standard))
}

/// The text of a string literal. `None` if it may have escapes.
fn content(literal: Cursor<'_>) -> Option<String> {
    let literal = literal.text();
    if let Some((tag, rest)) = literal.strip_prefix('$').and_then(|rest| rest.split_once('$')) {
        return Some(rest.strip_suffix(&format!("${tag}$"))?.to_owned());
    }
    let inside = literal.strip_prefix('\'')?.strip_suffix('\'')?;
    // A single quote inside it ends one part of a string that goes on in the next line.
    (!inside.contains('\\') && !inside.replace("''", "").contains('\'')).then(|| inside.replace("''", "'"))
}

//! The expressions that have the same value in a second query: literals and parameters, with casts.
//!
//! The proxy copies such values from a client's statement into its own queries. A `Fragment` is the copied SQL, with markers for
//! the values of each run.
//!
//! `is_constant` only tests an expression, and allows no function. `built_in_value` also makes the copy, and allows a few
//! built-in functions.

use super::{fragment::Fragment, lexer::tokens};
use crate::outline::Outline;
use crate::token::{Cursor, Kind};
use std::collections::BTreeMap;

/// Copies an expression for use in the proxy's own query. Returns `None` unless it has only constants, casts, the current date or
/// time, and the built-in functions from which keys are usually made. Each function gets its schema, so that no user's function
/// of the same name runs.
pub fn built_in_value(value: Cursor<'_>) -> Option<Fragment> {
    const FUNCTIONS: &str =
        "btrim concat date_trunc decode encode lower md5 now replace sha256 to_char upper";
    const TYPES: &str = "bigint bytea date int integer text timestamp timestamptz uuid varchar";
    let mut schemas = Vec::new();
    for (at, token) in value.tokens().iter().enumerate() {
        match token.kind {
            Kind::Number | Kind::Param => {}
            // The meaning of a backslash depends on the session's `standard_conforming_strings`.
            Kind::String if !value.spelling(at).contains(&b'\\') => {}
            Kind::Punct if value.is_any_punct(at, b"(),:") => {}
            Kind::Word if value.follows_punct(at, b':') && value.is(at, TYPES) => {}
            Kind::Word if value.is(at, "CURRENT_DATE CURRENT_TIMESTAMP") => {}
            Kind::Word if value.is_call(at) && value.is(at, FUNCTIONS) => {
                schemas.push((token.start..token.start, "pg_catalog.".into()))
            }
            Kind::String | Kind::Punct | Kind::Word | Kind::Quoted | Kind::Variable => return None,
        }
    }
    let text = value.edited(schemas);

    // `true` lexes the text with `standard_conforming_strings` on. The setting makes no difference, since no string has a
    // backslash.
    Fragment::of(&text, &tokens(text.as_bytes(), true).ok()?)
}

/// Whether an expression has only literals and parameters, perhaps in lists and arrays and with casts.
pub fn is_constant(value: Cursor<'_>) -> bool {
    // Names are allowed only in a type. A type begins after `::` or AS, and may go on, as in `pg_catalog.int4` or
    // `double precision`.
    let mut in_type = false;
    let is_part = |at: usize| match value.tokens()[at].kind {
        Kind::String | Kind::Number | Kind::Param => true,
        Kind::Punct => {
            in_type &= value.is_punct(at, b'.');
            value.is_any_punct(at, b"()[],:.-")
        }
        Kind::Word | Kind::Quoted => {
            let continues_type =
                value.follows_punct(at, b'.') || value.is(at, "VARYING PRECISION WITH WITHOUT TIME ZONE");
            // A single colon belongs to a slice, as in `[1:n]`.
            let follows_cast = value.follows_punct(at, b':') && value.follows_punct(at - 1, b':');
            in_type = follows_cast || value.follows(at, "AS") || in_type && continues_type;
            in_type || value.is(at, "NULL TRUE FALSE ARRAY CAST AS")
        }
        Kind::Variable => false,
    };
    !value.is_empty() && value.indexes().all(is_part)
}

/// The token at which each parameter is first used. That use decides its type, and so how the client encodes it.
pub fn first_uses<'o>(outline: &'o Outline<'_>) -> BTreeMap<&'o [u8], usize> {
    let all = outline.cursor();
    // In reverse order, so that the first use overwrites the later ones in the map.
    let parameters = all.indexes().rev().filter(|at| all.kind(*at) == Some(Kind::Param));
    parameters.map(|at| (all.spelling(at), at)).collect()
}

#[cfg(test)]
mod tests {
    use super::is_constant;
    use crate::postgres::lexer::token_list;

    #[test]
    fn the_colon_of_a_slice_is_no_cast() {
        for (sql, expected) in [
            ("(ARRAY[1, 2])[1:2]::pg_catalog.int8[]", true),
            ("$1::double precision", true),
            ("(ARRAY[1, 2])[1:n]", false),
            ("(ARRAY[1, 2])[:f()]", false),
        ] {
            assert_eq!(is_constant(token_list(sql, true).unwrap().cursor()), expected, "{sql}");
        }
    }
}

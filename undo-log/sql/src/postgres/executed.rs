//! Reads `PREPARE name [(types)] AS statement` together with `EXECUTE name [(arguments)]`.
//!
//! The proxy can then analyse `EXECUTE q(7)` as the prepared statement with the parameter 7.

use super::token_list;
use crate::token::{Cursor, Kind};

/// The declared parameter types that the proxy may ignore, because a literal keeps its meaning when it is converted to one of
/// them.
const PLAIN_TYPES: &str = "SMALLINT INT INTEGER BIGINT INT2 INT4 INT8 UUID TEXT VARCHAR";

/// The values of a statement's parameters in text format. `None` is NULL.
pub type Parameters = Vec<Option<Vec<u8>>>;

/// The text of the prepared statement, and its parameters. The parameters are `None` unless all arguments are integers or strings
/// without quotes and backslashes inside, and all declared types are among `PLAIN_TYPES`. `standard` is the session's
/// `standard_conforming_strings`.
pub fn executed_text<'a>(
    prepare: &'a str,
    execute: &str,
    standard: bool,
) -> Option<(&'a str, Option<Parameters>)> {
    let prepared = token_list(prepare, standard).ok()?;
    let prepared = prepared.cursor().without_semicolons();
    let text = &prepare[prepared.skip(prepared.find("AS")? + 1).bytes()];
    // Both statements have their list at index 2, after the verb and the name.
    let types = prepared.inside(2).map(Cursor::items).unwrap_or_default();
    let executed = token_list(execute, standard).ok()?;
    let arguments = executed.cursor().inside(2).map(Cursor::items).unwrap_or_default();
    let value = |argument: Cursor<'_>| {
        let text = argument.text();
        let string = text
            .strip_prefix('\'')
            .and_then(|rest| rest.strip_suffix('\''))
            .filter(|rest| !rest.contains(['\'', '\\']));
        let plain = if argument.kind(0) == Some(Kind::String) {
            string
        } else {
            text.parse::<i64>().ok().map(|_| text)
        };
        plain.map(|plain| Some(plain.as_bytes().to_vec()))
    };
    let has_plain_types = types.iter().all(|name| name.len() == 1 && name.is(0, PLAIN_TYPES));
    Some((text, arguments.into_iter().map(value).collect::<Option<_>>().filter(|_| has_plain_types)))
}

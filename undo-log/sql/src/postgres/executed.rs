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
    let has_plain_types = types.iter().all(|name| name.len() == 1 && name.is(0, PLAIN_TYPES));
    if !has_plain_types {
        return Some((text, None));
    }
    let parameter = |argument| plain_value(argument).map(|value| Some(value.as_bytes().to_vec()));
    Some((text, arguments.into_iter().map(parameter).collect()))
}

/// The value of an argument that is an integer, or a string without quotes and backslashes inside.
fn plain_value(argument: Cursor<'_>) -> Option<&str> {
    let text = argument.text();
    if argument.kind(0) != Some(Kind::String) {
        return text.parse::<i64>().is_ok().then_some(text);
    }
    let content = text.strip_prefix('\'')?.strip_suffix('\'')?;
    if content.contains(['\'', '\\']) { None } else { Some(content) }
}

//! Parses PostgreSQL's *control statements*, which the proxy answers itself: `SELECT atone_begin(…)`, the calls of the other
//! `atone` functions, and `SET atone.xid = …`. Only the plain forms are accepted. Any other use is refused, so that a mistyped
//! call never passes silently.
//!
//! A *template* is a statement's text with a marker in place of each value. It is parsed once, and `control_with_values` fills in
//! the values of each run. A `Cursor` is a range of tokens, and `at` is an index into it. A list of words, as in `is(at, "A B")`,
//! means any one of them.

use super::fragment::{MarkerValue, Values};
use crate::{
    control::{Argument, Control, Function},
    token::{Cursor, Kind, parameter_index},
    unsupported::Unsupported,
};

/// Parses a control statement. Returns `None` if the statement is not one, and `Some(Err(…))` if its form is refused. Arguments
/// are read as with `standard_conforming_strings` on, and `standard_strings` is the session's value of that setting. If it is
/// off, the server would read a backslash in a string as an escape, so such a string is refused.
pub(super) fn control(tokens: Cursor<'_>, standard_strings: bool) -> Option<Result<Control, Unsupported>> {
    let control = set_or_call(tokens)?;
    let differs = |at: usize| tokens.spelling(at).starts_with(b"'") && tokens.spelling(at).contains(&b'\\');
    if control.is_ok() && !standard_strings && tokens.indexes().any(differs) {
        let what = "a backslash in the argument of an atone function without standard_conforming_strings";
        return Some(Err(Unsupported::control(what)));
    }
    Some(control)
}

/// Parses a SET or RESET of an `atone` setting, or a call of an `atone` function.
fn set_or_call(tokens: Cursor<'_>) -> Option<Result<Control, Unsupported>> {
    // A setting is the three tokens `atone . name`. SESSION or LOCAL may stand before it.
    let is_setting =
        |at: &usize| tokens.name(*at).is_some_and(|name| name == "atone") && tokens.is_punct(at + 1, b'.');
    if tokens.is(0, "SET RESET")
        && let Some(at) = (1..4).find(is_setting)
    {
        // These are no control statements. The server stores `lock_wait` and `isolation`, and the proxy reads them when needed.
        // `SET LOCAL atone.xid` is a tag, which binds only the local transaction.
        return match tokens.name(at + 2).as_deref() {
            Some("lock_wait" | "isolation") => None,
            Some("xid") if tokens.is(1, "LOCAL") => None,
            _ => Some(set(tokens, at)),
        };
    }
    if sets_xid_by_quoted_name(tokens) {
        return Some(Err(Unsupported::control("atone.xid in double quotes (leave them out)")));
    }
    let function_at = |at: usize| {
        // Unquoted names are already folded. A quoted name with a capital letter is another function.
        let name = tokens.name(at).filter(|name| *name == name.to_ascii_lowercase())?;
        Some((at, Function::named(name.as_bytes())?))
    };
    let call = tokens.indexes().filter(|at| tokens.is_call(*at)).find_map(function_at)?;

    // The last two arguments are the readers for one argument of the call, and for the result column's alias.
    Some(Control::of_call(tokens, call, argument, |alias| alias.name(0)))
}

/// Whether a SET or RESET names the session's `atone.xid` in another way, as in `SET "atone.xid" = 'x'`. The server would store
/// that, and the session's writes would stay outside the transaction. It compares such names without regard to quotes and case.
fn sets_xid_by_quoted_name(tokens: Cursor<'_>) -> bool {
    if !tokens.is(0, "SET RESET") {
        return false;
    }
    let start = if tokens.is(1, "SESSION") { 2 } else { 1 };
    let name_tokens =
        (start..tokens.len()).take_while(|at| !tokens.is_punct(*at, b'=') && !tokens.is(*at, "TO"));
    let name = name_tokens.flat_map(|at| tokens.spelling(at)).filter(|byte| **byte != b'"');
    name.map(u8::to_ascii_lowercase).eq("atone.xid".bytes())
}

/// Parses `SET atone.xid = 'x'`, `SET atone.xid TO DEFAULT` or `RESET atone.xid`. `at` is the index of `atone`.
fn set(tokens: Cursor<'_>, at: usize) -> Result<Control, Unsupported> {
    if tokens.name(at + 2).as_deref() != Some("xid") {
        return Err(Unsupported::control(
            "an atone.* setting other than atone.xid, atone.lock_wait and atone.isolation",
        ));
    }
    let rest = tokens.skip(at + 3);
    let argument = match rest.len() {
        0 if tokens.is(0, "RESET") => Some(Argument::Null),
        2 if rest.is_punct(0, b'=') || rest.is(0, "TO") => literal(rest.skip(1)),
        _ => None,
    };
    let wrong = || Unsupported::control("SET atone.xid with anything but one literal, '' or DEFAULT");
    Ok(Control { function: Function::SetXid, arguments: vec![argument.ok_or_else(wrong)?], column: None })
}

/// The argument that the first token gives.
fn literal(tokens: Cursor<'_>) -> Option<Argument> {
    let text = std::str::from_utf8(tokens.spelling(0)).ok()?;
    match tokens.kind(0)? {
        Kind::String => string(text).map(Argument::Text),
        Kind::Number => Some(Argument::Text(text.to_owned())),
        Kind::Param => parameter_index(text.as_bytes()).map(Argument::Param),
        Kind::Word if tokens.is(0, "NULL DEFAULT") => Some(Argument::Null),
        Kind::Word | Kind::Quoted | Kind::Variable | Kind::Punct => None,
    }
}

/// An argument of a call, which may be cast. `takes_bytes` says that the function accepts binary data there, so that a cast to
/// `bytea` is applied.
fn argument(item: Cursor<'_>, takes_bytes: bool) -> Option<Argument> {
    // Drivers that interpolate values put them in parentheses.
    let item = item.unwrapped();

    // A cast is the literal, the two tokens of `::`, and a type's name, as in `'x'::pg_catalog.text`.
    let is_type = |at: usize| item.kind(at) == Some(Kind::Word) || item.is_punct(at, b'.');
    let is_cast = item.is_operator(1, b"::") && (3..item.len()).all(is_type);
    let argument = literal(item).filter(|_| item.len() == 1 || is_cast)?;
    let is_bytea = is_cast && takes_bytes && item.spells(item.len() - 1, "bytea");
    if is_bytea { as_bytea(argument) } else { Some(argument) }
}

/// Fills the `values` of one statement into the `control` that was parsed from its template.
///
/// `None` if one of its literals is not a plain argument. The analysis of the statement's own text then says what is wrong.
pub fn control_with_values(control: &Control, values: Values<'_>, standard_strings: bool) -> Option<Control> {
    let value = |marker: usize| match values.get(marker)? {
        // No function takes a number with a sign.
        MarkerValue::Number(written) if written.starts_with(['-', '+']) => None,
        MarkerValue::Number(written) => Some(Argument::Text(written.to_owned())),
        MarkerValue::String(written) if !standard_strings && written.contains('\\') => None,
        MarkerValue::String(written) => string(written).map(Argument::Text),
        MarkerValue::Null => Some(Argument::Null),
        MarkerValue::Parameter(index) => Some(Argument::Param(index)),
    };

    // In the template's call, a parameter is the number of a marker. `value` finds the client's literal or parameter for it.
    let argument = |argument: &Argument| match argument {
        Argument::Param(marker) => value(*marker),
        Argument::ByteaParam(marker) => as_bytea(value(*marker)?),
        Argument::Text(_) | Argument::Bytes(_) | Argument::Null => Some(argument.clone()),
    };
    let arguments = control.arguments.iter().map(argument).collect::<Option<_>>()?;
    Some(Control { function: control.function, arguments, column: control.column.clone() })
}

/// The argument after a cast to `bytea`.
fn as_bytea(argument: Argument) -> Option<Argument> {
    match argument {
        Argument::Text(text) => parse_bytea(text.as_bytes()).map(Argument::Bytes),
        Argument::Param(at) => Some(Argument::ByteaParam(at)),
        Argument::Null | Argument::Bytes(_) | Argument::ByteaParam(_) => Some(argument),
    }
}

/// The value of a `bytea` in its hex or escape format. `None` if it is malformed.
pub fn parse_bytea(mut text: &[u8]) -> Option<Vec<u8>> {
    if let Some(digits) = text.strip_prefix(b"\\x") {
        let groups = digits.split(u8::is_ascii_whitespace).map(crate::text::decode_hex);
        return groups.collect::<Option<Vec<_>>>().map(|groups| groups.concat());
    }
    let mut bytes = Vec::with_capacity(text.len());
    loop {
        let (byte, rest) = match text {
            [] => return Some(bytes),
            [b'\\', b'\\', rest @ ..] => (b'\\', rest),
            // A backslash and three octal digits give one byte.
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                ((high - b'0') << 6 | (middle - b'0') << 3 | (low - b'0'), rest)
            }
            [b'\\', ..] => return None,
            [byte, rest @ ..] => (*byte, rest),
        };
        bytes.push(byte);
        text = rest;
    }
}

/// The content of `'…'`, or of `E'…'` with the escapes that drivers write.
fn string(literal: &str) -> Option<String> {
    let escaped = literal.strip_prefix(['E', 'e']);
    let mut inner = escaped.unwrap_or(literal).strip_prefix('\'')?.strip_suffix('\'')?.chars();
    let mut text = String::new();
    while let Some(c) = inner.next() {
        text.push(match c {
            '\'' => inner.next().filter(|next| *next == '\'')?,
            '\\' if escaped.is_some() => match inner.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                same @ ('\\' | '\'') => same,
                _ => return None,
            },
            c => c,
        });
    }
    Some(text)
}

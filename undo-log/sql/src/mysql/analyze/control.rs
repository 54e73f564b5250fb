//! Parses MySQL's control statements, which the proxy executes itself: `SELECT atone_begin(…)` and the other functions, and `SET
//! @atone_xid = …`, with which a session joins a global transaction.
//!
//! A function must be alone in its SELECT, with literals or `?` as arguments. Any other use is refused, so
//! that a mistyped call never passes silently.
//!
//! A *template* is a statement's text with a marker in place of each value. It is parsed once, and `control_with_values` fills in
//! the values of each run.

use crate::{
    control::{Argument, Control, Function},
    mysql::sql::{SqlMode, content},
    template::{Value, ValueKind},
    token::{Cursor, Dialect, Kind, Token},
    unsupported::Unsupported,
};

/// Parses a statement that names an `atone` function or `@atone_xid`. Returns `None` if it is not a control statement, and
/// `Some(Err(…))` if it uses one of them in a form that is refused.
pub(super) fn control(tokens: Cursor<'_>, mode: SqlMode) -> Option<Result<Control, Unsupported>> {
    let is_ours = |at: usize| Function::named(tokens.spelling(at)).is_some() || is_variable(tokens, at);
    let at = tokens.indexes().find(|at| is_ours(*at))?;
    if tokens.is(0, "SET") {
        return Some(set(tokens, at));
    }
    // Reading the variable is an ordinary read. An assignment outside SET, by `INTO` or `:=`, is refused. The client would
    // believe that it has joined a global transaction, although it has not.
    let Some(function) = Function::named(tokens.spelling(at)) else {
        let may_assign =
            |at: usize| tokens.spells(at, "INTO") || is_ours(at) && tokens.is_punct(at + 1, b':');
        let what = "assigning @atone_xid outside a SET statement";
        return if tokens.indexes().any(may_assign) { Some(Err(Unsupported::control(what))) } else { None };
    };
    // The statement names a function. `Control::of_call` checks the form of the SELECT, and uses the two closures below. `read`
    // reads one argument, which is one token, or `_binary` and one token. `takes_bytes` says that the function accepts binary
    // data in that place, as only the payload of `atone_publish` does. `alias` reads the name of the result column.
    let sql = tokens.sql();
    let mut params = 0;
    let read = |item: Cursor<'_>, takes_bytes: bool| match item.tokens() {
        [_, token] if takes_bytes && item.is(0, "_binary") => {
            // In a template a marker stands for the string.
            let marker = || argument(sql, token, &mut params).filter(|_| token.kind == Kind::Param);
            bytes(sql, mode, token).map(Argument::Bytes).or_else(marker)
        }
        [token] => call_argument(sql, mode, token, takes_bytes, &mut params),
        _ => None,
    };
    let alias = |name: Cursor<'_>| {
        if name.kind(0)? == Kind::String { string(name.spelling(0)) } else { name.name(0) }
    };

    // Without a parenthesis after it, the name is no call, and the statement is an ordinary one.
    tokens.is_call(at).then(|| Control::of_call(tokens, (at, function), read, alias))
}

/// `@atone_xid`, in any quotes.
fn is_variable(tokens: Cursor<'_>, at: usize) -> bool {
    let plain = tokens.spelling(at).iter().filter(|byte| !b"`'\"".contains(byte));
    tokens.kind(at) == Some(Kind::Variable) && plain.map(u8::to_ascii_lowercase).eq(*b"@atone_xid")
}

/// Parses `SET @atone_xid = value`, also with `:=`. `at` is the index of the variable.
fn set(tokens: Cursor<'_>, at: usize) -> Result<Control, Unsupported> {
    const WRONG: &str =
        "SET @atone_xid with anything but one literal, '', NULL or ? (and nothing else in the statement)";
    // The tokens are `SET`, the variable, an optional `:`, `=` and the value. `sign` is the index of the `=`.
    let sign = if tokens.is_punct(2, b':') { 3 } else { 2 };
    if at != 1 || !tokens.is_punct(sign, b'=') || tokens.len() != sign + 2 {
        return Err(Unsupported::control(WRONG));
    }
    let value = argument(tokens.sql(), &tokens.tokens()[sign + 1], &mut 0);
    let arguments = vec![value.ok_or_else(|| Unsupported::control(WRONG))?];
    Ok(Control { function: Function::SetXid, arguments, column: None })
}

/// The argument that one token of a call gives. With `takes_bytes`, a string or hexadecimal literal is read as bytes. `params`
/// counts the parameters before it.
fn call_argument(
    sql: &[u8],
    mode: SqlMode,
    token: &Token,
    takes_bytes: bool,
    params: &mut usize,
) -> Option<Argument> {
    if takes_bytes {
        bytes(sql, mode, token).map(Argument::Bytes).or_else(|| argument(sql, token, params))
    } else if token.kind == Kind::String {
        bytes(sql, mode, token).and_then(|bytes| String::from_utf8(bytes).ok()).map(Argument::Text)
    } else {
        argument(sql, token, params)
    }
}

/// Fills in a call that was parsed from a template. In `control`, `Argument::Param(n)` is the template's marker number `n`, and
/// `values[n]` says what the client's text `sql` has there. In the result, `Argument::Param` is a real `?` of the client.
pub fn control_with_values(
    control: &Control,
    sql: &[u8],
    mode: SqlMode,
    values: &[Value],
) -> Result<Control, Unsupported> {
    let mut control = control.clone();
    for (at, argument) in control.arguments.iter_mut().enumerate() {
        let Argument::Param(marker) = *argument else { continue };
        let Some(value) = values.get(marker) else { continue };

        // Read the literal from the client's text, as if it had been parsed there. `conditional` would mean a token inside a
        // version comment.
        let literal = |kind| {
            let token = Token { kind, start: value.source.start, end: value.source.end, conditional: false };
            call_argument(sql, mode, &token, control.function.takes_bytes(at), &mut 0)
        };
        let filled = match value.kind {
            ValueKind::Parameter(index) => Some(Argument::Param(index)),
            ValueKind::Null => Some(Argument::Null),
            ValueKind::String => literal(Kind::String),
            // No function takes a number with a sign.
            ValueKind::Number if matches!(sql[value.source.start], b'-' | b'+') => None,
            ValueKind::Number => literal(Kind::Number),
        };
        *argument = filled.ok_or_else(|| control.function.misplaced(Dialect::MySql))?;
    }
    Ok(control)
}

/// The content of a string or of a hexadecimal literal.
fn bytes(sql: &[u8], mode: SqlMode, token: &Token) -> Option<Vec<u8>> {
    match (token.kind, token.text(sql)) {
        (Kind::String, text) => content(text, mode),
        (Kind::Number, [b'x' | b'X', b'\'', digits @ .., b'\'']) => const_hex::decode(digits).ok(),
        (Kind::Number, [b'0', b'x', digits @ ..]) => {
            // `0xabc` has an odd number of digits, and means `0x0abc`.
            let padding: &[u8] = if digits.len() % 2 == 1 { b"0" } else { b"" };
            const_hex::decode([padding, digits].concat()).ok()
        }
        _ => None,
    }
}

/// Reads a string without escapes, a number, NULL or a parameter. `params` counts the parameters so far.
fn argument(sql: &[u8], token: &Token, params: &mut usize) -> Option<Argument> {
    match token.kind {
        Kind::String => string(token.text(sql)).map(Argument::Text),
        Kind::Number => Some(Argument::Text(String::from_utf8_lossy(token.text(sql)).into_owned())),
        Kind::Param => {
            *params += 1;
            Some(Argument::Param(*params - 1))
        }
        Kind::Word if token.is_word(sql, "NULL") => Some(Argument::Null),
        Kind::Word | Kind::Quoted | Kind::Variable | Kind::Punct => None,
    }
}

/// A string literal without escapes; xids and aliases need none.
fn string(text: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(text).ok()?;
    let inner = text.get(1..text.len() - 1)?;
    (!inner.contains(['\\', '\'', '"'])).then(|| inner.to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::{Class, classify};
    use super::*;

    fn read(sql: &str) -> Class {
        classify(sql.as_bytes(), SqlMode::default())
    }

    fn control(function: Function, arguments: &[Argument], column: Option<&str>) -> Class {
        Class::Control(Control { function, arguments: arguments.to_vec(), column: column.map(str::to_owned) })
    }

    #[test]
    fn plain_calls_are_read() {
        let text = |t: &str| Argument::Text(t.to_owned());
        assert_eq!(read("SELECT atone_begin()"), control(Function::Begin, &[], None));
        assert_eq!(
            read("select ATONE_BEGIN('o', 500) as x;"),
            control(Function::Begin, &[text("o"), text("500")], Some("x"))
        );
        assert_eq!(read(r"SELECT atone_create('it\'s')"), control(Function::Create, &[text("it's")], None));
        assert_eq!(read("SELECT atone_join(?)"), control(Function::Join, &[Argument::Param(0)], None));
        assert_eq!(read("SELECT atone_xid() FROM dual"), control(Function::Xid, &[], None));
        assert_eq!(read("SET @atone_xid = 'abc'"), control(Function::SetXid, &[text("abc")], None));
        assert_eq!(read("SET @ATONE_XID := NULL"), control(Function::SetXid, &[Argument::Null], None));
        assert_eq!(read("SET @`atone_xid` = 'abc'"), control(Function::SetXid, &[text("abc")], None));
        assert_eq!(read("SELECT @atone_xid"), Class::Read);
    }

    #[test]
    fn only_a_payload_is_read_as_bytes() {
        let text = |t: &str| Argument::Text(t.to_owned());
        for literal in [&b"X'00ff'"[..], b"0x0ff", b"_binary x'00FF'", b"_binary'\\0\xff'", b"'\\0\xff'"] {
            let sql = [b"SELECT atone_publish('t', 0x01, ", literal, b")"].concat();
            let arguments = [text("t"), text("0x01"), Argument::Bytes(vec![0, 255])];
            assert_eq!(classify(&sql, SqlMode::default()), control(Function::Publish, &arguments, None));
        }
    }

    #[test]
    fn anything_else_that_calls_them_is_refused() {
        for sql in [
            "SELECT 1, atone_begin()",
            "SELECT atone_begin() + 1",
            "SELECT atone_begin(1,2,3,4)",
            "SELECT atone_begin('a' 'b')",
            "SELECT atone_begin('a',)",
            "SELECT atone_join()",
            "SELECT atone_publish('t', _binary 'k', '')",
            "SELECT atone_publish('t', 'k', _binary 1)",
            "SELECT atone_join(CONCAT('a','b'))",
            "SET @x = 1, @atone_xid = 'a'",
            "SET @atone_xid = CONCAT('a','b')",
            "SELECT @atone_xid := 'a'",
            "SELECT 'a' INTO @atone_xid",
            "SET @x = 1, @`atone_xid` = 'a'",
            "INSERT INTO t VALUES (atone_begin())",
        ] {
            assert!(
                matches!(read(sql), Class::Unsupported(Unsupported::Control(_))),
                "{sql}: {:?}",
                read(sql)
            );
        }
    }
}

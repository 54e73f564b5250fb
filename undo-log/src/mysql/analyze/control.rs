//! Parses control statements: `SELECT atone_begin(…)` and the other functions, and `SET @atone_xid = …`.
//!
//! A function must be alone in its SELECT, with literals or `?` as arguments. Any other use is refused, so
//! that a mistyped call never passes silently.

use super::names;
use crate::{
    Unsupported,
    control::{Argument, Control, Function},
    mysql::sql::{SqlMode, content},
    template::{Value, ValueKind},
    token::{Kind, Token},
};

/// None if it is not a control statement.
pub(super) fn control(sql: &[u8], mode: SqlMode, tokens: &[Token]) -> Option<Result<Control, Unsupported>> {
    let ours = |t: &Token| {
        let text = t.text(sql);
        match t.kind {
            Kind::Word | Kind::Quoted => Function::named(text).is_some(),
            Kind::Variable => is_variable(text),
            Kind::String | Kind::Number | Kind::Param | Kind::Punct => false,
        }
    };
    let at = tokens.iter().position(ours)?;
    if tokens[0].is_word(sql, "SET") {
        return Some(set(sql, tokens, at));
    }
    // Reading the variable is an ordinary read. Assigning it elsewhere would look like a join without being
    // one.
    if tokens[at].kind == Kind::Variable {
        let assigned = |n: usize| tokens.get(n + 1).is_some_and(|t| t.is_punct(sql, b':'));
        let into = tokens.iter().any(|t| t.is_word(sql, "INTO"));
        let anywhere = (0..tokens.len()).any(|n| ours(&tokens[n]) && assigned(n));
        let what = "assigning @atone_xid outside a SET statement";
        return (anywhere || into).then(|| Err(Unsupported::control(what)));
    }
    let followed = tokens.get(at + 1).is_some_and(|t| t.is_punct(sql, b'('));
    followed.then(|| function(sql, mode, tokens, at))
}

/// `@atone_xid`, in any quotes.
fn is_variable(text: &[u8]) -> bool {
    let plain: Vec<u8> = text.iter().copied().filter(|b| !matches!(b, b'`' | b'\'' | b'"')).collect();
    plain.eq_ignore_ascii_case(b"@atone_xid")
}

fn set(sql: &[u8], tokens: &[Token], at: usize) -> Result<Control, Unsupported> {
    let wrong = || {
        Unsupported::control(
            "SET @atone_xid with anything but one literal, '', NULL or ? (and nothing else in the statement)",
        )
    };
    let value = match (at, &tokens[at + 1..]) {
        (1, [eq, value]) if eq.is_punct(sql, b'=') => value,
        (1, [colon, eq, value]) if colon.is_punct(sql, b':') && eq.is_punct(sql, b'=') => value,
        _ => return Err(wrong()),
    };
    let argument = argument(sql, value, &mut 0).ok_or_else(wrong)?;
    Ok(Control { function: Function::SetXid, arguments: vec![argument], column: None })
}

fn function(sql: &[u8], mode: SqlMode, tokens: &[Token], at: usize) -> Result<Control, Unsupported> {
    let function = names::name(sql, &tokens[at]).unwrap_or_default().to_ascii_lowercase();
    let wrong = || misplaced(&function);
    if at != 1 || !tokens[0].is_word(sql, "SELECT") {
        return Err(wrong());
    }
    let close = tokens.iter().position(|t| t.is_punct(sql, b')')).ok_or_else(wrong)?;
    let known = Function::named(function.as_bytes()).ok_or_else(wrong)?;
    let mut arguments = Vec::new();
    let mut params = 0;
    for part in tokens[at + 2..close].split(|t| t.is_punct(sql, b',')) {
        let takes_bytes = known.takes_bytes(arguments.len());
        let read = match part {
            [] if close == at + 2 => break,
            [binary, token] if takes_bytes && binary.is_word(sql, "_binary") => {
                // In a template a marker stands for the string.
                let marker = || argument(sql, token, &mut params).filter(|_| token.kind == Kind::Param);
                bytes(sql, mode, token).map(Argument::Bytes).or_else(marker)
            }
            [token] => call_argument(sql, mode, token, takes_bytes, &mut params),
            _ => None,
        };
        arguments.push(read.ok_or_else(wrong)?);
    }
    if !known.accepts(arguments.len()) {
        return Err(Unsupported::control(format!("{function}() with {} arguments", arguments.len())));
    }
    let mut rest = &tokens[close + 1..];
    if rest.first().is_some_and(|t| t.is_word(sql, "FROM"))
        && rest.get(1).is_some_and(|t| t.is_word(sql, "DUAL"))
    {
        rest = &rest[2..];
    }
    let column = match rest {
        [] => None,
        [as_word, name] if as_word.is_word(sql, "AS") => Some(alias(sql, name).ok_or_else(wrong)?),
        [name] => Some(alias(sql, name).ok_or_else(wrong)?),
        _ => return Err(wrong()),
    };
    Ok(Control { function: known, arguments, column })
}

fn misplaced(function: &str) -> Unsupported {
    Unsupported::control(format!(
        "{function}() anywhere but alone, as SELECT {function}(…) [AS name], with literals or ? as arguments"
    ))
}

/// The argument that one token of a call gives. `params` counts the parameters before it.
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

/// The call of a template, with the `values` of the statement `sql` in place of its markers.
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
        *argument = filled.ok_or_else(|| misplaced(control.function.name()))?;
    }
    Ok(control)
}

/// The content of a string or of a hexadecimal literal.
fn bytes(sql: &[u8], mode: SqlMode, token: &Token) -> Option<Vec<u8>> {
    match (token.kind, token.text(sql)) {
        (Kind::String, text) => content(text, mode),
        (Kind::Number, [b'x' | b'X', b'\'', digits @ .., b'\'']) => const_hex::decode(digits).ok(),
        (Kind::Number, [b'0', b'x', digits @ ..]) => {
            const_hex::decode([&b"0"[..digits.len() % 2], digits].concat()).ok()
        }
        _ => None,
    }
}

fn alias(sql: &[u8], token: &Token) -> Option<String> {
    match token.kind {
        Kind::String => string(token.text(sql)),
        _ => names::name(sql, token),
    }
}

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

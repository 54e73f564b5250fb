//! Converts SQL with non-UTF-8 strings. Clients embed raw bytes (files, random keys), or use another
//! character set.
//!
//! Source: MySQL manual, "String Literals" and "Character Set Introducers".
//!
//! The analysis needs UTF-8, so such a string is written as a hexadecimal literal. An *introducer* is the character set before a
//! literal, as in `_latin1 x'e9'`.

use super::{
    lexer::{SqlMode, stream},
    literal::hex,
};
use crate::token::{Kind, Token};

/// The statement in UTF-8, with such strings as hexadecimal literals. None if anything else is not UTF-8.
/// `charset` is the client's. Comments may lose characters.
pub fn in_utf8(sql: &[u8], mode: SqlMode, charset: &str) -> Option<String> {
    in_digits(sql, mode, charset, &|string| std::str::from_utf8(string).is_err())
}

/// Rewrites strings with backslashes as hexadecimal literals, which mean the same in every `sql_mode`.
pub fn without_escapes(sql: &str) -> Option<String> {
    in_digits(sql.as_bytes(), SqlMode::default(), "utf8mb4", &|string| string.contains(&b'\\'))
}

/// The text with each string for which `unclear` is true as a hexadecimal literal. `None` if that could change its meaning.
fn in_digits(sql: &[u8], mode: SqlMode, charset: &str, unclear: &dyn Fn(&[u8]) -> bool) -> Option<String> {
    let mut tokens = stream(sql, mode).peekable();
    let mut last = None;
    let mut text = String::with_capacity(sql.len() * 2);
    // Where the previous token ends.
    let mut end = 0;
    // For each open parenthesis: whether it is inside a function call.
    let mut open = Vec::new();
    while let Some(token) = tokens.next() {
        let token = &token.ok()?;
        let before = last.replace(*token);
        let before = before.as_ref();
        text.push_str(&String::from_utf8_lossy(&sql[end..token.start]));
        end = token.end;
        match token.text(sql) {
            b"(" => open.push(open.last() == Some(&true) || before.is_some_and(|before| calls(sql, before))),
            b")" => drop(open.pop()),
            _ => {}
        }
        if !unclear(token.text(sql)) {
            text.push_str(std::str::from_utf8(token.text(sql)).ok()?);
            continue;
        }
        let next = tokens.peek().and_then(|next| next.as_ref().ok());
        let is_string = |token: Option<&Token>| token.is_some_and(|token| token.kind == Kind::String);
        // Adjacent strings are concatenated, but a hexadecimal literal and a string are not.
        if !is_string(Some(token)) || is_string(before) || is_string(next) {
            return None;
        }

        // A hexadecimal literal is binary, so it needs an introducer such as `_latin1`, unless the string has one.
        let introduced =
            before.is_some_and(|before| before.kind == Kind::Word && before.text(sql).starts_with(b"_"));
        // The literal must not touch the introducer that the client has written.
        if introduced {
            text.push(' ');
        } else {
            // From a UTF-8 client, the server accepts invalid UTF-8 as raw bytes, so `_binary` gives the same value. Inside a
            // function call it may not, since the function may count characters in one case and bytes in the other.
            let unicode = charset.starts_with("utf8") || charset == "ascii";
            if unicode && open.last() == Some(&true) {
                return None;
            }
            text.push_str(&format!("_{} ", if unicode { "binary" } else { charset }));
        }
        text.push_str(&hex(&content(token.text(sql), mode)?));
    }
    text.push_str(&String::from_utf8_lossy(&sql[end..]));
    Some(text)
}

/// Keywords before a parenthesis that are not function calls.
const KEYWORDS: [&str; 17] = [
    "VALUES", "VALUE", "IN", "AND", "OR", "XOR", "NOT", "WHERE", "SET", "ANY", "ALL", "SOME", "BETWEEN",
    "LIKE", "WHEN", "THEN", "ELSE",
];

/// Whether the token before a parenthesis makes that a function call.
fn calls(sql: &[u8], before: &Token) -> bool {
    matches!(before.kind, Kind::Word | Kind::Quoted) && !KEYWORDS.iter().any(|word| before.is_word(sql, word))
}

/// The unescaped content of a quoted string. None if it is not one.
pub fn content(literal: &[u8], mode: SqlMode) -> Option<Vec<u8>> {
    let quote = *literal.first().filter(|quote| matches!(quote, b'\'' | b'"'))?;
    let mut inner = literal.get(1..literal.len().checked_sub(1)?)?.iter();
    let mut bytes = Vec::with_capacity(inner.len());
    loop {
        let pair = mode.double_byte.is_some_and(|set| set.begins(inner.as_slice()));
        let Some(&byte) = inner.next() else { break };
        match byte {
            _ if pair => bytes.extend([byte, *inner.next()?]),
            // A doubled quote.
            _ if byte == quote => bytes.push(*inner.next()?),
            b'\\' if !mode.no_backslash_escapes => match *inner.next()? {
                b'0' => bytes.push(0),
                b'b' => bytes.push(8),
                b'n' => bytes.push(b'\n'),
                b'r' => bytes.push(b'\r'),
                b't' => bytes.push(b'\t'),
                b'Z' => bytes.push(26),
                // These escapes are kept for LIKE.
                wildcard @ (b'%' | b'_') => bytes.extend([b'\\', wildcard]),
                other => bytes.push(other),
            },
            _ => bytes.push(byte),
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spelled(sql: &[u8], charset: &str) -> Option<String> {
        in_utf8(sql, SqlMode::default(), charset)
    }

    #[test]
    fn non_utf8_strings_become_hex() {
        let rewritten = spelled(b"INSERT INTO t VALUES (1, _binary'\xff\\0\\'''\\%', 'a')", "utf8mb4");
        assert_eq!(rewritten.as_deref(), Some("INSERT INTO t VALUES (1, _binary x'ff0027275c25', 'a')"));
        let rewritten = spelled(b"UPDATE t SET a = '\xc3\xa9' WHERE b = \"\xe9\" /* \xe9 */", "latin1");
        assert_eq!(
            rewritten.as_deref(),
            Some("UPDATE t SET a = '\u{e9}' WHERE b = _latin1 x'e9' /* \u{fffd} */")
        );
        assert_eq!(
            spelled(b"DELETE FROM t WHERE k='\xe9'", "utf8").unwrap(),
            "DELETE FROM t WHERE k=_binary x'e9'"
        );
        let mode = SqlMode { no_backslash_escapes: true, ansi_quotes: true, double_byte: None };
        assert_eq!(in_utf8(b"SET a='\xe9\\'", mode, "utf8").unwrap(), "SET a=_binary x'e95c'");
    }

    #[test]
    fn backslashes_become_hex() {
        let rewritten = without_escapes(r"concat(lower(`a`),_utf8mb4'\'',_utf8mb4'b')");
        assert_eq!(rewritten.as_deref(), Some("concat(lower(`a`),_utf8mb4 x'27',_utf8mb4'b')"));
        assert_eq!(without_escapes("lower(`a`)").as_deref(), Some("lower(`a`)"));
    }

    #[test]
    fn non_utf8_function_arguments_are_refused() {
        for sql in [&b"DELETE FROM t WHERE id = LEFT('\xe9', 1)"[..], b"UPDATE t SET a = f((1), ('\xe9'))"] {
            assert_eq!(spelled(sql, "utf8mb4"), None, "{sql:?}");
            assert!(spelled(sql, "latin1").is_some(), "{sql:?}");
        }
        assert!(spelled(b"DELETE FROM t WHERE (id IN ('\xe9', 'a'))", "utf8mb4").is_some());
    }

    #[test]
    fn other_invalid_utf8_is_refused() {
        for sql in [
            &b"UPDATE t SET \xe9 = 1"[..],
            b"SET a = 'x' '\xe9'",
            b"SET a = '\xe9' 'x'",
            b"SET a = N'\xe9'",
            b"SET `\xe9` = 1",
        ] {
            assert_eq!(spelled(sql, "latin1"), None, "{sql:?}");
        }
    }
}

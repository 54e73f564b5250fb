//! Writes a query with a client's condition anew, token by token, so that the service account can run it. That account has more
//! rights than the client, so it must not run the client's text as it is.
//!
//! The result has only the keywords and functions of `RESERVED`, `KEYWORDS` and `FUNCTIONS`, the further functions that this
//! server has built in (`Builtins`), quoted names that are never called, operators, numbers and strings without escapes. It has
//! no comment, variable, locking clause or second statement, and lexes alike in every `sql_mode`.
//!
//! A *numbered marker*, such as `?0`, stands for one of the statement's values (`super::fragments`).

use super::{
    Literal,
    fragments::{Fragments, marker_number},
};
use atone_sql::{
    mysql::sql::{SqlMode, content, hex, identifier, quoted, stream},
    table::Builtins,
    token::{Dialect, Kind, Token},
};
use std::borrow::Cow;

/// The longest query.
const MAX_LENGTH: usize = 256 << 10;
/// Reserved words, which no unquoted name can be.
const RESERVED: &str = "ALL AND AS ASC BETWEEN BINARY BY CASE CHAR COLLATE CONVERT CROSS CURRENT_DATE CURRENT_TIMESTAMP \
    DECIMAL DESC DISTINCT DIV DOUBLE ELSE EXISTS FALSE FORCE FROM GROUP HAVING IF IGNORE IN INDEX INNER INTERVAL IS JOIN \
    LEFT LIKE LIMIT MOD NATURAL NOT NULL ON OR ORDER OUTER PRIMARY REGEXP RIGHT SELECT THEN TRAILING TRUE UNION UNSIGNED \
    USE USING WHEN WHERE XOR";
/// Other keywords. A stored function may have such a name, so this list does not allow them before a parenthesis.
const KEYWORDS: &str = "DATE DAY END ESCAPE HOUR MICROSECOND MINUTE MONTH OFFSET SECOND SIGNED TIME TIMESTAMP WEEK YEAR \
    _BINARY _LATIN1 _UTF8 _UTF8MB3 _UTF8MB4";
/// Built-in functions without side effects, in every supported server.
const FUNCTIONS: &str = "ABS AVG CAST CEIL CHAR_LENGTH COALESCE CONCAT COUNT CURDATE DATE DATE_ADD DATE_SUB FIND_IN_SET \
    FLOOR GREATEST HEX IFNULL ISNULL JSON_CONTAINS JSON_EXTRACT JSON_UNQUOTE LEAST LENGTH LOWER MAX MIN MONTH NOW NULLIF \
    ROUND SUBSTR SUBSTRING SUM TRIM UNHEX UNIX_TIMESTAMP UPPER UTC_TIMESTAMP WEIGHT_STRING YEAR \
    CONCAT_WS CRC32 INET_ATON INET6_ATON LPAD REPLACE SHA2 UTC_DATE";

/// A query that was written anew once, with holes for a statement's values. Each value is written anew for each run.
#[derive(Debug, PartialEq, Eq)]
pub struct RestrictedQuery {
    fragments: Fragments,
    /// The client's `sql_mode`, under which the values are lexed.
    mode: SqlMode,
}

impl RestrictedQuery {
    /// `sql` has numbered markers. `None` if it has anything that is not allowed.
    pub(super) fn of(sql: &str, mode: SqlMode, builtins: Builtins) -> Option<Self> {
        Some(Self {
            fragments: Fragments::of(restricted_with_markers(sql, mode, builtins)?, SqlMode::default()),
            mode,
        })
    }

    /// The query for a run with these values. `None` if one of them is not allowed.
    pub fn fill(&self, literals: &[Literal]) -> Option<String> {
        let literal =
            |value: usize, is_introduced| restricted_literal(literals.get(value)?, is_introduced, self.mode);
        self.fragments.fill_with(literal).filter(|query| query.len() <= MAX_LENGTH)
    }
}

/// One literal, written anew. `is_introduced` says that a character set precedes it, as in `_latin1 'a'`. `None` if it is not
/// allowed.
pub(super) fn restricted_literal(literal: &str, is_introduced: bool, mode: SqlMode) -> Option<Cow<'_, str>> {
    // Most values need no change, and no lexer.
    let digits = literal.strip_prefix('-').unwrap_or(literal);
    let is_number = digits.starts_with(|first: char| first.is_ascii_digit())
        && digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_plain = |byte: u8| (b' '..0x7f).contains(&byte) && byte != b'\'' && byte != b'\\';
    let string = literal.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
    if is_number || literal == "NULL" || string.is_some_and(|string| string.bytes().all(is_plain)) {
        return Some(Cow::Borrowed(literal));
    }
    // `rewrite` puts `_utf8mb4` before a string that it writes in hexadecimal, unless a character set precedes it. If the query
    // has one there, `_binary` stands in for it during the rewrite, and is removed again.
    let introducer = if is_introduced { "_binary " } else { "" };
    let rewritten = restricted(&format!("{introducer}{literal}"), mode, Builtins::Common)?;
    Some(Cow::Owned(rewritten.strip_prefix(introducer)?.to_owned()))
}

/// A text, written anew. `None` if it has anything that is not allowed.
pub(super) fn restricted(sql: &str, mode: SqlMode, builtins: Builtins) -> Option<String> {
    rewrite(sql, mode, builtins, |_| false)
}

/// Like [`restricted`], for a text that may have numbered markers.
pub(super) fn restricted_with_markers(sql: &str, mode: SqlMode, builtins: Builtins) -> Option<String> {
    rewrite(sql, mode, builtins, |parameter| marker_number(parameter).is_some())
}

/// Writes a text anew. `is_marker` says which parameters may stay.
fn rewrite(
    sql: &str,
    mode: SqlMode,
    builtins: Builtins,
    is_marker: impl Fn(&[u8]) -> bool,
) -> Option<String> {
    if sql.len() > MAX_LENGTH {
        return None;
    }
    let sql = sql.as_bytes();
    let tokens: Vec<Token> = stream(sql, mode).collect::<Result<_, _>>().ok()?;
    let mut out = String::with_capacity(sql.len() * 2);
    for (at, token) in tokens.iter().enumerate() {
        let before = at.checked_sub(1).map(|at| &tokens[at]);
        let next = tokens.get(at + 1);
        let is_one_of = |token: Option<&Token>, signs: &[u8]| {
            token.is_some_and(|token| signs.iter().any(|sign| token.is_punct(sql, *sign)))
        };

        // A word beside a dot is a part of a name, whatever it spells. So it is never in a list of words.
        let is_called = is_one_of(next, b"(");
        let is_qualified = is_one_of(before, b".") || is_one_of(next, b".");
        let is_listed_in =
            |list: &str| !is_qualified && list.split_ascii_whitespace().any(|word| token.is_word(sql, word));
        let text = std::str::from_utf8(token.text(sql)).ok()?;

        // Copy a listed word, quote every other name, and encode each string again. Any other token refuses the whole text.
        match token.kind {
            Kind::Word
                if is_listed_in(RESERVED) || is_listed_in(if is_called { FUNCTIONS } else { KEYWORDS }) =>
            {
                out += text
            }
            Kind::Word if is_called && is_listed_in(builtins.names()) => out += text,
            Kind::Word | Kind::Quoted if !is_called => {
                out += &identifier(&token.name(sql, Dialect::MySql).filter(|name| name.is_ascii())?)
            }
            Kind::Number if is_number(text) && !is_called => out += text,
            Kind::Param if is_marker(text.as_bytes()) && !is_called => out += text,
            Kind::String => {
                // A string that is not plain ASCII is written in hexadecimal. It gets a character set, unless the client has put
                // one before it.
                let value = String::from_utf8(content(text.as_bytes(), mode)?).ok()?;
                let introduced = before.is_some_and(|before| before.text(sql).starts_with(b"_"));
                out += &quoted(&value).unwrap_or_else(|| {
                    format!("{}{}", if introduced { "" } else { "_utf8mb4 " }, hex(value.as_bytes()))
                });
            }
            Kind::Punct if is_one_of(Some(token), b"(),.<=>!+-*/%&^~") => out += text,
            Kind::Word | Kind::Quoted | Kind::Number | Kind::Punct | Kind::Param | Kind::Variable => {
                return None;
            }
        }
        // Tokens are separated by spaces, except within an operator such as `<=` or `->`, and before the parenthesis of a call.
        // With a space there, a built-in function's name could mean a stored function.
        let is_function_name = token.kind == Kind::Word && is_called;
        let begins_comparison = is_one_of(Some(token), b"<=>!") && is_one_of(next, b"=>");
        let begins_arrow = is_one_of(Some(token), b"-") && is_one_of(next, b">");
        if !is_function_name && !begins_comparison && !begins_arrow {
            out.push(' ');
        }
    }
    Some(out)
}

/// Whether a query that was written anew may read the clock in its session's time zone.
pub fn reads_local_time(query: &str) -> bool {
    const CLOCKS: [&str; 4] = ["CURDATE", "CURRENT_DATE", "CURRENT_TIMESTAMP", "NOW"];
    let mut words = query.as_bytes().split(|byte| matches!(byte, b' ' | b'('));
    words.any(|word| CLOCKS.iter().any(|clock| word.eq_ignore_ascii_case(clock.as_bytes())))
}

/// Whether a number token is a decimal or hexadecimal literal. A bit literal is not accepted.
fn is_number(text: &str) -> bool {
    let hex_digits = text
        .strip_prefix("0x")
        .or_else(|| text.strip_prefix(['x', 'X'])?.strip_prefix('\'')?.strip_suffix('\''));
    match hex_digits {
        Some(hex_digits) => hex_digits.bytes().all(|digit| digit.is_ascii_hexdigit()),
        None => text.parse::<f64>().is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_conditions_pass() {
        let of = |sql| restricted(sql, SqlMode::default(), Builtins::MariaDb);
        assert_eq!(
            of("t.a<=lower ('it''s') /* c */ AND b--1").unwrap(),
            "`t` . `a` <= lower( _utf8mb4 x'69742773' ) AND `b` - - 1 "
        );
        assert_eq!(of("1 INTO OUTFILE 'f' FOR UPDATE").unwrap(), "1 `INTO` `OUTFILE` 'f' `FOR` `UPDATE` ");
        for sql in [
            "f(1)",
            "UUID_TO_BIN(1)",
            "s.MD5(1)",
            "`abs`(1)",
            "s.abs(1)",
            "s.if(1)",
            "end(1)",
            "LOAD_FILE('f')",
            "SLEEP(1)",
            "@a",
            "@@version",
            "1; DO 1",
            "a := 1",
            "?",
        ] {
            assert_eq!(of(sql), None, "{sql}");
        }
    }
}

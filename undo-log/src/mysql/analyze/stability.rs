//! Keywords and functions that may give another result when an expression is evaluated again.

use crate::token::{Kind, Token};

const UNSTABLE: [&str; 15] = [
    "SELECT",
    "RAND",
    "UUID",
    "UUID_SHORT",
    "LAST_INSERT_ID",
    "SLEEP",
    "GET_LOCK",
    "RELEASE_LOCK",
    "BENCHMARK",
    "NEXTVAL",
    "NEXT",
    "LASTVAL",
    "SETVAL",
    "RANDOM_BYTES",
    "TABLE",
];

/// Functions that are unstable only because they return the time.
const CLOCKS: [&str; 13] = [
    "NOW",
    "SYSDATE",
    "CURDATE",
    "CURTIME",
    "CURRENT_DATE",
    "CURRENT_TIME",
    "CURRENT_TIMESTAMP",
    "LOCALTIME",
    "LOCALTIMESTAMP",
    "UTC_DATE",
    "UTC_TIME",
    "UTC_TIMESTAMP",
    "UNIX_TIMESTAMP",
];

/// Whether this keyword or function makes an expression non-deterministic.
pub(super) fn listed_unstable(word: &str) -> bool {
    is_clock(word) || UNSTABLE.iter().any(|w| w.eq_ignore_ascii_case(word))
}

/// Whether this function returns the time.
pub(super) fn is_clock(word: &str) -> bool {
    CLOCKS.iter().any(|w| w.eq_ignore_ascii_case(word))
}

/// Whether the token allows an expression to be deterministic.
pub(super) fn stable_token(sql: &[u8], token: &Token) -> bool {
    let text = String::from_utf8_lossy(token.text(sql));
    match token.kind {
        Kind::Variable => false,
        Kind::Word | Kind::Quoted => !listed_unstable(&text),
        Kind::String | Kind::Number | Kind::Param | Kind::Punct => true,
    }
}

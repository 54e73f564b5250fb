//! Keywords and functions that may give another result when an expression is evaluated again.
//!
//! A name is a function only where it is called, so a column may be named `uuid` or `now`.

use super::functions::listed;
use crate::token::{Cursor, Kind};

/// Functions that return a new value each time.
pub(super) const RANDOM: &str = "RAND UUID UUID_SHORT UUID_V4 UUID_V7 SYS_GUID RANDOM_BYTES";
/// Functions that read or change the state of the session, a sequence or a named lock.
const STATEFUL: &str =
    "LAST_INSERT_ID SLEEP GET_LOCK RELEASE_LOCK RELEASE_ALL_LOCKS BENCHMARK NEXTVAL LASTVAL SETVAL";
/// Functions that are unstable only because they return the time.
const CLOCKS: &str = "NOW CURDATE CURTIME UNIX_TIMESTAMP";
/// The clocks that need no parentheses. SYSDATE needs none in MariaDB's Oracle mode.
const CLOCK_KEYWORDS: &str = "CURRENT_DATE CURRENT_TIME CURRENT_TIMESTAMP LOCALTIME LOCALTIMESTAMP UTC_DATE UTC_TIME UTC_TIMESTAMP SYSDATE";

/// Whether one of these functions is called at this token. Its name may be quoted.
pub(super) fn calls(tokens: Cursor<'_>, at: usize, functions: &str) -> bool {
    tokens.is_call(at) && tokens.name(at).is_some_and(|name| listed(functions, &name))
}

/// Whether this token reads the time.
pub(super) fn is_clock(tokens: Cursor<'_>, at: usize) -> bool {
    tokens.is(at, CLOCK_KEYWORDS) || calls(tokens, at, CLOCKS) || calls(tokens, at, CLOCK_KEYWORDS)
}

/// Whether this token takes the next value of one of MariaDB's sequences. `sequence.NEXTVAL` does so in Oracle mode.
pub(super) fn advances_sequence(tokens: Cursor<'_>, at: usize) -> bool {
    tokens.is_phrase(at, "NEXT VALUE")
        || tokens.spells(at, "NEXTVAL") && (tokens.is_call(at) || tokens.follows_punct(at, b'.'))
}

/// Whether this token may give another value each time, for a reason other than the time, a variable or a subquery.
pub(super) fn is_volatile(tokens: Cursor<'_>, at: usize) -> bool {
    calls(tokens, at, RANDOM) || calls(tokens, at, STATEFUL) || advances_sequence(tokens, at)
}

/// Whether this token makes an expression non-deterministic, other than by being a variable. `SELECT` and `TABLE` begin a
/// subquery, whose rows other sessions may change.
pub(super) fn is_unstable(tokens: Cursor<'_>, at: usize) -> bool {
    tokens.is(at, "SELECT TABLE") || is_clock(tokens, at) || is_volatile(tokens, at)
}

/// Whether an expression certainly gives the same result twice in a row. A call of a function that is not a known built-in one
/// rules that out. The empty text adds no further names to the known ones.
pub(super) fn is_stable(tokens: Cursor<'_>) -> bool {
    let may_vary = |at: usize| tokens.kind(at) == Some(Kind::Variable) || is_unstable(tokens, at);
    !tokens.indexes().any(may_vary) && super::functions::unknown_calls(tokens, "").next().is_none()
}

//! Cheap scans of a statement's text, for sessions outside a global transaction. Nothing is parsed.
//!
//! `mentions` and `places` search for a substring without regard to case, even within words, strings and comments. A *version
//! comment*, such as `/*!80000 … */`, has SQL that the server executes.

use crate::wire::text::{mentions, places};

/// Whether a text that has the word `atone` may name the proxy's own schema, which is reserved. The caller asks this when it
/// cannot be sure that the text's strings are only data. The server may execute such a string as SQL, or may find its end at
/// another byte than the lexer does.
///
/// The word counts if it is a whole token, bare or in backticks or double quotes. Inside a string it counts only if the text
/// starts with PREPARE or EXECUTE, which run strings, or also has `undo_log`, the table with the undo records. So a text such as
/// `SET So `SET @a = 'atone'` passes.a = 'atone'` passes.
pub fn names_schema(text: &[u8]) -> bool {
    use atone_sql::{
        mysql::sql::{SqlMode, stream},
        token::Kind,
    };
    if starts_with(text, &["PREPARE", "EXECUTE"]) || mentions(text, b"undo_log") {
        return true;
    }
    stream(text, SqlMode::default()).any(|token| {
        let Ok(token) = token else { return true };
        let name = match token.text(text) {
            [b'`', name @ .., b'`'] | [b'"', name @ .., b'"'] => name,
            bare => bare,
        };
        matches!(token.kind, Kind::Word | Kind::Quoted | Kind::String) && name.eq_ignore_ascii_case(b"atone")
    })
}

/// What a statement may do to the session besides reading and writing rows. The proxy remembers a session's settings, and this
/// tells it which of them it can no longer rely on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    None,
    /// Settings such as character sets may change.
    Settings,
    /// The default schema or sql_mode may change. The server may then read the same text differently, which changes the meaning
    /// of prepared statements.
    Reading,
    /// Settings may change, and temporary tables may be created.
    TemporaryTables,
    /// Any of the above may happen.
    Everything,
}

/// The effect of a text of one or more statements, by its first word.
pub fn effect(text: &[u8]) -> Effect {
    let inner = text.trim_ascii_end();
    let inner = inner.strip_suffix(b";").unwrap_or(inner);
    // Compound statements contain semicolons even without multi-statement support.
    if holds_semicolon(inner) {
        return Effect::Everything;
    }

    // A query may stand in parentheses.
    let mut unwrapped = text.trim_ascii_start();
    while let Some(inside) = unwrapped.strip_prefix(b"(") {
        unwrapped = inside.trim_ascii_start();
    }
    let word = first_word(unwrapped);
    if is_quiet(word) {
        return Effect::None;
    }
    let is = |other: &[u8]| word.eq_ignore_ascii_case(other);

    // Neither `autocommit` nor a transaction's READ ONLY is among the settings that the proxy queries.
    if is(b"SET") && (sets_one(text, "autocommit") || sets_one(text, "transaction")) {
        return Effect::None;
    }
    // MariaDB's `SET STATEMENT … FOR` runs another statement, which may do anything unless it is a quiet one.
    if is(b"SET")
        && starts_with(&skip_comments(unwrapped)[word.len()..], &["STATEMENT"])
        && !wraps_quiet_statement(text)
    {
        return Effect::Everything;
    }
    if is(b"SET") && !mentions(text, b"sql_mode") {
        return Effect::Settings;
    }
    if is(b"SET") || is(b"USE") {
        return Effect::Reading;
    }
    // DROP may remove the default schema. EXECUTE may do anything, and so may a version comment, which leaves the first word
    // empty. Any other statement, such as CREATE or CALL, may make a temporary table.
    if is(b"") || is(b"EXECUTE") || is(b"DROP") { Effect::Everything } else { Effect::TemporaryTables }
}

/// Whether a statement with this first word leaves the session as it is.
fn is_quiet(word: &[u8]) -> bool {
    const QUIET: [&[u8]; 16] = [
        b"SELECT",
        b"WITH",
        b"VALUES",
        b"TABLE",
        b"INSERT",
        b"UPDATE",
        b"DELETE",
        b"REPLACE",
        b"COMMIT",
        b"ROLLBACK",
        b"BEGIN",
        b"START",
        b"SHOW",
        b"EXPLAIN",
        b"SAVEPOINT",
        b"RELEASE",
    ];
    QUIET.iter().any(|quiet| word.eq_ignore_ascii_case(quiet))
}

/// Whether the statement after the `FOR` of a `SET STATEMENT` certainly leaves the session as it is.
fn wraps_quiet_statement(text: &[u8]) -> bool {
    const FOR: &[u8] = b" FOR ";
    let Some(at) = places(text, FOR).next() else { return false };

    // After a quote or a comment, that word may be no keyword.
    let settings = &text[..at];
    let inner = &text[at + FOR.len()..];
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b" _=.,".contains(byte);
    settings.iter().all(is_plain) && is_quiet(first_word(inner))
}

/// Whether there is a semicolon that may be outside quotes. This understands only plain single quotes. If the text may have an
/// escape, another kind of quote or a comment, every semicolon counts.
fn holds_semicolon(text: &[u8]) -> bool {
    if !text.contains(&b';') {
        return false;
    }
    if text.iter().any(|byte| b"\\\"`#-/".contains(byte)) {
        return true;
    }

    // Every second piece between single quotes lies outside a string.
    text.split(|byte| *byte == b'\'').step_by(2).any(|outside| outside.contains(&b';'))
}

/// Whether it is a SET of only the setting `what`, for the session or the next transaction. A text with a comma, a quote or a
/// comment does not count, and neither does one that names an isolation level.
fn sets_one(text: &[u8], what: &str) -> bool {
    let plain = |b: &u8| b.is_ascii_alphanumeric() || b.is_ascii_whitespace() || b"_=;".contains(b);
    let isolation = mentions(text, b"ISOLATION");
    if isolation || !text.iter().all(plain) {
        return false;
    }
    let mut words =
        text.split(|b| !(b.is_ascii_alphanumeric() || *b == b'_')).filter(|word| !word.is_empty()).skip(1);
    let first = words.next().filter(|word| !word.eq_ignore_ascii_case(b"SESSION")).or_else(|| words.next());
    first.is_some_and(|word| word.eq_ignore_ascii_case(what.as_bytes()))
}

/// The text after leading whitespace and comments. Empty if a comment is unterminated or is a version
/// comment.
pub fn skip_comments(text: &[u8]) -> &[u8] {
    let mut rest = text.trim_ascii_start();
    loop {
        let line = rest.starts_with(b"#")
            || rest.starts_with(b"--") && rest.get(2).is_some_and(u8::is_ascii_whitespace);
        let end = if let Some(inside) = rest.strip_prefix(b"/*") {
            // The server executes the version comments `/*!` and `/*M!`. The 4 are the two markers of a plain comment.
            let plain = !matches!(inside.first(), Some(b'!' | b'M'));
            inside.windows(2).position(|w| w == b"*/").filter(|_| plain).map(|end| end + 4)
        } else if line {
            rest.iter().position(|b| *b == b'\n')
        } else {
            return rest;
        };
        let Some(end) = end else { return b"" };
        rest = rest[end..].trim_ascii_start();
    }
}

/// The first keyword, or empty if something else comes first.
pub fn first_word(text: &[u8]) -> &[u8] {
    let text = skip_comments(text);
    &text[..text.iter().take_while(|b| b.is_ascii_alphabetic()).count()]
}

/// Whether the first keyword is one of these.
pub fn starts_with(text: &[u8], words: &[&str]) -> bool {
    let first = first_word(text);
    words.iter().any(|word| first.eq_ignore_ascii_case(word.as_bytes()))
}

/// Whether there is a semicolon before the end.
pub fn may_be_multi_statement(text: &[u8]) -> bool {
    memchr::memchr(b';', text.strip_suffix(b";").unwrap_or(text)).is_some()
}

/// Whether it has the same tokens under every `sql_mode`.
pub fn same_in_any_mode(text: &[u8]) -> bool {
    memchr::memchr2(b'\\', b'"', text).is_none()
}

/// Whether this statement leaves the value of FOUND_ROWS() as it is when it succeeds. The proxy saves that value for the client
/// before its own queries, and must know when the saved one is outdated. Any SELECT may set it, even one within a write. An
/// UPDATE sets it on MySQL, but not on MariaDB.
pub fn keeps_found(text: &[u8], mariadb: bool) -> bool {
    const ENDS: [&str; 8] = ["BEGIN", "START", "COMMIT", "ROLLBACK", "SAVEPOINT", "RELEASE", "SET", "USE"];
    let is = |words: &[&str]| starts_with(text, words);
    let writes = is(&["INSERT", "REPLACE", "DELETE"]) || mariadb && is(&["UPDATE"]);
    !may_be_multi_statement(text)
        && (is(&ENDS) || writes && !mentions(text, b"SELECT") || is(&["SHOW"]) && is_diagnostics_query(text))
}

/// SHOW WARNINGS, SHOW ERRORS, or their COUNT(*) forms.
fn is_diagnostics_query(text: &[u8]) -> bool {
    let at = places(text, b"SHOW").next().unwrap_or_default();
    starts_with(&text[at + 4..], &["WARNINGS", "ERRORS", "COUNT"])
}

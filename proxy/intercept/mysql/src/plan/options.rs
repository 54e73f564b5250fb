//! Reads the timeouts and row limits in a statement's text: MariaDB's `SET STATEMENT … FOR` and `WAIT n`, and MySQL's hint
//! `MAX_EXECUTION_TIME`.
//!
//! In `SET STATEMENT max_statement_time = 5 FOR SELECT …`, the *options* are the words from SET to FOR. They are taken off the
//! statement within the one pass of the lexer, so that its plan and all checks see only the SELECT.

use atone_proxy_io::wire::mysql::scan::starts_with;
use atone_sql::{
    mysql::{
        analyze::split,
        sql::{SqlMode, is_unconditional, stream, tokens},
    },
    outline::statement_options,
    template::{Dialect, Lexed},
    token::Token,
};
use std::time::Duration;

/// The options of `SET STATEMENT … FOR`, which may set a timeout and a row limit.
#[derive(Clone)]
pub(super) struct StatementOptions {
    /// The byte offset of the word SET in the text.
    pub(super) start: usize,
    /// From SET to FOR, without comments.
    pub(super) text: String,
    /// The value for `sql_select_limit`.
    pub(super) select_limit: Option<String>,
}

/// Lexes a text. If it is one statement with options, those are returned separately, and `Lexed` omits them as it omits a leading
/// comment.
pub(super) fn lex(text: &[u8], mode: SqlMode) -> (Lexed, Option<Box<StatementOptions>>) {
    let mut tokens = stream(text, mode);
    if !starts_with(text, &["SET"]) {
        return (Lexed::of(text, tokens, Dialect::MySql), None);
    }

    // Read ahead to find the options, and keep the tokens that were read. The first `count` of them are the options. Any further
    // ones belong to the statement, and are put back in front of the stream.
    let mut read = Vec::new();
    let count = statement_options(
        text,
        tokens.by_ref().inspect(|token| read.push(token.clone())).map_while(Result::ok),
    );
    let rest = read.split_off(count.unwrap_or(0));
    let lexed = Lexed::of(text, rest.into_iter().chain(tokens), Dialect::MySql);
    if count.is_none() {
        return (lexed, None);
    }

    // In a text with several statements, the options concern only the first. So such a text is lexed again as a whole, and each
    // statement is read by itself once the text has been split. A text with a version comment (`/*! … */`) is lexed as a whole
    // too. Neither kind of text gets a template, so `is_one` is needed only if there is none.
    let is_one = || split(text, mode).is_ok_and(|parts| parts.len() == 1) && is_unconditional(text, mode);
    if lexed.template.is_none() && !is_one() {
        return (Lexed::of(text, stream(text, mode), Dialect::MySql), None);
    }

    // Each assignment has three tokens: the name, `=` and the value. The last one to `sql_select_limit` counts.
    let options = Vec::from_iter(read.into_iter().flatten());
    let word = |token: &Token| String::from_utf8_lossy(token.text(text));
    let limit = options.windows(3).rfind(|assignment| assignment[0].is_word(text, "sql_select_limit"));
    let options = StatementOptions {
        start: options[0].start,
        text: Vec::from_iter(options.iter().map(word)).join(" "),
        select_limit: limit.map(|assignment| word(&assignment[2]).into_owned()),
    };
    (lexed, Some(Box::new(options)))
}

/// The shortest `WAIT n` behind a `FOR UPDATE`, `FOR SHARE` or `LOCK IN SHARE MODE` in the text. MariaDB rounds it down to
/// seconds.
pub(super) fn lock_wait_in(text: &[u8], mode: SqlMode) -> Option<Duration> {
    let all = tokens(text, mode).ok()?;
    let is_option = |three: &&[Token]| {
        ["UPDATE", "SHARE", "MODE"].iter().any(|word| three[0].is_word(text, word))
            && three[1].is_word(text, "WAIT")
    };
    let seconds =
        |three: &[Token]| std::str::from_utf8(three[2].text(text)).ok()?.split('.').next()?.parse().ok();
    all.windows(3).filter(is_option).filter_map(seconds).min().map(Duration::from_secs)
}

/// The argument of `MAX_EXECUTION_TIME`, in milliseconds. Only the first comment with hints is searched, and only if it follows
/// SELECT, because the hint is allowed only behind the first SELECT.
pub(super) fn max_execution_time_in(text: &[u8]) -> Option<u32> {
    let text = String::from_utf8_lossy(text).to_ascii_uppercase();
    let (before, rest) = text.split_once("/*+")?;
    let (hints, _) = rest.split_once("*/").filter(|_| before.trim_end().ends_with("SELECT"))?;
    let (_, rest) = hints.split_once("MAX_EXECUTION_TIME")?;
    let (limit, _) = rest.trim_start().strip_prefix('(')?.split_once(')')?;
    limit.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clauses_and_hints_give_a_timeout() {
        let wait = |text: &str| lock_wait_in(text.as_bytes(), SqlMode::default()).map(|wait| wait.as_secs());
        assert_eq!(wait("SELECT * FROM t for update wait 3"), Some(3));
        assert_eq!(wait("SELECT * FROM t LOCK IN SHARE MODE WAIT 1.9"), Some(1));
        assert_eq!(wait("SELECT wait FROM t WHERE s = 'FOR UPDATE WAIT 1' FOR UPDATE"), None);

        let limit = |text: &str| max_execution_time_in(text.as_bytes());
        assert_eq!(limit("select /*+ BKA(t) max_execution_time ( 250 ) */ * FROM t"), Some(250));
        assert_eq!(limit("SELECT '/*+ MAX_EXECUTION_TIME(1) */' FROM t"), None);
    }
}

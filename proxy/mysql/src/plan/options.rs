//! Takes MariaDB's `SET STATEMENT … FOR` off a statement, within the one pass of the lexer.

use atone_proxy_io::wire::mysql::scan::starts_with;
use atone_undo_log::{
    mysql::{
        analyze::split,
        sql::{SqlMode, is_unconditional, stream},
    },
    outline::statement_options,
    template::{Dialect, Lexed},
    token::Token,
};

/// The timeout and row limit before a statement.
pub(super) struct StatementOptions {
    /// The offset of their SET.
    pub(super) start: usize,
    /// From SET to FOR, without comments.
    pub(super) text: String,
    /// The value for `sql_select_limit`.
    pub(super) select_limit: Option<String>,
}

/// Lexes a text. If it is one statement with options, the result has those in place of a comment before the statement.
pub(super) fn lex(text: &[u8], mode: SqlMode) -> (Lexed, Option<Box<StatementOptions>>) {
    let mut tokens = stream(text, mode);
    if !starts_with(text, &["SET"]) {
        return (Lexed::of(text, tokens, Dialect::MySql), None);
    }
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

    // The options concern only the first of several statements. Those are split, and each is read again.
    let is_one = || split(text, mode).is_ok_and(|parts| parts.len() == 1) && is_unconditional(text, mode);
    if lexed.template.is_none() && !is_one() {
        return (Lexed::of(text, stream(text, mode), Dialect::MySql), None);
    }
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

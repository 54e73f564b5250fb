//! Tests on a statement's text. Those on its first word spare most reads the lexer.

use super::{
    local_route::{LocalRoute, route_class},
    parts::{ROUTINES, may_be_multi_statement},
};
use crate::wire::{
    mysql::scan::{first_word, skip_comments},
    text::mentions,
};
use atone_undo_log::{
    mysql::{
        analyze::{classify, names_in, split},
        sql::{SqlMode, content, tokens},
    },
    token::{Kind as TokenKind, Token},
};
use std::ops::Range;

/// First words of statements that write only through what they call.
const READS: [&[u8]; 11] = [
    b"SELECT",
    b"SHOW",
    b"DESC",
    b"DESCRIBE",
    b"HELP",
    b"KILL",
    b"VALUES",
    b"TABLE",
    b"DO",
    b"PREPARE",
    b"DEALLOCATE",
];

/// First words of statements that matter only if the transaction has written.
const QUIET: [&[u8]; 15] = [
    b"COMMIT",
    b"ROLLBACK",
    b"START",
    b"RELEASE",
    b"USE",
    b"CREATE",
    b"GRANT",
    b"REVOKE",
    b"OPTIMIZE",
    b"REPAIR",
    b"INSTALL",
    b"UNINSTALL",
    b"CHECK",
    b"CACHE",
    b"HANDLER",
];

/// The most words between CREATE and TRIGGER, with a DEFINER clause.
pub const DEFINER: usize = 9;

/// How closely a statement must be inspected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inspection {
    /// Not at all: it only reads.
    None,
    /// For the functions that it calls.
    Calls,
    /// Completely.
    Full,
}

/// Whether it starts like a read.
pub fn is_read(text: &[u8]) -> bool {
    READS.iter().any(|word| first_word(text).eq_ignore_ascii_case(word))
}

/// Whether it starts like a write.
pub fn writes(text: &[u8]) -> bool {
    ["INSERT", "UPDATE", "DELETE", "REPLACE"]
        .iter()
        .any(|w| first_word(text).eq_ignore_ascii_case(w.as_bytes()))
}

/// Whether it is a CREATE that contains a query.
fn creates_by_read(text: &[u8]) -> bool {
    first_word(text).eq_ignore_ascii_case(b"CREATE") && has_read(text)
}

fn has_read(text: &[u8]) -> bool {
    mentions(text, b"SELECT") || mentions(text, b"VALUES")
}

/// Whether a statement evaluates the queries and calls in it. DDL does so only to fill a table.
pub fn computes(text: &[u8], mode: SqlMode) -> bool {
    if !has_read(text) && !text.contains(&b'(') {
        return false;
    }
    let all = tokens(text, mode).unwrap_or_default();
    let begins = |word: &str| all.first().is_some_and(|t| t.is_word(text, word));
    match begins("CREATE") {
        true => has_read(text) && all.iter().take(5).any(|t| t.is_word(text, "TABLE")),
        false => !["ALTER", "DROP", "GRANT", "REVOKE"].into_iter().any(begins),
    }
}

/// A quick first pass. `open`: the session has writes, savepoints or table locks.
pub fn inspection(text: &[u8], open: bool) -> Inspection {
    let word = first_word(text);
    let is = |words: &[&[u8]]| words.iter().any(|w| word.eq_ignore_ascii_case(w));
    if may_be_multi_statement(text) || creates_by_read(text) {
        return Inspection::Full;
    }
    if is_read(text) {
        return if text.contains(&b'(') { Inspection::Calls } else { Inspection::None };
    }
    let begins = word.eq_ignore_ascii_case(b"BEGIN") && text.len() < 12;
    // Most CREATE statements touch no existing table.
    let replaces =
        |w: &[u8]| [&b"OR"[..], b"UNIQUE", b"TRIGGER"].iter().any(|word| w.eq_ignore_ascii_case(word));
    let may_replace = word.eq_ignore_ascii_case(b"CREATE")
        && skip_comments(text)
            .split(u8::is_ascii_whitespace)
            .filter(|w| !w.is_empty())
            .take(DEFINER)
            .any(replaces);
    if (is(&QUIET) || begins || text.trim_ascii().is_empty()) && !open && !may_replace {
        Inspection::None
    } else {
        Inspection::Full
    }
}

/// Whether it defines a routine, whose body may contain semicolons.
pub fn defines_routine(text: &[u8], mode: SqlMode) -> bool {
    let first = split(text, mode).unwrap_or_default().first().cloned().unwrap_or_default();
    let text = &text[first];
    let all = tokens(text, mode).unwrap_or_default();
    let begins = all.first().is_some_and(|t| t.is_word(text, "CREATE") || t.is_word(text, "ALTER"));
    begins && ROUTINES.iter().any(|word| all.iter().any(|t| t.is_word(text, word)))
}

/// Whether more statements follow a routine definition.
pub fn goes_on(text: &[u8], mode: SqlMode) -> bool {
    let parts = split(text, mode).unwrap_or_default();
    let [_, later @ ..] = parts.as_slice() else { return false };
    let ends = |part: &Range<usize>| first_word(&text[part.clone()]).eq_ignore_ascii_case(b"END");
    !later.last().is_none_or(ends) || later.iter().any(|part| defines_routine(&text[part.clone()], mode))
}

/// Whether it is one statement, followed at most by comments and then a semicolon.
pub fn ends_plainly(text: &[u8], mode: SqlMode) -> bool {
    let parts = split(text, mode).unwrap_or_default();
    let [one] = parts.as_slice() else { return false };
    let end = text[one.end..].trim_ascii_end();
    let end = end.strip_suffix(b";").unwrap_or(end);
    !end.contains(&b';') && tokens(end, mode).is_ok_and(|rest| rest.is_empty())
}

/// A prepared statement's name, if the proxy compares it as the server does.
fn prepared_name(text: &[u8], token: &Token) -> Option<String> {
    let name = std::str::from_utf8(token.text(text)).ok().filter(|name| name.is_ascii())?.to_lowercase();
    match token.kind {
        TokenKind::Word => Some(name),
        TokenKind::Quoted => {
            let quote = &name[..1];
            Some(name[1..name.len() - 1].replace(&quote.repeat(2), quote))
        }
        _ => None,
    }
}

/// Whether the SQL definitely prepares no statement.
pub fn prepares_nothing(text: &[u8], mode: SqlMode) -> bool {
    const PREPARE: &[u8] = b"PREPARE";
    if !mentions(text, PREPARE) {
        return true;
    }
    let Ok(all) = tokens(text, mode) else { return false };
    let ends =
        ["DEALLOCATE", "DROP", "XA"].iter().any(|word| all.first().is_some_and(|t| t.is_word(text, word)));
    let one = !all.iter().rev().skip_while(|t| t.is_punct(text, b';')).any(|t| t.is_punct(text, b';'));
    ends && one || !all.iter().any(|t| t.is_word(text, "PREPARE"))
}

/// The name in a PREPARE, and the statement if it is one string literal. `None`: even the name is unknown.
pub fn prepares(text: &[u8], mode: SqlMode) -> Option<(String, Option<Vec<u8>>)> {
    let mut all = tokens(text, mode).ok()?;
    while all.last().is_some_and(|t| t.is_punct(text, b';')) {
        all.pop();
    }
    let one = !all.iter().any(|t| t.is_punct(text, b';') || t.conditional);
    if !one || !all.first()?.is_word(text, "PREPARE") {
        return None;
    }
    let name = prepared_name(text, all.get(1)?)?;
    // MariaDB accepts any expression, which may start with a string.
    let what = match &all[2..] {
        [from, what] if from.is_word(text, "FROM") && what.kind == TokenKind::String => {
            content(what.text(text), mode)
        }
        _ => None,
    };
    Some((name, what))
}

/// The name in an EXECUTE.
pub fn executes(text: &[u8], mode: SqlMode) -> Option<String> {
    prepared_name(text, tokens(text, mode).ok()?.get(1)?)
}

/// Whether it is one read without function calls.
pub fn only_reads(text: &[u8], mode: SqlMode) -> bool {
    route_class(&classify(text, mode), text, mode) == LocalRoute::Read && !calls(text, mode)
}

/// Whether it calls anything that may not be a built-in function.
pub fn calls(text: &[u8], mode: SqlMode) -> bool {
    names_in(text, mode).is_none_or(|names| !names.called.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_reads_skip_inspection() {
        for sql in [
            "SELECT 1",
            " /* x */ select a from t;",
            "SHOW TABLES",
            "BEGIN",
            "commit;",
            "",
            "CREATE TABLE t (id INT)",
        ] {
            assert_eq!(inspection(sql.as_bytes(), false), Inspection::None, "{sql}");
        }
        assert_eq!(inspection(b"SELECT f(1)", false), Inspection::Calls);
        for sql in [
            "UPDATE t SET v = 1",
            "SELECT 1; DELETE FROM t",
            "/*! UPDATE t SET v = 1 */",
            "WITH a AS (SELECT 1) DELETE FROM t",
            "(SELECT 1)",
            "BEGIN NOT ATOMIC UPDATE t SET v = 1",
            "SET @x = 1",
            "ALTER TABLE t ADD a INT",
            "CREATE OR REPLACE TABLE t (id INT)",
            "EXPLAIN ANALYZE UPDATE t SET v = 1",
        ] {
            assert_eq!(inspection(sql.as_bytes(), false), Inspection::Full, "{sql}");
        }
        assert_eq!(inspection(b"COMMIT", true), Inspection::Full);
    }

    #[test]
    fn names_of_prepared_statements_are_the_servers() {
        let of = |sql: &str| {
            prepares(sql.as_bytes(), SqlMode::default()).map(|(name, what)| (name, what.is_some()))
        };
        assert_eq!(of("PREPARE `S` FROM 'SELECT 1'"), Some(("s".into(), true)));
        assert_eq!(of("-- c\nPREPARE s FROM 'SELECT 1';"), Some(("s".into(), true)));
        for sql in
            ["prepare s from @a", "PREPARE s FROM 'DO ' 'f()'", "PREPARE s FROM 'DO ' || @a", "PREPARE s"]
        {
            assert_eq!(of(sql), Some(("s".into(), false)), "{sql}");
        }
        for sql in [
            "SELECT 1; PREPARE s FROM 'SELECT 1'",
            "PREPARE é FROM 'SELECT 1'",
            "PREPARE s FROM 'SELECT 1'; SELECT 2",
        ] {
            assert_eq!(of(sql), None, "{sql}");
            assert!(!prepares_nothing(sql.as_bytes(), SqlMode::default()), "{sql}");
        }
        for sql in ["SELECT 'PREPARE'", "DEALLOCATE PREPARE s", "XA PREPARE 'a'"] {
            assert!(prepares_nothing(sql.as_bytes(), SqlMode::default()), "{sql}");
        }
        assert_eq!(executes(b"EXECUTE `S` USING @a", SqlMode::default()).as_deref(), Some("s"));
    }

    #[test]
    fn routine_definitions_are_recognized() {
        let defines = |sql: &str| defines_routine(sql.as_bytes(), SqlMode::default());
        assert!(defines("CREATE TRIGGER a BEFORE INSERT ON t FOR EACH ROW BEGIN SET NEW.v = 1; END"));
        assert!(!defines("CREATE TABLE a (b INT); UPDATE t SET v = 1; -- end"));
    }
}

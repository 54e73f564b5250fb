//! Tests on a statement's words. Those on its first word need no lexer.
//!
//! These tests let the session skip the full analysis of most statements. `Words` has the results that every statement needs. The
//! other functions serve single questions, such as whether a text has more than one statement.

use super::parts::ROUTINES;
use atone_proxy_io::wire::{
    mysql::scan::{
        Effect, effect, keeps_found, may_be_multi_statement, same_in_any_mode, skip_comments, starts_with,
    },
    text::{mentions, places},
};
use atone_sql::{
    mysql::{
        analyze::{Locks, locks, split},
        sql::{SqlMode, tokens},
    },
    outline::Outline,
};
use std::ops::Range;

/// First words of statements that write only through what they call.
const READS: [&str; 11] =
    ["SELECT", "SHOW", "DESC", "DESCRIBE", "HELP", "KILL", "VALUES", "TABLE", "DO", "PREPARE", "DEALLOCATE"];

/// First words of statements that need no check for global locks themselves, apart from the forms of CREATE that `inspection`
/// singles out. They matter only if the transaction has written. Most of them then commit it, as GRANT does implicitly, so its
/// writes must be checked first.
const RELEVANT_AFTER_WRITES: [&str; 15] = [
    "COMMIT",
    "ROLLBACK",
    "START",
    "RELEASE",
    "USE",
    "CREATE",
    "GRANT",
    "REVOKE",
    "OPTIMIZE",
    "REPAIR",
    "INSTALL",
    "UNINSTALL",
    "CHECK",
    "CACHE",
    "HANDLER",
];

/// First words of statements that lock nothing, whatever they quote.
const NO_LOCKS: [&str; 7] = ["PREPARE", "DEALLOCATE", "SHOW", "DESC", "DESCRIBE", "HELP", "KILL"];

/// The most words between CREATE and TRIGGER, with a DEFINER clause.
pub(crate) const DEFINER: usize = 9;

/// How closely a statement outside a global transaction must be inspected, to learn whether it needs a check for global locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Inspection {
    /// Not at all: the statement only reads, or it matters only to a transaction that has written, and this one has not.
    None,
    /// The statement is inspected for the functions that it calls.
    Calls,
    /// Completely.
    Full,
}

/// The functions whose result or effect would show that a write has run twice. Some are parts of names: `NEXT` finds NEXTVAL and
/// NEXT VALUE, and `_LOCK` finds GET_LOCK and RELEASE_LOCK.
const STATEFUL: [&[u8]; 6] = [b"NEXT", b"SETVAL", b"_LOCK", b"LAST_INSERT_ID", b"ROW_COUNT", b"FOUND_ROWS"];

/// The results of the byte scans that the session needs for every statement. A scan may match inside a name, and also inside a
/// string or comment if the scanned text is the client's own and not its template. Each errs on the side of more inspection.
#[derive(Debug, PartialEq)]
pub(crate) struct Words {
    /// The statement starts like a read.
    pub(in crate::plan) is_read: bool,
    /// The statement starts like a write.
    pub(in crate::plan) is_write: bool,
    /// The statement has a semicolon before its end.
    pub(in crate::plan) may_be_multi_statement: bool,
    /// The statement may have a locking clause.
    pub(in crate::plan) may_lock: bool,
    /// The statement has a parenthesis, and so may call a function.
    pub(in crate::plan) may_call: bool,
    /// The statement is no single query, write, COMMIT or ROLLBACK, and so may change the state of the session.
    pub(in crate::plan) may_concern_session: bool,
    /// The statement may use ROW_COUNT() or FOUND_ROWS().
    pub(in crate::plan) may_read_counts: bool,
    /// The statement may ask only for the warnings or counts of the one before it.
    pub(in crate::plan) may_ask_diagnostics: bool,
    /// The statement may call one of the `STATEFUL` functions.
    pub(in crate::plan) may_be_stateful: bool,
    /// The statement may have LIMIT or SKIP LOCKED, by which a worker claims a job.
    pub(in crate::plan) may_claim: bool,
    /// The statement has the word FROM, and is no SHOW.
    pub(in crate::plan) may_read_table: bool,
    /// What the statement may do to the session's settings.
    pub(in crate::plan) effect: Effect,
    /// The results of [`inspection`] for `open = false` and `open = true`.
    pub(in crate::plan) inspection: [Inspection; 2],
    /// Whether the statement preserves FOUND_ROWS(), on MySQL and on MariaDB.
    pub(in crate::plan) keeps_found: [bool; 2],
}

impl Words {
    pub(crate) fn of(text: &[u8]) -> Self {
        let says = |words: &[&[u8]]| words.iter().any(|word| mentions(text, word));
        let may_be_multi_statement = may_be_multi_statement(text);
        let is_plain = is_write(text) || starts_with(text, &["SELECT", "COMMIT", "ROLLBACK"]);
        let has_from = says(&[b"FROM"]);
        Self {
            is_read: is_read(text),
            is_write: is_write(text),
            may_be_multi_statement,
            may_lock: may_lock(text),
            may_call: text.contains(&b'('),
            may_concern_session: may_be_multi_statement || !is_plain,
            // `proxy row count` and `proxy found rows` are the variables by which the proxy has replaced those functions in a
            // prepared statement.
            may_read_counts: says(&[b"ROW_COUNT", b"FOUND_ROWS", b"proxy row count", b"proxy found rows"]),
            may_ask_diagnostics: !has_from
                && !is_write(text)
                && says(&[b"WARNING", b"ERROR", b"ROW", b"LAST_INSERT"]),
            may_be_stateful: says(&STATEFUL),
            may_claim: says(&[b"LIMIT", b"SKIP"]),
            may_read_table: has_from && !starts_with(text, &["SHOW"]),
            effect: effect(text),
            inspection: [false, true].map(|has_writes| inspection(text, has_writes)),
            keeps_found: [false, true].map(|is_mariadb| keeps_found(text, is_mariadb)),
        }
    }
}

/// Whether the statement starts like a read.
pub(crate) fn is_read(text: &[u8]) -> bool {
    starts_with(text, &READS)
}

/// Whether the statement starts like a write.
pub(crate) fn is_write(text: &[u8]) -> bool {
    starts_with(text, &["INSERT", "UPDATE", "DELETE", "REPLACE"])
}

/// Whether the text may contain a query anywhere.
fn has_read(text: &[u8]) -> bool {
    mentions(text, b"SELECT") || mentions(text, b"VALUES")
}

/// Whether running the statement may evaluate a query or call in it. `CREATE TABLE … SELECT` does, but `CREATE VIEW` and other
/// DDL only store theirs.
pub(crate) fn computes(text: &[u8], mode: SqlMode) -> bool {
    if !has_read(text) && !text.contains(&b'(') {
        return false;
    }
    let all = tokens(text, mode).unwrap_or_default();
    let begins = |word: &str| all.first().is_some_and(|t| t.is_word(text, word));

    // TABLE is at most the fifth word, as in CREATE OR REPLACE TEMPORARY TABLE.
    match begins("CREATE") {
        true => has_read(text) && all.iter().take(5).any(|t| t.is_word(text, "TABLE")),
        false => !["ALTER", "DROP", "GRANT", "REVOKE"].into_iter().any(begins),
    }
}

/// How closely a statement outside a global transaction must be inspected, judged without the lexer. `open`: the session has
/// writes, savepoints or table locks.
pub(crate) fn inspection(text: &[u8], open: bool) -> Inspection {
    let creates = starts_with(text, &["CREATE"]);
    if may_be_multi_statement(text) || (creates && has_read(text)) {
        return Inspection::Full;
    }
    if is_read(text) {
        return if text.contains(&b'(') { Inspection::Calls } else { Inspection::None };
    }

    // BEGIN and BEGIN WORK are this short. A longer text may be a compound statement.
    let begins = starts_with(text, &["BEGIN"]) && text.len() < 12;
    let matters_only_after_writes =
        starts_with(text, &RELEVANT_AFTER_WRITES) || begins || text.trim_ascii().is_empty();
    let may_alter = creates && may_alter_existing_table(text);
    if matters_only_after_writes && !open && !may_alter { Inspection::None } else { Inspection::Full }
}

/// Whether a CREATE statement may touch an existing table: by CREATE OR REPLACE, or with an index, a trigger or a foreign key.
fn may_alter_existing_table(text: &[u8]) -> bool {
    let alters = |w: &[u8]| {
        [&b"OR"[..], b"UNIQUE", b"INDEX", b"TRIGGER"].iter().any(|word| w.eq_ignore_ascii_case(word))
    };
    let words = skip_comments(text).split(u8::is_ascii_whitespace).filter(|w| !w.is_empty());
    words.take(DEFINER).any(alters) || mentions(text, b"REFERENCES")
}

/// Whether the statement defines a routine, whose body may contain semicolons.
pub(crate) fn defines_routine(text: &[u8], mode: SqlMode) -> bool {
    let first = split(text, mode).unwrap_or_default().first().cloned().unwrap_or_default();
    let text = &text[first];
    let all = tokens(text, mode).unwrap_or_default();
    let begins = all.first().is_some_and(|t| t.is_word(text, "CREATE") || t.is_word(text, "ALTER"));
    begins && ROUTINES.iter().any(|word| all.iter().any(|t| t.is_word(text, word)))
}

/// Whether more statements follow a routine definition. Split at its semicolons, a lone definition ends with a part that starts
/// with END, and has no second definition among its parts.
pub(crate) fn has_more_statements(text: &[u8], mode: SqlMode) -> bool {
    let parts = split(text, mode).unwrap_or_default();
    let [_, later @ ..] = parts.as_slice() else { return false };
    let ends = |part: &Range<usize>| starts_with(&text[part.clone()], &["END"]);
    let has_part_after_end = later.last().is_some_and(|last| !ends(last));
    has_part_after_end || later.iter().any(|part| defines_routine(&text[part.clone()], mode))
}

/// Whether the text is one statement, followed at most by comments and then a semicolon. Unlike `may_be_multi_statement`, this
/// uses the lexer, so a semicolon in a string does not count.
pub(crate) fn ends_plainly(text: &[u8], mode: SqlMode) -> bool {
    let parts = split(text, mode).unwrap_or_default();
    let [one] = parts.as_slice() else { return false };
    let end = text[one.end..].trim_ascii_end();
    let end = end.strip_suffix(b";").unwrap_or(end);
    !end.contains(&b';') && tokens(end, mode).is_ok_and(|rest| rest.is_empty())
}

/// A quick test for a locking clause, with false positives.
///
/// It looks for FOR UPDATE, FOR SHARE and LOCK IN. A comment behind the first word may hide the second, so that counts too.
pub(crate) fn may_lock(text: &[u8]) -> bool {
    if starts_with(text, &NO_LOCKS) {
        return false;
    }
    let follows = |rest: &[u8], words: &[&[u8]]| {
        let rest = rest.trim_ascii_start();
        // A byte outside ASCII may be whitespace in another character set, so it counts as a match.
        rest.first().is_some_and(|b| !b.is_ascii())
            || words.iter().any(|word| rest.get(..word.len()).is_some_and(|r| r.eq_ignore_ascii_case(word)))
    };
    places(text, b"FOR").any(|at| follows(&text[at + 3..], &[b"UPDATE", b"SHARE", b"/*", b"--", b"#"]))
        || places(text, b"LOCK").any(|at| follows(&text[at + 4..], &[b"IN", b"/*", b"--", b"#"]))
}

/// Whether the lexer shows that the statement locks nothing, although `may_lock` has matched. The session's settings are not
/// needed, because only an ASCII text that has the same tokens under every `sql_mode` can pass.
pub(crate) fn surely_free(text: &[u8]) -> bool {
    let plain = text.is_ascii() && same_in_any_mode(text);
    plain && locks(text, SqlMode::default()) == Locks::None
}

/// Whether the text itself has SKIP LOCKED.
pub(crate) fn has_skip_locked(outline: &Outline<'_>) -> bool {
    let all = outline.cursor();
    all.indexes().any(|at| all.is(at, "LOCKED") && all.follows(at, "SKIP"))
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
    fn routine_definitions_are_recognized() {
        let defines = |sql: &str| defines_routine(sql.as_bytes(), SqlMode::default());
        assert!(defines("CREATE TRIGGER a BEFORE INSERT ON t FOR EACH ROW BEGIN SET NEW.v = 1; END"));
        assert!(!defines("CREATE TABLE a (b INT); UPDATE t SET v = 1; -- end"));
    }
}

//! Classifies statements for `read_committed`, and validates the `atone` settings.

use super::{Statement, kind};
use crate::{
    isolation::{lock_wait, read_committed},
    wire::{
        mysql::scan::first_word,
        text::{mentions, places},
    },
};
use atone_undo_log::{
    mysql::{
        analyze::{Class, Locks, locks, names_in},
        sql::{SqlMode, tokens},
    },
    token::{Kind as TokenKind, Token},
};

/// The variable for the session's lock wait.
pub const WAIT: &str = "@atone_lock_wait_ms";

/// First words of statements that lock nothing, whatever they quote.
const NO_LOCKS: [&[u8]; 7] = [b"PREPARE", b"DEALLOCATE", b"SHOW", b"DESC", b"DESCRIBE", b"HELP", b"KILL"];

pub const SETTING: &str = "@atone_isolation";

/// Whether and how a statement returns table rows.
pub enum ReadKind {
    Other,
    Read,
    /// A read that locks rows.
    Locks,
    /// EXECUTE.
    Executes,
    Uncheckable(&'static str),
}

pub fn read_kind_of(statement: &Statement, mode: SqlMode) -> ReadKind {
    let text = &statement.text[..];
    let Ok(all) = tokens(text, mode) else {
        return ReadKind::Uncheckable("a statement that the proxy cannot parse");
    };
    let says = |words: &[&str]| all.iter().any(|t| words.iter().any(|word| t.is_word(text, word)));
    let Some(first) = all.iter().find(|t| !t.is_punct(text, b'(')) else { return ReadKind::Other };
    let gives = ["SELECT", "TABLE", "VALUES"];
    if first.kind != TokenKind::Word {
        return if says(&gives) {
            ReadKind::Uncheckable("a statement that does not start with a keyword")
        } else {
            ReadKind::Other
        };
    }
    let writes = || says(&["INSERT", "UPDATE", "DELETE", "REPLACE"]);
    match first.text(text).to_ascii_uppercase().as_slice() {
        b"SELECT" | b"TABLE" | b"VALUES" | b"WITH" => {
            let locking = may_lock(text) && locks(text, mode) != Locks::None;
            let with = first.is_word(text, "WITH") && says(&["UPDATE", "DELETE"]);
            match *statement.class(mode) {
                Class::Write | Class::Control(_) => ReadKind::Other,
                _ if with => ReadKind::Other,
                _ if locking => ReadKind::Locks,
                _ if keeps(text, &all) => {
                    ReadKind::Uncheckable("a read that stores its result in a variable or file")
                }
                _ => ReadKind::Read,
            }
        }
        b"EXPLAIN" | b"DESC" | b"DESCRIBE" if says(&["ANALYZE"]) && !writes() => ReadKind::Read,
        b"ANALYZE" if says(&gives[..1]) && !writes() => ReadKind::Read,
        b"EXECUTE" => match kind::executes(text, mode) {
            Some(_) => ReadKind::Executes,
            None => ReadKind::Uncheckable("EXECUTE without a statement name"),
        },
        b"HANDLER" => ReadKind::Uncheckable("HANDLER"),
        b"SET" if says(&["STATEMENT"]) && says(&gives) => ReadKind::Uncheckable("SET STATEMENT … FOR a read"),
        b"SET" if says(&["TRANSACTION"]) && says(&["UNCOMMITTED"]) => {
            ReadKind::Uncheckable("the isolation level READ UNCOMMITTED, which shows uncommitted rows,")
        }
        _ => ReadKind::Other,
    }
}

/// Whether a locking read also returns rows of tables that it does not lock.
pub fn reads_more(text: &[u8], mode: SqlMode) -> bool {
    let all = tokens(text, mode).unwrap_or_default();
    let count = |word| all.iter().filter(|t| t.is_word(text, word)).count();
    count("SELECT") != 1 || count("OF") > 0
}

/// Whether it definitely locks nothing, although `may_lock` matched.
pub fn surely_free(text: &[u8]) -> bool {
    let plain = text.is_ascii() && !text.iter().any(|b| matches!(b, b'"' | b'\\'));
    plain && locks(text, SqlMode::default()) == Locks::None
}

/// Whether a read stores its result in variables or files, which discarding the reply would not undo.
fn keeps(text: &[u8], all: &[Token]) -> bool {
    let assigns = |two: &[Token]| {
        two[0].is_punct(text, b':') && two[1].is_punct(text, b'=') && two[0].end == two[1].start
    };
    all.iter().any(|t| t.is_word(text, "INTO"))
        || all.windows(2).any(assigns)
        || all.iter().any(|t| t.text(text) == b":=")
}

/// Whether it mentions the isolation setting.
pub fn names_setting(text: &[u8]) -> bool {
    mentions(text, b"atone_isolation")
}

/// A quick test that it definitely reads no table.
pub fn reads_nothing(text: &[u8]) -> bool {
    let says = |word: &[u8]| mentions(text, word);
    let plain = text.is_ascii() && !text.iter().any(|b| matches!(b, b'"' | b'\\' | b';'));
    let names = || names_in(text, SqlMode::default()).is_some_and(|names| names.called.is_empty());
    first_word(text).eq_ignore_ascii_case(b"SELECT") && plain && !says(b"FROM") && !says(b"TABLE") && names()
}

/// The error for an invalid literal in `SET @atone_isolation` or `SET @atone_lock_wait_ms`.
pub fn invalid_value(text: &[u8]) -> Option<String> {
    if !first_word(text).eq_ignore_ascii_case(b"SET") {
        return None;
    }
    let all = tokens(text, SqlMode::default()).ok()?;
    let variable = all.get(1)?.text(text);
    let value = all[2..].iter().find(|t| !t.is_punct(text, b'=') && !t.is_punct(text, b':'))?;
    if !matches!(value.kind, TokenKind::String | TokenKind::Number) {
        return None;
    }
    let value = Some(std::str::from_utf8(value.text(text)).ok()?.trim_matches(['\'', '"']));
    if variable.eq_ignore_ascii_case(SETTING.as_bytes()) {
        return read_committed::read(SETTING, value).err();
    }
    let waits = variable.eq_ignore_ascii_case(WAIT.as_bytes());
    waits.then(|| lock_wait::read(WAIT, value).err()).flatten()
}

/// A quick test for a locking clause, with false positives.
pub fn may_lock(text: &[u8]) -> bool {
    if NO_LOCKS.iter().any(|word| first_word(text).eq_ignore_ascii_case(word)) {
        return false;
    }
    let follows = |rest: &[u8], words: &[&[u8]]| {
        let rest = rest.trim_ascii_start();
        // This may be whitespace in another character set.
        rest.first().is_some_and(|b| !b.is_ascii())
            || words.iter().any(|word| rest.get(..word.len()).is_some_and(|r| r.eq_ignore_ascii_case(word)))
    };
    places(text, b"FOR").any(|at| follows(&text[at + 3..], &[b"UPDATE", b"SHARE", b"/*", b"--", b"#"]))
        || places(text, b"LOCK").any(|at| follows(&text[at + 4..], &[b"IN", b"/*", b"--", b"#"]))
}

/// Whether the text itself has SKIP LOCKED.
pub fn has_skip_locked(text: &[u8], mode: SqlMode) -> bool {
    let skips = |pair: &[Token]| pair[0].is_word(text, "SKIP") && pair[1].is_word(text, "LOCKED");
    mentions(text, b"SKIP") && tokens(text, mode).is_ok_and(|all| all.windows(2).any(skips))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_classified() {
        let of = |sql: &'static str| match read_kind_of(&Statement::new(sql.into()), SqlMode::default()) {
            ReadKind::Other => "other",
            ReadKind::Read => "read",
            ReadKind::Locks => "locks",
            ReadKind::Executes => "executes",
            ReadKind::Uncheckable(_) => "uncheckable",
        };
        for (sql, expected) in [
            ("SELECT * FROM t", "read"),
            ("/* x */ (SELECT v FROM t) UNION SELECT 1", "read"),
            ("WITH a AS (SELECT 1 FROM t) SELECT * FROM a", "read"),
            ("TABLE t", "read"),
            ("EXPLAIN ANALYZE SELECT * FROM t", "read"),
            ("ANALYZE SELECT * FROM t", "read"),
            ("EXECUTE s", "executes"),
            ("HANDLER t READ FIRST", "uncheckable"),
            ("SELECT v INTO @x FROM t", "uncheckable"),
            ("SELECT @x := v FROM t", "uncheckable"),
            ("SET STATEMENT max_statement_time = 1 FOR SELECT * FROM t", "uncheckable"),
            ("SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED", "uncheckable"),
            ("SELECT * FROM t FOR UPDATE", "locks"),
            ("WITH a AS (SELECT 1) UPDATE t SET v = 1", "other"),
            ("ANALYZE TABLE t", "other"),
            ("SHOW TABLES", "other"),
            ("CALL p()", "other"),
            ("SET NAMES utf8mb4", "other"),
            ("UPDATE t SET v = (SELECT 1)", "other"),
        ] {
            assert_eq!(of(sql), expected, "{sql}");
        }
    }

    #[test]
    fn a_locking_read_may_read_more() {
        let more = |sql: &str| reads_more(sql.as_bytes(), SqlMode::default());
        assert!(!more("SELECT t.id, c.v FROM c JOIN t ON t.id = c.t_id FOR UPDATE"));
        assert!(more("SELECT t.id, c.v FROM c JOIN t ON t.id = c.t_id FOR UPDATE OF t"));
        assert!(more("SELECT (SELECT 1 FROM c) FROM t FOR UPDATE"));
    }

    #[test]
    fn a_read_without_tables_needs_no_check() {
        for sql in ["SELECT 1", "SELECT FOUND_ROWS()", "select last_insert_id(), @@version"] {
            assert!(reads_nothing(sql.as_bytes()), "{sql}");
        }
        for sql in ["SELECT f(1)", "SELECT v FROM t", "TABLE t", "SELECT (SELECT 1 FROM t)"] {
            assert!(!reads_nothing(sql.as_bytes()), "{sql}");
        }
    }

    #[test]
    fn an_invalid_setting_value_is_detected() {
        for sql in [
            "SET @atone_isolation = 'x'",
            "set @Atone_Isolation := \"serializable\"",
            "SET @atone_lock_wait_ms = 600001",
        ] {
            assert!(invalid_value(sql.as_bytes()).is_some(), "{sql}");
        }
        for sql in [
            "SET @atone_isolation = 'read_committed'",
            "SET @atone_isolation = NULL",
            "SET @atone_isolation = ?",
            "SELECT @atone_isolation",
            "SET @atone_lock_wait_ms = 0",
            "SET @atone_lock_wait_ms = '2s'",
            "SET @atone_lock_wait_ms = @other",
        ] {
            assert_eq!(invalid_value(sql.as_bytes()), None, "{sql}");
        }
    }
}

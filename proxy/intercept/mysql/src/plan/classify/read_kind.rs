//! Whether and how a statement returns table rows, which decides how `read_committed` checks it.
//!
//! At that level the proxy checks a read after it has run, and may run it again if it has seen an undecided change. So what
//! matters is whether a second run is harmless. `Class` is the statement's kind for a global transaction.

use atone_proxy_io::wire::{mysql::scan::starts_with, text::mentions};
use atone_sql::{
    mysql::{
        analyze::{Class, names_in},
        sql::SqlMode,
    },
    token::{Kind as TokenKind, Token},
};

/// Whether and how a statement returns table rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadKind {
    /// The statement returns no table rows, or is a write.
    Other,
    /// A plain read, which can run again.
    Read,
    /// A read that locks rows.
    Locks,
    /// EXECUTE, whose kind depends on the prepared text.
    Executes,
    /// A read that keeps something in its session, as by INTO, so that a second run would not be the same. It waits for undecided
    /// writers before it runs.
    Keeps,
    /// Another statement that may store what it reads, such as CALL or CREATE TABLE … AS.
    Copies,
}

/// Classifies a statement by its words. `all` are the tokens of `text`, and `locks_rows` says that it has a locking clause.
pub(crate) fn read_kind_of(text: &[u8], all: &[Token], class: &Class, locks_rows: bool) -> ReadKind {
    let says = |words: &[&str]| all.iter().any(|t| words.iter().any(|word| t.is_word(text, word)));
    let Some(first) = all.iter().find(|t| !t.is_punct(text, b'(')) else { return ReadKind::Other };

    // These words start a query. `gives[..1]` below is SELECT alone.
    let gives = ["SELECT", "TABLE", "VALUES"];

    // The statement does not start with a word, so its form is unknown. If it may return rows, it must not run twice.
    if first.kind != TokenKind::Word {
        return if says(&gives) { ReadKind::Keeps } else { ReadKind::Other };
    }
    let writes = || says(&["INSERT", "UPDATE", "DELETE", "REPLACE"]);
    match first.text(text).to_ascii_uppercase().as_slice() {
        b"SELECT" | b"TABLE" | b"VALUES" | b"WITH" => {
            // A WITH clause may precede an UPDATE or a DELETE. A locking read with WITH has its own check, as a statement that the
            // proxy does not analyse. In any other read, such a word is only a name, as in `r.update`.
            let is_plain_read = *class == Class::Read && !locks_rows;
            let with = first.is_word(text, "WITH") && says(&["UPDATE", "DELETE"]) && !is_plain_read;
            match class {
                Class::Write | Class::Control(_) => ReadKind::Other,
                _ if with => ReadKind::Other,
                _ if locks_rows => ReadKind::Locks,
                _ if keeps(text, all) => ReadKind::Keeps,
                _ => ReadKind::Read,
            }
        }
        // EXPLAIN ANALYZE and MariaDB's ANALYZE SELECT really run their query.
        b"EXPLAIN" | b"DESC" | b"DESCRIBE" if says(&["ANALYZE"]) && !writes() => ReadKind::Read,
        b"ANALYZE" if says(&gives[..1]) && !writes() => ReadKind::Read,
        b"EXECUTE" => ReadKind::Executes,
        // HANDLER … READ moves a cursor, so a second run would return other rows.
        b"HANDLER" if says(&["READ"]) => ReadKind::Keeps,
        b"CHECKSUM" => ReadKind::Keeps,
        // A subquery or a function in a SET or DO may read tables.
        b"SET" | b"DO" if !writes() && (says(&gives) || all.iter().any(|t| t.is_punct(text, b'('))) => {
            ReadKind::Keeps
        }
        b"CALL" => ReadKind::Copies,
        // TABLE is at most the fifth word, as in CREATE OR REPLACE TEMPORARY TABLE.
        b"CREATE" if all.iter().take(5).any(|t| t.is_word(text, "TABLE")) && says(&gives[..1]) => {
            ReadKind::Copies
        }
        _ => ReadKind::Other,
    }
}

/// Whether a read stores its result in variables or files, by INTO or `:=`. Discarding the reply would not undo that.
fn keeps(text: &[u8], all: &[Token]) -> bool {
    let assigns = |two: &[Token]| {
        two[0].is_punct(text, b':') && two[1].is_punct(text, b'=') && two[0].end == two[1].start
    };
    all.iter().any(|t| t.is_word(text, "INTO"))
        || all.windows(2).any(assigns)
        || all.iter().any(|t| t.text(text) == b":=")
}

/// Whether the text definitely reads no table: it is a SELECT without FROM, TABLE or a call of a stored function. A text with a
/// double quote, a backslash or a semicolon fails this quick test, since its tokens may depend on the mode or form several
/// statements.
pub(crate) fn reads_nothing(text: &[u8]) -> bool {
    let says = |word: &[u8]| mentions(text, word);
    let plain = text.is_ascii() && !text.iter().any(|b| matches!(b, b'"' | b'\\' | b';'));
    let names = || names_in(text, SqlMode::default()).is_some_and(|names| names.called.is_empty());
    starts_with(text, &["SELECT"]) && plain && !says(b"FROM") && !says(b"TABLE") && names()
}

#[cfg(test)]
mod tests {
    use super::{super::facts::Facts, *};

    #[test]
    fn reads_are_classified() {
        let of = |sql: &'static str| match Facts::of(sql.as_bytes(), SqlMode::default()).returns {
            ReadKind::Other => "other",
            ReadKind::Read => "read",
            ReadKind::Locks => "locks",
            ReadKind::Executes => "executes",
            ReadKind::Keeps => "keeps",
            ReadKind::Copies => "copies",
        };
        for (sql, expected) in [
            ("SELECT * FROM t", "read"),
            ("/* x */ (SELECT v FROM t) UNION SELECT 1", "read"),
            ("WITH a AS (SELECT 1 FROM t) SELECT * FROM a", "read"),
            ("TABLE t", "read"),
            ("EXPLAIN ANALYZE SELECT * FROM t", "read"),
            ("ANALYZE SELECT * FROM t", "read"),
            ("EXECUTE s", "executes"),
            ("HANDLER t READ FIRST", "keeps"),
            ("SELECT v INTO @x FROM t", "keeps"),
            ("SELECT @x := v FROM t", "keeps"),
            ("SET STATEMENT max_statement_time = 1 FOR SELECT * FROM t", "read"),
            ("SET STATEMENT sql_mode = '' FOR SELECT * FROM t", "keeps"),
            ("SET @x = (SELECT v FROM t)", "keeps"),
            ("CREATE TEMPORARY TABLE c SELECT v FROM t", "copies"),
            ("CREATE VIEW c AS SELECT v FROM t", "other"),
            ("SELECT * FROM t FOR UPDATE", "locks"),
            ("WITH a AS (SELECT 1) UPDATE t SET v = 1", "other"),
            ("ANALYZE TABLE t", "other"),
            ("SHOW TABLES", "other"),
            ("CALL p()", "copies"),
            ("SET NAMES utf8mb4", "other"),
            ("UPDATE t SET v = (SELECT 1)", "other"),
        ] {
            assert_eq!(of(sql), expected, "{sql}");
        }
    }

    #[test]
    fn a_locking_read_may_read_more() {
        let more = |sql: &str| {
            atone_sql::mysql::sql::outline(sql, SqlMode::default()).unwrap().may_read_unlocked_tables()
        };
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
}

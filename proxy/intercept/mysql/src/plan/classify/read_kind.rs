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
    token::{Cursor, Kind as TokenKind, Token},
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
    /// Another statement that may store what it reads, such as CALL, LOAD DATA or CREATE TABLE … AS. So may an unknown one.
    Copies,
}

/// The first words of statements that neither return nor store table rows, apart from the forms that `read_kind_of` tests first.
const USE_NO_ROWS: &str = "ALTER ANALYZE BACKUP BINLOG CACHE CHANGE CHECK CLONE COMMIT CREATE DEALLOCATE DESC DESCRIBE DO DROP \
    EXPLAIN FLUSH GET GRANT HANDLER HELP IMPORT INSTALL KILL LOCK OPTIMIZE PREPARE PURGE RELEASE RENAME REPAIR RESET RESIGNAL RESTART \
    REVOKE ROLLBACK SAVEPOINT SET SHOW SHUTDOWN SIGNAL START STOP TRUNCATE UNINSTALL UNLOCK USE XA";

/// Classifies a statement by its words. `locks_rows` says that it has a locking clause.
pub(crate) fn read_kind_of(
    statement: Cursor<'_>,
    class: &Class,
    locks_rows: bool,
    mode: SqlMode,
) -> ReadKind {
    if matches!(class, Class::Write | Class::Control(_) | Class::Begin) {
        return ReadKind::Other;
    }
    let Some(first) = statement.indexes().find(|at| !statement.is_punct(*at, b'(')) else {
        return ReadKind::Other;
    };
    let says = |words: &str| statement.indexes().any(|at| statement.is(at, words));
    let has_query = says("SELECT TABLE VALUES");

    // The statement does not start with a word, so its form is unknown. If it may return rows, it must not run twice.
    if statement.kind(first) != Some(TokenKind::Word) {
        return if has_query { ReadKind::Keeps } else { ReadKind::Other };
    }

    // Look for a write within the statement, as in `EXPLAIN ANALYZE UPDATE …`. `INSERT(…)` and `REPLACE(…)` are string functions.
    // A statement of the class `Read` has no write: its UPDATE can only be a name, as in `r.update`, or part of `FOR UPDATE`.
    let begins_write = |at| {
        statement.is(at, "UPDATE DELETE") || (statement.is(at, "INSERT REPLACE") && !statement.is_call(at))
    };
    let has_write = *class != Class::Read && statement.indexes().any(begins_write);
    let read = || if stores_result(statement) { ReadKind::Keeps } else { ReadKind::Read };
    let calls_function = || names_in(statement.sql(), mode).is_none_or(|names| !names.called.is_empty());
    match statement.spelling(first).to_ascii_uppercase().as_slice() {
        b"SELECT" | b"TABLE" | b"VALUES" | b"WITH" if locks_rows => ReadKind::Locks,
        // A `WITH … UPDATE` or `WITH … DELETE` gets here if the proxy cannot capture it, so that its class is not `Write`.
        b"WITH" if has_write && says("UPDATE DELETE") => ReadKind::Copies,
        b"SELECT" | b"TABLE" | b"VALUES" | b"WITH" => read(),
        // EXPLAIN ANALYZE and MariaDB's ANALYZE really run their statement. So does MariaDB's `SET STATEMENT … FOR`.
        b"EXPLAIN" | b"DESC" | b"DESCRIBE" | b"ANALYZE"
            if says("ANALYZE") && !statement.is(first + 1, "TABLE TABLES LOCAL NO_WRITE_TO_BINLOG") =>
        {
            if has_write {
                ReadKind::Copies
            } else {
                read()
            }
        }
        b"SET" if statement.is(first + 1, "STATEMENT") && (has_write || says("CALL LOAD EXECUTE")) => {
            ReadKind::Copies
        }
        b"EXECUTE" => ReadKind::Executes,
        // HANDLER … READ moves a cursor, so a second run would return other rows.
        b"HANDLER" if says("READ") => ReadKind::Keeps,
        // CHECKSUM TABLE reads all rows, and keeps nothing. It just takes the cautious path, and waits before it runs.
        b"CHECKSUM" => ReadKind::Keeps,
        // A subquery or a function may read tables.
        b"SET" | b"DO" if has_query || statement.indexes().any(|at| statement.is_punct(at, b'(')) => {
            ReadKind::Keeps
        }
        b"SHOW" if says("WHERE") && (says("SELECT") || calls_function()) => ReadKind::Keeps,
        b"CREATE" if fills_table(statement) => ReadKind::Copies,
        // `LOAD INDEX` only fills a cache.
        b"LOAD" if statement.is(first + 1, "INDEX") => ReadKind::Other,
        _ if statement.is(first, USE_NO_ROWS) => ReadKind::Other,
        // These are CALL, LOAD DATA, a write in a version comment, MariaDB's compound statements, and whatever is unknown.
        _ => ReadKind::Copies,
    }
}

/// Whether a CREATE makes a table from a query, which may begin with SELECT, TABLE or VALUES.
fn fills_table(statement: Cursor<'_>) -> bool {
    // TABLE is at most the fifth word, as in CREATE OR REPLACE TEMPORARY TABLE.
    let Some(table) = statement.indexes().take(5).find(|at| statement.is(*at, "TABLE")) else { return false };
    let definition = statement.skip(table + 1);

    // A partition's bounds have `VALUES LESS THAN` or `VALUES IN`.
    let begins_values = |at: usize| definition.is(at, "VALUES") && !definition.is(at + 1, "LESS IN");
    definition.indexes().any(|at| definition.is(at, "SELECT TABLE") || begins_values(at))
}

/// Whether a read stores its result in variables or files, by INTO or `:=`. Discarding the reply would not undo that.
fn stores_result(statement: Cursor<'_>) -> bool {
    let text = statement.sql();
    let tokens = statement.tokens();
    let is_assignment_sign = |pair: &[Token]| {
        pair[0].is_punct(text, b':') && pair[1].is_punct(text, b'=') && pair[0].end == pair[1].start
    };
    tokens.iter().any(|token| token.is_word(text, "INTO") || token.text(text) == b":=")
        || tokens.windows(2).any(is_assignment_sign)
}

/// Whether the text definitely reads no table: it is a SELECT without FROM, TABLE or a call of a stored function. A text with a
/// double quote, a backslash or a semicolon fails this quick test, since its tokens may depend on the mode or form several
/// statements.
pub(crate) fn reads_nothing(text: &[u8]) -> bool {
    let says = |word: &[u8]| mentions(text, word);
    let lexes_alike_in_every_mode = text.is_ascii() && !text.iter().any(|b| matches!(b, b'"' | b'\\' | b';'));
    let calls_only_built_ins =
        || names_in(text, SqlMode::default()).is_some_and(|names| names.called.is_empty());
    starts_with(text, &["SELECT"])
        && lexes_alike_in_every_mode
        && !says(b"FROM")
        && !says(b"TABLE")
        && calls_only_built_ins()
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
            ("SET @x = REPLACE(f(), 'a', 'b')", "keeps"),
            ("LOAD DATA INFILE 'f' INTO TABLE t", "copies"),
            ("/*!50000 UPDATE t SET v = f() */", "copies"),
            ("/*!40000 ALTER TABLE t DISABLE KEYS */", "other"),
            ("CREATE TABLE c (v INT) PARTITION BY LIST (v) (PARTITION p VALUES IN (1))", "other"),
            ("SHOW FULL COLUMNS FROM t WHERE Field IN ('a', 'b')", "other"),
            ("EXPLAIN UPDATE t SET v = 1", "other"),
            ("BEGIN WORK", "other"),
            ("BEGIN NOT ATOMIC SET @x = f(); END", "copies"),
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

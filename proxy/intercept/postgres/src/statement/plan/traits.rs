//! The simple facts that a plan knows about its statement. Most are yes-or-no answers. The others are the statement's role in a
//! transaction block, and the names of a write's table and returned column.
//!
//! Several answers rest on words that occur anywhere in the template. A false yes only makes the proxy more careful.
//!
//! The statement's `Class` comes from the parser. These classes matter here:
//!
//! * `Write` is an INSERT, UPDATE or DELETE whose table is known.
//! * `Locking` is a read with a clause such as `FOR UPDATE`. It has `Some` if the locked rows can be identified, and else
//!   `None`.
//! * `Counted` may write rows that its text does not show. Only the *row counters*, the server's counts of changed rows for
//!   each table, reveal them. `Counted::Plain` is a MERGE, a write within WITH or of unusual form, or a read that calls a
//!   function which may write. The other variants are COPY, CALL or DO, and EXECUTE.
//! * `Unsupported` may make changes that cannot be undone, as DDL does.
//!
//! A statement is *unparsed* here if its class is `Counted` or `Unsupported`, so that its tables are not known. The *relay* is
//! the mode in which a session forwards messages as bytes, without intercepting them.
//!
//! `starts_with(text, "A B")` accepts any one of the words.

use super::reads::returns_table_rows;
use crate::statement::first_word::{moves_block, skip_comments, starts_with};
use atone_proxy_io::wire::text::{mentions, places};
use atone_sql::{
    outline::{Block, Clause, ClauseKind, Outline},
    postgres::{Class, Counted, locks_beside_write, stream, tokens},
    token::{Kind, Token},
};

/// First words of statements that write no rows by themselves.
const READS: &str = "SELECT SHOW VALUES TABLE BEGIN START COMMIT END ROLLBACK ABORT SAVEPOINT RELEASE SET RESET FETCH MOVE \
    CLOSE DEALLOCATE LISTEN UNLISTEN NOTIFY DISCARD VACUUM CHECKPOINT";

/// First words of statements that may write rows, themselves or through a function. See `kind_may_write_rows`.
const WRITES: &str = "WITH INSERT UPDATE DELETE MERGE SELECT VALUES EXPLAIN DECLARE CALL DO EXECUTE REFRESH";

/// What a statement means for the start of a transaction block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockRole {
    /// BEGIN or START TRANSACTION.
    Begins,
    /// SET TRANSACTION ISOLATION LEVEL.
    SetsLevel,
    /// Any other single statement.
    Other,
    /// The text has several statements.
    Several,
}

/// The facts about one statement that the stages ask for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Traits {
    /// The statement may write or lock rows. The relay forwards other statements without a check.
    pub(crate) may_write: bool,
    /// The statement may have a locking clause.
    pub(crate) may_lock: bool,
    /// The statement begins or ends a block. In a pipeline the server reports that only at the Sync.
    pub(crate) moves_block: bool,
    /// Whether the statement begins a block or sets its isolation level.
    pub(crate) block_role: BlockRole,
    /// The statement is a ROLLBACK TO, whether or not the savepoint's name can be read.
    pub(crate) rolls_back_to: bool,
    /// The statement returns table rows, and has no write in its text.
    pub(crate) returns_table_rows: bool,
    /// The statement reads tables, as a query or through a cursor, and its text neither locks nor writes rows. It may call
    /// functions.
    pub(crate) is_plain_read: bool,
    /// The statement may run a query, a subquery or a join. DDL does so only to fill a table.
    pub(crate) may_run_query: bool,
    /// The statement may assign columns of existing rows.
    pub(crate) may_assign: bool,
    /// The statement may set the isolation level of the session or of a transaction.
    pub(crate) may_set_level: bool,
    /// The statement is a locking read that also returns rows of tables which it does not lock.
    pub(crate) reads_unlocked_tables: bool,
    /// The statement may select `*`, so that a new column changes its result.
    pub(crate) may_select_all: bool,
    /// The statement may call functions that write.
    pub(crate) calls: bool,
    /// The statement has more than one opening parenthesis. `EXECUTE p(1)` has one for its arguments, so a second one may be a
    /// function call, as in `EXECUTE p(f())`.
    pub(crate) has_second_parenthesis: bool,
    /// The statement may run a prepared one. It is an `EXECUTE`, or has one inside, as in `CREATE TABLE t AS EXECUTE p`.
    pub(crate) runs_prepared: bool,
    /// By its first words, the statement is of a kind that may write rows. Callers use it to tell which `Unsupported` statements
    /// may do so, such as `CREATE TABLE … AS`. It holds for any `SELECT` too, which may call a function.
    pub(crate) kind_may_write_rows: bool,
    /// The statement may update or delete rows. This serves statements whose tables are not known. It is always false for a
    /// `Write`, whose verb tells that.
    pub(crate) may_change_existing_rows: bool,
    /// The statement has one of the words that begin a write, if only as a part of a name such as `updated_at`.
    pub(crate) names_write: bool,
    /// The statement writes, and contains a read that locks rows of another table.
    pub(crate) locks_beside_write: bool,
    /// The statement asks for an error instead of a lock wait.
    pub(crate) is_nowait: bool,
    /// The statement may take advisory locks, which a rollback does not always release.
    pub(crate) takes_advisory_locks: bool,
    /// The statement may need the right to read its table. That is assumed of all statements, except an UPDATE or DELETE that has
    /// no condition on a column and returns no rows.
    pub(crate) may_need_read_access: bool,
    /// The statement may take advisory locks that last until its transaction ends.
    pub(crate) takes_transaction_locks: bool,
    /// The statement may use `dblink`, whose effects a rollback does not undo.
    pub(crate) reaches_other_server: bool,
    /// The statement may advance a sequence or change a setting, so that a second run would show.
    pub(crate) changes_session_state: bool,
    /// The statement may insert into `atone.undo_log`, which a client must not do.
    pub(crate) inserts_undo_row: bool,
    /// The column in the RETURNING clause of a write, if the clause has nothing else.
    pub(crate) returned_column: Option<String>,
    /// The table of a write that calls no function, as the catalog names it and without its schema.
    pub(crate) plain_target: Option<String>,
}

impl Traits {
    /// Works out the traits of the template `sql`. `outline` is its parsed structure, or `None` if it cannot be lexed.
    /// `names_atone`: the word `atone` occurs outside its comments.
    pub(super) fn of(sql: &str, outline: Option<&Outline<'_>>, class: &Class, names_atone: bool) -> Self {
        let text = sql.as_bytes();
        // This searches for bytes, so it also finds a part of a word.
        let mentions_any = |words: &str| words.split(' ').any(|word| mentions(text, word.as_bytes()));
        let is_several = has_inner_semicolon(text);
        let may_lock = may_lock(text);
        let is_write = matches!(class, Class::Write(_));
        let is_unparsed = matches!(class, Class::Counted(_) | Class::Unsupported(_));

        // A function call needs a parenthesis. The parser gives a read that may write through a function the class
        // `Counted::Plain`, and has ruled nothing out for an `Unsupported` statement.
        let may_write_by_call =
            text.contains(&b'(') && matches!(class, Class::Counted(Counted::Plain) | Class::Unsupported(_));

        // A statement that starts like a read is harmless, unless another statement follows it, it locks rows or it calls a
        // function. Any other statement may write, unless it is empty.
        let may_write = if starts_with(text, READS) {
            is_several || may_lock || may_write_by_call
        } else {
            *class != Class::Empty
        };
        let block_role = if is_several { BlockRole::Several } else { role_of_single_statement(text) };
        let calls = may_call_writing_function(text, class);
        let write = if is_write { outline.and_then(with_main_block) } else { None };
        let plain_target = write.filter(|_| !calls).and_then(|(outline, block)| target(outline, block));

        // What the statement reads. A plain read is a query without a locking clause that may name a table, and whose rows go
        // to the client or to a cursor. It may call functions, which is why `Counted::Plain` counts as a query.
        let returns_table_rows = !is_write && returns_table_rows(text, outline);
        let is_query = matches!(class, Class::Read | Class::Counted(Counted::Plain));
        let names_table = mentions_any("FROM TABLE") || starts_with(text, "COPY");
        let is_plain_read = is_query && (returns_table_rows || starts_with(text, "DECLARE")) && names_table;

        // `executes`: the statement runs a query or a write. Most that do are of a kind that may write rows. Two more forms run a
        // query: `TABLE t`, and `COPY (SELECT …) TO STDOUT`.
        let kind_may_write_rows = kind_may_write_rows(sql);
        let copies_query = starts_with(text, "COPY") && mentions_any("SELECT RETURNING");
        let has_query_or_write = kind_may_write_rows || starts_with(text, "TABLE") || copies_query;
        let executes = has_query_or_write && !is_only_planned(text);

        // `has_second_table`: the statement may use another table than a write's own, as in a subquery, `DELETE … USING`,
        // `INSERT … TABLE` or `UPDATE … FROM`. `FROM` alone does not show that, since every DELETE has it.
        let has_second_table =
            mentions_any("SELECT USING TABLE") || (mentions_any("UPDATE") && mentions_any("FROM"));
        Self {
            is_plain_read,
            may_run_query: executes && has_second_table,
            // An UPDATE, an upsert and a MERGE all assign with the word `UPDATE`. The test of the class excludes `SELECT … FOR
            // UPDATE`.
            may_assign: (is_write || is_unparsed) && executes && mentions_any("UPDATE"),
            // A write that stands alone can set the level only through `set_config`. Its word `isolation` is a name or a value.
            may_set_level: mentions_any("set_config")
                || (mentions_any("isolation") && (is_several || !is_write)),
            may_write,
            may_lock,
            moves_block: moves_block(text),
            block_role,
            rolls_back_to: starts_with(text, "ROLLBACK")
                && outline.is_some_and(|outline| outline.cursor().first_statement().has("TO")),
            returns_table_rows,
            reads_unlocked_tables: matches!(class, Class::Locking(Some(_)))
                && outline.is_none_or(Outline::may_read_unlocked_tables),
            may_select_all: text.contains(&b'*'),
            calls,
            has_second_parenthesis: places(text, b"(").nth(1).is_some(),
            runs_prepared: runs_prepared(text, outline),
            kind_may_write_rows,
            may_change_existing_rows: !is_write && may_change_existing_rows(sql),
            names_write: mentions_any("INSERT UPDATE DELETE MERGE"),
            locks_beside_write: (is_write || is_unparsed) && locks_other_table(sql),
            is_nowait: outline.is_some_and(Outline::is_nowait),
            takes_advisory_locks: mentions_any("advisory"),
            may_need_read_access: write.is_none_or(|(outline, block)| may_read_target(outline, block)),
            takes_transaction_locks: mentions_any("advisory_xact_lock"),
            reaches_other_server: mentions_any("dblink"),
            changes_session_state: mentions_any("nextval setval set_config"),
            inserts_undo_row: names_atone && inserts_undo_row(text),
            returned_column: write.and_then(|(outline, block)| returned_column(outline, block)),
            plain_target,
        }
    }
}

/// See [`Traits::runs_prepared`]. The `EXECUTE FUNCTION` of a trigger does not count.
fn runs_prepared(text: &[u8], outline: Option<&Outline<'_>>) -> bool {
    if !starts_with(text, "EXPLAIN CREATE") {
        return starts_with(text, "EXECUTE");
    }
    let Some(outline) = outline else { return mentions(text, b"EXECUTE") };
    let tokens = outline.cursor();
    let is_trigger_action = |at: usize| tokens.is(at + 1, "FUNCTION PROCEDURE") && tokens.has("TRIGGER");
    tokens.indexes().any(|at| tokens.is(at, "EXECUTE") && !is_trigger_action(at))
}

fn role_of_single_statement(text: &[u8]) -> BlockRole {
    if starts_with(text, "BEGIN START") {
        BlockRole::Begins
    } else if starts_with(text, "SET") && mentions(text, b"SET TRANSACTION ISOLATION") {
        BlockRole::SetsLevel
    } else {
        BlockRole::Other
    }
}

fn may_call_writing_function(text: &[u8], class: &Class) -> bool {
    match class {
        // The parser has looked for calls in a write and in an identified locking read.
        Class::Write(write) => write.calls,
        Class::Locking(Some(locking)) => locking.calls,
        // Such a statement may run any code.
        Class::Counted(_) => true,
        // Otherwise any parenthesis counts as a call.
        _ => text.contains(&b'('),
    }
}

/// The outline of a write, and the parsed query block of the INSERT, UPDATE or DELETE itself. That `Block` has nothing to do
/// with a transaction block.
fn with_main_block<'o, 't>(outline: &'o Outline<'t>) -> Option<(&'o Outline<'t>, &'o Block)> {
    match outline.main_block() {
        Ok(Some(block)) => Some((outline, block)),
        Ok(None) | Err(_) => None,
    }
}

/// Whether the statement is an `EXPLAIN` without `ANALYZE` or `ANALYSE`, which runs nothing.
fn is_only_planned(text: &[u8]) -> bool {
    starts_with(text, "EXPLAIN") && !mentions(text, b"ANALY")
}

/// Whether a semicolon is followed by anything but whitespace and more semicolons.
pub(crate) fn has_inner_semicolon(text: &[u8]) -> bool {
    let end = text.iter().rposition(|byte| !byte.is_ascii_whitespace() && *byte != b';').unwrap_or(0);
    memchr::memchr(b';', &text[..end]).is_some()
}

/// Whether a write may need the right to read its table: it inserts, has RETURNING, or has a name in its condition. `WHERE true`
/// and `WHERE 1 = 1` have no name.
fn may_read_target(outline: &Outline<'_>, write: &Block) -> bool {
    let has_name = |clause: &Clause| {
        let condition = outline.part(&clause.body);
        condition.indexes().any(|at| condition.is_name(at) && !condition.is(at, "TRUE"))
    };
    write.insert.is_some()
        || !write.results.is_empty()
        || write.clause(ClauseKind::Where).is_some_and(has_name)
}

/// The column in RETURNING, if that has only one.
fn returned_column(outline: &Outline<'_>, write: &Block) -> Option<String> {
    let [result] = &write.results[..] else { return None };
    let result = outline.part(result);
    if result.is_dotted_name() { result.last_name() } else { None }
}

/// Whether a write contains a SELECT with a locking clause that does not name the written table. An `EXPLAIN` without `ANALYZE`
/// does not count, because it runs nothing.
fn locks_other_table(sql: &str) -> bool {
    let text = sql.as_bytes();
    !is_only_planned(text) && mentions(text, b"FOR") && mentions(text, b"SELECT") && locks_beside_write(sql)
}

/// Whether the text has a word by which it may update or delete rows, itself or through code.
fn may_change_existing_rows(sql: &str) -> bool {
    // BEGIN opens the body of a DO.
    const VERBS: [&str; 6] = ["UPDATE", "DELETE", "MERGE", "CALL", "EXECUTE", "BEGIN"];
    sql.split(|c: char| !c.is_alphanumeric() && c != '_')
        .any(|word| VERBS.iter().any(|verb| word.eq_ignore_ascii_case(verb)))
}

/// A quick test for a locking clause, with false positives. A comment after `FOR` counts, since it may hide the next word.
fn may_lock(text: &[u8]) -> bool {
    let follows = |rest: &[u8]| {
        let rest = rest.trim_ascii_start();
        let words = [&b"UPDATE"[..], b"SHARE", b"NO", b"KEY", b"/*", b"--"];
        words.iter().any(|word| rest.get(..word.len()).is_some_and(|r| r.eq_ignore_ascii_case(word)))
    };
    places(text, b"FOR").any(|at| follows(&text[at + 3..]))
}

/// Whether the statement may write rows, judged by its first word after any opening parentheses. A CREATE counts only if it
/// runs a query or a function.
fn kind_may_write_rows(text: &str) -> bool {
    let mut rest = skip_comments(text.as_bytes());
    while let Some(inside) = rest.strip_prefix(b"(") {
        rest = skip_comments(inside);
    }
    starts_with(rest, WRITES) || (starts_with(rest, "CREATE") && fills_table(rest))
}

/// Whether the statement is CREATE TABLE or MATERIALIZED VIEW … AS, whose query may write, or creates a partition whose bounds
/// call a function.
fn fills_table(sql: &[u8]) -> bool {
    // The text is lexed with `standard_conforming_strings` on, or else off. A text that is only too large to analyse may do
    // anything. The server does not run a malformed one.
    let tokens = match tokens(sql, true).or_else(|_| tokens(sql, false)) {
        Ok(tokens) => tokens,
        Err(error) => return error.is_limit(),
    };
    let is_any_of = |token: &Token, words: &str| words.split(' ').any(|word| token.is_word(sql, word));

    // The kind of object is among the first four words, as in `CREATE GLOBAL TEMPORARY TABLE`.
    let Some(kind_at) = tokens.iter().take(4).position(|token| is_any_of(token, "TABLE MATERIALIZED")) else {
        return false;
    };

    // A query starts with one of these words, except in a partition's `FOR VALUES`.
    let has_query = tokens[kind_at..].windows(2).any(|pair| {
        let follows_for = is_any_of(&pair[0], "FOR");
        is_any_of(&pair[1], "SELECT RETURNING EXECUTE TABLE VALUES") && !follows_for
    });
    if has_query {
        return true;
    }

    // A partition's bounds reach from `VALUES` up to any `PARTITION BY`. In them, a name before `(` is a call, as in
    // `FOR VALUES IN (f())`, unless it is one of their keywords.
    let bounds = tokens
        .iter()
        .skip_while(|token| !is_any_of(token, "VALUES"))
        .take_while(|token| !is_any_of(token, "PARTITION"));
    let is_call = |(name, next): (&Token, &Token)| {
        name.kind != Kind::Punct && next.is_punct(sql, b'(') && !is_any_of(name, "FROM TO IN WITH")
    };
    bounds.clone().zip(bounds.skip(1)).any(is_call)
}

/// Whether the statement contains `INTO atone.undo_log`.
fn inserts_undo_row(text: &[u8]) -> bool {
    const WORDS: [&[u8]; 4] = [b"INTO", b"atone", b".", b"undo_log"];

    // `matched` counts the `WORDS` that have just occurred in a row. `true` lexes with `standard_conforming_strings` on.
    let mut matched = 0;
    stream(text, true).map_while(Result::ok).any(|token| {
        let word = token.text(text);
        let word = if token.kind == Kind::Quoted { &word[1..word.len() - 1] } else { word };
        matched = if word.eq_ignore_ascii_case(WORDS[matched]) { matched + 1 } else { 0 };
        matched == WORDS.len()
    })
}

/// The table of a write without a WITH clause, as the catalog names it.
fn target(outline: &Outline<'_>, write: &Block) -> Option<String> {
    let name = match &write.insert {
        Some(insert) => &insert.table,
        None => write.sources.first()?.table()?,
    };
    // The name must be ASCII, because how the server folds other letters depends on its encoding. A write that starts at the
    // first token has no WITH clause.
    outline.part(name).last_name().filter(|name| name.is_ascii() && write.span.start == 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_sql::postgres::{classify, outline};

    fn traits(text: &str) -> Traits {
        Traits::of(text, outline(text, true).ok().as_ref(), &classify(text.as_bytes(), true), false)
    }

    #[test]
    fn comments_and_parentheses_hide_no_write() {
        for text in [
            "-- name: x :exec\nUPDATE t",
            "--\r\n/* a /* b */ -- */ update t",
            "; ;UPDATE t",
            "( -- x\n(SELECT pg_notify('a', 'b')))",
        ] {
            assert!(kind_may_write_rows(text), "{text}");
        }
    }

    #[test]
    fn a_partition_is_counted_only_if_its_bounds_call_something() {
        for (bounds, calls) in [
            ("FROM (1) TO (2) PARTITION BY LIST (lower(a))", false),
            ("WITH (MODULUS 2, REMAINDER 0)", false),
            ("IN (1, s.f())", true),
        ] {
            assert_eq!(
                kind_may_write_rows(&format!("CREATE TABLE p PARTITION OF t FOR VALUES {bounds}")),
                calls,
                "{bounds}"
            );
        }
    }

    #[test]
    fn a_keyword_counts_only_in_its_place() {
        assert!(traits("SELECT 1 FROM t FOR UPDATE OF t NOWAIT").is_nowait);
        assert!(!traits("UPDATE t SET nowait_flag = 1, nowait = 2").is_nowait);
        assert!(traits("ROLLBACK\nTO\ta").rolls_back_to);
        assert!(!traits("ROLLBACK; SET a TO 1").rolls_back_to);
    }

    #[test]
    fn only_plain_reads_skip_inspection() {
        let may_write = |text: &str| traits(text).may_write;
        for text in [
            "SELECT substring(a FOR 3), 'for'",
            "SELECT count(*) FROM t WHERE v IN (1)",
            "SELECT 1",
            " /* x */ select 1 ;  ",
            "BEGIN",
            "",
            "  ",
            "commit;",
            "SHOW a",
        ] {
            assert!(!may_write(text), "{text}");
        }
        for text in [
            "SELECT * FROM t\nfor\n update",
            "SELECT f(1)",
            "SELECT f(1), pg_notify('c', 'x')",
            "SELECT f(1) INTO TEMP x",
            "UPDATE t SET v = 1",
            "SELECT 1; DELETE FROM t",
            "WITH a AS (DELETE FROM t) SELECT 1",
            "(SELECT 1)",
            "EXPLAIN ANALYZE DELETE FROM t",
            "COPY t FROM STDIN",
            "CALL f()",
        ] {
            assert!(may_write(text), "{text}");
        }
    }

    #[test]
    fn the_target_is_named_as_in_the_catalog() {
        let name = |sql: &str| traits(sql).plain_target;
        for sql in [
            "UPDATE ONLY s.Log SET v = 1",
            "/* c */ insert into \"S\" . \"log\" (a) VALUES (1)",
            "DELETE FROM log",
        ] {
            assert_eq!(name(sql).as_deref(), Some("log"), "{sql}");
        }
        assert_eq!(name("DELETE FROM \"Log\"").as_deref(), Some("Log"));
        assert_eq!(name("DELETE FROM \"a\"\"b\"").as_deref(), Some("a\"b"));
        for sql in ["WITH a AS (SELECT 1) DELETE FROM log", "UPDATE é SET v = 1", "UPDATE"] {
            assert_eq!(name(sql), None, "{sql}");
        }
    }
}

//! Classifies a statement by its verb.
//!
//! A query counts as a read even if its outline has an unknown part. Anything that is not certainly a read or a known write is
//! `Unsupported`.
//!
//! The *outline* is the statement's parsed structure (`crate::outline`). `Unsupported` holds the noun phrase for the error "… is
//! not supported in a global transaction". A list of words, as in `is(at, "A B")`, `has("A B")` or `after("A B")`, means any one
//! of them. `after` skips all leading tokens that are among its words. `spelling` gives a token's bytes, and `items` splits at
//! commas.
//!
//! Some errors suggest `mode = "auto"`, with which a statement that cannot be captured makes an XA branch.

use super::{control, functions::names_in};
use crate::{
    control::Control,
    mysql::sql::{SqlMode, outline, stream},
    outline::{Outline, StatementKind},
    token::{Cursor, Kind, LexError},
    unsupported::Unsupported,
};
use std::ops::Range;

pub(super) const VERSION_COMMENT: &str = "a version comment (/*! … */; write its contents without it)";
const WRITES: &str = "INSERT REPLACE UPDATE DELETE";

/// A statement's effect on transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Class {
    /// Only whitespace and comments.
    Empty,
    /// Cannot write, except through a stored function (see [`super::names_in`]).
    Read,
    /// INSERT, REPLACE, UPDATE or DELETE, to be analyzed by [`super::analyze_write`].
    Write,
    /// BEGIN or START TRANSACTION. Commits any open transaction.
    Begin,
    /// COMMIT, with its option.
    Commit(Completion),
    /// ROLLBACK of the whole local transaction.
    Rollback(Completion),
    /// SAVEPOINT name.
    Savepoint(String),
    /// ROLLBACK TO name.
    RollbackTo(String),
    /// RELEASE SAVEPOINT name.
    Release(String),
    /// SET of anything but autocommit. It may change how SQL is lexed.
    Set,
    /// SET autocommit, perhaps with other variables. Turning it on commits any open transaction.
    Autocommit(bool),
    /// USE.
    Use,
    /// A control statement, such as `SELECT atone_commit(…)` or `SET @atone_xid = …`, which the proxy executes itself.
    Control(Control),
    /// May write in a way that cannot be captured.
    Unsupported(Unsupported),
}

/// What follows the end of a local transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Completion {
    /// Nothing.
    Plain,
    /// AND CHAIN: a new one begins.
    Chain,
    /// RELEASE: the session ends.
    Release,
}

/// Splits a multi-statement query at its semicolons, and trims each statement.
pub fn split(sql: &[u8], mode: SqlMode) -> Result<Vec<Range<usize>>, LexError> {
    let mut statements = Vec::new();
    let mut current: Option<Range<usize>> = None;
    for token in stream(sql, mode) {
        let token = token?;
        if token.is_punct(sql, b';') {
            statements.extend(current.take());
        } else {
            let start = current.map_or(token.start, |c| c.start);
            current = Some(start..token.end);
        }
    }
    statements.extend(current);
    Ok(statements)
}

/// Like [`Class::of`], for a text.
pub fn classify(sql: &[u8], mode: SqlMode) -> Class {
    outline(sql, mode)
        .map_or_else(|error| unsupported(error.to_string()), |outline| Class::of(&outline, mode))
}

fn unsupported(what: impl Into<String>) -> Class {
    Class::Unsupported(Unsupported::new(what))
}

impl Class {
    /// Classifies one statement. A trailing semicolon is allowed, a second statement is not. Neither is a version comment,
    /// because only the server knows whether it runs the comment's contents.
    pub fn of(outline: &Outline<'_>, mode: SqlMode) -> Self {
        let statement = match outline.statements() {
            [] if !outline.has_version_comment() => return Self::Empty,
            [statement] if !outline.has_version_comment() => statement,
            [] | [_] => return unsupported(VERSION_COMMENT),
            _ => return unsupported("a multi-statement query"),
        };
        let tokens = outline.part(&statement.span);
        let unwrapped = tokens.skip(tokens.indexes().take_while(|at| tokens.is_punct(*at, b'(')).count());
        if unwrapped.kind(0) != Some(Kind::Word) {
            return unsupported("a statement that does not begin with a keyword");
        }

        // `Some(Err(…))` is a control statement in a form that is refused.
        if let Some(control) = control::control(unwrapped, mode) {
            return control.map_or_else(Self::Unsupported, Self::Control);
        }
        // A write in parentheses is not accepted.
        let is_bare_write = |at| outline.cursor().is(at, WRITES) && !outline.cursor().follows_punct(at, b'(');
        match statement.kind {
            // `statement.verb` is the index of the main verb, which may follow a WITH clause or opening parentheses.
            StatementKind::Query if statement.verb.is_some() => read(tokens),
            StatementKind::Write if statement.verb.is_some_and(is_bare_write) => Self::Write,
            // What remains is a command, or a WITH statement whose own verb was not found. The latter is a read if it has no word
            // of a write.
            _ if !unwrapped.is(0, "WITH") => command(unwrapped, mode),
            _ if tokens.has(WRITES) => unsupported("a WITH statement that may write"),
            _ => read(tokens),
        }
    }
}

/// The class of a statement that is neither a query nor a write.
fn command(tokens: Cursor<'_>, mode: SqlMode) -> Class {
    let verb = String::from_utf8_lossy(tokens.spelling(0)).to_ascii_uppercase();
    match verb.as_str() {
        // These change no table, except through a stored function. A prepared write runs only with EXECUTE.
        "SHOW" | "HELP" | "PREPARE" | "DEALLOCATE" | "DO" | "KILL" => Class::Read,
        "DESCRIBE" | "DESC" | "EXPLAIN" if tokens.has("ANALYZE") && tokens.has(WRITES) => {
            unsupported("EXPLAIN ANALYZE of a write")
        }
        "DESCRIBE" | "DESC" | "EXPLAIN" => Class::Read,
        "BEGIN" if tokens.len() == 1 || tokens.len() == 2 && tokens.is(1, "WORK") => Class::Begin,
        "BEGIN" => unsupported("BEGIN with options, or a BEGIN … END block,"),
        "START" if tokens.is(1, "TRANSACTION") && are_start_options(tokens.skip(2)) => Class::Begin,
        "START" if tokens.is(1, "TRANSACTION") => unsupported("START TRANSACTION with unknown options"),
        "COMMIT" => completion(tokens).map_or_else(Class::Unsupported, Class::Commit),
        "ROLLBACK" => rollback(tokens),
        "SAVEPOINT" => savepoint("SAVEPOINT", tokens.skip(1), Class::Savepoint),
        "RELEASE" if tokens.is(1, "SAVEPOINT") => {
            savepoint("RELEASE SAVEPOINT", tokens.skip(2), Class::Release)
        }
        "SET" => set(tokens, mode),
        "USE" => Class::Use,
        "CALL" => unsupported("CALL of a procedure (set mode = \"auto\", or send its statements one by one)"),
        "LOAD" => unsupported("LOAD DATA (set mode = \"auto\", or use multi-row INSERTs)"),
        "EXECUTE" => {
            unsupported("EXECUTE of a statement prepared in SQL (use the driver's prepared statements)")
        }
        "XA" => unsupported("XA"),
        "LOCK" | "UNLOCK" => unsupported("LOCK TABLES, which commits the local transaction,"),
        "CREATE" | "ALTER" | "DROP" | "RENAME" | "TRUNCATE" | "GRANT" | "REVOKE" | "ANALYZE" | "OPTIMIZE"
        | "REPAIR" | "FLUSH" | "INSTALL" | "UNINSTALL" | "CHECK" | "CACHE" | "RESET" => {
            unsupported(format!("{verb}, which commits the local transaction and cannot be undone,"))
        }
        _ => unsupported(format!("a statement beginning with {}", verb.chars().take(32).collect::<String>())),
    }
}

/// The class of a query. It is a read unless it writes a file.
fn read(tokens: Cursor<'_>) -> Class {
    if tokens.has_phrase("INTO OUTFILE|DUMPFILE") {
        return unsupported("SELECT … INTO a file (run it outside the global transaction)");
    }
    Class::Read
}

/// Whether these are only known options of START TRANSACTION.
fn are_start_options(tokens: Cursor<'_>) -> bool {
    tokens.items().iter().all(|option| option.after("WITH CONSISTENT SNAPSHOT READ WRITE ONLY").is_empty())
}

/// `[WORK] [AND [NO] CHAIN] [[NO] RELEASE]` after COMMIT or ROLLBACK.
fn completion(tokens: Cursor<'_>) -> Result<Completion, Unsupported> {
    let options = after_work(tokens);
    let words =
        options.indexes().map(|at| String::from_utf8_lossy(options.spelling(at)).to_ascii_uppercase());
    match Vec::from_iter(words).join(" ").as_str() {
        "" | "AND NO CHAIN" | "NO RELEASE" | "AND NO CHAIN NO RELEASE" => Ok(Completion::Plain),
        "AND CHAIN" | "AND CHAIN NO RELEASE" => Ok(Completion::Chain),
        "RELEASE" | "AND NO CHAIN RELEASE" => Ok(Completion::Release),
        _ => Err(Unsupported::new("COMMIT or ROLLBACK with unknown options")),
    }
}

/// The tokens after `COMMIT [WORK]` or `ROLLBACK [WORK]`.
fn after_work(tokens: Cursor<'_>) -> Cursor<'_> {
    tokens.skip(if tokens.is(1, "WORK") { 2 } else { 1 })
}

fn rollback(tokens: Cursor<'_>) -> Class {
    let rest = after_work(tokens);
    if rest.is(0, "TO") {
        // The keyword SAVEPOINT is optional. If nothing follows it, it is the savepoint's name.
        let has_keyword = rest.is(1, "SAVEPOINT") && rest.len() > 2;
        let name = rest.skip(if has_keyword { 2 } else { 1 });
        return savepoint("ROLLBACK TO", name, Class::RollbackTo);
    }
    completion(tokens).map_or_else(Class::Unsupported, Class::Rollback)
}

/// The class of a statement that ends with a savepoint's name. `class` builds it from that name in lower case, and `statement` is
/// for the error. Only ASCII is accepted, because the server's collation treats `e` and `é` as equal.
fn savepoint(statement: &str, name: Cursor<'_>, class: fn(String) -> Class) -> Class {
    let is_plain =
        |name: &String| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_$ -.".contains(&byte));
    match name.name(0).filter(is_plain) {
        Some(plain) if name.len() == 1 => class(plain.to_ascii_lowercase()),
        Some(_) | None => unsupported(format!("{statement} without a simple ASCII savepoint name")),
    }
}

/// The class of a SET statement. One that commits or changes the whole server is unsupported.
fn set(tokens: Cursor<'_>, mode: SqlMode) -> Class {
    if tokens.is(1, "STATEMENT") {
        return unsupported(
            "SET STATEMENT, except with numbers for max_statement_time and sql_select_limit before a query, a write or a CALL,",
        );
    }
    // SET PASSWORD and SET DEFAULT ROLE commit the local transaction, also as a later item of the list.
    if let Some(word) = ["PASSWORD", "DEFAULT"].into_iter().find(|word| tokens.is(1, word)) {
        return unsupported(format!("SET {word}"));
    }
    let assignments = tokens.skip(1).items();
    if assignments.iter().any(|item| item.is(0, "PASSWORD") || item.is_phrase(0, "DEFAULT ROLE")) {
        return unsupported("SET PASSWORD or SET DEFAULT ROLE, which commits the local transaction,");
    }
    if let Some(scope) = assignments.iter().find_map(|item| global_scope(*item)) {
        return unsupported(format!(
            "SET {scope}, which changes a server-wide setting and cannot be undone,"
        ));
    }

    // The proxy must know the new value of autocommit, so that must be a constant.
    let expression = || unsupported("SET autocommit to an expression (use 0 or 1)");
    let value = match Vec::from_iter(assignments.into_iter().filter_map(value_for_autocommit))[..] {
        [] => return Class::Set,
        [value] if value.len() == 1 => value.spelling(0).to_ascii_uppercase(),
        _ => return expression(),
    };
    // Only `Class::Set` is checked for what its expressions read and call. So a SET of autocommit must have no query or call.
    if tokens.has("SELECT") || names_in(tokens.sql(), mode).is_none_or(|names| !names.called.is_empty()) {
        return unsupported(
            "SET autocommit together with a query or a function call (use two SET statements)",
        );
    }
    match value.as_slice() {
        b"1" | b"ON" | b"TRUE" | b"'ON'" | b"'1'" => Class::Autocommit(true),
        b"0" | b"OFF" | b"FALSE" | b"'OFF'" => Class::Autocommit(false),
        _ => expression(),
    }
}

/// Returns the right side of an assignment to the system variable `autocommit`, in any spelling: `autocommit`,
/// `SESSION autocommit` or `@@session.autocommit`. `None` for any other assignment.
fn value_for_autocommit(assignment: Cursor<'_>) -> Option<Cursor<'_>> {
    let names_it = |at: usize| {
        let text = String::from_utf8_lossy(assignment.spelling(at)).to_ascii_lowercase();
        let is_user_variable = text.starts_with('@') && !text.starts_with("@@");
        let name = text.trim_start_matches('@').replace(['`', '"'], "");
        let is_name =
            assignment.is_name(at) || assignment.kind(at) == Some(Kind::Variable) && !is_user_variable;
        is_name && name.rsplit('.').next() == Some("autocommit")
    };
    let sign = assignment.indexes().find(|at| assignment.is_punct(*at, b'='))?;
    (0..sign).any(names_it).then(|| assignment.skip(sign + 1))
}

/// The scope of an assignment, if it is server-wide.
fn global_scope(assignment: Cursor<'_>) -> Option<&'static str> {
    let text = String::from_utf8_lossy(assignment.spelling(0)).to_ascii_uppercase();
    let text = text.strip_prefix("@@").unwrap_or(&text).replace(['`', '"'], "");
    let scope = text.split('.').next()?;
    ["GLOBAL", "PERSIST", "PERSIST_ONLY"].into_iter().find(|known| *known == scope)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(sql: &str) -> Class {
        classify(sql.as_bytes(), SqlMode::default())
    }

    #[test]
    fn reads_pass_whatever_they_contain() {
        for sql in [
            "SELECT 1;",
            "select j.n FROM docs, JSON_TABLE(docs.doc,'$.p[*]' COLUMNS(n VARCHAR(9) PATH '$.n')) j",
            "(SELECT 1) UNION (SELECT 2)",
            "WITH RECURSIVE x AS (SELECT 1 FROM a WHERE b IN (SELECT 2)) SELECT * FROM x FOR UPDATE",
            "/* hint */ SELECT a FROM t LOCK IN SHARE MODE",
            "SHOW WARNINGS",
            "EXPLAIN UPDATE t SET a=1",
            "DESC t",
            "EXPLAIN ANALYZE SELECT 1",
        ] {
            assert_eq!(class(sql), Class::Read, "{sql}");
        }
    }

    #[test]
    fn transaction_control_is_read_exactly() {
        use Completion::{Chain, Plain, Release};
        for (sql, expected) in [
            ("begin", Class::Begin),
            ("START TRANSACTION READ ONLY", Class::Begin),
            ("COMMIT", Class::Commit(Plain)),
            ("commit work and chain", Class::Commit(Chain)),
            ("ROLLBACK RELEASE;", Class::Rollback(Release)),
            ("ROLLBACK TO `A b`", Class::RollbackTo("a b".into())),
            ("rollback work to savepoint S1", Class::RollbackTo("s1".into())),
            ("ROLLBACK TO savepoint", Class::RollbackTo("savepoint".into())),
            ("SAVEPOINT s", Class::Savepoint("s".into())),
            ("RELEASE SAVEPOINT s", Class::Release("s".into())),
            ("SET autocommit=1", Class::Autocommit(true)),
            ("SET SESSION AUTOCOMMIT = OFF", Class::Autocommit(false)),
            ("set @@autocommit := 0", Class::Autocommit(false)),
            ("SET @autocommit = 1", Class::Set),
            ("SET @a = @@autocommit", Class::Set),
            ("SET autocommit=1, sql_mode=CONCAT(@@sql_mode, ',A'), NAMES utf8", Class::Autocommit(true)),
            ("SET @@session.autocommit = on", Class::Autocommit(true)),
            ("SET NAMES utf8mb4", Class::Set),
            ("SET @global = 1, @a = @@GLOBAL.max_connections", Class::Set),
            ("SET character_set_client = @@global.character_set_client", Class::Set),
            ("  -- nothing\n", Class::Empty),
        ] {
            assert_eq!(class(sql), expected, "{sql}");
        }
    }

    #[test]
    fn what_may_write_uncaptured_is_unsupported() {
        for sql in [
            "CALL p()",
            "WITH x AS (SELECT 1) (DELETE FROM t)",
            "ANALYZE UPDATE t SET a=1",
            "EXPLAIN ANALYZE DELETE FROM t",
            "SELECT 1 INTO OUTFILE '/x'",
            "DROP TABLE t",
            "TRUNCATE t",
            "/*!50000 UPDATE t SET a=1 */",
            "SELECT 1; UPDATE t SET a=1",
            "SET autocommit = 1, @a = f()",
            "SET autocommit = 0, autocommit = 1",
            "SET sql_mode = '', autocommit = @x",
            "COMMIT PREPARED",
            "SET PASSWORD = 'x'",
            "SET GLOBAL max_connections = 1",
            "set @a = 1, @@`global`.max_connections = 1",
            "SET PERSIST max_connections = 1",
            "SET sql_mode = '', @@persist_only . max_connections = 1",
            "START TRANSACTION foo",
            "SAVEPOINT é",
            "SET DEFAULT ROLE a TO b",
            "SET STATEMENT foreign_key_checks=0 FOR UPDATE t SET a=1",
            "SET STATEMENT max_statement_time=1, sql_mode='' FOR SELECT 1",
            "SET STATEMENT max_statement_time=f() FOR SELECT 1",
            "SET STATEMENT max_statement_time=1 FOR DROP TABLE t",
            "BEGIN NOT ATOMIC UPDATE t SET a=1; END",
            "START SLAVE",
            "EXECUTE IMMEDIATE 'UPDATE t SET a=1'",
            "XA START 'x'",
            "LOCK TABLES t WRITE",
            "HANDLER t OPEN",
            "'x'",
        ] {
            assert!(matches!(class(sql), Class::Unsupported(_)), "{sql}: {:?}", class(sql));
        }
    }

    #[test]
    fn autocommit_is_seen_in_any_quotes() {
        let ansi = SqlMode { ansi_quotes: true, no_backslash_escapes: false, double_byte: None };
        for sql in ["SET \"autocommit\"=1", "SET @@\"autocommit\" = 1", "SET `autocommit` = 1"] {
            assert_eq!(classify(sql.as_bytes(), ansi), Class::Autocommit(true), "{sql}");
        }
    }

    #[test]
    fn splitting_keeps_semicolons_in_strings() {
        let sql = b" a 'x;y' ;; b -- ;\n ; ";
        let parts: Vec<_> = split(sql, SqlMode::default())
            .unwrap()
            .into_iter()
            .map(|r| String::from_utf8_lossy(&sql[r]).into_owned())
            .collect();
        assert_eq!(parts, ["a 'x;y'", "b"]);
    }
}

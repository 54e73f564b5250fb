//! Classifies a statement by its first tokens.
//!
//! There is no full parse, because a read must pass whatever it contains. Anything that is not certainly a
//! read or a known write is `Unsupported`.

use super::{control, functions::names_in};
use crate::{
    Unsupported,
    control::Control,
    mysql::sql::{SqlMode, stream, tokens},
    token::{Kind, LexError, Token},
};
use std::ops::Range;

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
    /// COMMIT.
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
    /// A control statement, which the proxy executes.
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

/// Classifies one statement. A trailing semicolon is allowed, a second statement is not.
pub fn classify(sql: &[u8], mode: SqlMode) -> Class {
    match tokens(sql, mode) {
        Ok(tokens) => classify_tokens(sql, mode, &tokens),
        Err(error) => unsupported(error.to_string()),
    }
}

fn unsupported(what: impl Into<String>) -> Class {
    Class::Unsupported(Unsupported::new(what))
}

/// Like [`classify`], for the tokens of `sql`.
pub fn classify_tokens(sql: &[u8], mode: SqlMode, all: &[Token]) -> Class {
    let end = all.iter().rposition(|t| !t.is_punct(sql, b';')).map_or(0, |p| p + 1);
    let tokens = &all[..end];
    if tokens.iter().any(|t| t.is_punct(sql, b';')) {
        return unsupported("a multi-statement query");
    }
    if tokens.iter().any(|t| t.conditional) {
        return unsupported("a version comment (/*! … */; write its contents without it)");
    }
    let tokens = unwrap_parentheses(sql, tokens);
    let words = Tokens { sql, mode, tokens };
    let Some(first) = tokens.first() else { return Class::Empty };
    if first.kind != Kind::Word {
        return unsupported("a statement that does not begin with a keyword");
    }
    if let Some(control) = control::control(sql, mode, tokens) {
        return control.map_or_else(Class::Unsupported, Class::Control);
    }
    let verb = String::from_utf8_lossy(first.text(sql)).to_ascii_uppercase();
    match verb.as_str() {
        "SELECT" | "TABLE" | "VALUES" => words.read(),
        "WITH" => words.with(),
        "SHOW" | "HELP" => Class::Read,
        "DESCRIBE" | "DESC" | "EXPLAIN" => words.explain(),
        "INSERT" | "REPLACE" | "UPDATE" | "DELETE" => Class::Write,
        "BEGIN" => words.begin(),
        "START" if words.is(1, "TRANSACTION") => words.start(),
        "COMMIT" => words.completion().map_or_else(Class::Unsupported, Class::Commit),
        "ROLLBACK" => words.rollback(),
        "SAVEPOINT" => words.savepoint(1, 2),
        "RELEASE" if words.is(1, "SAVEPOINT") => words.release(),
        "SET" => words.set(),
        "USE" => Class::Use,
        "PREPARE" | "DEALLOCATE" | "DO" | "KILL" => Class::Read,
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

/// `(SELECT …)` reads like `SELECT …`.
fn unwrap_parentheses<'t>(sql: &[u8], mut tokens: &'t [Token]) -> &'t [Token] {
    while tokens.first().is_some_and(|t| t.is_punct(sql, b'(')) {
        tokens = &tokens[1..];
    }
    tokens
}

struct Tokens<'a> {
    sql: &'a [u8],
    mode: SqlMode,
    tokens: &'a [Token],
}

impl<'a> Tokens<'a> {
    fn is(&self, at: usize, word: &str) -> bool {
        self.tokens.get(at).is_some_and(|t| t.is_word(self.sql, word))
    }

    fn has(&self, word: &str) -> bool {
        self.tokens.iter().any(|t| t.is_word(self.sql, word))
    }

    /// The savepoint name at a position, unquoted and in lower case. Only ASCII is accepted, because the
    /// server's collation treats `e` and `é` as equal.
    fn name(&self, at: usize) -> Option<String> {
        let name = super::names::name(self.sql, self.tokens.get(at)?)?;
        let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'$' | b' ' | b'-' | b'.');
        name.bytes().all(plain).then(|| name.to_ascii_lowercase())
    }

    fn read(&self) -> Class {
        let into_file = |(at, t): (usize, &Token)| {
            t.is_word(self.sql, "INTO") && (self.is(at + 1, "OUTFILE") || self.is(at + 1, "DUMPFILE"))
        };
        if self.tokens.iter().enumerate().any(into_file) {
            return unsupported("SELECT … INTO a file (run it outside the global transaction)");
        }
        Class::Read
    }

    /// WITH … SELECT reads; WITH … UPDATE and DELETE write.
    fn with(&self) -> Class {
        let mut depth = 0;
        for (at, token) in self.tokens.iter().enumerate() {
            match token.text(self.sql) {
                b"(" => depth += 1,
                b")" => depth -= 1,
                _ if depth == 0 && token.is_word(self.sql, "SELECT") => return self.read(),
                _ if depth == 0
                    && at > 0
                    && ["UPDATE", "DELETE", "INSERT", "REPLACE"].iter().any(|w| self.is(at, w)) =>
                {
                    return Class::Write;
                }
                _ => {}
            }
        }
        // In `WITH … (SELECT …)` the verb is inside parentheses.
        if ["UPDATE", "DELETE", "INSERT", "REPLACE"].iter().any(|w| self.has(w)) {
            return unsupported("a WITH statement that may write");
        }
        self.read()
    }

    fn explain(&self) -> Class {
        let write = ["UPDATE", "DELETE", "INSERT", "REPLACE"].iter().any(|w| self.has(w));
        if self.has("ANALYZE") && write { unsupported("EXPLAIN ANALYZE of a write") } else { Class::Read }
    }

    fn begin(&self) -> Class {
        match self.tokens.len() {
            1 => Class::Begin,
            2 if self.is(1, "WORK") => Class::Begin,
            _ => unsupported("BEGIN with options, or a BEGIN … END block,"),
        }
    }

    /// `START TRANSACTION [WITH CONSISTENT SNAPSHOT | READ WRITE | READ ONLY] [, …]`
    fn start(&self) -> Class {
        let known = ["WITH", "CONSISTENT", "SNAPSHOT", "READ", "WRITE", "ONLY"];
        let plain = |t: &Token| t.is_punct(self.sql, b',') || known.iter().any(|w| t.is_word(self.sql, w));
        if self.tokens[2..].iter().all(plain) {
            Class::Begin
        } else {
            unsupported("START TRANSACTION with unknown options")
        }
    }

    /// `[WORK] [AND [NO] CHAIN] [[NO] RELEASE]` after COMMIT or ROLLBACK.
    fn completion(&self) -> Result<Completion, Unsupported> {
        let mut rest: Vec<String> = self.tokens[1..]
            .iter()
            .map(|t| String::from_utf8_lossy(t.text(self.sql)).to_ascii_uppercase())
            .collect();
        if rest.first().is_some_and(|w| w == "WORK") {
            rest.remove(0);
        }
        match rest.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
            [] | ["AND", "NO", "CHAIN"] | ["NO", "RELEASE"] | ["AND", "NO", "CHAIN", "NO", "RELEASE"] => {
                Ok(Completion::Plain)
            }
            ["AND", "CHAIN"] | ["AND", "CHAIN", "NO", "RELEASE"] => Ok(Completion::Chain),
            ["RELEASE"] | ["AND", "NO", "CHAIN", "RELEASE"] => Ok(Completion::Release),
            _ => Err(Unsupported::new("COMMIT or ROLLBACK with unknown options")),
        }
    }

    fn rollback(&self) -> Class {
        let to = usize::from(self.is(1, "WORK")) + 1;
        if self.is(to, "TO") {
            let at = to + 1 + usize::from(self.is(to + 1, "SAVEPOINT") && self.tokens.len() > to + 2);
            return match self.name(at) {
                Some(name) if self.tokens.len() == at + 1 => Class::RollbackTo(name),
                _ => unsupported("ROLLBACK TO without a simple ASCII savepoint name"),
            };
        }
        self.completion().map_or_else(Class::Unsupported, Class::Rollback)
    }

    fn savepoint(&self, at: usize, length: usize) -> Class {
        match self.name(at) {
            Some(name) if self.tokens.len() == length => Class::Savepoint(name),
            _ => unsupported("SAVEPOINT without a simple ASCII savepoint name"),
        }
    }

    fn release(&self) -> Class {
        match self.name(2) {
            Some(name) if self.tokens.len() == 3 => Class::Release(name),
            _ => unsupported("RELEASE SAVEPOINT without a simple ASCII savepoint name"),
        }
    }

    fn set(&self) -> Class {
        for word in ["PASSWORD", "STATEMENT", "DEFAULT"] {
            // SET STATEMENT … FOR runs a statement (MariaDB); the others commit the local transaction.
            if self.is(1, word) {
                return unsupported(format!("SET {word}"));
            }
        }
        let behind_comma = |at: usize| self.tokens[at - 1].is_punct(self.sql, b',');
        if (2..self.tokens.len()).any(|at| {
            behind_comma(at) && (self.is(at, "PASSWORD") || self.is(at, "DEFAULT") && self.is(at + 1, "ROLE"))
        }) {
            return unsupported("SET PASSWORD or SET DEFAULT ROLE, which commits the local transaction,");
        }
        if let Some(scope) = (1..self.tokens.len()).find_map(|at| self.global_scope(at)) {
            return unsupported(format!(
                "SET {scope}, which changes a server-wide setting and cannot be undone,"
            ));
        }
        let touches = |t: &Token| {
            let text = String::from_utf8_lossy(t.text(self.sql)).to_ascii_lowercase();
            // A single `@` marks a user variable.
            let own = text.starts_with('@') && !text.starts_with("@@");
            let text = text.trim_start_matches('@').replace(['`', '"'], "");
            !own && matches!(t.kind, Kind::Word | Kind::Quoted | Kind::Variable)
                && text.rsplit('.').next().is_some_and(|name| name == "autocommit")
        };
        let mut depth = 0;
        let assignments = self.tokens[1..].split(|t| {
            depth += i32::from(t.is_punct(self.sql, b'(')) - i32::from(t.is_punct(self.sql, b')'));
            depth == 0 && t.is_punct(self.sql, b',')
        });
        // `:=` is two tokens.
        let sides = |one: &'a [Token]| {
            let (name, value) = one.split_at(one.iter().position(|t| t.is_punct(self.sql, b'='))?);
            name.iter().any(touches).then_some(&value[1..])
        };
        let value = match assignments.filter_map(sides).collect::<Vec<_>>().as_slice() {
            [] => return Class::Set,
            [[value]] => value.text(self.sql).to_ascii_uppercase(),
            _ => return unsupported("SET autocommit to an expression (use 0 or 1)"),
        };
        if self.has("SELECT") || names_in(self.sql, self.mode).is_none_or(|names| !names.called.is_empty()) {
            return unsupported(
                "SET autocommit together with a query or a function call (use two SET statements)",
            );
        }
        match value.as_slice() {
            b"1" | b"ON" | b"TRUE" | b"'ON'" | b"'1'" => Class::Autocommit(true),
            b"0" | b"OFF" | b"FALSE" | b"'OFF'" => Class::Autocommit(false),
            _ => unsupported("SET autocommit to an expression (use 0 or 1)"),
        }
    }

    /// The scope of the assignment at this position, if it is server-wide.
    fn global_scope(&self, at: usize) -> Option<&'static str> {
        if at > 1 && !self.tokens[at - 1].is_punct(self.sql, b',') {
            return None;
        }
        let text = String::from_utf8_lossy(self.tokens[at].text(self.sql)).to_ascii_uppercase();
        let text = text.strip_prefix("@@").unwrap_or(&text).replace(['`', '"'], "");
        let scope = text.split('.').next()?;
        ["GLOBAL", "PERSIST", "PERSIST_ONLY"].into_iter().find(|known| *known == scope)
    }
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
            "SET STATEMENT max_statement_time=1 FOR UPDATE t SET a=1",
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

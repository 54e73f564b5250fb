//! Classifies a statement by its first tokens, and finds where a write's RETURNING clause goes.
//!
//! Nothing is inferred about rows or tables. The server reports the target table, and its counters of changed
//! rows reveal any other writes.

use super::{
    fragment::Rewrite,
    index_values::KeyParts,
    lexer::tokens,
    locking::{Locking, Locks},
};
use crate::{
    Unsupported,
    control::Control,
    token::{Kind, Token},
};
use std::ops::Range;

/// A statement's effect on transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Class {
    /// Only whitespace and comments.
    Empty,
    /// A read. If a function writes anyway, the server's counters reveal it.
    Read,
    /// A locking read or cursor. None if its rows cannot be determined.
    Locking(Option<Locking>),
    /// Changes settings, cursors or names of the session, and takes no snapshot.
    Session,
    /// INSERT, UPDATE or DELETE.
    Write(Write),
    /// Writes that the SQL does not show. The server's counters name the tables, which are searched at the
    /// end of the local transaction.
    Counted(Counted),
    /// BEGIN or START TRANSACTION.
    Begin,
    /// COMMIT or END; with AND CHAIN a new local transaction begins.
    Commit {
        /// AND CHAIN.
        chain: bool,
    },
    /// ROLLBACK or ABORT of the whole local transaction.
    Rollback {
        /// AND CHAIN.
        chain: bool,
    },
    /// SAVEPOINT.
    Savepoint(String),
    /// ROLLBACK TO.
    RollbackTo(String),
    /// RELEASE.
    Release(String),
    /// DISCARD ALL, which resets the session.
    DiscardAll,
    /// RESET ALL, which pools send when they release a session.
    ResetAll,
    /// A control statement, which the proxy executes.
    Control(Control),
    /// May make changes that cannot be undone.
    Unsupported(Unsupported),
}

/// Writes that only the server's counters reveal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Counted {
    /// MERGE, writes within WITH, EXPLAIN ANALYZE of a write, writes of unusual form, and reads that call a function that may
    /// write.
    Plain,
    /// COPY: the client sends rows.
    Copy,
    /// CALL and DO, which may end the local transaction unless it began with BEGIN.
    Procedure,
    /// EXECUTE of the statement of this name.
    Execute(String),
}

/// The kind of write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// INSERT.
    Insert,
    /// UPDATE.
    Update,
    /// DELETE.
    Delete,
}

/// An analyzed write. Positions are byte offsets into the statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    /// The kind of write.
    pub verb: Verb,
    /// The table as written.
    pub table: Range<usize>,
    /// The alias or table name that qualifies its columns, as written.
    pub reference: Range<usize>,
    /// Columns assigned by name, folded as the server folds them.
    pub assigned: Vec<String>,
    /// It has a RETURNING clause already.
    pub returning: bool,
    /// The end of the statement, before trailing whitespace and semicolons.
    pub end: usize,
    /// It has a top-level VALUES, so it inserts a known number of rows. Used only for messages.
    pub values: bool,
    /// It calls functions that may write.
    pub calls: bool,
    /// It reaches nothing but its own table, provided that these names are columns of it.
    pub contained: Option<Vec<String>>,
}

/// Which extra columns a rewritten statement returns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Columns {
    /// The server can return the old version of a row, as PostgreSQL 18 can.
    pub old_rows: bool,
    /// The OID of the named table is followed by the statement's [`STAMP`] and by `atone.lock_wait`, each after a space.
    pub stamp: bool,
}

/// The stamp of a prepared statement: when the server last analysed it, in hexadecimal. It is NULL if that was in the current
/// transaction.
///
/// The server evaluates `'now'` when it analyses a statement, and it analyses a prepared one again after any change to the definition of
/// its tables. So while a statement returns the same stamp, its tables are unchanged. A stamp from the current transaction
/// could come again after a second analysis, and is therefore withheld.
pub const STAMP: &str = "pg_catalog.encode(pg_catalog.timestamptz_send(nullif('now'::pg_catalog.timestamptz, pg_catalog.now())), 'hex')";

impl Columns {
    /// The first extra column, for the table with this name.
    pub(super) fn named_table(self, name: &str) -> String {
        let oid = format!("$atone$ {name} $atone$::pg_catalog.regclass::pg_catalog.oid");
        if !self.stamp {
            return format!("{oid}::pg_catalog.text");
        }
        format!(
            "pg_catalog.concat({oid}, ' ', {STAMP}, ' ', pg_catalog.current_setting('atone.lock_wait', true))"
        )
    }
}

impl Write {
    /// Gives the statement four extra columns: target table, the row's table or partition, the row, and the
    /// old row (NULL if inserted, empty if unavailable). A client's RETURNING stays in place, because error
    /// positions count from the start. `keys` limits each row to its key parts.
    pub fn rewrite(&self, sql: &str, columns: Columns, keys: Option<&KeyParts<'_>>) -> Rewrite {
        let table = columns.named_table(&sql[self.table.clone()]);
        let row = &sql[self.reference.clone()];
        let before = sent("\"atone old\"", keys);
        let (clause, old) = match (self.returning, columns.old_rows && !self.assigned.is_empty()) {
            (true, _) => (",", "''"),
            (false, false) => (" RETURNING", "''"),
            (false, true) => (" RETURNING WITH (OLD AS \"atone old\")", before.as_str()),
        };
        let added = format!("{clause} {table}, {row}.tableoid::pg_catalog.text, {}, {old}", sent(row, keys));
        Rewrite { edits: vec![(self.end..self.end, added)], ends_with_edit: true }
    }
}

/// The expression for a row in binary format, whole or only its key parts.
pub(super) fn sent(row: &str, keys: Option<&KeyParts<'_>>) -> String {
    let what = keys.map_or_else(|| format!("{row}.*"), |keys| keys.of(row));
    format!("pg_catalog.encode(pg_catalog.record_send({what}), 'hex')")
}

/// Classifies when `standard_conforming_strings` is unknown. Both settings must agree.
pub fn classify_either_way(sql: &[u8]) -> Class {
    let class = classify(sql, true);
    if sql.contains(&b'\\') && class != classify(sql, false) {
        return unsupported("a statement whose meaning depends on standard_conforming_strings");
    }
    class
}

/// The server truncates identifiers to this many bytes.
const LONGEST: usize = 63;
const COUNTED: Class = Class::Counted(Counted::Plain);

fn unsupported(what: impl Into<String>) -> Class {
    Class::Unsupported(Unsupported::new(what))
}

/// Classifies one statement. A second one after a semicolon is unsupported.
pub fn classify(sql: &[u8], standard: bool) -> Class {
    match tokens(sql, standard) {
        Err(error) => unsupported(error.to_string()),
        Ok(all) => {
            let end = all.iter().rposition(|t| !t.is_punct(sql, b';')).map_or(0, |p| p + 1);
            Tokens { sql, tokens: &all[..end] }.classify_with(standard)
        }
    }
}

/// A statement, token by token.
pub(super) struct Tokens<'a> {
    pub sql: &'a [u8],
    pub tokens: &'a [Token],
}

impl Tokens<'_> {
    pub fn is(&self, at: usize, word: &str) -> bool {
        self.tokens.get(at).is_some_and(|t| t.is_word(self.sql, word))
    }

    pub fn is_punct(&self, at: usize, sign: u8) -> bool {
        self.tokens.get(at).is_some_and(|t| t.is_punct(self.sql, sign))
    }

    pub fn has(&self, word: &str) -> bool {
        self.tokens.iter().any(|t| t.is_word(self.sql, word))
    }

    /// A name as the server folds it.
    pub fn name(&self, at: usize) -> Option<String> {
        let token = self.tokens.get(at)?;
        let text = std::str::from_utf8(token.text(self.sql)).ok()?;
        let mut name = match token.kind {
            Kind::Word => text.to_ascii_lowercase(),
            Kind::Quoted if text.starts_with('"') => text.get(1..text.len() - 1)?.replace("\"\"", "\""),
            Kind::Quoted | Kind::String | Kind::Number | Kind::Param | Kind::Variable | Kind::Punct => {
                return None;
            }
        };
        while name.len() > LONGEST {
            name.pop();
        }
        Some(name)
    }

    pub fn classify(&self) -> Class {
        if self.tokens.iter().any(|t| t.is_punct(self.sql, b';')) {
            return unsupported("a multi-statement query");
        }
        let Some(mut first) = self.tokens.iter().position(|t| !t.is_punct(self.sql, b'(')) else {
            return Class::Empty;
        };
        if let Some(control) = self.control() {
            return control.map_or_else(Class::Unsupported, Class::Control);
        }
        if self.is(0, "WITH") {
            let Some(main) = self.main_verb() else { return COUNTED };
            first = main;
        }
        let verb = String::from_utf8_lossy(self.tokens[first].text(self.sql)).to_ascii_uppercase();
        match verb.as_str() {
            "SELECT" | "TABLE" | "VALUES" => match (self.read(), self.locks()) {
                (Class::Read, Locks::Of(mut locking)) => {
                    locking.calls = self.counted_if_it_may_call(Class::Read) != Class::Read;
                    Class::Locking(Some(locking))
                }
                (Class::Read, Locks::Unclear) => Class::Locking(None),
                (class, _) => self.counted_if_it_may_call(class),
            },
            "SHOW" | "FETCH" | "MOVE" | "CLOSE" => Class::Read,
            // Its query, including any writes of its functions, runs during the commit.
            "DECLARE" if (1..self.tokens.len()).any(|at| self.is(at - 1, "WITH") && self.is(at, "HOLD")) => {
                unsupported("DECLARE … WITH HOLD")
            }
            "DECLARE" => match self.locks() {
                Locks::None => self.counted_if_it_may_call(self.read()),
                Locks::Unclear | Locks::Of(_) => Class::Locking(None),
            },
            "EXPLAIN" => self.explain(),
            "COPY" => self.copy(),
            "INSERT" | "UPDATE" | "DELETE" => self.write(first).map_or(COUNTED, Class::Write),
            "MERGE" | "WITH" => COUNTED,
            "CALL" | "DO" => Class::Counted(Counted::Procedure),
            "EXECUTE" => self.name(1).map_or_else(
                || unsupported("EXECUTE without a name"),
                |name| Class::Counted(Counted::Execute(name)),
            ),
            "BEGIN" => Class::Begin,
            "START" if self.is(1, "TRANSACTION") => Class::Begin,
            "COMMIT" | "END" if self.is(1, "PREPARED") => unsupported("COMMIT PREPARED"),
            "COMMIT" | "END" => Class::Commit { chain: self.chains() },
            "ROLLBACK" | "ABORT" => self.rollback(),
            "SAVEPOINT" => {
                self.name(1).map_or_else(|| unsupported("SAVEPOINT without a name"), Class::Savepoint)
            }
            "RELEASE" => self
                .name(1 + usize::from(self.is(1, "SAVEPOINT")))
                .map_or_else(|| unsupported("RELEASE without a name"), Class::Release),
            "RESET" if self.is(1, "ALL") => Class::ResetAll,
            "SET" | "RESET" | "DEALLOCATE" | "UNLISTEN" | "LISTEN" | "NOTIFY" => Class::Session,
            // The service account must be able to read the before images.
            "LOCK" if !self.has("MODE") || self.has("ACCESS") && self.has("EXCLUSIVE") => unsupported(
                "LOCK TABLE in ACCESS EXCLUSIVE MODE, which keeps the proxy from reading the table,",
            ),
            "LOCK" => Class::Session,
            "DISCARD" if self.is(1, "ALL") => Class::DiscardAll,
            "DISCARD" if self.is(1, "PLANS") || self.is(1, "SEQUENCES") => Class::Session,
            "DISCARD" => COUNTED,
            "PREPARE" if self.is(1, "TRANSACTION") => unsupported("PREPARE TRANSACTION"),
            "PREPARE" => Class::Session,
            "TRUNCATE" => unsupported(verb),
            other => unsupported(format!(
                "{}, which cannot be undone,",
                other.chars().take(32).collect::<String>()
            )),
        }
    }

    fn chains(&self) -> bool {
        self.has("CHAIN") && !self.has("NO")
    }

    fn rollback(&self) -> Class {
        if self.is(1, "PREPARED") {
            return unsupported("ROLLBACK PREPARED");
        }
        let Some(to) = self.tokens.iter().position(|t| t.is_word(self.sql, "TO")) else {
            return Class::Rollback { chain: self.chains() };
        };
        let at = to + 1 + usize::from(self.is(to + 1, "SAVEPOINT") && to + 2 < self.tokens.len());
        self.name(at).map_or_else(|| unsupported("ROLLBACK TO without a name"), Class::RollbackTo)
    }

    fn read(&self) -> Class {
        // SELECT … INTO creates a table. INTO appears nowhere else at the top level of a read.
        let mut depth = 0_i32;
        for token in self.tokens {
            match token.text(self.sql) {
                b"(" => depth += 1,
                b")" => depth -= 1,
                _ if depth == 0 && token.is_word(self.sql, "INTO") => {
                    return unsupported("SELECT … INTO a table");
                }
                _ => {}
            }
        }
        if self.writes_inside() { COUNTED } else { Class::Read }
    }

    /// A read that calls a function that may write is counted.
    fn counted_if_it_may_call(&self, class: Class) -> Class {
        if class == Class::Read && self.may_call_writer() { COUNTED } else { class }
    }

    fn explain(&self) -> Class {
        let quoted =
            |t: &Token| t.kind == Kind::Quoted && t.text(self.sql).eq_ignore_ascii_case(b"\"analyze\"");
        if !self.has("ANALYZE") && !self.has("ANALYSE") && !self.tokens.iter().any(quoted) {
            // The planner calls some functions.
            return self.counted_if_it_may_call(Class::Read);
        }
        let has = |words: &[&str]| words.iter().any(|w| self.has(w));
        match () {
            () if has(&["CREATE", "REFRESH", "DECLARE"]) => {
                unsupported("EXPLAIN ANALYZE of CREATE, REFRESH or DECLARE")
            }
            () if has(&["INSERT", "UPDATE", "DELETE", "MERGE", "EXECUTE"]) => COUNTED,
            () => self.counted_if_it_may_call(Class::Read),
        }
    }

    fn copy(&self) -> Class {
        if self.has("PROGRAM") {
            return unsupported("COPY … PROGRAM");
        }
        let mut depth = 0_i32;
        for token in self.tokens {
            match token.text(self.sql) {
                b"(" => depth += 1,
                b")" => depth -= 1,
                _ if depth == 0 && token.is_word(self.sql, "FROM") => return Class::Counted(Counted::Copy),
                _ if depth == 0 && token.is_word(self.sql, "TO") => break,
                _ => {}
            }
        }
        let to_file = |at: usize| {
            self.is(at, "TO")
                && self.tokens.get(at + 1).is_some_and(|t| matches!(t.kind, Kind::Quoted | Kind::String))
        };
        if (0..self.tokens.len()).any(to_file) {
            return unsupported("COPY … TO a server-side file");
        }
        match (self.writes_inside(), self.locks()) {
            (true, _) => COUNTED,
            (false, Locks::None) => self.counted_if_it_may_call(Class::Read),
            (false, Locks::Unclear | Locks::Of(_)) => Class::Locking(None),
        }
    }

    /// The verb after `WITH name AS (…), …`: the first one outside parentheses.
    fn main_verb(&self) -> Option<usize> {
        let mut depth = 0_i32;
        for (at, token) in self.tokens.iter().enumerate() {
            match token.text(self.sql) {
                b"(" => depth += 1,
                b")" => depth -= 1,
                _ if depth == 0
                    && at > 1
                    && ["SELECT", "TABLE", "VALUES", "INSERT", "UPDATE", "DELETE", "MERGE"]
                        .iter()
                        .any(|w| self.is(at, w)) =>
                {
                    return Some(at);
                }
                _ => {}
            }
        }
        None
    }

    /// Whether a write is nested in parentheses. `FOR NO KEY UPDATE` and `DO UPDATE` do not count.
    pub fn writes_inside(&self) -> bool {
        let writes = |at: usize| {
            let none = ["FOR", "KEY", "DO"].iter().any(|w| self.is(at - 1, w)) || self.is_punct(at - 1, b'.');
            !none && ["INSERT", "UPDATE", "DELETE", "MERGE"].iter().any(|w| self.is(at, w))
        };
        let mut depth = 0_i32;
        (1..self.tokens.len()).any(|at| {
            depth += i32::from(self.is_punct(at - 1, b'(')) - i32::from(self.is_punct(at - 1, b')'));
            depth > 0 && writes(at)
        })
    }
}

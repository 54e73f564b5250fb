//! Decides what happens to a statement outside a global transaction. Nothing is refused: what cannot be analysed is
//! checked by table, or runs behind a fence.

use super::{
    Statement,
    kind::{DEFINER, Inspection, computes, defines_routine, ends_plainly, goes_on, inspection},
    parts::{Parts, parts},
    read_kind::{may_lock, surely_free},
};
use crate::wire::mysql::scan::{Effect, effect};
use atone_undo_log::{
    mysql::{
        analyze::{Class, Completion, Taken, classify, split, taken},
        sql::{SqlMode, is_unconditional, tokens},
    },
    token::{Kind as TokenKind, Token},
};
use std::ops::Range;

/// First words of statements that may write without capture.
const UNPARSED: [&str; 19] = [
    "INSERT", "UPDATE", "DELETE", "REPLACE", "LOAD", "CALL", "EXECUTE", "WITH", "BINLOG", "EXPLAIN", "DESC",
    "DESCRIBE", "BEGIN", "IF", "CASE", "LOOP", "WHILE", "FOR", "DECLARE",
];

/// What the route depends on, besides the statement.
#[derive(Clone, Copy, Default)]
pub struct LocalState {
    pub sql_mode: SqlMode,
    /// The local transaction has writes or savepoints.
    pub has_writes: bool,
    pub tables_locked: bool,
    /// The client has enabled multi-statements.
    pub multi_statements: bool,
    /// The statement came as text, and has a semicolon before its end.
    pub may_split: bool,
    /// Its character set may hide quotes from the lexer.
    pub unreadable: bool,
}

/// How a statement is run.
#[derive(Debug, PartialEq, Eq)]
pub enum LocalRoute {
    Relay,
    /// The first route if the catalog shows no function or view in it that writes or locks, else the second.
    BySideEffect(Box<[Self; 2]>),
    /// Each of its statements is routed separately.
    Split(Parts),
    /// It may write and commit, so it runs behind a fence.
    Fenced,
    LockingRead,
    /// A read, which may call a function that writes.
    Read,
    /// An INSERT, UPDATE or DELETE whose keys may be captured.
    Write,
    /// It may write in ways that the proxy does not analyse.
    Unparsed,
    /// It truncates, drops or alters tables, and commits implicitly.
    Ddl(Taken),
    /// It may commit the open transaction, which is checked first.
    Commits {
        chain: bool,
    },
    Rollback,
    Savepoint(String),
    /// A SAVEPOINT whose name cannot be compared reliably.
    UnnamedSavepoint,
    RollbackTo(String),
    Release(String),
    /// LOCK TABLES.
    Lock,
    /// It releases table locks and commits the open transaction.
    Unlock,
    /// XA PREPARE or XA COMMIT … ONE PHASE, with the XA transaction id.
    XaCommits(String),
    /// XA END. No query can run after it, so keys must be read before.
    XaEnd,
}

pub fn route_local(statement: &Statement, inspection: Inspection, state: LocalState) -> LocalRoute {
    let text = &statement.text;
    match inspection {
        Inspection::None if may_lock(text) => LocalRoute::LockingRead,
        Inspection::None => LocalRoute::Relay,
        Inspection::Calls => LocalRoute::Read,
        Inspection::Full if state.may_split && state.unreadable => LocalRoute::Unparsed,
        Inspection::Full if state.may_split && is_quiet(text, state) => {
            LocalRoute::BySideEffect(Box::new([LocalRoute::Relay, route_lexed(statement, state)]))
        }
        Inspection::Full => route_lexed(statement, state),
    }
}

fn route_lexed(statement: &Statement, state: LocalState) -> LocalRoute {
    let (text, mode) = (&statement.text, state.sql_mode);
    if state.may_split
        && let Some(parts) = parts(text, mode)
    {
        return LocalRoute::Split(parts);
    }
    let mut route = route_class(&statement.class(mode), text, mode);
    if state.may_split && defines_routine(text, mode) {
        if state.multi_statements && !state.tables_locked && goes_on(text, mode) {
            return LocalRoute::Fenced;
        }
        // Only a trigger's definition concerns a table.
        if !matches!(route, LocalRoute::Ddl(_)) {
            route = LocalRoute::Commits { chain: false };
        }
    } else if state.may_split && !ends_plainly(text, mode)
        || route == LocalRoute::Write && state.tables_locked
    {
        return LocalRoute::Unparsed;
    }
    if !matches!(route, LocalRoute::Commits { .. } | LocalRoute::Ddl(_)) || !computes(text, mode) {
        return route;
    }
    // It commits whatever its query locks or writes.
    let guarded = if state.tables_locked { LocalRoute::Unparsed } else { LocalRoute::Fenced };
    if may_lock(text) && !surely_free(text) {
        guarded
    } else {
        LocalRoute::BySideEffect(Box::new([route, guarded]))
    }
}

/// Whether no part of a multi-statement writes or ends a transaction, except through what it calls.
fn is_quiet(text: &[u8], state: LocalState) -> bool {
    let mode = state.sql_mode;
    let parts = split(text, mode).unwrap_or_default();
    let Some((_, before)) = parts.split_last() else { return false };
    let quiet = |part: &Range<usize>| {
        let part = &text[part.clone()];
        !may_lock(part)
            && (matches!(
                route_class(&classify(part, mode), part, mode),
                LocalRoute::Relay | LocalRoute::Read
            ) || !state.tables_locked && inspection(part, state.has_writes) == Inspection::None)
    };
    // A SET may change how the rest is lexed. A piece of a version comment means something else on its own.
    before.iter().all(|part| effect(&text[part.clone()]) == Effect::None)
        && is_unconditional(text, mode)
        && parts.iter().all(quiet)
}

/// The route of a single statement, before the session's state is considered.
pub fn route_class(class: &Class, text: &[u8], mode: SqlMode) -> LocalRoute {
    match class {
        Class::Empty | Class::Use | Class::Control(_) | Class::Autocommit(false) => LocalRoute::Relay,
        Class::Read | Class::Set => LocalRoute::Read,
        Class::Write => LocalRoute::Write,
        Class::Begin => LocalRoute::Unlock,
        Class::Commit(completion) => LocalRoute::Commits { chain: *completion == Completion::Chain },
        Class::Autocommit(true) => LocalRoute::Commits { chain: false },
        Class::Rollback(_) => LocalRoute::Rollback,
        Class::Savepoint(name) => LocalRoute::Savepoint(name.clone()),
        Class::RollbackTo(name) => LocalRoute::RollbackTo(name.clone()),
        Class::Release(name) => LocalRoute::Release(name.clone()),
        Class::Unsupported(_) => unsupported(text, mode),
    }
}

fn unsupported(text: &[u8], mode: SqlMode) -> LocalRoute {
    let Ok(all) = tokens(text, mode) else {
        // The server either rejects it too, or lexes it differently.
        return LocalRoute::Unparsed;
    };
    let word = |at: usize| all.get(at).map(|t| String::from_utf8_lossy(t.text(text)).to_ascii_uppercase());
    let trimmed = text.trim_ascii_end().len();
    let (first, second) = (word(0).unwrap_or_default(), word(1).unwrap_or_default());
    match first.as_str() {
        "XA" => xa(text, &all, &second),
        "LOCK" if second.starts_with("TABLE") => LocalRoute::Lock,
        "FLUSH" if all.iter().any(|t| t.is_word(text, "LOCK") || t.is_word(text, "EXPORT")) => {
            LocalRoute::Lock
        }
        "UNLOCK" => LocalRoute::Unlock,
        "SET" if second == "STATEMENT" => LocalRoute::Unparsed,
        "ANALYZE" if !["TABLE", "LOCAL", "NO_WRITE_TO_BINLOG"].contains(&second.as_str()) => {
            LocalRoute::Unparsed
        }
        "CREATE" | "ALTER" | "DROP" | "RENAME" | "TRUNCATE"
            if !all.iter().any(|t| t.is_punct(text, b';') && t.end < trimmed) =>
        {
            taken(text, mode).map_or(LocalRoute::Commits { chain: false }, LocalRoute::Ddl)
        }
        // A trigger with a compound body and nothing after it.
        "CREATE"
            if ends_with_end(text, &all) && all.iter().take(DEFINER).any(|t| t.is_word(text, "TRIGGER")) =>
        {
            taken(text, mode).map_or(LocalRoute::Commits { chain: false }, LocalRoute::Ddl)
        }
        "CREATE" | "ALTER" | "DROP" => LocalRoute::Commits { chain: false },
        // Several statements, or one that does not start with a word.
        _ if all.iter().any(|t| t.is_punct(text, b';')) => LocalRoute::Unparsed,
        "SELECT" | "SHOW" | "TABLE" | "VALUES" => LocalRoute::Read,
        "SAVEPOINT" => LocalRoute::UnnamedSavepoint,
        "ROLLBACK" | "RELEASE" => LocalRoute::Relay,
        _ if all.first().is_some_and(|t| t.kind != TokenKind::Word) => LocalRoute::Unparsed,
        // It may contain whitespace of another character set.
        other if UNPARSED.contains(&other) || !other.is_ascii() => LocalRoute::Unparsed,
        _ => LocalRoute::Commits { chain: false },
    }
}

fn ends_with_end(text: &[u8], all: &[Token]) -> bool {
    all.iter().rev().find(|t| !t.is_punct(text, b';')).is_some_and(|t| t.is_word(text, "END"))
}

fn xa(text: &[u8], all: &[Token], second: &str) -> LocalRoute {
    let mut end = all.len();
    while end > 0 && all[end - 1].is_punct(text, b';') {
        end -= 1;
    }
    let one_phase = end > 4 && all[end - 2].is_word(text, "ONE") && all[end - 1].is_word(text, "PHASE");
    let until = if one_phase { end - 2 } else { end };
    let name = || {
        let span = all.get(2)?.start..all.get(until.checked_sub(1)?)?.end;
        Some(String::from_utf8_lossy(text.get(span)?).into_owned())
    };
    match second {
        "PREPARE" => LocalRoute::XaCommits(name().unwrap_or_default()),
        "COMMIT" if one_phase => LocalRoute::XaCommits(name().unwrap_or_default()),
        "ROLLBACK" => LocalRoute::Rollback,
        "END" => LocalRoute::XaEnd,
        _ => LocalRoute::Relay,
    }
}

#[cfg(test)]
mod tests {
    use super::{super::parts::may_be_multi_statement, *};

    fn of(sql: &str) -> LocalRoute {
        route_class(&classify(sql.as_bytes(), SqlMode::default()), sql.as_bytes(), SqlMode::default())
    }

    #[test]
    fn each_class_has_one_route() {
        let name = |name: &str| name.to_owned();
        for (sql, route) in [
            ("UPDATE t SET v = 1", LocalRoute::Write),
            ("REPLACE INTO t VALUES (1)", LocalRoute::Write),
            ("CALL p()", LocalRoute::Unparsed),
            ("/*!50000 UPDATE t SET v = 1 */", LocalRoute::Unparsed),
            ("/*!40000 ALTER TABLE t DISABLE KEYS */", LocalRoute::Commits { chain: false }),
            ("SET STATEMENT max_statement_time = 1 FOR UPDATE t SET v = 1", LocalRoute::Unparsed),
            ("ANALYZE UPDATE t SET v = 1", LocalRoute::Unparsed),
            ("ANALYZE TABLE t", LocalRoute::Commits { chain: false }),
            ("COMMIT AND CHAIN", LocalRoute::Commits { chain: true }),
            ("START TRANSACTION", LocalRoute::Unlock),
            ("DROP VIEW t", LocalRoute::Commits { chain: false }),
            ("DROP TABLE t;", LocalRoute::Ddl(taken(b"DROP TABLE t", SqlMode::default()).unwrap())),
            ("LOCK TABLES t WRITE", LocalRoute::Lock),
            ("FLUSH TABLES t FOR EXPORT", LocalRoute::Lock),
            ("FLUSH STATUS", LocalRoute::Commits { chain: false }),
            ("XA PREPARE 'a','b'", LocalRoute::XaCommits(name("'a','b'"))),
            ("XA COMMIT 'a' ONE PHASE;", LocalRoute::XaCommits(name("'a'"))),
            ("XA COMMIT 'a'", LocalRoute::Relay),
            ("XA ROLLBACK 'a'", LocalRoute::Rollback),
            ("XA END 'a'", LocalRoute::XaEnd),
            ("SELECT 1", LocalRoute::Read),
            ("UPDATE t SET v = 'open", LocalRoute::Unparsed),
        ] {
            assert_eq!(of(sql), route, "{sql}");
        }
    }

    #[test]
    fn the_route_follows_the_sessions_state() {
        let idle = LocalState { multi_statements: true, ..LocalState::default() };
        let locked = LocalState { tables_locked: true, ..idle };
        for (sql, state, expected) in [
            ("SELECT 1", idle, "Relay"),
            ("SELECT f(1)", idle, "Read"),
            ("SELECT a FROM t FOR UPDATE", idle, "LockingRead"),
            ("UPDATE t SET a = ';' /* note */", idle, "Write"),
            ("UPDATE t SET a = 1", locked, "Unparsed"),
            ("COMMIT", idle, "Relay"),
            ("COMMIT", LocalState { has_writes: true, ..idle }, "Commits"),
            ("SELECT 1; SELECT f(2)", idle, "BySideEffect([Relay, Split"),
            ("SELECT 1; DELETE FROM t", idle, "Split"),
            ("SELECT 1; DELETE FROM t", LocalState { unreadable: true, ..idle }, "Unparsed"),
            ("CREATE PROCEDURE p() BEGIN DELETE FROM t; END", idle, "Commits"),
            ("CREATE PROCEDURE p() BEGIN DELETE FROM t; END; CALL p()", idle, "Fenced"),
            ("CREATE TABLE u SELECT a FROM t FOR UPDATE", idle, "Fenced"),
            ("CREATE TABLE u SELECT a FROM t FOR UPDATE", locked, "Unparsed"),
        ] {
            let state = LocalState { may_split: may_be_multi_statement(sql.as_bytes()), ..state };
            let depth = inspection(sql.as_bytes(), state.has_writes || state.tables_locked);
            let found = format!("{:?}", route_local(&Statement::new(sql.into()), depth, state));
            assert!(found.starts_with(expected), "{sql}: {found}");
        }
    }
}

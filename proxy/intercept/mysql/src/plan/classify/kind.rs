//! What a statement does to rows and transactions.
//!
//! [`Class`] answers that for a global transaction, which refuses whatever it does not know. Outside one nothing is refused,
//! so [`Kind`] also sorts those statements: DDL, LOCK TABLES, XA, procedures.

use super::words::DEFINER;
use atone_sql::{
    mysql::{
        analyze::{Class, Completion, Taken, taken},
        sql::SqlMode,
    },
    token::{Kind as TokenKind, Token},
};

/// First words of statements that may write without capture.
const UNPARSED: [&str; 19] = [
    "INSERT", "UPDATE", "DELETE", "REPLACE", "LOAD", "CALL", "EXECUTE", "WITH", "BINLOG", "EXPLAIN", "DESC",
    "DESCRIBE", "BEGIN", "IF", "CASE", "LOOP", "WHILE", "FOR", "DECLARE",
];

/// What a statement is to a local transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The statement touches no row.
    Inert,
    /// A read or a SET. Either may call a function that writes.
    Read,
    /// An INSERT, UPDATE or DELETE, for which the proxy may be able to find the keys of the written rows.
    Write,
    /// The statement may write in ways that the proxy does not analyse.
    Unparsed,
    /// The statement truncates, drops or alters tables, and commits implicitly. `Taken` names the objects whose undo records it
    /// would invalidate.
    Ddl(Taken),
    Commits(Commits),
    Rollback,
    Savepoint(Savepoint),
    /// XA END. No query can run after it.
    XaEnd,
}

/// How a statement commits the open transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Commits {
    /// It may commit. The status flags of its reply show whether it has.
    Perhaps,
    /// COMMIT AND CHAIN, which opens the next one.
    AndChain,
    /// LOCK TABLES.
    AndLock,
    /// BEGIN or UNLOCK TABLES. Both also release the session's table locks.
    AndUnlock,
    /// XA PREPARE or XA COMMIT … ONE PHASE, with the XA transaction id.
    Xa(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Savepoint {
    Set(String),
    /// A SAVEPOINT whose name cannot be compared reliably.
    SetUnknown,
    RollbackTo(String),
    Release(String),
}

/// The kind of a statement of this `class`. `all` are the tokens of `text`.
pub(crate) fn kind_of(text: &[u8], all: &[Token], class: &Class, mode: SqlMode) -> Kind {
    match class {
        // `Autocommit` is a SET of `autocommit`, with the new value. Turning it off does nothing, and turning it on may commit.
        Class::Empty | Class::Use | Class::Control(_) | Class::Autocommit(false) => Kind::Inert,
        Class::Read | Class::Set => Kind::Read,
        Class::Write => Kind::Write,
        Class::Begin => Kind::Commits(Commits::AndUnlock),
        Class::Commit(Completion::Chain) => Kind::Commits(Commits::AndChain),
        Class::Commit(_) | Class::Autocommit(true) => Kind::Commits(Commits::Perhaps),
        Class::Rollback(_) => Kind::Rollback,
        Class::Savepoint(name) => Kind::Savepoint(Savepoint::Set(name.clone())),
        Class::RollbackTo(name) => Kind::Savepoint(Savepoint::RollbackTo(name.clone())),
        Class::Release(name) => Kind::Savepoint(Savepoint::Release(name.clone())),
        Class::Unsupported(_) => unsupported(text, all, mode),
    }
}

/// The kind of a statement that a global transaction refuses, judged by its first words.
///
/// Two answers are safe for what is not understood. With `Unparsed`, the statement is checked for writes afterwards. With
/// `Commits::Perhaps`, the earlier writes are checked before it.
fn unsupported(text: &[u8], all: &[Token], mode: SqlMode) -> Kind {
    let word = |at: usize| all.get(at).map(|t| String::from_utf8_lossy(t.text(text)).to_ascii_uppercase());
    let text_end = text.trim_ascii_end().len();
    let has_inner_semicolon = || all.iter().any(|token| token.is_punct(text, b';') && token.end < text_end);
    // `DEFINER` is the most words that can lie between CREATE and TRIGGER.
    let defines_trigger = || all.iter().take(DEFINER).any(|token| token.is_word(text, "TRIGGER"));
    // `taken` names the tables whose undo records the DDL would invalidate, if there are any.
    let ddl = || taken(text, mode).map_or(Kind::Commits(Commits::Perhaps), Kind::Ddl);
    let first = word(0).unwrap_or_default();
    let second = word(1).unwrap_or_default();
    match first.as_str() {
        "XA" => xa(text, all, &second),
        "LOCK" if second.starts_with("TABLE") => Kind::Commits(Commits::AndLock),
        // FLUSH TABLES … WITH READ LOCK and … FOR EXPORT take table locks too.
        "FLUSH" if all.iter().any(|t| t.is_word(text, "LOCK") || t.is_word(text, "EXPORT")) => {
            Kind::Commits(Commits::AndLock)
        }
        "UNLOCK" => Kind::Commits(Commits::AndUnlock),
        // On MariaDB, SET STATEMENT … FOR and `ANALYZE UPDATE …` run the statement behind them.
        "SET" if second == "STATEMENT" => Kind::Unparsed,
        "ANALYZE" if !["TABLE", "LOCAL", "NO_WRITE_TO_BINLOG"].contains(&second.as_str()) => Kind::Unparsed,
        // One DDL statement.
        "CREATE" | "ALTER" | "DROP" | "RENAME" | "TRUNCATE" if !has_inner_semicolon() => ddl(),
        // A trigger with a compound body and nothing after it. It is DDL on its table, because an undo would fire the new
        // trigger.
        "CREATE" if ends_with_end(text, all) && defines_trigger() => ddl(),
        // The text has inner semicolons, which are assumed to belong to a routine's body. `statement::route` handles a real
        // multi-statement such as `DROP TABLE a; UPDATE …` without asking for this kind. It splits the text, checks it as
        // `Unparsed`, or runs it under a *fence*, which keeps global transactions out of its tables meanwhile.
        "CREATE" | "ALTER" | "DROP" => Kind::Commits(Commits::Perhaps),
        // Several statements, or one that does not start with a word.
        _ if all.iter().any(|t| t.is_punct(text, b';')) => Kind::Unparsed,
        "SELECT" | "SHOW" | "TABLE" | "VALUES" => Kind::Read,
        // The savepoint statements get here only in a form that was not understood, such as with an unusual name. Ignoring such a
        // ROLLBACK TO or RELEASE is safe, because all earlier writes are then still checked.
        "SAVEPOINT" => Kind::Savepoint(Savepoint::SetUnknown),
        "ROLLBACK" | "RELEASE" => Kind::Inert,
        _ if all.first().is_some_and(|t| t.kind != TokenKind::Word) => Kind::Unparsed,
        // A word outside ASCII may hide a word of `UNPARSED` behind whitespace of another character set.
        other if UNPARSED.contains(&other) || !other.is_ascii() => Kind::Unparsed,
        _ => Kind::Commits(Commits::Perhaps),
    }
}

/// Whether the last word before any final semicolons is END.
fn ends_with_end(text: &[u8], all: &[Token]) -> bool {
    all.iter().rev().find(|t| !t.is_punct(text, b';')).is_some_and(|t| t.is_word(text, "END"))
}

/// The kind of an XA statement, whose `second` word is given in upper case.
fn xa(text: &[u8], all: &[Token], second: &str) -> Kind {
    let mut end = all.len();
    while end > 0 && all[end - 1].is_punct(text, b';') {
        end -= 1;
    }

    // The XA transaction id runs from the third token to the end, or to ONE PHASE.
    let one_phase = end > 4 && all[end - 2].is_word(text, "ONE") && all[end - 1].is_word(text, "PHASE");
    let until = if one_phase { end - 2 } else { end };
    let name = || {
        let span = all.get(2)?.start..all.get(until.checked_sub(1)?)?.end;
        Some(String::from_utf8_lossy(text.get(span)?).into_owned())
    };
    match second {
        "PREPARE" => Kind::Commits(Commits::Xa(name().unwrap_or_default())),
        "COMMIT" if one_phase => Kind::Commits(Commits::Xa(name().unwrap_or_default())),
        "ROLLBACK" => Kind::Rollback,
        "END" => Kind::XaEnd,
        // These are XA START, XA RECOVER, and the XA COMMIT of a transaction that is prepared already.
        _ => Kind::Inert,
    }
}

#[cfg(test)]
mod tests {
    use super::{super::facts::Facts, *};

    #[test]
    fn each_statement_has_one_kind() {
        let name = |name: &str| name.to_owned();
        for (sql, kind) in [
            ("UPDATE t SET v = 1", Kind::Write),
            ("REPLACE INTO t VALUES (1)", Kind::Write),
            ("CALL p()", Kind::Unparsed),
            ("/*!50000 UPDATE t SET v = 1 */", Kind::Unparsed),
            ("/*!40000 ALTER TABLE t DISABLE KEYS */", Kind::Commits(Commits::Perhaps)),
            ("SET STATEMENT max_statement_time = 1 FOR UPDATE t SET v = 1", Kind::Write),
            ("SET STATEMENT unique_checks = 0 FOR UPDATE t SET v = 1", Kind::Unparsed),
            ("ANALYZE UPDATE t SET v = 1", Kind::Unparsed),
            ("ANALYZE TABLE t", Kind::Commits(Commits::Perhaps)),
            ("COMMIT AND CHAIN", Kind::Commits(Commits::AndChain)),
            ("START TRANSACTION", Kind::Commits(Commits::AndUnlock)),
            ("DROP VIEW t", Kind::Commits(Commits::Perhaps)),
            ("DROP TABLE t;", Kind::Ddl(taken(b"DROP TABLE t", SqlMode::default()).unwrap())),
            ("LOCK TABLES t WRITE", Kind::Commits(Commits::AndLock)),
            ("FLUSH TABLES t FOR EXPORT", Kind::Commits(Commits::AndLock)),
            ("FLUSH STATUS", Kind::Commits(Commits::Perhaps)),
            ("XA PREPARE 'a','b'", Kind::Commits(Commits::Xa(name("'a','b'")))),
            ("XA COMMIT 'a' ONE PHASE;", Kind::Commits(Commits::Xa(name("'a'")))),
            ("XA COMMIT 'a'", Kind::Inert),
            ("XA ROLLBACK 'a'", Kind::Rollback),
            ("XA END 'a'", Kind::XaEnd),
            ("SELECT 1", Kind::Read),
            ("UPDATE t SET v = 'open", Kind::Unparsed),
        ] {
            assert_eq!(Facts::of(sql.as_bytes(), SqlMode::default()).kind, kind, "{sql}");
        }
    }
}

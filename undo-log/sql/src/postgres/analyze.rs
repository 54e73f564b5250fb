//! Classifies a PostgreSQL statement: what it does to rows and to the local transaction, and so how a global transaction must run
//! it. The class of a plain write also says where its RETURNING clause goes.
//!
//! The input is the *outline*, which is the structure of a statement: its query blocks, with their tables, conditions and clauses
//! (`crate::outline`).
//!
//! Nothing is inferred about rows or tables. The server reports the target table, and its *counters* of changed rows for each
//! table reveal any other writes. So a statement that may write, and whose outline has an unknown part, is [`Class::Counted`].
//!
//! `standard` is always the session's `standard_conforming_strings`. A list of words, as in `is(at, "A B")` or `has("A B")`,
//! means any one of them.

use super::write::Write;
use super::{
    control::control,
    functions::may_call_writer,
    lexer::outline,
    locking::{Locking, locking},
    write::write,
};
use crate::{
    control::Control,
    outline::{ClauseKind, Outline, StatementKind},
    token::{Cursor, Kind},
    unsupported::Unsupported,
};

/// A statement's effect on transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Class {
    /// Only whitespace and comments.
    Empty,
    /// A read. If a function writes anyway, the server's counters reveal it.
    Read,
    /// A query or cursor with a clause such as `FOR UPDATE`. It holds `None` if the proxy cannot determine which rows it locks.
    Locking(Option<Locking>),
    /// Changes settings, cursors or names of the session, and takes no snapshot.
    Session,
    /// INSERT, UPDATE or DELETE.
    Write(Write),
    /// A statement that may write rows to which the proxy cannot add a RETURNING clause. The server's counters show which tables
    /// it has changed. At the end of the local transaction, the proxy searches those for the changed rows.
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
    /// A control statement, such as `SELECT atone_commit(…)`, which the proxy executes itself.
    Control(Control),
    /// A global transaction refuses it, mostly because it may make changes that cannot be undone.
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

/// Classifies when `standard_conforming_strings` is unknown. That setting matters only for a text with a backslash. Such a text
/// is unsupported unless both settings give the same class.
pub fn classify_either_way(sql: &[u8]) -> Class {
    let class = classify(sql, true);
    if sql.contains(&b'\\') && class != classify(sql, false) {
        return unsupported("a statement whose meaning depends on standard_conforming_strings");
    }
    class
}

const COUNTED: Class = Class::Counted(Counted::Plain);

/// `what` becomes the subject of the error message, so a relative clause in it ends with a comma.
fn unsupported(what: impl Into<String>) -> Class {
    Class::Unsupported(Unsupported::new(what))
}

/// Like [`Class::of`], for a text.
pub fn classify(sql: &[u8], standard: bool) -> Class {
    outline(sql, standard)
        .map_or_else(|error| unsupported(error.to_string()), |outline| Class::of(&outline, standard))
}

impl Class {
    /// Classifies one statement. A second one after a semicolon is unsupported. `standard` is `standard_conforming_strings`.
    pub fn of(outline: &Outline<'_>, standard: bool) -> Self {
        let statement = match outline.statements() {
            [] => return Self::Empty,
            [statement] => statement,
            _ => return unsupported("a multi-statement query"),
        };
        let tokens = outline.part(&statement.span);
        if let Some(control) = control(tokens, standard) {
            return control.map_or_else(Self::Unsupported, Self::Control);
        }
        match statement.kind {
            // The outline has found no verb behind a WITH clause that it cannot read, so the statement may write.
            StatementKind::Query if statement.verb.is_none() => COUNTED,
            StatementKind::Query => query(outline, || locking(outline)),
            // Only MySQL has REPLACE, so it is an unknown command here.
            StatementKind::Write if tokens.is(0, "REPLACE") => command(outline, tokens),
            // `write` gives `None` for a form that cannot be captured through RETURNING.
            StatementKind::Write => write(outline).map_or(COUNTED, Self::Write),
            StatementKind::Command => command(outline, tokens),
        }
    }
}

/// The class of a statement that is neither a query nor a write.
fn command(outline: &Outline<'_>, tokens: Cursor<'_>) -> Class {
    let Some(first) = tokens.indexes().find(|at| !tokens.is_punct(*at, b'(')) else { return Class::Empty };
    let verb = String::from_utf8_lossy(tokens.spelling(first)).to_ascii_uppercase();
    let named = |at: usize, class: fn(String) -> Class| {
        tokens.name(at).map_or_else(|| unsupported(format!("{verb} without a name")), class)
    };
    match verb.as_str() {
        "SHOW" | "FETCH" | "MOVE" | "CLOSE" => Class::Read,
        // Its query, including any writes of its functions, runs during the commit.
        "DECLARE" if tokens.has_phrase("WITH HOLD") => unsupported("DECLARE … WITH HOLD"),
        "DECLARE" if outline.locking_clauses() > 0 => Class::Locking(None),
        "DECLARE" => query(outline, || None),
        "EXPLAIN" => explain(tokens),
        "COPY" => copy(outline, tokens),
        "WITH" => COUNTED,
        "CALL" | "DO" => Class::Counted(Counted::Procedure),
        "EXECUTE" => named(1, |name| Class::Counted(Counted::Execute(name))),
        "BEGIN" => Class::Begin,
        "START" if tokens.is(1, "TRANSACTION") => Class::Begin,
        "COMMIT" | "END" if tokens.is(1, "PREPARED") => unsupported("COMMIT PREPARED"),
        "COMMIT" | "END" => Class::Commit { chain: chains(tokens) },
        "ROLLBACK" | "ABORT" => rollback(tokens),
        "SAVEPOINT" => named(1, Class::Savepoint),
        "RELEASE" => named(1 + usize::from(tokens.is(1, "SAVEPOINT")), Class::Release),
        "RESET" if tokens.is(1, "ALL") => Class::ResetAll,
        "SET" | "RESET" | "DEALLOCATE" | "UNLISTEN" | "LISTEN" | "NOTIFY" => Class::Session,
        // The service account must be able to read the before images. Without a MODE, LOCK is ACCESS EXCLUSIVE too.
        "LOCK" if !tokens.has("MODE") || tokens.has("ACCESS") && tokens.has("EXCLUSIVE") => {
            unsupported("LOCK TABLE in ACCESS EXCLUSIVE MODE, which keeps the proxy from reading the table,")
        }
        "LOCK" => Class::Session,
        "DISCARD" if tokens.is(1, "ALL") => Class::DiscardAll,
        "DISCARD" if tokens.is(1, "PLANS SEQUENCES") => Class::Session,
        // What remains is DISCARD TEMP, which drops the session's temporary tables.
        "DISCARD" => COUNTED,
        "PREPARE" if tokens.is(1, "TRANSACTION") => unsupported("PREPARE TRANSACTION"),
        "PREPARE" => Class::Session,
        "TRUNCATE" => unsupported(verb),
        other => {
            unsupported(format!("{}, which cannot be undone,", other.chars().take(32).collect::<String>()))
        }
    }
}

/// Whether a COMMIT or ROLLBACK has AND CHAIN.
fn chains(tokens: Cursor<'_>) -> bool {
    tokens.has("CHAIN") && !tokens.has("NO")
}

fn rollback(tokens: Cursor<'_>) -> Class {
    if tokens.is(1, "PREPARED") {
        return unsupported("ROLLBACK PREPARED");
    }
    let Some(to) = tokens.find("TO") else { return Class::Rollback { chain: chains(tokens) } };
    let at = to + 1 + usize::from(tokens.is(to + 1, "SAVEPOINT") && to + 2 < tokens.len());
    tokens.name(at).map_or_else(|| unsupported("ROLLBACK TO without a name"), Class::RollbackTo)
}

/// The class of a query. `locking` says which rows it locks, if it has a locking clause.
fn query(outline: &Outline<'_>, locking: impl FnOnce() -> Option<Locking>) -> Class {
    let all = outline.cursor();
    let (writes, creates_table) = match outline.blocks() {
        Ok(blocks) => (
            blocks.iter().any(|block| block.verb.writes()),
            blocks.iter().any(|block| block.clause(ClauseKind::Into).is_some()),
        ),
        // Without an outline, any word that may begin a write counts as one. UPDATE in `FOR [NO KEY] UPDATE` does not.
        Err(_) => (
            all.indexes().any(|at| all.is(at, "INSERT UPDATE DELETE MERGE") && !all.follows(at, "FOR KEY")),
            selects_into(all),
        ),
    };
    match (creates_table, writes) {
        (true, _) => unsupported("SELECT … INTO a table"),
        (false, true) => COUNTED,
        (false, false) if outline.locking_clauses() > 0 => Class::Locking(locking()),
        (false, false) => counted_if_it_may_call(all),
    }
}

/// Whether a statement has the INTO by which a SELECT creates a table.
fn selects_into(tokens: Cursor<'_>) -> bool {
    tokens.indexes().any(|at| tokens.is(at, "INTO") && !tokens.follows(at, "INSERT MERGE"))
}

/// The class of a read: `Counted` if it calls a function that may write, and otherwise `Read`.
fn counted_if_it_may_call(tokens: Cursor<'_>) -> Class {
    if may_call_writer(tokens) { COUNTED } else { Class::Read }
}

/// The class of an EXPLAIN. With ANALYZE it runs its statement.
fn explain(tokens: Cursor<'_>) -> Class {
    let runs =
        tokens.indexes().any(|at| matches!(tokens.lower_name(at).as_deref(), Some("analyze" | "analyse")));
    if runs && tokens.has("CREATE REFRESH DECLARE") {
        unsupported("EXPLAIN ANALYZE of CREATE, REFRESH or DECLARE")
    } else if runs && selects_into(tokens) {
        unsupported("EXPLAIN ANALYZE of SELECT … INTO a table")
    } else if runs && tokens.has("INSERT UPDATE DELETE MERGE EXECUTE") {
        COUNTED
    } else {
        // The planner calls some functions too.
        counted_if_it_may_call(tokens)
    }
}

/// The class of a COPY. One that runs a program or writes a file on the server is unsupported.
fn copy(outline: &Outline<'_>, tokens: Cursor<'_>) -> Class {
    if tokens.has("PROGRAM") {
        return unsupported("COPY … PROGRAM");
    }
    let direction = tokens.find("FROM TO").unwrap_or(tokens.len());
    if tokens.is(direction, "FROM") {
        return Class::Counted(Counted::Copy);
    } else if matches!(tokens.kind(direction + 1), Some(Kind::Quoted | Kind::String)) {
        return unsupported("COPY … TO a server-side file");
    }
    query(outline, || None)
}
